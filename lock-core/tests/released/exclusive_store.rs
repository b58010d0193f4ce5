//! An external store with only the methods that commit 6172af1 required.

use std::sync::Arc;

use async_trait::async_trait;
use lock_core::{
    Attempt, Busy, Capabilities, Claim, DistributedLock, Durability, FencingToken, Finding,
    LockClient, LockInfo, LockKey, LockPage, MemoryLock, Page, Release, Renewal, StoreError,
    TokenSource,
    conformance::{ALL, BEHAVIOURS, Behaviour, PATIENCE, Subject, holds, run, tokens},
};

/// The eleven methods that have no default.
#[derive(Debug)]
struct Mine(MemoryLock);

#[async_trait]
impl DistributedLock for Mine {
    fn capabilities(&self) -> Capabilities {
        Capabilities::new("mine", TokenSource::ServerClock, Durability::Volatile)
    }

    async fn try_acquire(&self, claim: &Claim) -> Result<Attempt, StoreError> {
        self.0.try_acquire(claim).await
    }

    async fn renew(&self, claim: &Claim) -> Result<Renewal, StoreError> {
        self.0.renew(claim).await
    }

    async fn release(&self, claim: &Claim) -> Result<Release, StoreError> {
        self.0.release(claim).await
    }

    async fn wait(&self, claim: &Claim, busy: &Busy) {
        self.0.wait(claim, busy).await
    }

    async fn inspect(&self, key: &LockKey) -> Result<Option<LockInfo>, StoreError> {
        self.0.inspect(key).await
    }

    async fn list(&self, prefix: &str, page: Page) -> Result<LockPage, StoreError> {
        self.0.list(prefix, page).await
    }

    async fn force_release(
        &self,
        key: &LockKey,
        token: Option<FencingToken>,
    ) -> Result<bool, StoreError> {
        self.0.force_release(key, token).await
    }

    async fn request_release(
        &self,
        key: &LockKey,
        token: Option<FencingToken>,
        reason: &str,
    ) -> Result<bool, StoreError> {
        self.0.request_release(key, token, reason).await
    }

    async fn dedicated(&self) -> Result<Arc<dyn DistributedLock>, StoreError> {
        Ok(Arc::new(Self(self.0.handle())))
    }

    async fn close(&self) -> Result<(), StoreError> {
        self.0.close().await
    }
}

#[async_trait]
impl Subject for Mine {
    async fn open(&self) -> Arc<dyn DistributedLock> {
        Arc::new(Self(self.0.handle()))
    }
}

/// Those of the suite that use what has a default.
#[test]
fn a_store_with_eleven_methods_passes_the_suite() {
    let named = [
        "renewals_in_a_batch_are_answered_in_order",
        "an_examination_changes_nothing",
        "a_guard_tells_that_it_is_asked",
        "a_shutdown_releases_everything",
    ];
    let behaviours: &[Behaviour] = ALL;
    for name in named {
        let (_, behaviour) = behaviours.iter().find(|(known, _)| *known == name).unwrap();
        run(behaviour(&Mine(MemoryLock::new())));
    }
    assert_eq!((BEHAVIOURS.len(), PATIENCE.as_secs()), (ALL.len(), 60));
}

#[tokio::test]
async fn a_store_with_eleven_methods_serves_a_client() {
    let client = LockClient::new(Arc::new(Mine(MemoryLock::new())));
    let guard = client.acquire("k").await.unwrap();
    assert_eq!(client.capabilities().store, "mine");
    let findings: Vec<Finding> = client.store().examine().await.unwrap();
    assert!(!findings.is_empty());
    let answers: Vec<Result<Renewal, StoreError>> = client.store().renew_all(&[]).await;
    assert!(answers.is_empty());
    guard.release().await.unwrap();
}

#[test]
fn an_external_store_passes_the_conformance_checks_for_races_and_tokens() {
    let store = || Mine(MemoryLock::new());
    run(holds::a_release_spares_a_concurrent_hold(&store()));
    run(holds::a_renewal_does_not_undo_a_concurrent_release(&store()));
    run(tokens::tokens_increase_across_keys(&store()));
}
