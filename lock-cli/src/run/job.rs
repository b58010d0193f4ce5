//! Supervises the running command: signals, the terminal, lock loss and termination.

use std::{
    future::pending,
    io, mem,
    time::{Duration, Instant},
};

use distlock::{Clock, LockGuard, LostReason, Moment, SystemClock};
use rustix::process::{Pid, Signal, kill_current_process_group, test_kill_process};
use tokio::{
    signal::unix::SignalKind,
    time::{sleep, sleep_until, timeout},
};

use crate::{
    args::{OnAsk, OnLost, Run},
    failure::warn,
    output::rounded,
    run::{
        process_group::{Change, Group},
        procfs::Process,
        spawn::CommandSpec,
        terminal::Terminal,
    },
    signals::{Signals, is_termination_request},
};

/// The actions and timeouts for lock loss and release requests.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Policy {
    on_lost: OnLost,
    on_ask: OnAsk,
    /// From SIGTERM to SIGKILL.
    grace: Duration,
    /// From SIGKILL to the local deadline.
    margin: Duration,
    /// The maximum interval between deadline updates to the supervisor.
    update_interval: Duration,
    max_hold: Option<Duration>,
    /// Whether `--accept lost` makes a loss silent.
    accepts_loss: bool,
    pub(crate) json: bool,
}

impl Policy {
    pub(crate) fn new(args: &Run, ttl: Duration, json: bool, accepts_loss: bool) -> Self {
        let span = args.max_hold.map_or(ttl, |max| max.min(ttl));
        let max = span / 3;
        if let Some(grace) = args.grace.filter(|grace| *grace > max) {
            let (grace, max) = (rounded(grace), rounded(max));
            warn(
                json,
                format!("--grace {grace} is reduced to {max}, a third of the lease"),
            );
        }
        Self {
            on_lost: args.on_lost,
            on_ask: args.on_ask,
            grace: args.grace.unwrap_or(span / 10).min(max),
            margin: (span / 20).min(Duration::from_secs(1)),
            update_interval: (span / 10).max(Duration::from_millis(10)),
            max_hold: args.max_hold,
            accepts_loss,
            json,
        }
    }

    pub(crate) fn kills(&self) -> bool {
        self.on_lost == OnLost::Kill
    }

    /// Returns the lock's `max_hold`: `--max-hold` plus the time to terminate the command.
    pub(crate) fn longest_hold(&self) -> Option<Duration> {
        let limit = self.max_hold?;
        Some(limit.saturating_add(self.termination_time()))
    }

    /// When the supervisor kills the job if the lease is valid for `left`.
    fn supervisor_deadline(&self, left: Duration) -> Moment {
        SystemClock.now() + left.saturating_sub(self.margin / 2)
    }

    /// How long before the local deadline the command gets SIGTERM.
    fn termination_time(&self) -> Duration {
        self.grace + self.margin
    }
}

/// The result of running a command.
#[derive(Debug)]
pub(crate) struct JobOutcome {
    /// The exit code, as a shell reports it.
    pub(crate) code: i32,
    /// The error message, if the lock was lost or about to be lost.
    pub(crate) lost: Option<String>,
    /// Whether a warning about the loss was already printed.
    pub(crate) is_warned: bool,
    /// Whether all processes of the job have exited.
    pub(crate) is_over: bool,
    /// Whether the job's group received SIGINT while it was in the foreground.
    pub(crate) was_interrupted: bool,
    /// Whether the command may have run.
    pub(crate) has_started: bool,
}

/// A command that runs under a lock.
#[derive(Debug)]
pub(crate) struct Job<'a> {
    guard: &'a LockGuard,
    acquired: Instant,
    policy: Policy,
    group: Group,
    command: Pid,
    children: Signals,
    /// SIGCONT and SIGTSTP.
    stops: Signals,
    terminal: Option<Terminal>,
    /// Whether the job is the terminal's foreground process group.
    has_terminal: bool,
    /// The job's process group to put in the foreground.
    foreground: Pid,
    /// Whether the main group received SIGINT while it was in the foreground.
    was_interrupted: bool,
    /// Whether this process got SIGTSTP, and has forwarded it.
    is_stopping: bool,
    /// The reason for terminating the command.
    lost: Option<String>,
    /// When to kill the group.
    kill_at: Option<Instant>,
    loss_handled: bool,
    release_request_handled: bool,
    warned_supervisor_died: bool,
}

