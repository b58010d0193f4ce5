//! The command's process group: its supervisor, its signals, its end.

use std::{
    env, fs,
    io::{self, Read, Write},
    mem,
    os::unix::process::CommandExt,
    path::PathBuf,
    process::{Child, Command, Stdio},
    time::{Duration, Instant},
};

use distlock::Moment;
#[cfg(target_os = "linux")]
use rustix::process::{getpid, set_child_subreaper};
use rustix::{
    io::Errno,
    process::{
        Pid, Signal, WaitOptions, WaitStatus, kill_process_group, test_kill_process_group, wait,
        waitpid,
    },
};

use tokio::{net::unix::pipe::Receiver, time::sleep};

use crate::run::{keeper, keyboard::INTERRUPTED, systemd, terminal};

/// A process group with a [supervisor] as its leader. It is killed when this is dropped.
#[derive(Debug)]
pub(crate) struct Group {
    keeper: Child,
    id: Pid,
    /// Whether the supervisor runs.
    is_kept: bool,
    /// Whether the group has ended, so that its id may belong to another one.
    is_over: bool,
    /// The supervisor's notes about signals from systemd.
    notes: Option<Receiver>,
}

/// The last change of a child process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Change {
    /// It ended, with this exit code as in a shell.
    Ended(i32),
    /// It was stopped by this signal.
    Stopped(i32),
}

impl Group {
    /// Starts the supervisor, and with it the group.
    pub(crate) fn start() -> io::Result<Self> {
        // Orphans of the group become children of this process, which collects them. Process 1 might not,
        // and then a zombie would look like a living member.
        #[cfg(target_os = "linux")]
        set_child_subreaper(Some(getpid()))?;
        let keeper = Command::new(this_program()?)
            .arg0("distlock-keeper")
            .arg(keeper::NAME)
            .env_clear()
            .current_dir("/")
            .process_group(0)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .spawn()?;
        let id = Pid::from_child(&keeper);
        if let Some(lifeline) = &keeper.stdin {
            // A supervisor that was stopped does not read; writing must not block then.
            rustix::io::ioctl_fionbio(lifeline, true)?;
        }
        Ok(Self {
            keeper,
            id,
            is_kept: true,
            is_over: false,
            notes: None,
        })
    }

    /// Returns when the supervisor ignores signals to the group. Replaces a supervisor that has died during the wait
    /// for the lock.
    pub(crate) fn ready(&mut self) -> io::Result<()> {
        let is_ready = self.wait_for_keeper();
        if is_ready.is_ok() && self.keeper.try_wait()?.is_none() {
            return Ok(());
        }
        // The group has no other members yet.
        (self.is_kept, self.is_over) = (false, true);
        *self = Self::start()?;
        self.wait_for_keeper()
    }

    fn wait_for_keeper(&mut self) -> io::Result<()> {
        if let Some(mut stdout) = self.keeper.stdout.take() {
            stdout.read_exact(&mut [0; keeper::READY.len()])?;
            self.notes = Some(Receiver::from_owned_fd(stdout.into())?);
        }
        Ok(())
    }

    /// Whether the supervisor runs.
    pub(crate) fn is_kept(&self) -> bool {
        self.is_kept
    }

    pub(crate) fn id(&self) -> Pid {
        self.id
    }

    /// Starts a process in the group.
    pub(crate) fn spawn(&self, command: &mut Command) -> io::Result<Pid> {
        let command = command.process_group(self.id.as_raw_nonzero().get());
        let child = terminal::with_callers_mask(|| command.spawn())?;
        Ok(Pid::from_child(&child))
    }

    /// Forwards a signal to the group, unless systemd sends it to all processes.
    pub(crate) async fn pass_on(&mut self, signal: Signal) {
        let is_sent = match &mut self.notes {
            Some(notes) => systemd::is_sent_to_all(notes, signal.as_raw()).await,
            None => false,
        };
        if !is_sent {
            self.signal(signal);
        }
    }

