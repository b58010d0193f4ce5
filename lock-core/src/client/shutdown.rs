//! The end of a client: a graceful drain, or an immediate shutdown.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU8, Ordering::SeqCst},
    },
    time::Duration,
};

use futures_util::stream::{self, StreamExt};
use tokio::sync::Notify;

use crate::{
    Error, LockClient, LockGuard, LockKey, LostReason, Moment, Release, Result, StoreError,
    backend::timeout, client::Inner, host, watchdog::held::Held,
};

/// How long work has to notice that its lock is lost, and to drop the guard.
const GRACE: Duration = Duration::from_millis(100);
const POLL: Duration = Duration::from_millis(10);

/// A client only moves forward through these phases.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Phase {
    /// Only owners that hold a lock in this client may acquire it.
    Draining = 1,
    Closed,
}

#[derive(Debug, Default)]
pub(crate) struct Lifecycle {
    phase: AtomicU8,
    changed: Notify,
}

impl Lifecycle {
    pub(crate) fn has_reached(&self, phase: Phase) -> bool {
        self.phase.load(SeqCst) >= phase as u8
    }

    pub(crate) async fn reached(&self, phase: Phase) {
        loop {
            let changed = self.changed.notified();
            if self.has_reached(phase) {
                return;
            }
            changed.await;
        }
    }

    fn advance(&self, phase: Phase) {
        self.phase.fetch_max(phase as u8, SeqCst);
        self.changed.notify_waiters();
    }
}

impl LockClient {
    /// Lets running work finish for up to `limit`, then shuts the client down.
    ///
    /// New and waiting acquisitions fail immediately with [`Error::Closed`]. Held locks are still
    /// renewed, and their owners can reacquire and upgrade them. Holders can wait for
    /// [`draining`](Self::draining) to finish early.
    ///
    /// When the limit elapses, the remaining guards are lost with [`LostReason::Closed`], which
    /// cancels work in `run`. A lock whose work may still be running stays held until its guard is
    /// dropped or its lease expires; see [`ShutdownReport::in_use`].
    ///
    /// # Examples
    ///
    /// ```
    /// # use std::{sync::Arc, time::Duration};
    /// # use lock_core::{LockClient, MemoryLock};
    /// # tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
    /// # let locks = LockClient::new(Arc::new(MemoryLock::new()));
    /// let guard = locks.acquire("leader").await?;
    /// tokio::spawn(async move {
    ///     guard.draining().await;
    ///     // Finish the current step, then:
    ///     guard.release().await
    /// });
    /// let report = locks.drain(Duration::from_secs(20)).await;
    /// assert!(report.is_clean());
    /// # Ok::<(), lock_core::Error>(()) })?;
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the client keeps rejecting new acquisitions.
    pub async fn drain(self, limit: Duration) -> ShutdownReport {
        let inner = &self.inner;
        inner.lifecycle.advance(Phase::Draining);
        let end = inner.clock.now() + limit;
        while self.held_count() > 0 && inner.clock.now() < end {
            inner.sleep(POLL).await;
        }
        // A guard outside `run` does not show whether its work has stopped.
        close(inner, |held| held.is_stepping() || !held.is_supervised()).await
    }

    /// Releases all locks that this client and its clones hold, and reports the results.
    ///
    /// Guards are lost with [`LostReason::Closed`], and waiting acquisitions fail with
    /// [`Error::Closed`]. A lock is not released if its work in `run` is blocking a thread
    /// ([`ShutdownReport::in_use`]) or its `min_hold` has not elapsed ([`ShutdownReport::kept`]).
    /// If the store does not respond, the call returns after about twice the operation timeout. It
    /// does not close the store.
    ///
    /// # Examples
    ///
    /// ```
    /// # use std::sync::Arc;
    /// # use lock_core::{LockClient, MemoryLock};
    /// # tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
    /// # let locks = LockClient::new(Arc::new(MemoryLock::new()));
    /// let guard = locks.acquire("orders/42").await?;
    /// assert_eq!(locks.shutdown().await.released, 1);
    /// assert!(!guard.is_held());
    /// # Ok::<(), lock_core::Error>(()) })?;
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, all guards are lost, and locks that were not released expire with
    /// their leases.
    pub async fn shutdown(self) -> ShutdownReport {
        close(&self.inner, Held::is_stepping).await
    }

    /// Returns whether a [`drain`](Self::drain) or [`shutdown`](Self::shutdown) has begun.
    ///
    /// See [`draining`](Self::draining) for an example.
    pub fn is_draining(&self) -> bool {
        self.inner.lifecycle.has_reached(Phase::Draining)
    }

    /// Waits until a [`drain`](Self::drain) or [`shutdown`](Self::shutdown) begins.
    ///
    /// # Examples
    ///
    /// ```
    /// # use std::{sync::Arc, time::Duration};
    /// # use lock_core::*;
    /// # tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
    /// # let locks = LockClient::new(Arc::new(MemoryLock::new()));
    /// let client = locks.clone();
    /// let worker = tokio::spawn(async move {
    ///     client.draining().await;
    ///     // Stop taking new jobs.
    ///     assert!(client.is_draining());
    /// });
    ///
    /// locks.drain(Duration::from_secs(20)).await;
    /// worker.await?;
    /// # Ok::<(), Box<dyn std::error::Error>>(()) })?;
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe.
    pub async fn draining(&self) {
        self.inner.lifecycle.reached(Phase::Draining).await;
    }
}

