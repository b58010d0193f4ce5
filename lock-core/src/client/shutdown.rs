//! The end of a client: a graceful drain, or an immediate shutdown.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU8, AtomicUsize, Ordering::SeqCst},
    },
    time::Duration,
};

use futures_util::stream::{self, StreamExt};
use tokio::sync::Notify;

use crate::{
    Error, LockClient, LockGuard, LockKey, LostReason, Moment, Release, Result, StoreError,
    backend::timeout, client::Inner, watchdog::held::Held,
};

/// How long work has to notice that its lock is lost, and to drop the guard.
const GRACE: Duration = Duration::from_secs(1);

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
    activities: AtomicUsize,
    /// Notified when the last activity of a closed client ends.
    idle: Notify,
}

/// A lock request or a release that a caller's future is still responsible for. A shutdown waits for it.
#[derive(Debug)]
pub(crate) struct Activity<'a>(&'a Lifecycle);

impl Drop for Activity<'_> {
    fn drop(&mut self) {
        if self.0.activities.fetch_sub(1, SeqCst) == 1 && self.0.has_reached(Phase::Closed) {
            self.0.idle.notify_waiters();
        }
    }
}

impl Lifecycle {
    pub(crate) fn begin(&self) -> Activity<'_> {
        self.activities.fetch_add(1, SeqCst);
        Activity(self)
    }

    /// Returns when a closed client has no activities.
    async fn idle(&self) {
        loop {
            let idle = self.idle.notified();
            if self.activities.load(SeqCst) == 0 {
                return;
            }
            idle.await;
        }
    }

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
    /// [cancels](ShutdownReport::canceled) work in `run`. Each lock is released only when its guards
    /// are gone. One that still has a guard after another second is reported as
    /// [`in_use`](ShutdownReport::in_use).
    ///
    /// The call then waits up to the operation timeout until the store has confirmed all releases
    /// and removed all waiters. If the report [is clean](ShutdownReport::is_clean), the process may
    /// exit at once. Keep polling or drop the client's other futures meanwhile: an acquisition or
    /// work that is never polled again cannot finish.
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
        let mut seen = Vec::new();
        tokio::select! {
            biased;
            () = holds_end(inner, &mut seen) => {}
            () = inner.clock.sleep_until(end) => {}
        }
        close(inner, seen, |_| true).await
    }

    /// Releases all locks that this client and its clones hold, and reports the results.
    ///
    /// Guards are lost with [`LostReason::Closed`], and waiting acquisitions fail with
    /// [`Error::Closed`]. A lock with work in `run`, or with an [owned](LockGuard::owned) guard, is
    /// released only when its guards are gone, as at the end of a [`drain`](Self::drain). One whose
    /// `min_hold` has not elapsed is [kept](ShutdownReport::kept).
    ///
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
        let has_work = |held: &Held| held.is_running() || held.is_lent.load(SeqCst);
        close(&self.inner, Vec::new(), has_work).await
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
    /// Returns whether the guard's client has begun to drain or shut down.
    ///
    /// See [`owned`](Self::owned) for an example.
    pub fn is_draining(&self) -> bool {
        self.inner().lifecycle.has_reached(Phase::Draining)
    }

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

/// Returns when every lock of a draining client is given up or lost, and adds them to `seen`.
async fn holds_end(inner: &Inner, seen: &mut Vec<Arc<Held>>) {
    // Holders may acquire further holds meanwhile.
    loop {
        let mut locks = inner.watchdog.locks();
        locks.retain(|held| held.has_guards() && held.lease.state().is_ok());
        if locks.is_empty() {
            return;
        }
        seen.extend_from_slice(&locks);
        for held in locks {
            tokio::select! {
                biased;
                () = held.guards_gone() => {}
                _ = held.lost(&*inner.clock) => {}
            }
        }
    }
}

/// A lock that was held when the client closed, and its local deadline at that moment.
type Closed = (Arc<Held>, Moment);

