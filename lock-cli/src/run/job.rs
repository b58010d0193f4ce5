//! The running command: its signals, its terminal, its lock, and its end.

use std::{
    future::pending,
    io, mem,
    time::{Duration, Instant},
};

use distlock::{Clock, LockGuard, LostReason, SystemClock};
use rustix::process::{Pid, Signal, kill_current_process_group};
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
        spawn::Start,
        terminal::Terminal,
    },
    signals::Signals,
};

/// What to do when the lock is lost or there is a release request, and the time for it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Policy {
    on_lost: OnLost,
    on_ask: OnAsk,
    /// From SIGTERM to SIGKILL.
    grace: Duration,
    /// From SIGKILL to the local deadline.
    margin: Duration,
    /// How often the supervisor gets the end of the lease at least.
    update_interval: Duration,
    max_hold: Option<Duration>,
    pub(crate) json: bool,
}

impl Policy {
    pub(crate) fn new(args: &Run, ttl: Duration, json: bool) -> Self {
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
            json,
        }
    }

    pub(crate) fn kills(&self) -> bool {
        self.on_lost == OnLost::Kill
    }

    /// How long the lock may be held: `--max-hold`, and the time that the command then has to end.
    pub(crate) fn longest_hold(&self) -> Option<Duration> {
        let limit = self.max_hold?;
        Some(limit.saturating_add(self.notice()))
    }

    /// How long before the local deadline the command gets SIGTERM.
    fn notice(&self) -> Duration {
        self.grace + self.margin
    }
}

/// How a command ended.
#[derive(Debug)]
pub(crate) struct Ended {
    /// Its exit code as in a shell.
    pub(crate) code: i32,
    /// Why it had to end, if that was because of the lock.
    pub(crate) lost: Option<String>,
    /// Whether the user was warned about the loss while it ran.
    pub(crate) is_warned: bool,
    /// Whether all processes of its group have ended.
    pub(crate) is_over: bool,
    /// Whether its group received SIGINT while it was in the foreground.
    pub(crate) was_interrupted: bool,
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
    /// Whether the group has the foreground of the terminal.
    has_terminal: bool,
    /// Whether this process got SIGTSTP, and has forwarded it.
    is_stopping: bool,
    /// Why the command has to end.
    lost: Option<String>,
    /// When to kill the group.
    kill_at: Option<Instant>,
    /// Whether the loss of the lock was handled.
    loss_handled: bool,
    /// Whether a release request was handled.
    is_asked: bool,
    /// Whether the user was warned that the supervisor is dead.
    warned_supervisor_died: bool,
}

impl<'a> Job<'a> {
    pub(crate) fn start(
        guard: &'a LockGuard,
        group: Group,
        start: Start<'_>,
        policy: Policy,
    ) -> io::Result<Self> {
        let children = Signals::of([SignalKind::child()])?;
        let stops = Signals::not_ignored([
            SignalKind::from_raw(Signal::CONT.as_raw()),
            SignalKind::from_raw(Signal::TSTP.as_raw()),
        ])?;
        Ok(Self {
            has_terminal: start.takes_terminal,
            command: start.within(&group)?,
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
            is_asked: false,
            warned_supervisor_died: false,
        })
    }

    /// Returns when the command and its group have ended.
    pub(crate) async fn run(mut self, signals: &mut Signals) -> Ended {
        let code = loop {
            tokio::select! {
                biased;
                _ = self.children.next() => match self.group.collect(self.command) {
                    Some(Change::Ended(code)) => break code,
                    Some(Change::Stopped(signal)) => self.stopped(signal).await,
                    None => self.check_keeper(),
                },
                signal = signals.next() => if let Some(signal) = Signal::from_named_raw(signal) {
                    self.group.pass_on(signal).await;
                },
                signal = self.stops.next() => if signal == Signal::CONT.as_raw() {
                    self.resume();
                } else {
                    self.is_stopping = true;
                    self.group.signal(Signal::TSTP);
                },
                lost = lost_or_expiring(self.guard, &self.group, self.policy), if !self.loss_handled => {
                    self.end_for(lost);
                }
                reason = self.guard.release_request(), if !self.is_asked => self.on_release_request(reason),
                () = at(self.kill_at) => {
                    self.kill_at = None;
                    self.group.signal(Signal::KILL);
                }
            }
        };
        let was_in_foreground = self.take_terminal_back();
        if !self.loss_handled && self.policy.kills() && self.guard.valid_for() <= self.policy.margin
        {
            // This process was stopped for too long, and the supervisor has killed the command.
            let lost = timeout(Duration::ZERO, self.guard.lost()).await.ok();
            self.end_for(lost);
        }
        let was_interrupted = was_in_foreground && self.group.was_interrupted().await;
        let is_over = self.end_group(signals).await;
        Ended {
            code,
            is_warned: self.loss_handled && self.lost.is_none(),
            lost: self.lost,
            is_over,
            was_interrupted,
        }
    }

