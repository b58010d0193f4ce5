//! Graceful drain and immediate shutdown of a client.

use std::{
    collections::BTreeMap,
    mem,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU8, AtomicUsize, Ordering::SeqCst, fence},
    },
    time::Duration,
};

use futures_util::stream::{self, StreamExt};
use tokio::sync::Notify;

use crate::{
    Error, LockClient, LockGuard, LockKey, LostReason, Moment, Release, Result, StoreError,
    client::Inner,
    host::timeout,
    watchdog::{Withdrawal, held::Held},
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
    /// New and waiting acquisitions fail immediately with [`Error::Closed`], even in running work
    /// that needs a second lock. Stop taking new work first, and let such work get its locks. Held
    /// locks are still renewed, and their owners can reacquire and upgrade them. Holders can wait
    /// for [`draining`](Self::draining) to finish early.
    ///
    /// Every guard counts as running work, even if its lock is lost. When the limit elapses, or
    /// another call closes the client, the remaining guards are lost with [`LostReason::Closed`],
    /// which [cancels](ShutdownReport::canceled) work in `run`. Each lock is still renewed until
    /// its guards are gone or its `max_hold` elapses, unless its renewal is manual. One that still
    /// has a guard after another second is reported as [`in_use`](ShutdownReport::in_use). Drain
    /// again to keep waiting for it.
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
        let was_open = !inner.lifecycle.has_reached(Phase::Closed);
        inner.lifecycle.advance(Phase::Draining);
        let end = inner.clock.now() + limit;
        let mut tracked = Locks::new();
        tokio::select! {
            biased;
            () = all_guards_gone(inner, &mut tracked) => {}
            () = inner.lifecycle.reached(Phase::Closed), if was_open => {}
            () = inner.clock.sleep_until(end) => {
                // A later shutdown must not release locks whose work has outlasted this drain.
                for held in inner.watchdog.guarded() {
                    held.awaits_guards.store(true, SeqCst);
                }
            }
        }
        close(inner, tracked, |_| true).await
    }

    /// Releases all locks that this client and its clones hold, and reports the results.
    ///
    /// Guards are lost with [`LostReason::Closed`], and waiting acquisitions fail with
    /// [`Error::Closed`]. A lock with work in `run`, or with an [owned](LockGuard::owned) guard, is
    /// renewed until its guards are gone, as at the end of a [`drain`](Self::drain). One whose
    /// `min_hold` has not elapsed is [kept](ShutdownReport::kept).
    ///
    /// Any other guard does not count as work, so its lock is released at once, even if another
    /// thread uses it. To treat every guard as work, call `drain(Duration::ZERO)` instead.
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
    /// If the future is dropped, all guards are lost. Locks without work that were not released
    /// expire with their leases.
    pub async fn shutdown(self) -> ShutdownReport {
        let has_work = |held: &Held| {
            held.is_running() || held.was_canceled.load(SeqCst) || held.awaits_guards.load(SeqCst)
        };
        close(&self.inner, Locks::new(), has_work).await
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

/// Locks by their IDs in the watchdog.
type Locks = BTreeMap<u64, Arc<Held>>;

/// Waits until a draining client has no guards left, and adds the locks that it has waited for to `tracked`.
async fn all_guards_gone(inner: &Inner, tracked: &mut Locks) {
    // Holders may acquire further holds meanwhile.
    loop {
        let mut locks = inner.watchdog.guarded();
        locks.retain(|held| held.has_guards());
        if locks.is_empty() {
            return;
        }
        tracked.extend(locks.iter().map(|held| (held.id, held.clone())));
        for held in locks {
            held.guards_gone().await;
        }
    }
}

/// Closes the client, and reports on its locks and on those `tracked` during a drain. A lock that `has_work` is
/// released by its last guard; the others are released immediately.
///
/// The report is read from the locks and the watchdog, so it includes what other calls have done.
async fn close(inner: &Inner, mut tracked: Locks, has_work: fn(&Held) -> bool) -> ShutdownReport {
    let mut report = ShutdownReport::default();
    let end = inner.clock.now() + inner.options.operation_timeout;
    // Makes a concurrent shutdown wait for this call's releases.
    let activity = inner.lifecycle.begin();
    inner.lifecycle.advance(Phase::Closed);
    let mut locks = inner.watchdog.guarded();
    for held in &locks {
        cancel_work(held, inner.clock.now());
        tracked.insert(held.id, held.clone());
    }
    locks.retain(|held| !has_work(held));
    release_all(inner, locks, end, &mut report).await;
    drop(activity);

    let mut awaited = Vec::from_iter(tracked.values().filter(|held| has_work(held)));
    let gone = async {
        for held in &awaited {
            held.guards_gone().await;
        }
    };
    timeout(GRACE, gone).await.ok();
    awaited.retain(|held| {
        let is_in_use = held.has_guards();
        if is_in_use {
            report.in_use.push(held.claim.key.clone());
        }
        !is_in_use
    });
    let now = inner.clock.now();

    let withdrawn = async {
        inner.lifecycle.idle().await;
        inner.watchdog.withdrawn().await
    };
    let left = end
        .since(now)
        .max(GRACE.min(inner.options.operation_timeout));
    report.withdrawn = timeout(left, withdrawn).await == Ok(true);
    for held in awaited {
        if held.is_closed() && held.lease.state().is_ok() {
            if held.min_hold_end > now {
                report.kept += 1;
            } else if report.withdrawn {
                report.released += 1;
            }
        }
    }
    for held in tracked.values() {
        let key = &held.claim.key;
        if held.was_canceled.load(SeqCst) {
            report.canceled.push(key.clone());
        }
        match held.lease.state() {
            Ok(_) | Err(LostReason::Closed) => {}
            Err(reason) => drop(report.lost.insert(key.clone(), reason)),
        }
    }
    report.canceled.sort();
    report.in_use.sort();
    report.in_use.dedup();
    report
}

/// Tells the guards of a lock that the client has closed, and records whether that cancels work.
fn cancel_work(held: &Held, now: Moment) {
    // Work on another thread may end as soon as it sees the loss.
    let was_running = held.is_running();
    held.signal_closed(now);
    // Pairs with the count of running work in `run`.
    fence(SeqCst);
    if held.is_closed() && (was_running || held.is_running()) {
        held.was_canceled.store(true, SeqCst);
    }
}

/// Releases locks that have a guard but no work. After a failure, it sends no more releases once `end` has passed.
async fn release_all(
    inner: &Inner,
    locks: Vec<Arc<Held>>,
    end: Moment,
    report: &mut ShutdownReport,
) {
    let now = inner.clock.now();
    let mut idle = Vec::new();
    // All renewals stop before the first await, since the future may be dropped.
    for held in locks {
        let deadline = match held.lease.state() {
            Ok(deadline) => Some(deadline),
            Err(LostReason::MaxHold | LostReason::Closed) => None,
            // The store's lease has ended too, or is about to.
            Err(_) => continue,
        };
        held.lose(LostReason::Closed, now);
        inner.watchdog.stop_renewing(held.id);
        if held.min_hold_end > now {
            if held.take_release() {
                let release = Withdrawal::certain(held.claim_to_release(), now, now);
                inner.withdraw(
                    release
                        .not_before(held.min_hold_end)
                        .after_shortening(1, now),
                );
            }
            report.kept += usize::from(held.is_closed());
        } else {
            idle.push(IdleLock { held, deadline });
        }
    }
    let has_failed = &AtomicBool::new(false);
    let release = |lock: IdleLock| async move {
        let answer = if has_failed.load(SeqCst) && inner.clock.now() >= end {
            let error = StoreError::transient("the store is not responding");
            Err(Error::store("release", &lock.held.claim.key, error))
        } else {
            lock.release(inner).await
        };
        (lock, answer)
    };
    let mut releases = stream::iter(idle).map(release).buffer_unordered(64);
    while let Some((lock, answer)) = releases.next().await {
        match answer {
            Ok(()) => report.released += usize::from(lock.deadline.is_some()),
            Err(Error::Lost { key, reason }) => drop(report.lost.insert(key, reason)),
            Err(error) => {
                has_failed.store(true, SeqCst);
                report.failed.insert(lock.held.claim.key.clone(), error);
            }
        }
    }
}

/// A lock that a shutdown releases while its guard still exists.
struct IdleLock {
    held: Arc<Held>,
    /// The local deadline, unless `max_hold` or an earlier shutdown has ended the renewals.
    deadline: Option<Moment>,
}

impl IdleLock {
    async fn release(&self, inner: &Inner) -> Result<()> {
        let (held, key) = (&*self.held, &self.held.claim.key);
        if !held.take_release() {
            // The watchdog or another shutdown releases it.
            return Ok(());
        }
        let unconfirmed = UnconfirmedRelease { inner, held };
        let answer = inner.release(held).await;
        let answer = answer.map_err(|error| Error::store("release", key, error))?;
        mem::forget(unconfirmed);
        let now = inner.clock.now();
        let reason = match (answer, self.deadline) {
            (Release::Released { .. }, _) | (_, None) => return Ok(()),
            (_, Some(deadline)) if now < deadline => LostReason::ForceReleased,
            _ => held.expiry_reason(now),
        };
        let key = key.clone();
        Err(Error::Lost { key, reason })
    }
}

/// A release that is not retried. If it fails or is canceled, no report is clean until the lease has expired.
struct UnconfirmedRelease<'a> {
    inner: &'a Inner,
    held: &'a Held,
}