impl<'a> Job<'a> {
    pub(crate) fn start(
        guard: &'a LockGuard,
        mut group: Group,
        start: CommandSpec<'_>,
        policy: Policy,
    ) -> io::Result<Self> {
        let children = Signals::of([SignalKind::child()])?;
        let stops = Signals::not_ignored([
            SignalKind::from_raw(Signal::CONT.as_raw()),
            SignalKind::from_raw(Signal::TSTP.as_raw()),
        ])?;
        if policy.kills() {
            // This process may be paused as soon as the command runs.
            group.set_deadline(policy.supervisor_deadline(guard.valid_for()));
        }
        Ok(Self {
            has_terminal: start.takes_terminal,
            foreground: group.id(),
            was_interrupted: false,
            command: start.spawn_in(&mut group)?,
            guard,
            acquired: Instant::now(),
            policy,
            group,
            children,
            stops,
            terminal: Terminal::open(),
            is_stopping: false,
            lost: None,
            kill_at: None,
            loss_handled: false,
            release_request_handled: false,
            warned_supervisor_died: false,
        })
    }

    /// Returns when the command and its group have exited.
    pub(crate) async fn run(mut self, signals: &mut Signals) -> JobOutcome {
        let mut was_signaled = false;
        let code = loop {
            tokio::select! {
                biased;
                _ = self.children.next() => if let Some(code) = self.check_children().await {
                    break code;
                },
                signal = signals.next() => if let Some(signal) = Signal::from_named_raw(signal) {
                    self.group.forward(signal).await;
                },
                signal = self.stops.next() => if signal == Signal::CONT.as_raw() {
                    self.resume();
                } else {
                    self.is_stopping = true;
                    self.group.signal(Signal::TSTP);
                },
                lost = lost_or_expiring(self.guard, &self.group, self.policy), if !self.loss_handled => {
                    // After a pause of this process, the command may have exited long ago.
                    if let Some(code) = self.check_children().await {
                        break code;
                    }
                    was_signaled = test_kill_process(self.command).is_ok();
                    self.on_loss(lost);
                    if let Some(error) = &self.lost && !self.policy.accepts_loss {
                        warn(self.policy.json, format!("{error}; terminating the command"));
                    }
                }
                reason = self.guard.release_request(), if !self.release_request_handled => {
                    self.on_release_request(reason);
                }
                () = at(self.kill_at) => {
                    self.kill_at = None;
                    self.group.signal(Signal::KILL);
                }
            }
        };
        let was_in_foreground = self.take_terminal_back();
        if !self.loss_handled && self.is_out_of_time() {
            // This process was stopped for too long, and the supervisor has killed what was left of the job.
            was_signaled = code == 128 + Signal::KILL.as_raw();
            let lost = timeout(Duration::ZERO, self.guard.lost()).await.ok();
            self.on_loss(lost);
        }
        let is_over = self.finish_group(signals, was_in_foreground).await;
        if let Some(terminal) = &self.terminal
            && self.has_terminal
            && !was_in_foreground
        {
            self.group.collect(self.command);
            terminal.take_back_if_abandoned();
        }
        let outcome = if !is_over {
            "a process of the command cannot be killed".into()
        } else if was_signaled {
            match &self.group.survivors()[..] {
                [] => "the command was terminated".into(),
                left => format!(
                    "the command exited, but left {} running in another session",
                    names(left)
                ),
            }
        } else {
            format!("the command exited with {code}")
        };
        JobOutcome {
            code,
            is_warned: self.loss_handled && self.lost.is_none(),
            lost: self.lost.map(|error| format!("{error}; {outcome}")),
            is_over,
            was_interrupted: self.was_interrupted,
            has_started: true,
        }
    }

    /// Handles state changes of child processes. Returns the command's exit code if it has exited.
    async fn check_children(&mut self) -> Option<i32> {
        match self.group.collect(self.command) {
            Some(Change::Exited(code)) => return Some(code),
            Some(Change::Stopped(signal)) => self.on_stopped(signal).await,
            None => self.check_supervisor(),
        }
        None
    }

    /// Whether the lease is too close to expiry for the job to continue.
    fn is_out_of_time(&self) -> bool {
        self.policy.kills() && self.guard.valid_for() <= self.policy.margin
    }

