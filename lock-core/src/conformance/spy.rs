//! A decorator for the store under test, which counts requests, delays replies and distorts notifications.

use std::{
    collections::HashMap,
    sync::{
        Arc,
        atomic::{AtomicU8, AtomicUsize, Ordering},
    },
    time::{Duration, Instant},
};

use async_trait::async_trait;
use parking_lot::Mutex;

use crate::{
    Attempt, Busy, Claim, DistributedLock, LockKey, Release, Renewal, StoreError,
    store::{Decorated, Decorator},
};

/// How the spy distorts notifications.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Notifications {
    /// Waiters are never notified.
    Lost = 1,
    /// Waiters constantly get spurious notifications.
    Constant,
}

/// Counters and settings that all handles of one spy share.
#[derive(Debug, Default)]
pub(super) struct SpyState {
    pub(super) attempts: AtomicUsize,
    exclusive_attempts: Mutex<HashMap<LockKey, usize>>,
    pub(super) renewals: AtomicUsize,
    pub(super) releases: AtomicUsize,
    /// When the last attempt or renewal reached the spy.
    pub(super) last: Mutex<Option<Instant>>,
    /// The longest time that the store took to answer an attempt or a renewal.
    slowest: Mutex<Duration>,
    /// The current and the maximum number of attempts and renewals in flight.
    in_flight: AtomicUsize,
    max_in_flight: AtomicUsize,
    notifications: AtomicU8,
    /// The delay added to the replies to attempts and renewals, in milliseconds.
    delay: AtomicUsize,
}

impl SpyState {
    pub(super) fn requests(&self) -> usize {
        [&self.attempts, &self.renewals, &self.releases]
            .map(|count| count.load(Ordering::SeqCst))
            .iter()
            .sum()
    }

    pub(super) fn attempts(&self) -> usize {
        self.attempts.load(Ordering::SeqCst)
    }

    /// Counts the exclusive attempts for all other keys.
    pub(super) fn attempts_except(&self, key: &LockKey) -> usize {
        let attempts = self.exclusive_attempts.lock();
        attempts.values().sum::<usize>() - attempts.get(key).unwrap_or(&0)
    }

    pub(super) fn renewals(&self) -> usize {
        self.renewals.load(Ordering::SeqCst)
    }

    pub(super) fn max_in_flight(&self) -> usize {
        self.max_in_flight.load(Ordering::SeqCst)
    }

    pub(super) fn delay_replies(&self, by: Duration) {
        self.delay.store(by.as_millis() as usize, Ordering::SeqCst);
    }

    /// Returns when the last attempt or renewal was sent.
    pub(super) fn last(&self) -> Instant {
        self.last.lock().expect("there was a request")
    }

    pub(super) fn slowest(&self) -> Duration {
        *self.slowest.lock()
    }

    fn record_latency(&self, after: Duration) {
        let mut slowest = self.slowest.lock();
        *slowest = after.max(*slowest);
    }

    async fn forward<T>(
        &self,
        count: &AtomicUsize,
        requests: usize,
        reply: impl Future<Output = T>,
    ) -> T {
        count.fetch_add(requests, Ordering::SeqCst);
        let sent = Instant::now();
        *self.last.lock() = Some(sent);
        let in_flight = self.in_flight.fetch_add(1, Ordering::SeqCst) + 1;
        self.max_in_flight.fetch_max(in_flight, Ordering::SeqCst);
        let reply = reply.await;
        self.in_flight.fetch_sub(1, Ordering::SeqCst);
        self.record_latency(sent.elapsed());
        let delay = self.delay.load(Ordering::SeqCst);
        if delay > 0 {
            tokio::time::sleep(Duration::from_millis(delay as u64)).await;
        }
        reply
    }
}

#[derive(Clone, Debug)]
pub(super) struct Spy {
    store: Arc<dyn DistributedLock>,
    pub(super) state: Arc<SpyState>,
}

impl Spy {
    pub(super) fn on(store: Arc<dyn DistributedLock>) -> Self {
        let state = Arc::default();
        Self { store, state }
    }

    pub(super) fn notifying(self, notifications: Notifications) -> Self {
        self.state
            .notifications
            .store(notifications as u8, Ordering::SeqCst);
        self
    }

    pub(super) fn store(&self) -> Arc<dyn DistributedLock> {
        Arc::new(Decorated::new(self.store.clone(), self.state.clone()))
    }
}

#[async_trait]
impl Decorator for Arc<SpyState> {
    async fn try_acquire(
        &self,
        store: &dyn DistributedLock,
        claim: &Claim,
    ) -> Result<Attempt, StoreError> {
        if claim.mode.is_exclusive() {
            let key = claim.key.clone();
            *self.exclusive_attempts.lock().entry(key).or_default() += 1;
        }
        let reply = store.try_acquire(claim);
        self.forward(&self.attempts, 1, reply).await
    }

    async fn renew_all(
        &self,
        store: &dyn DistributedLock,
        claims: &[Claim],
    ) -> Vec<Result<Renewal, StoreError>> {
        let replies = store.renew_all(claims);
        self.forward(&self.renewals, claims.len(), replies).await
    }

    async fn release(
        &self,
        store: &dyn DistributedLock,
        claim: &Claim,
    ) -> Result<Release, StoreError> {
        self.releases.fetch_add(1, Ordering::SeqCst);
        store.release(claim).await
    }

    async fn wait(&self, store: &dyn DistributedLock, claim: &Claim, busy: &Busy) {
        let notifications = self.notifications.load(Ordering::SeqCst);
        if notifications == Notifications::Lost as u8 {
            std::future::pending().await
        } else if notifications == Notifications::Constant as u8 {
            let pause = Duration::from_micros(fastrand::u64(..3000));
            let _ = tokio::time::timeout(pause, store.wait(claim, busy)).await;
        } else {
            store.wait(claim, busy).await;
        }
    }
}