impl Drop for UnconfirmedRelease<'_> {
    fn drop(&mut self) {
        let end = self.inner.clock.now() + self.held.ttl();
        self.inner.watchdog.abandon(end);
    }
}

/// The result of [`LockClient::drain`] or [`LockClient::shutdown`].
///
/// It covers every lock of the client that had a guard during the call, even if an earlier loss or
/// another call has affected that lock.
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct ShutdownReport {
    /// The number of locks that were still held when the client closed, and were then released.
    pub released: usize,
    /// The number of locks that were not released because their
    /// [`min_hold`](crate::Acquire::min_hold) has not elapsed. They expire when it has. This counts only
    /// locks that still had a guard, so not that of a finished [`run_once`](crate::Acquire::run_once).
    pub kept: usize,
    /// The locks whose work was canceled before it finished.
    pub canceled: Vec<LockKey>,
    /// The locks whose work may still be running, because it has a guard. Unless it is
    /// [`lost`](Self::lost), each is renewed until its last guard is dropped or its `max_hold`
    /// elapses. If the process exits first, the lock expires with its lease.
    pub in_use: Vec<LockKey>,
    /// The locks that were lost for a reason other than the shutdown, with those reasons.
    pub lost: BTreeMap<LockKey, LostReason>,
    /// The locks that could not be released; they expire with their leases.
    pub failed: BTreeMap<LockKey, Error>,
    /// Whether the store has confirmed all releases that were due, and the withdrawal of all
    /// canceled lock requests.
    pub withdrawn: bool,
}

impl ShutdownReport {
    /// Returns whether no work was canceled or is still running, and the client left nothing in the
    /// store apart from the [`kept`](Self::kept) locks. The process may then exit.
    pub fn is_clean(&self) -> bool {
        self.canceled.is_empty()
            && self.failed.is_empty()
            && self.in_use.is_empty()
            && self.withdrawn
    }
}
