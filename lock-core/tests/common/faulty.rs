//! A memory store with fault injection: requests can fail, hang, be delayed or panic.

use std::{
    num::NonZeroU32,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
    time::Duration,
};

use async_trait::async_trait;
use lock_core::{
    Attempt, Busy, Capabilities, Claim, DistributedLock, FencingToken, GroupInfo, LockInfo,
    LockKey, LockPage, MemoryLock, OwnerId, Page, Release, Renewal, StoreError, Ttl,
    store::Composition,
};
use parking_lot::Mutex;
use tokio::sync::Notify;

// The parent module chooses real or virtual time.
use super::{sleep, spawn};

pub const MS: Duration = Duration::from_millis(1);

/// A fault to inject into an operation.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub enum Fault {
    #[default]
    None,
    /// Fails immediately with a transient error; not applied.
    Refuse,
    /// Fails immediately with a permanent error; not applied.
    Forbid,
    /// Never answered; not applied.
    Hang,
    /// Applied, but never answered.
    Swallow,
    /// Applied, and answered after this time.
    Late(Duration),
    /// Applied after this time, even if the caller has given up.
    Delayed(Duration),
    Panic,
}

/// The fault and the call count of one store operation.
#[derive(Debug, Default)]
pub struct Operation {
    fault: Mutex<Fault>,
    /// The number of requests that the fault still applies to.
    left: AtomicUsize,
    pub calls: AtomicUsize,
}

impl Operation {
    pub fn set(&self, fault: Fault) {
        self.set_for(usize::MAX, fault);
    }

    pub fn set_for(&self, requests: usize, fault: Fault) {
        *self.fault.lock() = fault;
        self.left.store(requests, Ordering::SeqCst);
    }

    pub fn calls(&self) -> usize {
        self.calls.load(Ordering::SeqCst)
    }

    fn next(&self) -> Fault {
        self.calls.fetch_add(1, Ordering::SeqCst);
        let decrement = |left: usize| left.checked_sub(usize::from(left != usize::MAX));
        match self
            .left
            .try_update(Ordering::SeqCst, Ordering::SeqCst, decrement)
        {
            Ok(_) => *self.fault.lock(),
            Err(_) => Fault::None,
        }
    }

    async fn forward<T: Send + 'static>(
        &self,
        request: impl Future<Output = Result<T, StoreError>> + Send + 'static,
    ) -> Result<T, StoreError> {
        match self.next() {
            Fault::None => request.await,
            Fault::Refuse => Err(StoreError::transient("refused by the test")),
            Fault::Forbid => Err(StoreError::permanent("forbidden by the test")),
            Fault::Hang => std::future::pending().await,
            Fault::Swallow => {
                request.await?;
                std::future::pending().await
            }
            Fault::Late(by) => {
                let reply = request.await;
                sleep(by).await;
                reply
            }
            Fault::Delayed(by) => spawn(async move {
                sleep(by).await;
                request.await
            })
            .await
            .unwrap(),
            Fault::Panic => panic!("the store panics for the test"),
        }
    }
}

/// The faults and counts of every handle of one [`Faulty`] store.
#[derive(Debug, Default)]
pub struct Faults {
    pub acquire: Operation,
    pub renew: Operation,
    pub release: Operation,
    pub dedicated: Operation,
    /// Panics in the renewal of this key.
    pub poisoned: Mutex<Option<LockKey>>,
    /// Makes `wait` return immediately, as after a spurious notification.
    pub garbage_wakes: AtomicBool,
    /// Sets the capability `in_order`, and suppresses all notifications.
    pub in_order: AtomicBool,
    /// The number of upcoming exclusive requests whose TTL is replaced with one second.
    pub short_grants: AtomicUsize,
    /// How many batches of renewals were sent.
    pub batches: AtomicUsize,
    /// The current and the maximum number of locks in renewal batches in flight.
    pub renewing: AtomicUsize,
    pub most_renewing: AtomicUsize,
    /// Completes `server_changed`, as after a failover.
    pub takeover: Notify,
    /// The result of `is_congested`.
    pub is_congested: AtomicBool,
}

#[derive(Clone, Debug)]
pub struct Faulty {
    store: Arc<MemoryLock>,
    pub faults: Arc<Faults>,
}

