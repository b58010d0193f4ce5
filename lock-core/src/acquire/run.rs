//! Runs work under locks. Every form of `run` and `with` uses this implementation.
//!
//! Each public method boxes its work at once. An async function keeps room for its arguments even after it has passed
//! them on, so every layer would add a copy to the future, and nested calls would overflow the stack.

use std::{
    cell::Cell,
    future::poll_fn,
    panic::{AssertUnwindSafe, resume_unwind},
    pin::{Pin, pin},
    sync::{Arc, atomic::Ordering::SeqCst},
    task::Poll,
};

use futures_util::{
    FutureExt,
    future::join_all,
    stream::{FuturesUnordered, StreamExt},
};
use tokio::{runtime::Handle, sync::oneshot};
use tracing::Instrument;

use crate::{Error, LockGuard, LockKey, LostReason, Result, RunError, host, host::Boxed};

/// Where the application's work runs, if the current runtime must not be blocked. The blocking API of `distlock`
/// sets it, because its one thread drives all connections.
#[derive(Clone, Copy, Debug)]
pub struct Workers {
    /// Returns the runtime for the tasks and timers of work.
    pub runtime: fn() -> Handle,
    /// Runs spawned work.
    pub spawn: fn(Boxed<()>),
}

thread_local! {
    static WORKERS: Cell<Option<Workers>> = const { Cell::new(None) };
}

impl Workers {
    /// Uses these workers for all work that `call` polls.
    pub fn scope<T>(self, call: impl FnOnce() -> T) -> T {
        struct Restore(Option<Workers>);
        impl Drop for Restore {
            fn drop(&mut self) {
                WORKERS.set(self.0);
            }
        }
        let _restore = Restore(WORKERS.replace(Some(self)));
        call()
    }

    /// Polls work in the workers' runtime.
    fn poll<T>(work: impl FnOnce() -> T) -> T {
        let Some(workers) = WORKERS.get() else {
            return work();
        };
        let runtime = (workers.runtime)();
        let _entered = runtime.enter();
        work()
    }
}

/// One guard or several.
pub(crate) trait Guards: Send + Sync + 'static {
    fn as_slice(&self) -> &[LockGuard];
    fn all_held(&self) -> bool;
    fn release_all(self) -> impl Future<Output = Result<()>> + Send;
}

impl Guards for LockGuard {
    fn as_slice(&self) -> &[LockGuard] {
        std::slice::from_ref(self)
    }

    fn all_held(&self) -> bool {
        self.is_held()
    }

    fn release_all(self) -> impl Future<Output = Result<()>> + Send {
        self.release()
    }
}

/// Returns the first lock that is lost according to the local clock.
pub(crate) fn first_lost(guards: &[LockGuard]) -> Option<(&LockKey, LostReason)> {
    let mut guards = guards.iter();
    guards.find_map(|guard| Some((guard.key(), guard.lost_reason()?)))
}

/// Returns when one of the locks is lost.
pub(crate) async fn any_lost(guards: &[LockGuard]) -> (&LockKey, LostReason) {
    async fn lost(guard: &LockGuard) -> (&LockKey, LostReason) {
        (guard.key(), guard.lost().await)
    }
    if let [only] = guards {
        return lost(only).await;
    }
    match FuturesUnordered::from_iter(guards.iter().map(lost))
        .next()
        .await
    {
        Some(first) => first,
        None => std::future::pending().await,
    }
}

