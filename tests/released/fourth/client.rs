//! Owned guards, renewal errors, canceled work and partitions of the test store.

use std::{future::pending, time::Duration};

use distlock::{LockGuard, LockKey, LostReason, StoreError, testing::TestStore};

const SECOND: Duration = Duration::from_secs(1);

#[tokio::test]
async fn an_owned_guard_keeps_the_lock() {
    let store = TestStore::new();
    let (client, rival) = (store.client(), store.client());
    let work = client.lock("k").with(async |guard| guard.owned());
    let owned: LockGuard = work.await.unwrap();
    let is_draining: bool = owned.is_draining();
    assert!(owned.is_held() && !is_draining);
    assert!(rival.try_acquire("k").await.is_err());
    owned.release().await.unwrap();
    let _next = rival.try_acquire("k").await.unwrap();
}

#[tokio::test]
async fn a_partitioned_client_knows_why_it_lost_its_lock() {
    let store = TestStore::new();
    let (client, rival) = (store.client(), store.client());
    let guard = client.acquire("k").await.unwrap();
    assert!(guard.renewal_error().is_none());
    store.set_client_reachable(&client, false);
    store.advance(60 * SECOND).await;
    assert_eq!(guard.lost().await, LostReason::Unreachable);
    let error: Option<StoreError> = guard.renewal_error();
    assert!(error.unwrap().is_transient());
    let _next = rival.try_acquire("k").await.unwrap();
}

#[tokio::test]
async fn a_shutdown_names_the_work_that_it_cancels() {
    let client = distlock::connect("memory:").await.unwrap();
    let (started, has_started) = tokio::sync::oneshot::channel();
    let work = tokio::spawn(client.lock("k").with(async |_| {
        started.send(()).unwrap();
        pending::<()>().await;
    }));
    has_started.await.unwrap();
    let report = client.shutdown().await;
    assert!(!report.is_clean());
    let canceled: Vec<LockKey> = report.canceled;
    assert_eq!(canceled, [LockKey::new("k").unwrap()]);
    work.await.unwrap().unwrap_err();
}
