//! Work under locks: the one implementation behind every form of `run`.

use std::{
    future::poll_fn,
    panic::{AssertUnwindSafe, resume_unwind},
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering::SeqCst},
    },
    task::Poll,
};

use futures_util::{
    FutureExt,
    stream::{FuturesUnordered, StreamExt},
};
use tokio::sync::oneshot;
use tracing::Instrument;

use crate::{Error, LockGuard, LockKey, LostReason, Result, RunError, host, watchdog::held::Held};

/// One guard or several.
pub(crate) trait Guards: Send + Sync + 'static {
    fn as_slice(&self) -> &[LockGuard];
    fn release_all(self) -> impl Future<Output = Result<()>> + Send;
}

impl Guards for LockGuard {
    fn as_slice(&self) -> &[LockGuard] {
        std::slice::from_ref(self)
    }

    fn release_all(self) -> impl Future<Output = Result<()>> + Send {
        self.release()
    }
}

/// The first of the locks that is lost, by the local clock.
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
    guards: &[LockGuard],
    work: impl Future<Output = T>,
) -> Result<T, RunError<T>> {
    let span = match guards.first() {
        Some(guard) => {
            let (key, owner, token) = (guard.key(), guard.owner(), guard.token());
            tracing::debug_span!("work", %key, %owner, %token)
        }
        None => tracing::Span::none(),
    };
    let _supervised = Counted::new(guards, |held| &held.runs);
    let (mut work, mut lost) = (pin!(work.instrument(span)), pin!(any_lost(guards)));
    let finished = poll_fn(|cx| {
        // Before the check: a shutdown either sees this step, or has marked the lock as lost.
        let step = Counted::new(guards, |held| &held.steps);
        if first_lost(guards).is_some() {
            return Poll::Ready(None);
        }
        if let Poll::Ready(done) = work.as_mut().poll(cx) {
            return Poll::Ready(Some(done));
        }
        drop(step);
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

/// The result of finished work, given the result of the release. Only the release shows whether the store
/// has ended a grant since its last renewal.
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
            tracing::warn!(%error, "the release is retried in the background");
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
    let first_key = guards.as_slice().first().map(|guard| guard.key().clone());
    let task = async move {
        let work = async { work(guards.clone()).await };
        let done = supervise(guards.as_slice(), work).await?;
        match Arc::into_inner(guards) {
            Some(guards) => conclude(done, guards.release_all().await),
            // The work has kept a clone, which releases the lock when it is dropped.
            None => Ok(done),
        }
    };
    let (report, result) = oneshot::channel();
    let task = AssertUnwindSafe(task.in_current_span()).catch_unwind();
    host::spawn(task.map(|result| drop(report.send(result))));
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

/// Adds one to a counter of each lock, until it is dropped.
struct Counted<'a>(&'a [LockGuard], fn(&Held) -> &AtomicU32);

impl<'a> Counted<'a> {
    fn new(guards: &'a [LockGuard], counter: fn(&Held) -> &AtomicU32) -> Self {
        for guard in guards {
            counter(guard.held()).fetch_add(1, SeqCst);
        }
        Self(guards, counter)
    }
}

impl Drop for Counted<'_> {
    fn drop(&mut self) {
        for guard in self.0 {
            self.1(guard.held()).fetch_sub(1, SeqCst);
        }
    }
}