/// Shuts the client down. `seen` are the locks that it held during a drain. A lock for which `waits_for_guards` is
/// true is left to its last guard; the others are released at once.
async fn close(
    inner: &Inner,
    mut seen: Vec<Arc<Held>>,
    waits_for_guards: impl Fn(&Held) -> bool,
) -> ShutdownReport {
    inner.lifecycle.advance(Phase::Closed);
    let mut report = ShutdownReport::default();
    let end = inner.clock.now() + inner.options.operation_timeout;
    // Before the first await: nothing watches these locks any more.
    let locks = inner.watchdog.forget_all();
    let (mut guarded, idle) = lose_all(inner, &locks, &waits_for_guards, &mut report);
    release_all(inner, idle, end, &mut report).await;

    // The store may still have a lock that was lost, so its guard has a release to send too.
    seen.extend(locks);
    seen.retain(|held| !matches!(held.lease.state(), Err(LostReason::Closed)));
    let lost = seen.iter().filter(|held| waits_for_guards(held));
    let awaited: Vec<_> = guarded.iter().chain(lost).collect();
    let gone = async {
        for held in &awaited {
            held.guards_gone().await;
        }
    };
    timeout(GRACE, gone).await.ok();
    let in_use = awaited.iter().filter(|held| held.has_guards());
    report.in_use = in_use.map(|held| held.claim.key.clone()).collect();
    report.in_use.sort();
    report.in_use.dedup();
    guarded.retain(|held| !held.has_guards());

    let withdrawn = async {
        inner.lifecycle.idle().await;
        inner.watchdog.withdrawn().await
    };
    let left = end.since(inner.clock.now());
    let left = left.max(GRACE.min(inner.options.operation_timeout));
    report.withdrawn = timeout(left, withdrawn).await == Ok(true);
    if report.withdrawn {
        report.released += guarded.len();
    }
    for held in seen {
        if let Err(reason) = held.lease.state() {
            report.lost.insert(held.claim.key.clone(), reason);
        }
    }
    report
}

/// Marks locks as lost. Of those that were held, returns the ones that wait for their guards, and the ones that may
/// be released now.
fn lose_all(
    inner: &Inner,
    locks: &[Arc<Held>],
    waits_for_guards: impl Fn(&Held) -> bool,
    report: &mut ShutdownReport,
) -> (Vec<Arc<Held>>, Vec<Closed>) {
    let now = inner.clock.now();
    let (mut guarded, mut idle) = (Vec::new(), Vec::new());
    for held in locks.iter().filter(|held| held.check_lost(now).is_none()) {
        let deadline = now + held.lease.valid_for(now);
        let is_kept = held.min_hold_end > now && held.take_release();
        // Work on another thread may end as soon as it sees the loss.
        let (was_running, waited) = (held.is_running(), waits_for_guards(held));
        held.lose(LostReason::Closed, now);
        // Pairs with the count of running work in `run`.
        std::sync::atomic::fence(SeqCst);
        if was_running || held.is_running() {
            report.canceled.push(held.claim.key.clone());
        }
        if is_kept {
            report.kept += 1;
        } else if waited || waits_for_guards(held) {
            guarded.push(held.clone());
        } else {
            idle.push((held.clone(), deadline));
        }
    }
    report.canceled.sort();
    (guarded, idle)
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
    let answer = inner.release(held, inner.options.operation_timeout).await;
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
    /// The number of locks that were still held when the client closed, and were then released.
    pub released: usize,
    /// The number of locks that were not released because their
    /// [`min_hold`](crate::Acquire::min_hold) has not elapsed. They expire with their leases.
    pub kept: usize,
    /// The locks whose work was canceled before it finished.
    pub canceled: Vec<LockKey>,
    /// The locks that were not released because their work may still be running. Each is released when its
    /// last guard is dropped, or else expires with its lease.
    pub in_use: Vec<LockKey>,
    /// The locks that were lost during the drain or found to be lost, with the reasons.
    pub lost: BTreeMap<LockKey, LostReason>,
    /// The locks that could not be released; they expire with their leases.
    pub failed: BTreeMap<LockKey, Error>,
    /// Whether the store has confirmed the releases of all guards that are gone, and the withdrawal
    /// of all canceled lock requests.
    pub withdrawn: bool,
}

impl ShutdownReport {
    /// Returns whether no work was canceled and the client left nothing in the store, apart from the
    /// [`kept`](Self::kept) locks.
    pub fn is_clean(&self) -> bool {
        self.canceled.is_empty()
            && self.failed.is_empty()
            && self.in_use.is_empty()
            && self.withdrawn
    }
}
