//! A place in the store's queue. It belongs to the client: a call that gives up leaves it to a local waiter, its *heir*.
//!
//! The store does not notice that. The heir continues with the same IDs, request in flight, notification and timer,
//! so a place costs one join, one grant and one release, however many calls give up in it.

use std::{
    fmt,
    hash::{Hash, Hasher},
    mem,
    sync::Arc,
    thread::ThreadId,
};

use tokio::sync::oneshot;

use crate::{
    Asker, Attempt, Busy, Claim, Mode, Moment, StoreError, Ttl,
    host::Boxed,
    host::{self, Runtime},
};

/// A lock request without a guard. Its last call must cancel it.
#[derive(Debug)]
pub(crate) struct Place {
    pub(crate) claim: Claim,
    pub(crate) state: State,
    /// Whether an abandoned attempt may still be applied.
    pub(crate) attempt_in_flight: bool,
    /// When the last attempt was sent. Its lease and its timeout count from then, also for an heir.
    pub(crate) sent: Moment,
    /// The last attempt, until it is answered. The flag says whether the store may have resent it.
    pub(crate) request: Option<PlaceFuture<(Result<Attempt, StoreError>, bool)>>,
    /// The last refusal and the wait that follows it, until another attempt is due.
    pub(crate) turn: Option<(Box<Busy>, PlaceFuture<Wakeup>)>,
}

/// The state of a lock request at the store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum State {
    NothingToCancel,
    /// An attempt is unanswered and may still be applied.
    Unanswered,
    /// The store has at most a hold or a queued request.
    Recorded,
}

/// Why another attempt is worthwhile.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Wakeup {
    OwnRelease,
    Notification,
    Timer,
}

impl Place {
    pub(crate) fn new(claim: Claim) -> Self {
        Self {
            claim,
            state: State::NothingToCancel,
            attempt_in_flight: false,
            sent: Moment::default(),
            request: None,
            turn: None,
        }
    }

    /// Returns the place, and leaves one with nothing to cancel.
    pub(super) fn take(&mut self) -> Self {
        mem::replace(self, Self::new(self.claim.clone()))
    }

    /// Lets the place outlive its call, which runs on `runtime`.
    pub(super) fn detach(&mut self, runtime: &Runtime) {
        self.request = self.request.take().map(|step| step.detach(runtime));
        self.turn = self
            .turn
            .take()
            .map(|(busy, step)| (busy, step.detach(runtime)));
    }
}

/// A future that a place owns. It is canceled on drop.
pub(crate) enum PlaceFuture<T> {
    Polled(Boxed<T>),
    /// The future continues as a task on its original runtime. An heir may run on another runtime and must not poll the
    /// future, because tokio's timers panic once their runtime has shut down.
    Detached(oneshot::Receiver<T>),
}

impl<T: Send + 'static> PlaceFuture<T> {
    /// Returns `None` if its runtime has shut down. It is cancel safe.
    pub(crate) async fn output(&mut self) -> Option<T> {
        match self {
            Self::Polled(future) => Some(future.await),
            Self::Detached(output) => output.await.ok(),
        }
    }

    fn detach(self, runtime: &Runtime) -> Self {
        let Self::Polled(future) = self else {
            return self;
        };
        let (task, output) = host::cancelable(future);
        runtime.spawn(task);
        Self::Detached(output)
    }
}

impl<T> fmt::Debug for PlaceFuture<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PlaceFuture").finish_non_exhaustive()
    }
}

/// The options that must match for one call to inherit another's request: everything that the store sees, except for
/// the random IDs. The other options apply only after the grant.
#[derive(Clone, Debug)]
pub(crate) struct RequestKind {
    pub(crate) mode: Mode,
    pub(crate) ttl: Ttl,
    pub(crate) asker: Arc<Asker>,
    pub(crate) runtime: Runtime,
}

impl RequestKind {
    fn key(&self) -> (Mode, Ttl, Option<&str>, Option<ThreadId>) {
        let label = self.asker.label().filter(|it| !host::is_call_id(it));
        // A runtime without worker threads may stop running its tasks when its own call has returned.
        (self.mode, self.ttl, label, self.runtime.only_thread())
    }
}

impl PartialEq for RequestKind {
    fn eq(&self, other: &Self) -> bool {
        self.key() == other.key()
    }
}

impl Eq for RequestKind {}

impl Hash for RequestKind {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.key().hash(state);
    }
}
