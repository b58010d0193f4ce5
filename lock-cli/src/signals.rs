//! Signals to this process, as a stream.

use std::{
    future::poll_fn,
    io, iter, process,
    sync::{
        Arc, LazyLock,
        atomic::{AtomicBool, Ordering},
    },
    task::{Context, Poll, Waker},
    time::Duration,
};

use distlock::LockClient;
use signal_hook::flag::register_conditional_shutdown;
use tokio::{
    signal::unix::{self, SignalKind, signal},
    time::sleep,
};

const TERMINATING: [SignalKind; 4] = [
    SignalKind::hangup(),
    SignalKind::interrupt(),
    SignalKind::quit(),
    SignalKind::terminate(),
];

/// Whether the subcommand leaves the terminating signals to [`exit_on_termination_as_pid_1`].
static IS_UNHANDLED: LazyLock<Arc<AtomicBool>> = LazyLock::new(|| Arc::new(AtomicBool::new(true)));

/// Makes PID 1 exit with 128 + n on a terminating signal, until [`Signals::forwarded`] takes over. The kernel discards
/// the signals for which PID 1 has no handler (`pid_namespaces(7)`).
pub(crate) fn exit_on_termination_as_pid_1() {
    for signal in TERMINATING.map(|kind| kind.as_raw_value()) {
        if process::id() == 1 && !is_ignored(signal) {
            // This fails only for signals that cannot be handled.
            let _ = register_conditional_shutdown(signal, 128 + signal, IS_UNHANDLED.clone());
        }
    }
}

/// A set of handled signals. Creating it disables their default actions.
#[derive(Debug)]
pub(crate) struct Signals {
    streams: Vec<(i32, unix::Signal)>,
    /// Whether a terminating signal has been consumed.
    has_terminated: bool,
    /// Whether that was SIGINT or SIGTERM. A command may outlive the others, as when it reloads on SIGHUP.
    is_stopping: bool,
}

impl Signals {
    /// The signals that are forwarded to the command.
    pub(crate) fn forwarded() -> io::Result<Self> {
        let signals = Self::not_ignored([
            SignalKind::hangup(),
            SignalKind::interrupt(),
            SignalKind::quit(),
            SignalKind::terminate(),
            SignalKind::user_defined1(),
            SignalKind::user_defined2(),
            SignalKind::window_change(),
        ])?;
        IS_UNHANDLED.store(false, Ordering::SeqCst);
        Ok(signals)
    }

    /// Handles those of `kinds` that this process does not ignore. A signal that is ignored, as under `nohup`, stays
    /// ignored for the command.
    pub(crate) fn not_ignored(kinds: impl IntoIterator<Item = SignalKind>) -> io::Result<Self> {
        let ignored = ignored();
        let kinds = kinds.into_iter();
        Self::of(kinds.filter(|kind| ignored & bit(kind.as_raw_value()) == 0))
    }

    pub(crate) fn of(kinds: impl IntoIterator<Item = SignalKind>) -> io::Result<Self> {
        let listen = |kind: SignalKind| Ok((kind.as_raw_value(), signal(kind)?));
        Ok(Self {
            streams: kinds.into_iter().map(listen).collect::<io::Result<_>>()?,
            has_terminated: false,
            is_stopping: false,
        })
    }

    /// Returns the number of the next signal.
    pub(crate) async fn next(&mut self) -> i32 {
        poll_fn(|context| self.poll(context).map_or(Poll::Pending, Poll::Ready)).await
    }

    fn poll(&mut self, context: &mut Context<'_>) -> Option<i32> {
        let mut streams = self.streams.iter_mut();
        let number =
            streams.find_map(|(number, it)| it.poll_recv(context).is_ready().then_some(*number))?;
        self.has_terminated |= is_termination_request(number);
        self.is_stopping |= [SignalKind::interrupt(), SignalKind::terminate()]
            .contains(&SignalKind::from_raw(number));
        Some(number)
    }

    /// Cancels the client's pending requests before this process exits.
    pub(crate) async fn shut_down(&mut self, client: LockClient) {
        self.is_stopping |= self.has_terminated;
        self.unless_terminated(client.shutdown()).await;
    }

    /// Awaits a request to the store. After a terminating signal, or an earlier SIGINT or SIGTERM, this does not wait for a
    /// long `operation_timeout`, and returns `None` instead.
    pub(crate) async fn unless_terminated<F: Future>(&mut self, request: F) -> Option<F::Output> {
        let interrupted = async {
            if !self.is_stopping {
                self.next_terminating().await;
            }
            sleep(Duration::from_secs(5)).await;
        };
        tokio::select! {
            biased;
            output = request => Some(output),
            () = interrupted => None,
        }
    }

    /// Waits for the next SIGHUP, SIGINT, SIGQUIT or SIGTERM.
    pub(crate) async fn next_terminating(&mut self) -> i32 {
        loop {
            let number = self.next().await;
            if is_termination_request(number) {
                return number;
            }
        }
    }

    /// Consumes the signals that have arrived, and returns their numbers.
    pub(crate) fn take_pending(&mut self) -> Vec<i32> {
        let mut context = Context::from_waker(Waker::noop());
        iter::from_fn(|| self.poll(&mut context)).collect()
    }
}

pub(crate) fn is_termination_request(signal: i32) -> bool {
    TERMINATING.iter().any(|kind| kind.as_raw_value() == signal)
}

/// Whether this process ignores a signal.
pub(crate) fn is_ignored(signal: i32) -> bool {
    ignored() & bit(signal) != 0
}

fn bit(signal: i32) -> u64 {
    1 << (signal - 1)
}

/// Returns the bit mask of the signals that this process ignores, or 0 without /proc.
fn ignored() -> u64 {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    mask.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok())
        .unwrap_or_default()
}