    /// Warns once if the supervisor has died, unless it was killed with its group.
    fn check_keeper(&mut self) {
        let warned_supervisor_died = !self.group.is_kept() && self.lost.is_none();
        if warned_supervisor_died && !mem::replace(&mut self.warned_supervisor_died, true) {
            let what = "the supervisor process was killed: if distlock is killed too, the \
                        command continues without its lock";
            warn(self.policy.json, what);
        }
    }

    fn on_release_request(&mut self, reason: &str) {
        self.is_asked = true;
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
            self.group.signal(Signal::TERM);
        }
    }

    /// Ends the command, or warns: the lock is lost, or will be soon since it cannot be renewed.
    fn end_for(&mut self, lost: Option<LostReason>) {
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
        self.group.signal(Signal::TERM);
        let grace = self.policy.grace;
        let grace = match lost {
            Some(_) => grace,
            None => grace.min(left.saturating_sub(self.policy.margin)),
        };
        self.kill_at = Some(Instant::now() + grace);
        if lost.is_some() {
            let end = SystemClock.now() + grace + self.policy.margin;
            self.group.keep_until(end);
        }
        self.lost = Some(format!("{error}; the command was terminated"));
    }

    /// Whether the lock was held for this time, with some tolerance for the start of the command.
    fn is_held_for(&self, time: Duration) -> bool {
        self.acquired.elapsed() + time / 10 > time
    }

    /// Handles a stop of the command: by another process, by the terminal since the command is in the
    /// background, or by the user, who wants the shell back.
    async fn stopped(&mut self, signal: i32) {
        let wants_terminal = [Signal::TTIN, Signal::TTOU]
            .map(Signal::as_raw)
            .contains(&signal);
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
        let given = terminal.is_some_and(|terminal| terminal.hand_over(self.group.id()));
        self.has_terminal |= given;
        given
    }

    /// Returns whether the group was in the foreground.
    fn take_terminal_back(&self) -> bool {
        let terminal = self.terminal.as_ref();
        terminal.is_some_and(|terminal| terminal.take_back(self.group.id()))
    }

    /// Warns about processes that the command has left behind, since they are ended now. For example, a
    /// deployment may have started a service.
    fn warn_about_members(&self) {
        let left = self.group.members();
        let left = if left.is_empty() {
            "processes".into()
        } else {
            left.join(", ")
        };
        let what = format!(
            "the command exited but left {left} behind; terminating its process group, which would otherwise \
             run without the lock. To keep a process running, start it with `setsid` or a service manager"
        );
        warn(self.policy.json, what);
    }

    /// Waits for the other processes of the group, and ends them if that takes too long. Returns `false` if a
    /// process cannot be killed.
    async fn end_group(&mut self, signals: &mut Signals) -> bool {
        let Policy { grace, margin, .. } = self.policy;
        self.group.dismiss_keeper();
        let ended = Instant::now();
        let (mut term_at, mut kill_at) = match self.lost {
            None => (Some(ended + grace), Some(ended + 2 * grace)),
            Some(_) => (None, self.kill_at.or(Some(ended))),
        };
        let mut give_up_at = None;
        let mut pause = Duration::from_millis(1);
        loop {
            self.group.collect(self.command);
            if self.group.is_over() {
                return true;
            }
            let now = Instant::now();
            let is_due = |at: Option<Instant>| at.is_some_and(|at| at <= now);
            if is_due(give_up_at) {
                return false;
            }
            if is_due(term_at) {
                term_at = None;
                self.warn_about_members();
                self.group.signal(Signal::TERM);
            }
            let must_end = self.policy.kills() && self.guard.valid_for() <= margin;
            if is_due(kill_at) || (kill_at.is_some() && self.lost.is_none() && must_end) {
                kill_at = None;
                give_up_at = Some(now + Duration::from_secs(1));
                self.group.signal(Signal::KILL);
            }
            tokio::select! {
                () = sleep(pause) => pause = (2 * pause).min(Duration::from_millis(20)),
                _ = signals.next_to_end() => term_at = term_at.map(|_| now),
            }
        }
    }
}

/// Returns when the lock is lost, with the reason, or `None` when it will soon be lost. Until then, it keeps
/// the supervisor informed of the end of the lease.
async fn lost_or_expiring(guard: &LockGuard, group: &Group, policy: Policy) -> Option<LostReason> {
    loop {
        let left = guard.valid_for();
        let mut pause = policy.update_interval;
        if policy.kills() && !left.is_zero() {
            group.keep_until(SystemClock.now() + left.saturating_sub(policy.margin / 2));
            if left <= policy.notice() {
                return None;
            }
            pause = pause.min(left - policy.notice());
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
