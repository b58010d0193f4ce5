//! Recognizes signals that systemd sends to the whole group.
//!
//! systemd signals every process of a unit, both `distlock run` and the command (`KillMode=` in
//! `systemd.kill(5)`). `distlock run` must not forward such a signal: the command would get it twice, and for
//! many programs a second SIGTERM means "end now". A signal from systemd to the supervisor also reaches the
//! command, so the supervisor reports it to `distlock run`. Signals from other senders prove nothing:
//! `pkill -f distlock` finds the supervisor, but not the command.

use std::{env, io, os::fd::BorrowedFd, time::Duration};

use distlock::{Clock, Moment, SystemClock};
use tokio::{
    io::{AsyncRead, AsyncReadExt},
    time::timeout,
};

const NOTE: usize = 1 + size_of::<u64>();

/// A note of the supervisor: the number of a signal, and when it came.
pub(crate) fn note(signal: u8, at: Moment) -> [u8; NOTE] {
    let mut note = [signal; NOTE];
    note[1..].copy_from_slice(&at.as_nanos().to_ne_bytes());
    note
}

/// The largest time between signals to the processes of a unit. That is less than a millisecond, but on a
/// busy machine the supervisor needs time to run.
const APART: Duration = Duration::from_millis(200);

/// systemd sets this variable for every process of a unit (`systemd.exec(5)`).
const OF_UNIT: &str = "INVOCATION_ID";

/// Whether systemd is sending `signal` to the whole group, by the notes of the supervisor.
pub(crate) async fn is_sent_to_all(notes: &mut (impl AsyncRead + Unpin), signal: i32) -> bool {
    if env::var_os(OF_UNIT).is_none() {
        return false;
    }
    let begin = SystemClock.now() - APART;
    let noted = async {
        let mut note = [0; NOTE];
        // Notes are written atomically, so none is read in part.
        while notes.read_exact(&mut note).await.is_ok() {
            let [number, at @ ..] = note;
            let at = Moment::from_nanos(u64::from_ne_bytes(at));
            if i32::from(number) == signal && at >= begin {
                return true;
            }
        }
        false
    };
    timeout(APART, noted).await.unwrap_or(false)
}

/// A signal that was sent to this process.
pub(crate) struct Received {
    pub(crate) number: u8,
    /// Whether the system's or the user's systemd sent it.
    pub(crate) is_from_systemd: bool,
}

/// Reads the blocked signals to this process.
#[cfg(target_os = "linux")]
pub(crate) struct BlockedSignals(nix::sys::signalfd::SignalFd);

#[cfg(target_os = "linux")]
impl BlockedSignals {
    pub(crate) fn new() -> io::Result<Self> {
        use nix::sys::{
            signal::SigSet,
            signalfd::{SfdFlags, SignalFd},
        };
        let signals = SignalFd::with_flags(&SigSet::all(), SfdFlags::SFD_NONBLOCK)?;
        Ok(Self(signals))
    }

    /// It is readable when there are signals.
    pub(crate) fn fd(&self) -> Option<BorrowedFd<'_>> {
        Some(std::os::fd::AsFd::as_fd(&self.0))
    }

    /// Consumes the pending signals.
    pub(crate) fn received(&self) -> impl Iterator<Item = Received> {
        let signals = std::iter::from_fn(|| self.0.read_signal().ok().flatten());
        signals.filter_map(|signal| {
            let sender = std::fs::read_to_string(format!("/proc/{}/comm", signal.ssi_pid));
            Some(Received {
                number: signal.ssi_signo.try_into().ok()?,
                is_from_systemd: sender.is_ok_and(|name| name.trim_end() == "systemd"),
            })
        })
    }
}

/// Other systems do not show the sender of a signal.
#[cfg(not(target_os = "linux"))]
pub(crate) struct BlockedSignals;

#[cfg(not(target_os = "linux"))]
impl BlockedSignals {
    pub(crate) fn new() -> io::Result<Self> {
        Ok(Self)
    }

    pub(crate) fn fd(&self) -> Option<BorrowedFd<'_>> {
        None
    }

    pub(crate) fn received(&self) -> impl Iterator<Item = Received> {
        std::iter::empty()
    }
}
