//! Starts, signals and reaps the command's process group and its supervisor.

use std::{
    io::{self, Read, Write},
    mem,
    os::unix::process::CommandExt,
    process::{Child, Command, Stdio},
    time::{Duration, Instant},
};

use distlock::Moment;
use rustix::process::{Pid, Signal, WaitOptions, WaitStatus, kill_process_group, wait, waitpid};
use tokio::{net::unix::pipe::Receiver, time::sleep};

use crate::run::{
    keyboard::INTERRUPTED,
    note::Note,
    process_tree::{ProcessTree, Reach, is_terminating},
    procfs::{Process, this_program},
    supervisor::{self, Message},
    systemd, terminal,
};

/// A process group with a [supervisor] as its leader, and the job that starts in it. Dropping this kills a running job.
#[derive(Debug)]
pub(crate) struct Group {
    supervisor: Child,
    id: Pid,
    /// Whether the supervisor is running.
    is_supervised: bool,
    tree: ProcessTree,
    scope: Scope,
    /// The pipe on which the supervisor sends its [`Note`]s.
    notes: Option<Receiver>,
}

/// The processes that must exit before the lock is released.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Scope {
    /// The command has not started, or the job is over.
    Nothing,
    /// Processes in other groups survive a normal exit of the command.
    MainGroup,
    /// The job is being terminated.
    WholeJob,
}

/// A state change of a child process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Change {
    /// The child exited with this code, as a shell reports it.
    Exited(i32),
    /// The child was stopped by this signal.
    Stopped(i32),
}

impl Group {
    /// Starts the supervisor, and with it the group.
    pub(crate) fn start() -> io::Result<Self> {
        let owns_all_children = adopt_orphans()?;
        let supervisor = Command::new(this_program()?)
            .arg0("distlock-keeper")
            .arg(supervisor::NAME)
            .env_clear()
            .current_dir("/")
            .process_group(0)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .spawn()?;
        let id = Pid::from_child(&supervisor);
        if let Some(control_pipe) = &supervisor.stdin {
            // A stopped supervisor does not read, so writes must not block.
            rustix::io::ioctl_fionbio(control_pipe, true)?;
        }
        Ok(Self {
            supervisor,
            id,
            is_supervised: true,
            tree: ProcessTree::new(id, owns_all_children),
            scope: Scope::Nothing,
            notes: None,
        })
    }

    /// Waits until the supervisor has blocked signals. Replaces a supervisor that died during the wait for the lock.
    pub(crate) fn ready(&mut self) -> io::Result<()> {
        let is_ready = self.wait_for_supervisor();
        if is_ready.is_ok() && self.supervisor.try_wait()?.is_none() {
            return Ok(());
        }
        self.kill_supervisor();
        *self = Self::start()?;
        self.wait_for_supervisor()
    }

    fn wait_for_supervisor(&mut self) -> io::Result<()> {
        if let Some(mut stdout) = self.supervisor.stdout.take() {
            stdout.read_exact(&mut [0; supervisor::READY.len()])?;
            self.notes = Some(Receiver::from_owned_fd(stdout.into())?);
        }
        Ok(())
    }

    /// Whether the supervisor is running.
    pub(crate) fn is_supervised(&self) -> bool {
        self.is_supervised
    }

    pub(crate) fn id(&self) -> Pid {
        self.id
    }

    /// The group that the command has created for itself, or else the main group.
    pub(crate) fn command_group(&mut self) -> Pid {
        self.tree.command_group().unwrap_or(self.id)
    }

    /// Starts the command in the group.
    pub(crate) fn spawn(&mut self, command: &mut Command) -> io::Result<Pid> {
        command.process_group(self.id.as_raw_pid());
        command.envs(self.tree.marker());
        let pid = Pid::from_child(&terminal::with_callers_mask(|| command.spawn())?);
        self.send_to_supervisor(Message::Started(pid));
        self.tree.set_command(pid);
        self.scope = Scope::MainGroup;
        Ok(pid)
    }

    /// Forwards a signal to the job, unless systemd sends it to all processes.
    pub(crate) async fn forward(&mut self, signal: Signal) {
        let is_sent = match &mut self.notes {
            Some(notes) => systemd::is_sent_to_all(notes, signal.as_raw()).await,
            None => false,
        };
        if !is_sent {
            self.request(signal);
        } else if is_terminating(signal) {
            self.include_whole_job();
        }
    }

    /// From now on, the job's other groups must exit too.
    pub(crate) fn include_whole_job(&mut self) {
        self.scope = Scope::WholeJob;
    }

    /// The processes that must still exit; empty without /proc.
    pub(crate) fn remaining(&mut self) -> Vec<Process> {
        if self.tree.is_empty() {
            return Vec::new();
        }
        let mut members = self.tree.members();
        members.retain(|it| self.scope == Scope::WholeJob || it.group == self.id.as_raw_pid());
        members
    }

    /// The processes that the command has started, and that outlive its job.
    pub(crate) fn survivors(&self) -> Vec<Process> {
        self.tree.survivors()
    }

    /// Signals the job. After a terminating signal, the whole job must exit.
    pub(crate) fn signal(&mut self, signal: Signal) {
        self.send(signal, Reach::AllGroups);
    }

    /// Like [`Self::signal`], but leaves it to the command to stop its workers.
    pub(crate) fn request(&mut self, signal: Signal) {
        self.send(signal, Reach::TimeoutGroups);
    }