/// Drives `work` while all locks are held. They are checked before every poll, so after a pause of the
/// process the work does not take one more step.
pub(crate) async fn supervise<T>(
    locks: &impl Guards,
    work: Pin<Box<impl Future<Output = T>>>,
) -> Result<T, RunError<T>> {
    let guards = locks.as_slice();
    let span = match guards.first() {
        Some(guard) => {
            let (key, owner, token) = (guard.key(), guard.owner(), guard.token());
            tracing::debug_span!("work", %key, %owner, %token)
        }
        None => tracing::Span::none(),
    };
    // Registered before the first check, so a shutdown either sees this work or has already marked the lock as lost.
    let _running = RunningWork::new(guards);
    let (mut work, mut lost) = (pin!(work.instrument(span)), pin!(any_lost(guards)));
    let finished = poll_fn(|cx| {
        if !locks.all_held() {
            return Poll::Ready(None);
        }
        if let Poll::Ready(done) = Workers::poll(|| work.as_mut().poll(cx)) {
            return Poll::Ready(Some(done));
        }
        lost.as_mut().poll(cx).map(|_| None)
    });
    match (finished.await, first_lost(guards)) {
        (Some(done), None) => Ok(done),
        (finished, Some((key, reason))) => Err(RunError::Lost {
            key: key.clone(),
            reason,
            finished,
        }),
        (None, None) => unreachable!("a loss is final"),
    }
}

/// Combines the results of the work and the release. Only the release shows whether the lock was lost at the store
/// since its last renewal.
pub(crate) fn conclude<T>(done: T, released: Result<()>) -> Result<T, RunError<T>> {
    match released {
        Ok(()) => Ok(done),
        Err(Error::Lost { key, reason }) => Err(RunError::Lost {
            key,
            reason,
            finished: Some(done),
        }),
        Err(error) => {
            // Not an error: the work was done under the lock.
            tracing::warn!(%error, "release failed; retrying in the background");
            Ok(done)
        }
    }
}

/// Runs `work` and the release in a separate task.
pub(crate) async fn spawned<G: Guards, F>(
    acquired: Result<G>,
    work: impl FnOnce(Arc<G>) -> F + Send + 'static,
) -> Result<F::Output, RunError<F::Output>>
where
    F: Future<Output: Send + 'static> + Send + 'static,
{
    let guards = Arc::new(acquired.map_err(RunError::NotAcquired)?);
    for guard in guards.as_slice() {
        guard.held().awaits_guards.store(true, SeqCst);
    }
    let first_key = guards.as_slice().first().map(|guard| guard.key().clone());
    let task = async move {
        let work = async { work(guards.clone()).await };
        let done = supervise(&*guards, Box::pin(work)).await?;
        let released = match Arc::try_unwrap(guards) {
            Ok(guards) => guards.release_all().await,
            // The work has kept a clone, which releases the lock when it is dropped.
            Err(guards) => check_at_store(guards.as_slice()).await,
        };
        conclude(done, released)
    };
    let (report, result) = oneshot::channel();
    let task = AssertUnwindSafe(task.in_current_span()).catch_unwind();
    let task = task.map(|result| drop(report.send(result)));
    match WORKERS.get() {
        Some(workers) => (workers.spawn)(Box::pin(task)),
        None => host::spawn(task),
    }
    match result.await {
        Ok(result) => result.unwrap_or_else(|panic| resume_unwind(panic)),
        // The runtime is shutting down.
        Err(_) => Err(match first_key {
            Some(key) => RunError::Lost {
                key,
                reason: LostReason::Closed,
                finished: None,
            },
            None => RunError::NotAcquired(Error::Closed),
        }),
    }
}

/// Fails if the store no longer has one of the locks.
async fn check_at_store(guards: &[LockGuard]) -> Result<()> {
    join_all(guards.iter().map(LockGuard::check_at_store)).await;
    first_lost(guards).map_or(Ok(()), |(key, reason)| {
        let key = key.clone();
        Err(Error::Lost { key, reason })
    })
}

/// Counts work as running under each lock, until it is dropped.
struct RunningWork<'a>(&'a [LockGuard]);

impl<'a> RunningWork<'a> {
    fn new(guards: &'a [LockGuard]) -> Self {
        for guard in guards {
            guard.held().runs.fetch_add(1, SeqCst);
        }
        Self(guards)
    }
}

impl Drop for RunningWork<'_> {
    fn drop(&mut self) {
        for guard in self.0 {
            guard.held().runs.fetch_sub(1, SeqCst);
        }
    }
}
