//! An external store that has shared locks, and can be part of a [`Majority`].

use std::{num::NonZeroU32, sync::Arc};

use async_trait::async_trait;
use lock_core::{
    Busy, Capabilities, FencingToken, GroupInfo, LockClient, LockInfo, LockKey, LockPage, Majority,
    MemoryLock, OwnerId, Page, StoreError,
    conformance::{Subject, limits, run, several, sharing, upgrade},
    store::{Attempt, Claim, Composition, DistributedLock, Release, Renewal},
};

#[derive(Debug)]
struct SharingStore(MemoryLock);

#[async_trait]
impl DistributedLock for SharingStore {
    fn capabilities(&self) -> Capabilities {
        self.0.capabilities()
    }

    async fn try_acquire(&self, claim: &Claim) -> Result<Attempt, StoreError> {
        self.0.try_acquire(claim).await
    }

    fn composition(&self) -> &dyn Composition {
        self.0.composition()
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

    async fn inspect_group(&self, key: &LockKey) -> Result<GroupInfo, StoreError> {
        self.0.inspect_group(key).await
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

    async fn remove_member(&self, key: &LockKey, owner: OwnerId) -> Result<bool, StoreError> {
        self.0.remove_member(key, owner).await
    }

    async fn set_limit(&self, key: &LockKey, limit: Option<NonZeroU32>) -> Result<(), StoreError> {
        self.0.set_limit(key, limit).await
    }

    async fn dedicated(&self) -> Result<Arc<dyn DistributedLock>, StoreError> {
        Ok(self.open().await)
    }

    async fn server_changed(&self) {
        self.0.server_changed().await
    }

    async fn close(&self) -> Result<(), StoreError> {
        self.0.close().await
    }
}

#[async_trait]
impl Subject for SharingStore {
    async fn open(&self) -> Arc<dyn DistributedLock> {
        Arc::new(Self(self.0.handle()))
    }
}

fn store() -> SharingStore {
    SharingStore(MemoryLock::new())
}

#[test]
fn a_store_with_shared_locks_passes_the_suite() {
    run(sharing::readers_hold_a_lock_together(&store()));
    run(sharing::a_reader_is_renewed(&store()));
    run(sharing::a_group_ends_as_a_whole_or_one_by_one(&store()));
    run(limits::a_limit_replaces_those_of_the_claims(&store()));
    run(upgrade::an_upgrade_waits_for_the_other_readers(&store()));
    run(several::several_locks_are_held_together(&store()));
}

#[tokio::test]
async fn custom_stores_form_a_majority() {
    let stores = [(); 3].map(|()| Arc::new(store()) as Arc<dyn DistributedLock>);
    let client = LockClient::new(Arc::new(Majority::new(stores).unwrap()));
    let reader = client.read("k").await.unwrap();
    assert!(client.try_acquire("k").await.is_err());
    reader.release().await.unwrap();
    assert!(client.try_acquire("k").await.unwrap().is_held());
}
