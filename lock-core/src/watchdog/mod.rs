//! The watchdog: keeps the locks of one client alive, and cleans up after it.
//!
//! It has its own thread, its own small runtime and its own handles on the store, so that an
//! application that blocks or ends its runtime does not lose its locks. A lock under watch costs
//! an entry in a table, no task and no timer.
//!
//! Read [`scheduler`] first: it decides what is due. [`driver`] is the thread that sends it, [`tries`] awaits renewals,
//! and [`handles`] picks their connections. [`held`] is the state that the guards of a lock see.

pub(crate) mod driver;
mod handles;
pub(crate) mod held;
pub(crate) mod inline;
#[cfg(test)]
mod interleavings;
mod late_copies;
pub(crate) mod lease;
mod recheck;
mod regrant;
mod releasing;
pub(crate) mod renewals;
mod scheduler;
pub(crate) mod set_deadline;
mod tries;

use std::{
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use parking_lot::{Condvar, Mutex};
use tokio::sync::Notify;

use inline::{InlineDriver, InlineWatchdogs};
pub(crate) use releasing::PriorReleases;
use scheduler::RenewalScheduler;
pub(crate) use scheduler::Withdrawal;

use crate::{
    Claim, Clock, DistributedLock, LockKey, Moment, OwnerId, StoreError,
    admission::Admission,
    host::{self, Instant},
    metrics::Metrics,
    watchdog::held::{Held, LeaseStart},
};

/// A client's handle on its watchdog; the thread ends some time after it is dropped.
#[derive(Debug)]
pub(crate) struct Watchdog {
    shared: Arc<Shared>,
    started: AtomicBool,
    /// Held while the thread is being started.
    starting: Mutex<()>,
    /// Set if the watchdog has no thread.
    inline: OnceLock<InlineDriver>,
    next_id: AtomicU64,
    fork: forkguard::Guard,
}

#[derive(Debug)]
struct Shared {
    store: Arc<dyn DistributedLock>,
    clock: Arc<dyn Clock>,
    metrics: Arc<Metrics>,
    admission: Arc<Admission>,
    operation_timeout: Duration,
    scheduler: Mutex<RenewalScheduler>,
    /// Wakes the thread.
    wake: Notify,
    /// Notified when a call of the application sends a request on `store`.
    called: Notify,
    /// Notified after each answer to a withdrawal.
    answered: Notify,
    /// Like `answered`, for `blocking_flush`.
    answered_blocking: Condvar,
}

impl Watchdog {
    pub(crate) fn new(
        store: Arc<dyn DistributedLock>,
        clock: Arc<dyn Clock>,
        metrics: Arc<Metrics>,
        admission: Arc<Admission>,
        operation_timeout: Duration,
    ) -> Self {
        Self {
            shared: Arc::new(Shared {
                store,
                clock,
                metrics,
                admission,
                operation_timeout,
                scheduler: Mutex::default(),
                wake: Notify::new(),
                called: Notify::new(),
                answered: Notify::new(),
                answered_blocking: Condvar::new(),
            }),
            started: AtomicBool::new(false),
            starting: Mutex::new(()),
            inline: OnceLock::new(),
            next_id: AtomicU64::new(0),
            fork: forkguard::new(),
        }
    }

    /// Makes this watchdog one of `watchdogs`, instead of giving it a thread. Must precede `start`.
    pub(crate) fn run_inline(&self, watchdogs: &Arc<InlineWatchdogs>) {
        self.inline
            .get_or_init(|| watchdogs.add(self.shared.clone()));
    }

    /// Starts the thread unless it is running. Call this before the first request, so that every grant is renewed.
    pub(crate) fn start(&self) -> Result<(), StoreError> {
        if self.started.load(Ordering::Acquire) {
            return Ok(());
        }
        if let Some(inline) = self.inline.get() {
            inline.start();
            return Ok(());
        }
        let _starting = self.starting.lock();
        if !self.started.load(Ordering::Acquire) {
            driver::spawn(self.shared.clone()).map_err(|error| {
                StoreError::transient("the renewal thread cannot be started").with_source(error)
            })?;
            self.started.store(true, Ordering::Release);
        }
        Ok(())
    }

    /// Ends the exemption from timeouts of any renewal on the client's own handle, which a call is about to use.
    pub(crate) fn yield_to_call(&self) {
        self.shared.called.notify_waiters();
    }

    /// Whether this is a copy in a forked child process, which has no thread.
    pub(crate) fn is_forked(&self) -> bool {
        self.fork.clone().detected_fork()
    }

    pub(crate) fn next_id(&self) -> u64 {
        self.next_id.fetch_add(1, Ordering::Relaxed)
    }

    /// Starts renewing `held` if the client `is_open`, and returns whether it did. The check and the insertion are
    /// atomic, so a shutdown sees exactly the locks that get a guard.
    pub(crate) fn watch(
        &self,
        held: Arc<Held>,
        granted: LeaseStart,
        is_open: impl FnOnce() -> bool,
    ) -> bool {
        let mut scheduler = self.shared.scheduler.lock();
        let is_open = is_open();
        if is_open && scheduler.watch(held, granted) {
            drop(scheduler);
            self.shared.wake.notify_one();
        }
        is_open
    }

    /// Removes the lock `id`, whose last guard is gone. Returns whether a renewal is still in flight.
    pub(crate) fn forget(&self, id: u64) -> bool {
        self.shared.scheduler.lock().forget(id)
    }

    /// Sends no renewal for `id` from now on, although the lock still has a guard.
    pub(crate) fn stop_renewing(&self, id: u64) {
        self.shared.scheduler.lock().stop_renewing(id);
    }

    /// Records a manual renewal of the lock `id`.
    pub(crate) fn renewed(&self, id: u64, granted: LeaseStart) {
        self.shared.scheduler.lock().renewed(id, granted);
    }

    /// Makes the renewal of the lock `id` due now, unless renewal is manual.
    pub(crate) fn renew_soon(&self, id: u64) {
        let now = self.shared.clock.now();
        self.shared.scheduler.lock().renew_at(id, now);
        self.shared.wake.notify_one();
    }

    /// The holds of an owner on a lock. This searches all locks of the client.
    pub(crate) fn holds_of(&self, owner: OwnerId, key: &LockKey) -> Vec<Arc<Held>> {
        let scheduler = self.shared.scheduler.lock();
        let is_own = |held: &&Arc<Held>| held.claim.owner == owner && held.claim.key == *key;
        scheduler.locks().filter(is_own).cloned().collect()
    }

    /// All locks of the client that have a guard, including the lost ones.
    pub(crate) fn guarded(&self) -> Vec<Arc<Held>> {
        self.shared.scheduler.lock().guarded().cloned().collect()
    }

    /// Waits until every withdrawal is confirmed or abandoned. Returns `false` if the store may still have an abandoned
    /// hold or waiter.
    pub(crate) async fn withdrawn(&self) -> bool {
        loop {
            let answered = self.shared.answered.notified();
            {
                let scheduler = self.shared.scheduler.lock();
                if scheduler.has_withdrawn() {
                    return !scheduler.has_abandoned(self.shared.clock.now());
                }
            }
            answered.await;
        }
    }

    /// Returns the unconfirmed releases of dropped guards that an attempt must wait for, if any.
    pub(crate) fn releases_before(&self, claim: &Claim) -> Option<PriorReleases> {
        self.shared.scheduler.lock().releasing.before(claim)
    }

    /// Waits until the store has confirmed these releases. If one has failed, it is tried once more.
    pub(crate) async fn released(&self, prior: &PriorReleases) -> Result<(), StoreError> {
        let now = self.shared.clock.now();
        {
            let mut scheduler = self.shared.scheduler.lock();
            if scheduler.releasing.are_finished(prior).is_err() {
                scheduler.release_again(&prior.key, now);
                self.shared.wake.notify_one();
            }
        }
        loop {
            let answered = self.shared.answered.notified();
            if self.shared.scheduler.lock().releasing.are_finished(prior)? {
                return Ok(());
            }
            answered.await;
        }
    }

    /// Records that a release has failed permanently, so the store may keep the hold until `end`.
    pub(crate) fn abandon(&self, end: Moment) {
        self.shared.scheduler.lock().abandon(end);
    }

    /// Closes the watchdog, and blocks for at most `limit` until the store has confirmed every due withdrawal.
    pub(crate) fn finish(&self, limit: Duration) {
        if self.is_forked() {
            return;
        }
        if let Some(inline) = self.inline.get() {
            self.close();
            return inline.watchdogs.run_until_idle();
        }
        if !host::may_block() || !self.started.load(Ordering::Acquire) {
            return;
        }
        self.close();
        if !self.blocking_flush(limit)() {
            tracing::warn!(
                "locks that were not released in time stay held until their leases expire"
            );
        }
    }

    /// Returns a function that blocks until the store has confirmed every withdrawal that is due, and returns whether
    /// that took less than `limit`.
    pub(crate) fn blocking_flush(&self, limit: Duration) -> impl FnOnce() -> bool + Send + use<> {
        let (shared, begin) = (self.shared.clone(), Instant::now());
        move || {
            let mut scheduler = shared.scheduler.lock();
            while !scheduler.has_withdrawn() {
                let left = limit.saturating_sub(begin.elapsed());
                if shared
                    .answered_blocking
                    .wait_for(&mut scheduler, left)
                    .timed_out()
                {
                    return false;
                }
            }
            drop(scheduler);
            // The watchdog's thread may not have woken the tasks that wait for these withdrawals yet.
            shared.answered.notify_waiters();
            true
        }
    }

    /// Tells the thread to finish its remaining work and exit.
    fn close(&self) {
        let now = self.shared.clock.now();
        self.shared.scheduler.lock().close(now);
        self.shared.wake.notify_one();
    }

    /// Cancels a lock request in the background.
    pub(crate) fn withdraw(&self, withdrawal: Withdrawal) {
        self.shared.scheduler.lock().withdraw(withdrawal);
        self.shared.wake.notify_one();
    }

    /// How many locks are watched.
    pub(crate) fn watched(&self) -> usize {
        self.shared.scheduler.lock().watched()
    }
}

impl Drop for Watchdog {
    fn drop(&mut self) {
        // A fork may have copied the scheduler while it was locked.
        if !self.is_forked() {
            self.close();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::{
        pin::pin,
        task::{Context, Wake, Waker},
    };

    use futures_util::{
        FutureExt,
        future::{BoxFuture, MaybeDone, maybe_done},
    };

    use super::*;
    use crate::{LockClient, MemoryLock, ShutdownReport};

    /// Begins a drain when it is woken, as another thread might at that moment.
    struct DrainOnWake(Mutex<Option<MaybeDone<BoxFuture<'static, ShutdownReport>>>>);

    impl Wake for DrainOnWake {
        fn wake(self: Arc<Self>) {
            self.0.lock().as_mut().map(FutureExt::now_or_never);
        }
    }

    #[tokio::test]
    async fn drain_during_grant_reports_no_lock_in_use() {
        let client = LockClient::new(Arc::new(MemoryLock::new()));
        let watchdog = &client.inner.watchdog;
        // The drain takes the place of the sleeping thread, which the grant wakes.
        watchdog.started.store(true, Ordering::Release);
        watchdog.shared.scheduler.lock().round(Moment::default());
        let drain = client.clone().drain(Duration::from_secs(20)).boxed();
        let drain = Arc::new(DrainOnWake(Mutex::new(Some(maybe_done(drain)))));
        let waker = Waker::from(drain.clone());
        let mut woken = pin!(watchdog.shared.wake.notified());
        let asleep = woken.poll_unpin(&mut Context::from_waker(&waker));
        assert!(asleep.is_pending());

        let acquired = client.acquire("k").await;
        assert!(client.is_draining());
        if let Ok(guard) = acquired {
            guard.release().await.expect("a release");
        }
        let drain = drain.0.lock().take().expect("the drain");
        let mut drain = pin!(drain);
        drain.as_mut().await;
        let report = drain.take_output().expect("a report");
        assert!(report.in_use.is_empty(), "{report:?}");
    }
}