impl Faulty {
    pub fn new(store: &MemoryLock) -> Self {
        Self {
            store: Arc::new(store.handle()),
            faults: Arc::default(),
        }
    }

    pub fn store(&self) -> Arc<dyn DistributedLock> {
        Arc::new(self.clone())
    }

    async fn renew_one(&self, claim: &Claim) -> Result<Renewal, StoreError> {
        assert_ne!(
            self.faults.poisoned.lock().as_ref(),
            Some(&claim.key),
            "poisoned"
        );
        let (store, claim) = (self.store.clone(), claim.clone());
        let renewal = async move { store.renew(&claim).await };
        self.faults.renew.forward(renewal).await
    }
}

/// Subtracts a number from a counter when it is dropped.
struct InFlight<'a>(&'a AtomicUsize, usize);

impl Drop for InFlight<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(self.1, Ordering::SeqCst);
    }
}

#[async_trait]
impl DistributedLock for Faulty {
    async fn try_acquire(&self, claim: &Claim) -> Result<Attempt, StoreError> {
        let (store, mut claim) = (self.store.clone(), claim.clone());
        let decrement = |left: usize| left.checked_sub(1);
        let short = &self.faults.short_grants;
        if claim.mode.is_exclusive()
            && short
                .try_update(Ordering::SeqCst, Ordering::SeqCst, decrement)
                .is_ok()
        {
            claim.ttl = Ttl::from_millis(1000).unwrap();
        }
        let attempt = async move { store.try_acquire(&claim).await };
        self.faults.acquire.forward(attempt).await
    }

    async fn renew(&self, claim: &Claim) -> Result<Renewal, StoreError> {
        self.renew_one(claim).await
    }

    async fn renew_all(&self, claims: &[Claim]) -> Vec<Result<Renewal, StoreError>> {
        let Faults {
            batches,
            renewing,
            most_renewing,
            ..
        } = &*self.faults;
        let count = claims.len();
        batches.fetch_add(1, Ordering::SeqCst);
        let now = renewing.fetch_add(count, Ordering::SeqCst) + count;
        most_renewing.fetch_max(now, Ordering::SeqCst);
        let _in_flight = InFlight(renewing, count);
        // Lets concurrent batches overlap, so that `most_renewing` counts all of them.
        sleep(MS).await;
        let mut replies = Vec::new();
        for claim in claims {
            replies.push(self.renew_one(claim).await);
        }
        replies
    }

    async fn release(&self, claim: &Claim) -> Result<Release, StoreError> {
        let (store, claim) = (self.store.clone(), claim.clone());
        let release = async move { store.release(&claim).await };
        self.faults.release.forward(release).await
    }

    fn capabilities(&self) -> Capabilities {
        let mut capabilities = self.store.capabilities();
        capabilities.in_order = self.faults.in_order.load(Ordering::SeqCst);
        capabilities
    }

    async fn wait(&self, claim: &Claim, busy: &Busy) {
        if self.faults.in_order.load(Ordering::SeqCst) {
            std::future::pending().await
        } else if !self.faults.garbage_wakes.load(Ordering::SeqCst) {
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
        let this = self.clone();
        self.faults
            .dedicated
            .forward(async move { Ok(this.store()) })
            .await
    }

    async fn server_changed(&self) {
        self.faults.takeover.notified().await;
    }

    fn is_congested(&self) -> bool {
        self.faults.is_congested.load(Ordering::SeqCst)
    }

    async fn close(&self) -> Result<(), StoreError> {
        Ok(())
    }

    fn composition(&self) -> &dyn Composition {
        self
    }
}

#[async_trait]
impl Composition for Faulty {
    async fn try_acquire_above(
        &self,
        claim: &Claim,
        above: FencingToken,
    ) -> Result<Attempt, StoreError> {
        let (store, claim) = (self.store.clone(), claim.clone());
        self.faults
            .acquire
            .forward(async move { store.composition().try_acquire_above(&claim, above).await })
            .await
    }
}

/// Returns whether `key` has no holder and no waiter.
pub async fn is_free(store: &MemoryLock, key: &str) -> bool {
    store
        .inspect(&LockKey::new(key).unwrap())
        .await
        .unwrap()
        .is_none()
}
