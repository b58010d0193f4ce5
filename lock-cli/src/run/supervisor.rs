//! The supervisor: a small process that leads the command's group and kills the job when `distlock
//! run` cannot.
//!
//! It reads deadlines from its stdin, the control pipe. When the last deadline passes, or the pipe closes because
//! `distlock run` has died, it kills the job and exits. A command therefore never runs without the lock after a
//! SIGKILL or SIGSTOP to `distlock run`. The supervisor leads the group, so the group's ID cannot be reused while it
//! lives.
//!
//! It also sends [`Note`]s to `distlock run`, and its exit code tells whether the group got SIGINT.
//! The terminal signals only its foreground group, so the supervisor relays those signals to the command and `timeout`.

use std::{
    fs::File,
    io::{self, Read},
    os::{
        fd::AsFd,
        unix::process::{CommandExt, parent_id},
    },
    process::{Command, Stdio},
    thread,
    time::Duration,
};

use distlock::{Clock, Moment, SystemClock};
use nix::sys::signal::SigSet;
use rustix::{
    event::{PollFd, PollFlags, Timespec, poll},
    io::Errno,
    process::{Pid, Signal, getpgrp, getpid, kill_process_group, setpgid},
};

use crate::{
    run::{
        blocked_signals::BlockedSignals,
        keyboard::INTERRUPTED,
        note::Note,
        process_tree::{ProcessTree, Reach, is_terminating},
        procfs::{self, this_program},
    },
    stderr::eprint_line,
};

/// With this first argument, the program is the supervisor.
pub(crate) const NAME: &str = "__keeper";

/// Returns an exit code after [`Message::Quit`] or an error.
pub(crate) fn main() -> i32 {
    if getpgrp() != getpid() {
        eprint_line(format_args!("distlock: {NAME} is for `distlock run` only"));
        return 1;
    }
    supervise().unwrap_or(1)
}

fn supervise() -> io::Result<i32> {
    // Signals to the group are not meant for the supervisor.
    SigSet::all().thread_block()?;
    // If `distlock run` has exited before this, the write fails.
    let parent = parent_id();
    rustix::io::write(io::stdout(), READY)?;
    // Reporting signals must not block the supervisor.
    rustix::io::ioctl_fionbio(io::stdout(), true)?;
    let mut signals = BlockedSignals::new()?;

    // Unbuffered, since `poll` does not see messages that are already in a buffer.
    let mut control_pipe = File::from(io::stdin().as_fd().try_clone_to_owned()?);
    let mut end = Moment::NEVER;
    let mut exit_code = 0;
    let mut tree = ProcessTree::new(getpid(), false);
    loop {
        let left = end.since(SystemClock.now());
        if left.is_zero() {
            break;
        }
        // Keep the timeout short, because `poll` does not count the time that the machine is suspended.
        let timeout = Timespec::try_from(left.min(Duration::from_secs(1))).ok();
        let mut fds = vec![PollFd::new(&control_pipe, PollFlags::IN)];
        fds.extend(
            signals
                .fd()
                .map(|fd| PollFd::from_borrowed_fd(fd, PollFlags::IN)),
        );
        match poll(&mut fds, timeout.as_ref()) {
            Ok(_) | Err(Errno::INTR) => {}
            Err(error) => return Err(error.into()),
        }
        let mut quits = false;
        if !fds[0].revents().is_empty() {
            match Message::read(&mut control_pipe) {
                Some(Message::Deadline(moment)) => end = moment,
                Some(Message::Started(command)) => tree.set_command(command),
                Some(Message::Reaped(command)) => tree.reaped(command),
                Some(Message::Quit) => quits = true,
                None => break,
            }
        }
        for received in signals.received() {
            if received.is_from_systemd {
                let note = Note::FromSystemd(received.number, SystemClock.now());
                let _ = rustix::io::write(io::stdout(), &note.encode());
            }
            let Some(signal) = Signal::from_named_raw(received.number.into()) else {
                continue;
            };
            // SIGTTIN and SIGTTOU concern only the group that has used the terminal.
            if received.is_from_terminal && ![Signal::TTIN, Signal::TTOU].contains(&signal) {
                tree.relay(signal, Reach::TimeoutGroups);
            }
            let terminates =
                signal == Signal::INT || (received.is_from_terminal && is_terminating(signal));
            if terminates && exit_code != INTERRUPTED {
                exit_code = 128 + signal.as_raw();
            }
        }
        if quits {
            for session in &tree.sessions {
                let _ = rustix::io::write(io::stdout(), &Note::Session(*session).encode());
            }
            return Ok(exit_code);
        }
    }
    // A dying process closes its pipes before it orphans its children's groups, and an orphaned group with a stopped
    // member gets SIGHUP and SIGCONT (`_exit(2)`). That would break the ancestry of a job that is being frozen.
    while parent_id() == parent && SystemClock.now() < end {
        thread::sleep(Duration::from_millis(1));
    }
    let main_group = getpid();
    tree.freeze(leave_group().is_ok().then_some(main_group));
    tree.relay(Signal::KILL, Reach::AllGroups);
    // This comes last, in case the supervisor is still in that group.
    kill_process_group(main_group, Signal::KILL)?;
    Ok(0)
}

/// Leaves the main group, in order to stop it. A leader can only move to a group that exists (`setpgid(2)`): that of
/// `distlock run`, or else that of a new child, which stays a zombie until the supervisor exits.
fn leave_group() -> io::Result<()> {
    let parents = procfs::group_of(parent_id() as i32).and_then(Pid::from_raw);
    if parents.is_some_and(|it| it != getpid() && setpgid(None, Some(it)).is_ok()) {
        return Ok(());
    }
    let mut child = Command::new(this_program()?);
    child
        .arg("--version")
        .stdout(Stdio::null())
        .process_group(0);
    Ok(setpgid(None, Some(Pid::from_child(&child.spawn()?)))?)
}

/// The supervisor writes this once it has blocked signals.
pub(crate) const READY: &[u8] = b"r";

/// A message on the control pipe.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Message {
    /// Kill the job at this moment.
    Deadline(Moment),
    /// The command has this PID.
    Started(Pid),
    /// The command's PID may be reused from now on.
    Reaped(Pid),
    /// Exit and spare the job: with 128 + n after SIGINT or a terminating signal from the terminal, otherwise with 0.
    Quit,
}

impl Message {
    const SIZE: usize = 1 + size_of::<u64>();

    pub(crate) fn encode(self) -> [u8; Self::SIZE] {
        let (tag, value) = match self {
            Self::Deadline(moment) => (b'd', moment.as_nanos()),
            Self::Started(pid) => (b's', pid.as_raw_pid() as u64),
            Self::Reaped(pid) => (b'r', pid.as_raw_pid() as u64),
            Self::Quit => (b'q', 0),
        };
        let mut bytes = [tag; Self::SIZE];
        bytes[1..].copy_from_slice(&value.to_ne_bytes());
        bytes
    }

    /// Returns `None` if the pipe is closed.
    fn read(control_pipe: &mut File) -> Option<Self> {
        let mut bytes = [0; Self::SIZE];
        control_pipe.read_exact(&mut bytes).ok()?;
        let [tag, value @ ..] = bytes;
        let value = u64::from_ne_bytes(value);
        let pid = || Pid::from_raw(value.try_into().ok()?);
        match tag {
            b'd' => Some(Self::Deadline(Moment::from_nanos(value))),
            b's' => pid().map(Self::Started),
            b'r' => pid().map(Self::Reaped),
            b'q' => Some(Self::Quit),
            _ => None,
        }
    }
}