    /// Warns once if the supervisor has died, unless it was killed with its group.
    fn check_supervisor(&mut self) {
        let has_died = !self.group.is_supervised() && self.lost.is_none();
        if has_died && !mem::replace(&mut self.warned_supervisor_died, true) {
            let what = "the supervisor process was killed: if distlock is killed too, the \
                        command continues without its lock";
            warn(self.policy.json, what);
        }
    }

    fn on_release_request(&mut self, reason: &str) {
        self.release_request_handled = true;
        let then = match self.policy.on_ask {
            OnAsk::Warn => "continues",
            OnAsk::End => "receives SIGTERM",
        };
        let key = self.guard.key();
        warn(
            self.policy.json,
            format!("release of lock {key} requested: {reason}; the command {then}"),
        );
        if self.policy.on_ask == OnAsk::End {
            self.group.request(Signal::TERM);
        }
    }

    /// Terminates the command or warns, according to `--on-lost`. `lost` is `None` if the lock is only about to expire.
    fn on_loss(&mut self, lost: Option<LostReason>) {
        self.loss_handled = true;
        let key = self.guard.key();
        let left = self.guard.valid_for();
        let longest = self.policy.max_hold.filter(|max| self.is_held_for(*max));
        let cause = self.guard.renewal_error();
        let cause = cause.map_or(String::new(), |it| format!(" (last renewal: {it})"));
        let error = match (lost, longest) {
            (Some(reason), _) => format!("lock {key} is lost: {reason}{cause}"),
            (None, Some(max)) => {
                let max = rounded(max);
                format!("lock {key} was held for {max}, the limit set by --max-hold")
            }
            (None, None) => {
                let left = rounded(left);
                format!("lock {key} cannot be renewed: its lease expires in {left}{cause}")
            }
        };
        if !self.policy.kills() {
            return warn(self.policy.json, format!("{error}; the command continues"));
        }
        let grace = self.policy.grace;
        let grace = match lost {
            Some(_) => grace,
            None => grace.min(left.saturating_sub(self.policy.margin)),
        };
        self.kill_at = Some(Instant::now() + grace);
        if lost.is_some() {
            let end = SystemClock.now() + grace + self.policy.margin;
            self.group.set_deadline(end);
        }
        self.lost = Some(error);
        // This scans /proc, which must not delay the deadlines.
        self.group.signal(Signal::TERM);
    }

    /// Whether the lock has been held for `time`, with 10% tolerance for the command's startup.
    fn is_held_for(&self, time: Duration) -> bool {
        self.acquired.elapsed() + time / 10 > time
    }

    /// Handles a stopped command. The cause is another process, terminal access from the background, or Ctrl-Z.
    async fn on_stopped(&mut self, signal: i32) {
        // The supervisor stops the job just before it kills it.
        if signal == Signal::STOP.as_raw() && self.is_out_of_time() {
            return;
        }
        let wants_terminal = [Signal::TTIN, Signal::TTOU]
            .map(Signal::as_raw)
            .contains(&signal);
        if wants_terminal && self.foreground != self.group.command_group() {
            // The command has left the foreground process group.
            self.take_terminal_back();
            self.foreground = self.group.command_group();
        }
        if wants_terminal && self.give_terminal() {
            return self.group.signal(Signal::CONT);
        }
        if !(wants_terminal || self.has_terminal || self.is_stopping) {
            return;
        }
        self.is_stopping = false;
        self.take_terminal_back();
        // Stops this process as well, so that the shell sees a stopped job. There is no handler for SIGTTIN,
        // and the system ignores it if no shell could continue the job. After `fg`, this continues with the
        // next line.
        let _ = kill_current_process_group(Signal::TTIN);
        let _ = timeout(Duration::from_millis(100), self.stops.next()).await;
        self.resume();
    }

    fn resume(&mut self) {
        if self.policy.kills() && !self.guard.is_held() {
            return self.group.signal(Signal::KILL);
        }
        if self.has_terminal {
            self.give_terminal();
        }
        self.group.signal(Signal::CONT);
    }

    fn give_terminal(&mut self) -> bool {
        let terminal = self.terminal.as_ref();
        let given = terminal.is_some_and(|terminal| terminal.hand_over(self.foreground));
        self.has_terminal |= given;
        given
    }

