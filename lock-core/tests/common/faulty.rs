//! A store whose answers can be lost, late, wrong or fatal.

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
    LockKey, LockPage, MemoryLock, Mode, OwnerId, Page, Release, Renewal, SharedAttempt,
    SharedRenewal, StoreError, Ttl,
};
use parking_lot::Mutex;
use tokio::sync::Notify;

// The parent module chooses real or virtual time.
use super::{sleep, spawn};

pub const MS: Duration = Duration::from_millis(1);

/// What happens to requests of one kind.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub enum Fault {
    #[default]
    None,
    /// Fails at once; not applied.
    Refuse,
    /// Fails for good; not applied.
    Forbid,
    /// Never answered; not applied.
    Hang,
    /// Applied, but never answered.
    Swallow,
    /// Applied, and answered after this time.
    Late(Duration),
    /// Applied after this time, even if the caller has given up.
    Delayed(Duration),
    /// Panics.
    Panic,
}

/// One kind of request.
#[derive(Debug, Default)]
pub struct Operation {
    fault: Mutex<Fault>,
    /// How many requests the fault is for; then it is over.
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
        let one_less = |left: usize| left.checked_sub(usize::from(left != usize::MAX));
        match self
            .left
            .fetch_update(Ordering::SeqCst, Ordering::SeqCst, one_less)
        {
            Ok(_) => *self.fault.lock(),
            Err(_) => Fault::None,
        }
    }

    async fn pass<T: Send + 'static>(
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
                let answer = request.await;
                sleep(by).await;
                answer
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
    /// Wakes every waiter at once, again and again.
    pub garbage_wakes: AtomicBool,
    /// Promises to serve requests in their order, and notifies no waiter.
    pub in_order: AtomicBool,
    /// How many of the next grants are for a second only.
    pub short_grants: AtomicUsize,
    /// How many batches of renewals were sent.
    pub batches: AtomicUsize,
    /// How many locks are being renewed in batches, and the most that there were.
    pub renewing: AtomicUsize,
    pub most_renewing: AtomicUsize,
    /// Another server takes over.
    pub takeover: Notify,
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
}

#[async_trait]
impl DistributedLock for Faulty {
    fn capabilities(&self) -> Capabilities {
        let mut capabilities = self.store.capabilities();
        capabilities.in_order = self.faults.in_order.load(Ordering::SeqCst);
        capabilities
    }

    async fn try_acquire(&self, claim: &Claim) -> Result<Attempt, StoreError> {
        let (store, mut claim) = (self.store.clone(), claim.clone());
        let one_less = |left: usize| left.checked_sub(1);
        let short = &self.faults.short_grants;
        if short
            .fetch_update(Ordering::SeqCst, Ordering::SeqCst, one_less)
            .is_ok()
        {
            claim.ttl = Ttl::from_millis(1000).unwrap();
        }
        self.faults
            .acquire
            .pass(async move { store.try_acquire(&claim).await })
            .await
    }

    async fn try_acquire_above(
        &self,
        claim: &Claim,
        mode: Mode,
        above: FencingToken,
    ) -> Result<SharedAttempt, StoreError> {
        let (store, claim) = (self.store.clone(), claim.clone());
        self.faults
            .acquire
            .pass(async move { store.try_acquire_above(&claim, mode, above).await })
            .await
    }

    async fn renew(&self, claim: &Claim) -> Result<Renewal, StoreError> {
        assert_ne!(
            self.faults.poisoned.lock().as_ref(),
            Some(&claim.key),
            "poisoned"
        );
        let (store, claim) = (self.store.clone(), claim.clone());
        self.faults
            .renew
            .pass(async move { store.renew(&claim).await })
            .await
    }

    async fn renew_all(&self, claims: &[Claim]) -> Vec<Result<Renewal, StoreError>> {
        let Faults {
            batches,
            renewing,
            most_renewing,
            ..
        } = &*self.faults;
        batches.fetch_add(1, Ordering::SeqCst);
        let now = renewing.fetch_add(claims.len(), Ordering::SeqCst) + claims.len();
        most_renewing.fetch_max(now, Ordering::SeqCst);
        // So that all batches are sent that may be in flight at once.
        sleep(MS).await;
        let mut answers = Vec::new();
        for claim in claims {
            answers.push(self.renew(claim).await);
        }
        renewing.fetch_sub(claims.len(), Ordering::SeqCst);
        answers
    }

    async fn release(&self, claim: &Claim) -> Result<Release, StoreError> {
        let (store, claim) = (self.store.clone(), claim.clone());
        self.faults
            .release
            .pass(async move { store.release(&claim).await })
            .await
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

    async fn try_acquire_shared(
        &self,
        claim: &Claim,
        mode: Mode,
    ) -> Result<SharedAttempt, StoreError> {
        let (store, claim) = (self.store.clone(), claim.clone());
        self.faults
            .acquire
            .pass(async move { store.try_acquire_shared(&claim, mode).await })
            .await
    }

    async fn renew_shared(
        &self,
        claims: &[(Claim, Mode)],
    ) -> Vec<Result<SharedRenewal, StoreError>> {
        let mut answers = Vec::new();
        for claim in claims {
            let (store, claims) = (self.store.clone(), [claim.clone()]);
            let renewal = async move { store.renew_shared(&claims).await.remove(0) };
            answers.push(self.faults.renew.pass(renewal).await);
        }
        answers
    }

    async fn release_shared(&self, claim: &Claim) -> Result<Release, StoreError> {
        self.release(claim).await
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
            .pass(async move { Ok(this.store()) })
            .await
    }

    async fn server_changed(&self) {
        self.faults.takeover.notified().await;
    }

    async fn close(&self) -> Result<(), StoreError> {
        Ok(())
    }
}

/// Whether nobody holds `key` or waits for it.
pub async fn is_free(store: &MemoryLock, key: &str) -> bool {
    store
        .inspect(&LockKey::new(key).unwrap())
        .await
        .unwrap()
        .is_none()
}