    /// The names of its processes without the supervisor, such as `sleep (pid 123)`; empty without /proc.
    pub(crate) fn members(&self) -> Vec<String> {
        let all = fs::read_dir("/proc").into_iter().flatten().flatten();
        let pids = all.filter_map(|entry| entry.file_name().to_str()?.parse::<i32>().ok());
        let group = self.id.as_raw_pid().to_string();
        let members = pids
            .filter(|pid| *pid != self.id.as_raw_pid())
            .filter_map(|pid| {
                let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
                // The name is in brackets and may contain anything; then come state, parent and group.
                let (name, rest) = stat.split_once('(')?.1.rsplit_once(") ")?;
                let is_member = rest.split(' ').nth(2) == Some(&group);
                is_member.then(|| format!("{name} (pid {pid})"))
            });
        members.collect()
    }

    /// Sends `signal` to the whole group.
    pub(crate) fn signal(&self, signal: Signal) {
        let _ = kill_process_group(self.id, signal);
    }

    /// Tells the supervisor to kill the group at `end`.
    pub(crate) fn keep_until(&self, end: Moment) {
        self.tell_keeper(&keeper::message(end));
    }

    fn tell_keeper(&self, message: &[u8]) {
        if let Some(mut lifeline) = self.keeper.stdin.as_ref() {
            let _ = lifeline.write_all(message);
        }
    }

    /// Makes the supervisor exit, and returns whether the group has received SIGINT.
    pub(crate) async fn was_interrupted(&mut self) -> bool {
        // A stopped supervisor does not answer.
        let give_up_at = Instant::now() + Duration::from_secs(1);
        self.tell_keeper(&keeper::QUIT);
        while self.is_kept && Instant::now() < give_up_at {
            if let Ok(Some((_, status))) = waitpid(Some(self.id), WaitOptions::NOHANG) {
                self.is_kept = false;
                return change(status) == Some(Change::Ended(INTERRUPTED));
            }
            sleep(Duration::from_millis(1)).await;
        }
        false
    }

    /// Collects the changes of all child processes, and returns that of `command`.
    ///
    /// As process 1 of a container, this also collects the orphans of others, which would stay zombies.
    pub(crate) fn collect(&mut self, command: Pid) -> Option<Change> {
        let options = WaitOptions::NOHANG | WaitOptions::UNTRACED;
        let mut last = None;
        while let Ok(Some((pid, status))) = wait(options) {
            let change = change(status);
            if pid == command {
                last = change.or(last);
            } else if pid == self.id && matches!(change, Some(Change::Ended(_))) {
                self.is_kept = false;
            }
        }
        last
    }

    /// Ends the supervisor, so that only the command's processes are left in the group.
    pub(crate) fn dismiss_keeper(&mut self) {
        if mem::take(&mut self.is_kept) {
            let _ = self.keeper.kill();
            let _ = self.keeper.wait();
        }
    }

    /// Whether every process of the group has ended. Call this only after the supervisor was dismissed.
    pub(crate) fn is_over(&mut self) -> bool {
        self.is_over = self.is_over || test_kill_process_group(self.id) == Err(Errno::SRCH);
        self.is_over
    }
}

/// The running program, even if its file was replaced in the meantime.
pub(crate) fn this_program() -> io::Result<PathBuf> {
    if cfg!(target_os = "linux") {
        Ok("/proc/self/exe".into())
    } else {
        env::current_exe()
    }
}

impl Drop for Group {
    fn drop(&mut self) {
        if !self.is_over {
            self.signal(Signal::KILL);
            self.dismiss_keeper();
        }
    }
}

fn change(status: WaitStatus) -> Option<Change> {
    let ended = status
        .exit_status()
        .or_else(|| status.terminating_signal().map(|signal| 128 + signal));
    let stopped = || status.stopping_signal().map(Change::Stopped);
    ended.map(Change::Ended).or_else(stopped)
}
