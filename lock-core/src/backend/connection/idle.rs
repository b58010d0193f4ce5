//! Checks a connection that may have died without notice.

use std::{fmt, sync::Arc, time::Duration};

use futures_util::{FutureExt, future::Shared};
use parking_lot::Mutex;
use tokio::sync::oneshot;

use crate::{
    backend::Boxed,
    host::{self, Instant},
};

/// How long a connection may be silent before it has to prove that it is alive. Firewalls drop idle connections
/// without notice, usually after minutes and sometimes after seconds.
///
/// A connection that only listens sends a request after this time. Any other is checked when it is next used.
pub const MAX_SILENCE: Duration = Duration::from_secs(5);

/// The shortest idle timeout of MySQL (`wait_timeout`) and Redis (`timeout`).
const MAX_SILENCE_BEFORE_RELEASE: Duration = Duration::from_secs(1);

/// How long the server has to answer a ping.
const PING_TIMEOUT: Duration = Duration::from_secs(1);

/// What an idle connection is about to carry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NextRequest {
    /// A release. If it is resent and finds no lock, it cannot tell a loss from its own first copy. So it is worth
    /// an earlier check.
    Release,
    /// A request that loses nothing by being resent.
    Other,
}

impl NextRequest {
    fn needs_check(self, silence: Duration) -> bool {
        match self {
            Self::Release => silence >= MAX_SILENCE_BEFORE_RELEASE,
            Self::Other => silence >= MAX_SILENCE,
        }
    }
}

/// The result of a check.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Liveness {
    /// The connection can be used.
    Alive,
    /// The connection was closed or reset.
    Broken,
    /// The server or the network does not answer.
    Silent,
}

/// Checks a connection that one task owns, given the time since its last reply. `ping` returns whether the server
/// has answered, and runs only after a long silence.
///
/// The next request cannot serve as the check, because a write may be slow on a healthy connection.
pub async fn check_idle(
    silence: Duration,
    next: NextRequest,
    ping: impl Future<Output = bool>,
) -> Liveness {
    if !next.needs_check(silence) {
        return Liveness::Alive;
    }
    await_ping(ping).await
}

async fn await_ping(ping: impl Future<Output = bool>) -> Liveness {
    match host::timeout(PING_TIMEOUT, ping).await {
        Ok(true) => Liveness::Alive,
        Ok(false) => Liveness::Broken,
        Err(_) => Liveness::Silent,
    }
}

/// [`check_idle`] for a connection that many requests share.
///
/// Their callers may give up before the store's timeout, which then never detects a dead connection. So an
/// unanswered request also causes a check, and a check continues without its caller.
#[derive(Clone)]
pub struct IdleCheck(Arc<Mutex<State>>);

/// The result of a check, which runs in a task.
type Check = Shared<oneshot::Receiver<Liveness>>;

struct State {
    answered: Instant,
    /// When the first request after that reply was sent.
    asked: Option<Instant>,
    /// The check that is running or has failed.
    check: Option<Check>,
}

impl State {
    fn new() -> Self {
        Self {
            answered: Instant::now(),
            asked: None,
            check: None,
        }
    }
}

impl Default for IdleCheck {
    /// For a connection that has just answered.
    fn default() -> Self {
        Self(Arc::new(Mutex::new(State::new())))
    }
}

impl fmt::Debug for IdleCheck {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("IdleCheck").finish_non_exhaustive()
    }
}

impl IdleCheck {
    /// Records a reply.
    pub fn answered(&self) {
        let mut state = self.0.lock();
        state.answered = Instant::now();
        state.asked = None;
    }

    /// The time since the last reply.
    pub fn silence(&self) -> Duration {
        self.0.lock().answered.elapsed()
    }

    /// Call this before each request. All requests wait for a running check, so that they keep their order.
    pub async fn run(&self, next: NextRequest, ping: impl FnOnce() -> Boxed<bool>) -> Liveness {
        let check = {
            let mut state = self.0.lock();
            let unanswered = state.asked.get_or_insert_with(Instant::now).elapsed();
            let is_due = next.needs_check(state.answered.elapsed()) || unanswered >= PING_TIMEOUT;
            if is_due && state.check.is_none() {
                state.check = Some(self.start(ping()));
            }
            state.check.clone()
        };
        let Some(check) = check else {
            return Liveness::Alive;
        };
        // The task may be on a runtime that is blocked or has ended.
        match host::timeout(2 * PING_TIMEOUT, check).await {
            Ok(Ok(found)) => found,
            _ => Liveness::Silent,
        }
    }

    fn start(&self, ping: Boxed<bool>) -> Check {
        let (sender, result) = oneshot::channel();
        let this = self.clone();
        host::spawn(async move {
            let found = await_ping(ping).await;
            sender.send(this.finish(found)).ok();
        });
        result.shared()
    }

    fn finish(&self, found: Liveness) -> Liveness {
        let mut state = self.0.lock();
        // On a busy connection, the ping waits behind other requests, whose replies count as well.
        let is_busy = found == Liveness::Silent && state.answered.elapsed() < PING_TIMEOUT;
        if found != Liveness::Alive && !is_busy {
            return found;
        }
        *state = State::new();
        Liveness::Alive
    }
}