impl LockGuard {
    /// Waits until the guard's client begins to drain or shut down.
    ///
    /// See [`LockClient::drain`] for an example.
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe.
    pub async fn draining(&self) {
        self.inner().lifecycle.reached(Phase::Draining).await;
    }
}

/// A lock that was held when the client closed, and its local deadline at that moment.
type Closed = (Arc<Held>, Moment);

async fn close(inner: &Inner, is_in_use: impl Fn(&Held) -> bool) -> ShutdownReport {
    inner.lifecycle.advance(Phase::Closed);
    let mut report = ShutdownReport::default();
    let end = inner.clock.now() + inner.options.operation_timeout;
    // Before the first await: nothing watches these locks any more.
    let closed = lose_all(inner, &mut report);
    let (mut in_use, idle): (Vec<_>, _) = closed.into_iter().partition(|(held, _)| is_in_use(held));
    release_all(inner, idle, end, &mut report).await;

    let is_running = |(held, _): &Closed| held.has_guards() && is_in_use(held);
    let stopped = async {
        while in_use.iter().any(is_running) {
            host::sleep(POLL).await;
        }
    };
    timeout(GRACE, stopped).await.ok();
    let stopped = in_use.extract_if(.., |closed| !is_running(closed));
    release_all(inner, stopped.collect(), end, &mut report).await;
    report.in_use = Vec::from_iter(in_use.iter().map(|(held, _)| held.claim.key.clone()));
    report.in_use.sort();

    let left = end.since(inner.clock.now()).max(GRACE);
    report.withdrawn = timeout(left, inner.watchdog.withdrawn()).await.is_ok();
    report
}

/// Marks all locks as lost. Returns those that were held and may be released now.
fn lose_all(inner: &Inner, report: &mut ShutdownReport) -> Vec<Closed> {
    let now = inner.clock.now();
    let mut closed = Vec::new();
    for held in inner.watchdog.forget_all() {
        if let Some(reason) = held.check_lost(now) {
            report.lost.insert(held.claim.key.clone(), reason);
            continue;
        }
        let deadline = now + held.lease.valid_for(now);
        let is_kept = held.min_hold_end > now && held.take_release();
        held.lose(LostReason::Closed, now);
        if is_kept {
            report.kept += 1;
        } else {
            closed.push((held, deadline));
        }
    }
    // Pairs with the counter of steps in `run`.
    std::sync::atomic::fence(SeqCst);
    closed
}

/// Releases locks for as long as the store answers, and after a failure only until `end`.
async fn release_all(inner: &Inner, locks: Vec<Closed>, end: Moment, report: &mut ShutdownReport) {
    let has_failed = &AtomicBool::new(false);
    let release = |(held, deadline): Closed| async move {
        let key = held.claim.key.clone();
        let answer = if has_failed.load(SeqCst) && inner.clock.now() >= end {
            let error = StoreError::transient("the store does not answer");
            Err(Error::store("release", &key, error))
        } else {
            release_one(inner, &held, deadline).await
        };
        (key, answer)
    };
    let mut releases = stream::iter(locks).map(release).buffer_unordered(64);
    while let Some((key, answer)) = releases.next().await {
        match answer {
            Ok(()) => report.released += 1,
            Err(Error::Lost { reason, .. }) => drop(report.lost.insert(key, reason)),
            Err(error) => {
                has_failed.store(true, SeqCst);
                report.failed.insert(key, error);
            }
        }
    }
}

async fn release_one(inner: &Inner, held: &Held, deadline: Moment) -> Result<()> {
    if !held.take_release() {
        // Its guard was dropped, and the watchdog releases it.
        return Ok(());
    }
    let key = &held.claim.key;
    let answer = inner.release(held).await;
    if let Release::Released { .. } = answer.map_err(|error| Error::store("release", key, error))? {
        return Ok(());
    }
    let now = inner.clock.now();
    let reason = if now < deadline {
        LostReason::ForceReleased
    } else {
        held.expiry_reason(now)
    };
    let key = key.clone();
    Err(Error::Lost { key, reason })
}

/// The result of [`LockClient::drain`] or [`LockClient::shutdown`].
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct ShutdownReport {
    /// The number of locks that were released.
    pub released: usize,
    /// The number of locks that were not released because their
    /// [`min_hold`](crate::Acquire::min_hold) has not elapsed. They expire with their leases.
    pub kept: usize,
    /// The locks that were not released because their work may still be running. Each is released when its
    /// guard is dropped, or else expires with its lease.
    pub in_use: Vec<LockKey>,
    /// The locks that had already been lost, with the reasons.
    pub lost: BTreeMap<LockKey, LostReason>,
    /// The locks that could not be released; they expire with their leases.
    pub failed: BTreeMap<LockKey, Error>,
    /// Whether all canceled lock requests have been withdrawn.
    pub withdrawn: bool,
}

impl ShutdownReport {
    /// Returns whether the client left nothing in the store, apart from the [`kept`](Self::kept)
    /// locks.
    pub fn is_clean(&self) -> bool {
        self.failed.is_empty() && self.in_use.is_empty() && self.withdrawn
    }
}
