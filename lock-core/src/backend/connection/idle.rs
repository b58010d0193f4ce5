//! Checks a connection that may have died without notice.

use std::{fmt, pin::pin, sync::Arc, time::Duration};

use futures_util::{FutureExt, future::Shared};
use parking_lot::Mutex;
use tokio::{select, sync::oneshot};

use super::is_renewal;
use crate::{
    backend::Boxed,
    host::{self, Instant},
    timing::SUSPECT_AFTER,
};

/// How long a connection may be silent before it has to prove that it is alive. Firewalls drop idle connections
/// without notice, usually after minutes and sometimes after seconds.
///
/// A connection that only listens sends a request after this time. Any other is checked when it is next used.
pub const MAX_SILENCE: Duration = Duration::from_secs(5);

/// The shortest idle timeout of MySQL (`wait_timeout`) and Redis (`timeout`).
const MAX_SILENCE_BEFORE_RELEASE: Duration = Duration::from_secs(1);

/// The kind of request that is about to be sent on an idle connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NextRequest {
    /// A release. A resent release that finds no lock cannot tell whether the lock was lost or its first copy was
    /// applied, so the connection is checked sooner.
    Release,
    /// A request that can be resent without ambiguity.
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

/// Checks a connection that one task owns, given the time since its last reply. Returns its replacement if it needs
/// one. `ping` returns whether the server has answered. It runs only after a long silence, and for `limit` at most.
///
/// The next request cannot serve as the check, because a write may be slow on a healthy connection.
///
/// # Errors
///
/// Returns the error of `replacement`, if the connection is dead.
pub async fn check_idle<T, E>(
    silence: Duration,
    next: NextRequest,
    limit: Duration,
    ping: impl Future<Output = bool>,
    replacement: impl Future<Output = Result<T, E>>,
) -> Result<Option<T>, E> {
    if !next.needs_check(silence) || is_renewal() {
        return Ok(None);
    }
    Box::pin(keep_or_replace(Instant::now(), limit, ping, replacement)).await
}

/// A late reply to a ping may mean a dead connection, or a link so slow that no new one can be opened. So the
/// connection competes with its replacement, and the first that works is used.
async fn keep_or_replace<T, E>(
    pinged: Instant,
    limit: Duration,
    ping: impl Future<Output = bool>,
    replacement: impl Future<Output = Result<T, E>>,
) -> Result<Option<T>, E> {
    let mut ping = pin!(host::timeout(limit, ping).map(|it| it.unwrap_or(false)));
    let mut replacement = pin!(replacement);
    let head_start = SUSPECT_AFTER.saturating_sub(pinged.elapsed());
    let is_alive = match host::timeout(head_start, &mut ping).await {
        Ok(is_alive) => is_alive,
        Err(_) => select! {
            biased;
            is_alive = &mut ping => is_alive,
            replaced = &mut replacement => {
                let is_kept = replaced.is_err() && ping.await;
                return if is_kept { Ok(None) } else { replaced.map(Some) };
            }
        },
    };
    if is_alive {
        Ok(None)
    } else {
        replacement.await.map(Some)
    }
}

/// [`check_idle`] for a connection that many requests share.
///
/// Their callers may give up before the store's timeout, which then never detects a dead connection. So an
/// unanswered request also causes a check, and a check continues without its caller.
#[derive(Clone)]
pub struct IdleCheck(Arc<Mutex<State>>);

/// A ping, which runs in a task.
#[derive(Clone)]
struct Check {
    began: Instant,
    is_alive: Shared<oneshot::Receiver<bool>>,
}

struct State {
    answered: Instant,
    /// When the first request since the last reply was sent.
    asked: Option<Instant>,
    /// The check that is running or has failed.
    check: Option<Check>,
    /// Dropping this makes the running check succeed. On a busy connection, the ping waits behind other requests, whose
    /// replies also prove that the connection is alive.
    awaits_reply: Option<oneshot::Sender<()>>,
}

impl State {
    fn is_due(&self, next: NextRequest) -> bool {
        self.check.is_some()
            || next.needs_check(self.answered.elapsed())
            || self.asked.is_some_and(|it| it.elapsed() >= SUSPECT_AFTER)
    }

    fn new() -> Self {
        Self {
            answered: Instant::now(),
            asked: None,
            check: None,
            awaits_reply: None,
        }
    }
}

impl Default for IdleCheck {
    /// Creates the check for a connection that has just answered.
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
        *state = State {
            check: state.check.take(),
            ..State::new()
        };
    }

    /// The time since the last reply.
    pub fn silence(&self) -> Duration {
        self.0.lock().answered.elapsed()
    }

    /// Whether [`run`](Self::run) would wait for a ping.
    pub fn is_due(&self, next: NextRequest) -> bool {
        self.0.lock().is_due(next)
    }

    /// Call this before each request. All requests wait for a running check, so that they keep their order.
    ///
    /// # Errors
    ///
    /// Returns the error of `replace`, if the connection is dead.
    pub async fn run<T, E, F: Future<Output = Result<T, E>>>(
        &self,
        next: NextRequest,
        limit: Duration,
        ping: impl FnOnce() -> Boxed<bool>,
        replace: impl FnOnce() -> F,
    ) -> Result<Option<T>, E> {
        let check = {
            let mut state = self.0.lock();
            state.asked.get_or_insert_with(Instant::now);
            if state.check.is_none() && state.is_due(next) {
                self.start(&mut state, limit, ping());
            }
            state.check.clone()
        };
        let Some(Check { began, is_alive }) = check else {
            return Ok(None);
        };
        let ping = is_alive.map(|it| it.unwrap_or(false));
        // Boxed, so that the future of every request stays small.
        Box::pin(keep_or_replace(began, limit, ping, replace())).await
    }

    fn start(&self, state: &mut State, limit: Duration, ping: Boxed<bool>) {
        let (sender, result) = oneshot::channel();
        let (awaits_reply, reply) = oneshot::channel();
        state.awaits_reply = Some(awaits_reply);
        state.check = Some(Check {
            began: Instant::now(),
            is_alive: result.shared(),
        });
        // The ping must not keep a connection open that was replaced.
        let state = Arc::downgrade(&self.0);
        host::spawn(async move {
            let is_alive = select! {
                biased;
                _ = reply => true,
                answer = host::timeout(limit, ping) => answer.unwrap_or(false),
            };
            if let Some(state) = state.upgrade().filter(|_| is_alive) {
                *state.lock() = State::new();
            }
            sender.send(is_alive).ok();
        });
    }
}