    fn send(&mut self, signal: Signal, reach: Reach) {
        if is_terminating(signal) {
            self.include_whole_job();
        }
        self.tree.signal(signal, reach);
    }

    /// Signals only the processes that must still exit.
    pub(crate) fn signal_remaining(&mut self, signal: Signal) {
        if self.scope == Scope::WholeJob {
            self.tree.signal(signal, Reach::AllGroups);
        } else if let Some(group) = self.tree.main_group() {
            let _ = kill_process_group(group, signal);
        }
    }

    /// Tells the supervisor to kill the job at `end`.
    pub(crate) fn set_deadline(&self, end: Moment) {
        self.send_to_supervisor(Message::Deadline(end));
    }

    fn send_to_supervisor(&self, message: Message) {
        if let Some(mut control_pipe) = self.supervisor.stdin.as_ref() {
            let _ = control_pipe.write_all(&message.encode());
        }
    }

    /// Makes the supervisor exit, and returns whether the group has received SIGINT.
    pub(crate) async fn was_interrupted(&mut self) -> bool {
        // A stopped supervisor does not answer.
        let give_up_at = Instant::now() + Duration::from_secs(1);
        self.send_to_supervisor(Message::Quit);
        while self.is_supervised && Instant::now() < give_up_at {
            if let Ok(Some((_, status))) = waitpid(Some(self.id), WaitOptions::NOHANG) {
                self.is_supervised = false;
                self.tree.reaped(self.id);
                if status.exit_status().is_some_and(|code| code > 128) {
                    self.include_whole_job();
                    while let Some(notes) = &mut self.notes
                        && let Some(note) = Note::read(notes).await
                    {
                        if let Note::Session(id) = note {
                            self.tree.sessions.push(id);
                        }
                    }
                }
                return status.exit_status() == Some(INTERRUPTED);
            }
            sleep(Duration::from_millis(1)).await;
        }
        false
    }

    /// Reaps all child processes, and returns the last state change of `command`.
    ///
    /// As PID 1 of a container, this also reaps unrelated orphans, which would otherwise stay zombies.
    pub(crate) fn collect(&mut self, command: Pid) -> Option<Change> {
        let options = WaitOptions::NOHANG | WaitOptions::UNTRACED;
        let mut last = None;
        while let Ok(Some((pid, status))) = wait(options) {
            let change = change(status);
            if pid == command {
                last = change.or(last);
            }
            if !matches!(change, Some(Change::Exited(_))) {
                continue;
            }
            self.tree.reaped(pid);
            if pid == command {
                self.send_to_supervisor(Message::Reaped(pid));
                if status.signaled() && self.scope == Scope::MainGroup {
                    self.include_whole_job();
                }
            } else if pid == self.id {
                self.is_supervised = false;
            }
        }
        last
    }

    /// Kills the supervisor, so that only the command's processes are left in the group.
    pub(crate) fn kill_supervisor(&mut self) {
        if mem::take(&mut self.is_supervised) {
            let _ = self.supervisor.kill();
            let _ = self.supervisor.wait();
            self.tree.reaped(self.id);
        }
    }

    /// Stops tracking the processes that have survived SIGKILL.
    pub(crate) fn abandon(&mut self) {
        self.scope = Scope::Nothing;
    }

    /// Whether the supervisor and every process that must exit have done so.
    pub(crate) fn is_over(&mut self) -> bool {
        // A scan misses a process that forks and exits meanwhile, but the next one finds the child.
        let is_running = self.tree.main_group().is_some()
            || (self.scope == Scope::WholeJob
                && (self.tree.command_group().is_some()
                    || (0..2).any(|_| !self.remaining().is_empty())));
        if !is_running {
            self.scope = Scope::Nothing;
        }
        !is_running
    }
}

/// Makes orphaned descendants children of this process, which reaps them. PID 1 might not, and a zombie keeps its
/// group in existence. Returns whether all such children in this session will come from the next job.
#[cfg(target_os = "linux")]
fn adopt_orphans() -> io::Result<bool> {
    use rustix::{
        io::Errno,
        process::{WaitId, WaitIdOptions, getpid, set_child_subreaper, waitid},
    };

    set_child_subreaper(Some(getpid()))?;
    // There are other children after `helper & exec distlock run`, or from an earlier term of `--restart`.
    let peek = WaitIdOptions::EXITED | WaitIdOptions::NOHANG | WaitIdOptions::NOWAIT;
    let is_childless = matches!(waitid(WaitId::All, peek), Err(Errno::CHILD));
    // PID 1 also adopts from processes that have entered its namespace, and all outside sessions have the ID 0.
    let adopts_unrelated = getpid().is_init() && nix::unistd::getsid(None)?.as_raw() == 0;
    Ok(is_childless && !adopts_unrelated)
}

#[cfg(not(target_os = "linux"))]
fn adopt_orphans() -> io::Result<bool> {
    Ok(false)
}

impl Drop for Group {
    fn drop(&mut self) {
        if self.scope != Scope::Nothing {
            self.signal(Signal::KILL);
        }
        self.kill_supervisor();
    }
}

fn change(status: WaitStatus) -> Option<Change> {
    let ended = status
        .exit_status()
        .or_else(|| status.terminating_signal().map(|signal| 128 + signal));
    let stopped = || status.stopping_signal().map(Change::Stopped);
    ended.map(Change::Exited).or_else(stopped)
}
