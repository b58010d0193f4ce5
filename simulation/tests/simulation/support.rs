//! The memory store behind lock-core's faulty wrapper, and assertions in virtual time.

#[allow(dead_code, unreachable_pub)]
#[path = "../../../lock-core/tests/common/faulty.rs"]
mod faulty;

use std::{sync::Arc, time::Duration};

use lock_core::{
    Attempt, Claim, DistributedLock, Error, FencingToken, LockClient, MemoryLock, Renewal,
    StoreError, Ttl,
    store::{Decorated, Decorator, async_trait},
};
use simulation::{Join, MS, Process, now, sleep, sleep_until};

pub(crate) use faulty::{Fault, Faulty, is_free};

pub(crate) fn setup() -> (MemoryLock, Faulty, LockClient) {
    let store = MemoryLock::new();
    let faulty = Faulty::new(&store);
    let client = LockClient::builder(faulty.store())
        .operation_timeout(300 * MS)
        .build()
        .unwrap();
    (store, faulty, client)
}

pub(crate) fn other_client(store: &MemoryLock) -> LockClient {
    LockClient::new(Arc::new(store.handle()))
}

pub(crate) fn store_error(error: &Error) -> &StoreError {
    error
        .store_error()
        .unwrap_or_else(|| panic!("not a store error: {error}"))
}

pub(crate) async fn store_holder(store: &MemoryLock) -> Option<lock_core::Holder> {
    let key = "k".parse().unwrap();
    store
        .inspect(&key)
        .await
        .unwrap()
        .and_then(|info| info.holder)
}

/// Returns how long a guard is valid for a lease of `ttl`, after the margin for clock drift.
pub(crate) fn validity(ttl: Duration) -> Duration {
    ttl - ttl / 100 - 2 * MS
}

pub(crate) fn spawn<F: Future + 'static>(task: F) -> Join<F::Output> {
    Process::current().spawn(task)
}

/// Lets all other tasks do the work that is due now. This takes a nanosecond.
pub(crate) async fn settle() {
    sleep(Duration::from_nanos(1)).await;
}

/// Asserts that `condition` holds once the work that is due now is done.
pub(crate) async fn assert_now(what: &str, condition: impl AsyncFn() -> bool) {
    assert_within(Duration::ZERO, what, condition).await;
}

/// Waits until `condition` holds, and asserts that this takes at most `limit`.
pub(crate) async fn assert_within(limit: Duration, what: &str, condition: impl AsyncFn() -> bool) {
    let end = now() + limit;
    loop {
        settle().await;
        if condition().await {
            return;
        }
        assert!(now() <= end, "condition not met within {limit:?}: {what}");
        sleep_until(end.min(now() + MS)).await;
    }
}

/// Returns a store that grants and renews exclusive locks for a second only.
pub(crate) fn with_short_leases(store: Arc<dyn DistributedLock>) -> Arc<dyn DistributedLock> {
    Arc::new(Decorated::new(store, ShortLeases))
}

#[derive(Debug)]
struct ShortLeases;

fn shortened(claim: &Claim) -> Claim {
    Claim {
        ttl: Ttl::from_millis(1000).unwrap(),
        ..claim.clone()
    }
}

#[async_trait]
impl Decorator for ShortLeases {
    async fn try_acquire(
        &self,
        store: &dyn DistributedLock,
        claim: &Claim,
    ) -> Result<Attempt, StoreError> {
        store.try_acquire(&shortened(claim)).await
    }

    async fn try_acquire_above(
        &self,
        store: &dyn DistributedLock,
        claim: &Claim,
        token: FencingToken,
    ) -> Result<Attempt, StoreError> {
        store
            .composition()
            .try_acquire_above(&shortened(claim), token)
            .await
    }

    async fn renew_all(
        &self,
        store: &dyn DistributedLock,
        claims: &[Claim],
    ) -> Vec<Result<Renewal, StoreError>> {
        store
            .renew_all(&Vec::from_iter(claims.iter().map(shortened)))
            .await
    }
}
