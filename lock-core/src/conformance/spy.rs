//! A store between the client and the store under test, which counts, delays and distorts.

use std::{
    num::NonZeroU32,
    sync::{
        Arc,
        atomic::{AtomicU8, AtomicUsize, Ordering},
    },
    time::{Duration, Instant},
};

use async_trait::async_trait;
use parking_lot::Mutex;

use crate::{
    Attempt, Busy, Capabilities, Claim, DistributedLock, FencingToken, GroupInfo, LockInfo,
    LockKey, LockPage, Mode, OwnerId, Page, Release, Renewal, SharedAttempt, SharedRenewal,
    StoreError,
};

/// Which notifications waiters get.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Notifications {
    /// None.
    Lost = 1,
    /// Many, for no reason.
    Constant,
}

/// What all handles of one spy have seen.
#[derive(Debug, Default)]
pub(super) struct Seen {
    pub(super) attempts: AtomicUsize,
    pub(super) renewals: AtomicUsize,
    pub(super) releases: AtomicUsize,
    /// When the last attempt or renewal reached the spy.
    pub(super) last: Mutex<Option<Instant>>,
    /// The longest time that the store took to answer an attempt or a renewal.
    slowest: Mutex<Duration>,
    notifications: AtomicU8,
    /// How much later than the store attempts and renewals are answered, in milliseconds.
    delay: AtomicUsize,
}

impl Seen {
    pub(super) fn requests(&self) -> usize {
        [&self.attempts, &self.renewals, &self.releases]
            .map(|count| count.load(Ordering::SeqCst))
            .iter()
            .sum()
    }

    pub(super) fn attempts(&self) -> usize {
        self.attempts.load(Ordering::SeqCst)
    }

    pub(super) fn renewals(&self) -> usize {
        self.renewals.load(Ordering::SeqCst)
    }

    pub(super) fn answers_later(&self, by: Duration) {
        self.delay.store(by.as_millis() as usize, Ordering::SeqCst);
    }

    /// When the last attempt or renewal was on its way to the store.
    pub(super) fn last(&self) -> Instant {
        self.last.lock().expect("there was a request")
    }

    pub(super) fn slowest(&self) -> Duration {
        *self.slowest.lock()
    }

    fn answered(&self, after: Duration) {
        let mut slowest = self.slowest.lock();
        *slowest = after.max(*slowest);
    }

    async fn pass<T>(
        &self,
        count: &AtomicUsize,
        requests: usize,
        answer: impl Future<Output = T>,
    ) -> T {
        count.fetch_add(requests, Ordering::SeqCst);
        let sent = Instant::now();
        *self.last.lock() = Some(sent);
        let answer = answer.await;
        self.answered(sent.elapsed());
        let delay = self.delay.load(Ordering::SeqCst);
        if delay > 0 {
            tokio::time::sleep(Duration::from_millis(delay as u64)).await;
        }
        answer
    }
}

#[derive(Clone, Debug)]
pub(super) struct Spy {
    store: Arc<dyn DistributedLock>,
    pub(super) seen: Arc<Seen>,
}

impl Spy {
    pub(super) fn on(store: Arc<dyn DistributedLock>) -> Self {
        let seen = Arc::default();
        Self { store, seen }
    }

    pub(super) fn notifying(self, notifications: Notifications) -> Self {
        self.seen
            .notifications
            .store(notifications as u8, Ordering::SeqCst);
        self
    }

    pub(super) fn store(&self) -> Arc<dyn DistributedLock> {
        Arc::new(self.clone())
    }
}

#[async_trait]
impl DistributedLock for Spy {
    fn capabilities(&self) -> Capabilities {
        self.store.capabilities()
    }

    async fn try_acquire(&self, claim: &Claim) -> Result<Attempt, StoreError> {
        let answer = self.store.try_acquire(claim);
        self.seen.pass(&self.seen.attempts, 1, answer).await
    }

    async fn renew(&self, claim: &Claim) -> Result<Renewal, StoreError> {
        let answer = self.store.renew(claim);
        self.seen.pass(&self.seen.renewals, 1, answer).await
    }

    async fn renew_all(&self, claims: &[Claim]) -> Vec<Result<Renewal, StoreError>> {
        let answers = self.store.renew_all(claims);
        self.seen
            .pass(&self.seen.renewals, claims.len(), answers)
            .await
    }

    async fn release(&self, claim: &Claim) -> Result<Release, StoreError> {
        self.seen.releases.fetch_add(1, Ordering::SeqCst);
        self.store.release(claim).await
    }

    async fn wait(&self, claim: &Claim, busy: &Busy) {
        let notifications = self.seen.notifications.load(Ordering::SeqCst);
        if notifications == Notifications::Lost as u8 {
            std::future::pending().await
        } else if notifications == Notifications::Constant as u8 {
            let nap = Duration::from_micros(fastrand::u64(..3000));
            let _ = tokio::time::timeout(nap, self.store.wait(claim, busy)).await;
        } else {
            self.store.wait(claim, busy).await;
        }
    }

    async fn inspect(&self, key: &LockKey) -> Result<Option<LockInfo>, StoreError> {
        self.store.inspect(key).await
    }

    async fn list(&self, prefix: &str, page: Page) -> Result<LockPage, StoreError> {
        self.store.list(prefix, page).await
    }

    async fn force_release(
        &self,
        key: &LockKey,
        token: Option<FencingToken>,
    ) -> Result<bool, StoreError> {
        self.store.force_release(key, token).await
    }

    async fn request_release(
        &self,
        key: &LockKey,
        token: Option<FencingToken>,
        reason: &str,
    ) -> Result<bool, StoreError> {
        self.store.request_release(key, token, reason).await
    }

    async fn try_acquire_shared(
        &self,
        claim: &Claim,
        mode: Mode,
    ) -> Result<SharedAttempt, StoreError> {
        let answer = self.store.try_acquire_shared(claim, mode);
        self.seen.pass(&self.seen.attempts, 1, answer).await
    }

    async fn renew_shared(
        &self,
        claims: &[(Claim, Mode)],
    ) -> Vec<Result<SharedRenewal, StoreError>> {
        let answers = self.store.renew_shared(claims);
        self.seen
            .pass(&self.seen.renewals, claims.len(), answers)
            .await
    }

    async fn release_shared(&self, claim: &Claim) -> Result<Release, StoreError> {
        self.seen.releases.fetch_add(1, Ordering::SeqCst);
        self.store.release_shared(claim).await
    }

    async fn inspect_group(&self, key: &LockKey) -> Result<GroupInfo, StoreError> {
        self.store.inspect_group(key).await
    }

    async fn remove_member(&self, key: &LockKey, owner: OwnerId) -> Result<bool, StoreError> {
        self.store.remove_member(key, owner).await
    }

    async fn set_limit(&self, key: &LockKey, limit: Option<NonZeroU32>) -> Result<(), StoreError> {
        self.store.set_limit(key, limit).await
    }

    async fn dedicated(&self) -> Result<Arc<dyn DistributedLock>, StoreError> {
        let store = self.store.dedicated().await?;
        let seen = self.seen.clone();
        Ok(Arc::new(Self { store, seen }))
    }

    async fn close(&self) -> Result<(), StoreError> {
        self.store.close().await
    }
}
