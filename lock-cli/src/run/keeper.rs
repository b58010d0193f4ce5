//! The supervisor: a small process that leads the command's group and kills the group when `distlock
//! run` cannot.
//!
//! It reads deadlines from its stdin, the lifeline. When the last deadline has passed, or when the lifeline
//! ends because `distlock run` is dead, it kills its own group with itself. So a command never runs without
//! the lock after a SIGKILL or SIGSTOP to `distlock run`. While the supervisor lives, the group's id cannot be
//! reused, since it is the leader.
//!
//! It also reports to `distlock run` which signals the group gets from systemd, and whether it got SIGINT.

use std::{
    fs::File,
    io::{self, Read},
    os::fd::AsFd,
    time::Duration,
};

use distlock::{Clock, Moment, SystemClock};
use nix::sys::signal::{SIGINT, SigSet};
use rustix::{
    event::{PollFd, PollFlags, Timespec, poll},
    process::{Signal, getpgrp, getpid, kill_current_process_group},
};

use crate::{
    failure::say,
    run::{
        keyboard::INTERRUPTED,
        systemd::{self, BlockedSignals},
    },
};

/// With this first argument, the program is the supervisor.
pub(crate) const NAME: &str = "__keeper";

/// Returns an exit code after [`QUIT`], or if it cannot work.
pub(crate) fn main() -> i32 {
    if getpgrp() != getpid() {
        say(format_args!("distlock: {NAME} is for `distlock run` only"));
        return 1;
    }
    keep().unwrap_or(1)
}

fn keep() -> io::Result<i32> {
    // Signals to the group are not meant for the supervisor.
    SigSet::all().thread_block()?;
    rustix::io::write(io::stdout(), READY)?;
    // Writing notes must not block the supervisor.
    rustix::io::ioctl_fionbio(io::stdout(), true)?;
    let signals = BlockedSignals::new()?;

    // Unbuffered, since `poll` does not see messages that are already in a buffer.
    let mut lifeline = File::from(io::stdin().as_fd().try_clone_to_owned()?);
    let mut end = Moment::NEVER;
    let mut was_interrupted = false;
    loop {
        let left = end.since(SystemClock.now());
        if left.is_zero() {
            break;
        }
        // The timeout of `poll` does not count the time while the machine sleeps, so it is short.
        let timeout = Timespec::try_from(left.min(Duration::from_secs(1))).ok();
        let mut fds = vec![PollFd::new(&lifeline, PollFlags::IN)];
        fds.extend(
            signals
                .fd()
                .map(|fd| PollFd::from_borrowed_fd(fd, PollFlags::IN)),
        );
        poll(&mut fds, timeout.as_ref())?;
        let has_message = !fds[0].revents().is_empty();
        for signal in signals.received() {
            was_interrupted |= i32::from(signal.number) == SIGINT as i32;
            if signal.is_from_systemd {
                let note = systemd::note(signal.number, SystemClock.now());
                let _ = rustix::io::write(io::stdout(), &note);
            }
        }
        if !has_message {
            continue;
        }
        let mut moment = [0; size_of::<u64>()];
        if lifeline.read_exact(&mut moment).is_err() {
            break;
        }
        if moment == QUIT {
            // Without a signalfd, an interrupt is still pending and now kills the supervisor.
            SigSet::from(SIGINT).thread_unblock()?;
            return Ok(if was_interrupted { INTERRUPTED } else { 0 });
        }
        end = Moment::from_nanos(u64::from_ne_bytes(moment));
    }
    kill_current_process_group(Signal::KILL)?;
    Ok(0)
}

/// The message that makes the supervisor exit and spare its group: with [`INTERRUPTED`] if it has received SIGINT.
pub(crate) const QUIT: [u8; size_of::<u64>()] = [0; size_of::<u64>()];

/// The supervisor writes this when signals no longer affect it.
pub(crate) const READY: &[u8] = b"r";

/// The message for the supervisor: kill the group at `end`.
pub(crate) fn message(end: Moment) -> [u8; size_of::<u64>()] {
    end.as_nanos().to_ne_bytes()
}