    /// Returns whether the main group or the command's own group was in the foreground.
    fn take_terminal_back(&mut self) -> bool {
        let Some(terminal) = &self.terminal else {
            return false;
        };
        let mut groups = [self.group.id(), self.command].into_iter();
        let foreground = groups.find(|group| terminal.take_back(*group));
        self.foreground = foreground.unwrap_or(self.foreground);
        foreground.is_some()
    }

    /// Warns that processes left behind by the command, such as a service started by a deployment, are being
    /// terminated.
    fn warn_about_leftovers(&mut self) {
        let left = self.group.remaining();
        let left = if left.is_empty() {
            "processes".into()
        } else {
            names(&left)
        };
        let what = format!(
            "the command exited but left {left} behind; terminating the rest of the job, which would otherwise \
             run without the lock. To keep a process running, start it with `setsid` or a service manager"
        );
        warn(self.policy.json, what);
    }

    /// Waits for the job's remaining processes, and terminates them after the grace period. Returns `false` if a
    /// process cannot be killed.
    async fn finish_group(&mut self, signals: &mut Signals, was_in_foreground: bool) -> bool {
        let grace = self.policy.grace;
        let ended = Instant::now();
        let (mut term_at, mut kill_at) = match self.lost {
            None => (Some(ended + grace), Some(ended + 2 * grace)),
            Some(_) => (None, self.kill_at.or(Some(ended))),
        };
        // A signal to all processes may have terminated the command before this process could forward it.
        if signals
            .take_pending()
            .into_iter()
            .any(is_termination_request)
        {
            self.group.include_whole_job();
            term_at = term_at.map(|_| ended);
        }
        let mut give_up_at = None;
        let mut pause = Duration::from_millis(1);
        loop {
            self.group.collect(self.command);
            let now = Instant::now();
            let is_due = |at: Option<Instant>| at.is_some_and(|at| at <= now);
            if self.lost.is_none() && self.is_out_of_time() {
                kill_at = Some(now);
            }
            // The supervisor stays while /proc shows other processes, since this process may still be killed.
            if self.group.is_supervised() && (is_due(kill_at) || self.group.remaining().is_empty())
            {
                self.was_interrupted = was_in_foreground && self.group.was_interrupted().await;
                self.group.kill_supervisor();
            } else if self.lost.is_none() && self.policy.kills() {
                self.group
                    .set_deadline(self.policy.supervisor_deadline(self.guard.valid_for()));
            }
            if self.group.is_over() {
                return true;
            }
            if is_due(give_up_at) {
                self.group.abandon();
                return false;
            }
            if is_due(term_at) {
                term_at = None;
                self.warn_about_leftovers();
                self.group.signal_remaining(Signal::TERM);
            }
            // SIGKILL is repeated, since a process may have created a group after the last scan.
            if is_due(kill_at) {
                give_up_at.get_or_insert(Instant::now() + Duration::from_secs(1));
                self.group.signal_remaining(Signal::KILL);
            }
            tokio::select! {
                () = sleep(pause) => pause = (2 * pause).min(Duration::from_millis(20)),
                _ = signals.next_terminating() => {
                    self.group.include_whole_job();
                    term_at = term_at.map(|_| now);
                }
            }
        }
    }
}

/// Keeps the supervisor's deadline up to date. Returns the reason when the lock is lost, or `None` when it is about to
/// expire.
async fn lost_or_expiring(guard: &LockGuard, group: &Group, policy: Policy) -> Option<LostReason> {
    loop {
        let left = guard.valid_for();
        let mut pause = policy.update_interval;
        if policy.kills() && !left.is_zero() {
            group.set_deadline(policy.supervisor_deadline(left));
            if left <= policy.termination_time() {
                return None;
            }
            pause = pause.min(left - policy.termination_time());
        }
        tokio::select! {
            biased;
            reason = guard.lost() => return Some(reason),
            () = sleep(pause) => {}
        }
    }
}

async fn at(moment: Option<Instant>) {
    match moment {
        Some(moment) => sleep_until(moment.into()).await,
        None => pending().await,
    }
}

/// Lists processes as in `sleep (pid 123)`.
fn names(processes: &[Process]) -> String {
    let names = processes
        .iter()
        .map(|it| format!("{} (pid {})", it.name, it.pid));
    Vec::from_iter(names).join(", ")
}
