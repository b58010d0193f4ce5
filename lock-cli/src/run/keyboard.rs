//! Ctrl-C: passes a keyboard interrupt on to the script that called `distlock run`.
//!
//! A script stops if its shell receives the SIGINT too. Bash also requires that the command it was waiting for
//! died of that signal; after a normal exit it continues ("Signals" in the Bash manual).

use std::{io, process};

use nix::libc::siginfo_t;
use rustix::process::{Signal, kill_current_process_group};
use signal_hook::{
    consts::SIGINT,
    iterator::{SignalsInfo, exfiltrator::WithRawSiginfo},
    low_level::emulate_default_handler,
};

use crate::signals;

/// The exit code that a shell reports for a process killed by SIGINT.
pub(crate) const INTERRUPTED: i32 = 128 + SIGINT;

/// Tracks where SIGINT came from.
#[derive(Debug)]
pub(crate) struct Keyboard {
    /// The interrupts sent to this process; `None` if the caller ignores them.
    received: Option<SignalsInfo<WithRawSiginfo>>,
    /// Whether the command's group received SIGINT while it was in the foreground.
    pub(crate) command_interrupted: bool,
}

impl Keyboard {
    pub(crate) fn watch() -> io::Result<Self> {
        let received = (!signals::is_ignored(SIGINT)).then(|| SignalsInfo::new([SIGINT]));
        Ok(Self {
            received: received.transpose()?,
            command_interrupted: false,
        })
    }

    /// After Ctrl-C, interrupts the caller, and dies of SIGINT instead of exiting with [`INTERRUPTED`]. Call
    /// this after the lock is released.
    pub(crate) fn propagate(self, exit_code: Option<i32>) {
        let Some(mut received) = self.received else {
            return;
        };
        let received: Vec<_> = received.pending().collect();
        // An interrupt that this process forwarded to the command says nothing about the keyboard.
        let caller_missed_it = self.command_interrupted && received.is_empty();
        if caller_missed_it {
            let _ = kill_current_process_group(Signal::INT);
        }
        let was_pressed = caller_missed_it || received.iter().any(is_from_terminal);
        // Process 1 cannot die of a signal that it sends to itself (`kill(2)`).
        if was_pressed && exit_code == Some(INTERRUPTED) && process::id() != 1 {
            let _ = emulate_default_handler(SIGINT);
        }
    }
}

/// The terminal driver's signals have the code `SI_KERNEL`, those of `kill` have `SI_USER` (`sigaction(2)`).
#[cfg(target_os = "linux")]
fn is_from_terminal(signal: &siginfo_t) -> bool {
    signal.si_code == nix::libc::SI_KERNEL
}

/// Other systems have no such code, so any interrupt in the foreground counts.
#[cfg(not(target_os = "linux"))]
fn is_from_terminal(_: &siginfo_t) -> bool {
    crate::run::terminal::is_in_foreground()
}
