//! `lock_any`: any free item of a pool.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use futures_util::future::{join_all, try_join_all};
use lock_core::{Error, LockClient, LockGuard, MemoryLock, RunError, Wait, testing::TestStore};
use tokio::task::JoinHandle;

use crate::common::{Fault, Faulty, MS, is_free};

const SECOND: Duration = Duration::from_secs(1);
const HOUR: Duration = Duration::from_secs(3600);

type Waiter = JoinHandle<lock_core::Result<(u32, LockGuard)>>;

/// Starts a process that waits for one of `size` items.
async fn waiter(store: &TestStore, size: u32) -> Waiter {
    let waiter = tokio::spawn(store.client().lock_any("gpu", size).wait(HOUR).acquire());
    store.advance(Duration::ZERO).await;
    waiter
}

async fn item_of(waiter: Waiter) -> u32 {
    assert!(waiter.is_finished());
    waiter.await.unwrap().unwrap().0
}

#[tokio::test]
async fn callers_get_distinct_items_until_pool_is_full() {
    let locks = TestStore::new().client();
    let take = || locks.lock_any("gpu", 20).wait(Wait::No).acquire();
    let mut held = try_join_all((0..20).map(|_| take())).await.unwrap();
    let items = BTreeSet::from_iter(held.iter().map(|(item, _)| *item));
    assert_eq!(items, (0..20).collect());
    assert!(matches!(take().await, Err(Error::Busy { .. })));

    let (item, guard) = held.pop().unwrap();
    assert_eq!(guard.key().as_str(), format!("gpu/{item}"));
    guard.release().await.unwrap();
    assert_eq!(take().await.unwrap().0, item);
}

#[tokio::test]
async fn waiters_are_served_in_order() {
    let store = TestStore::new();
    let (_, mut holder) = store.client().lock_any("gpu", 1).await.unwrap();
    let mut waiters = Vec::new();
    for _ in 0..4 {
        waiters.push(waiter(&store, 1).await);
    }
    while !waiters.is_empty() {
        holder.release().await.unwrap();
        store.advance(Duration::ZERO).await;
        let first = waiters.remove(0);
        assert!(first.is_finished() && !waiters.iter().any(JoinHandle::is_finished));
        holder = first.await.unwrap().unwrap().1;
    }
}

/// One item is out of service, so the first waiter has a permit, but no item.
#[tokio::test]
async fn waiters_keep_order_while_item_is_locked_by_key() {
    let store = TestStore::new();
    let _out_of_service = store.client().acquire("gpu/0").await.unwrap();
    let (_, mut holder) = store.client().lock_any("gpu", 2).await.unwrap();
    let mut waiters = Vec::new();
    for _ in 0..4 {
        waiters.push(waiter(&store, 2).await);
    }
    while !waiters.is_empty() {
        store.advance(5 * SECOND).await;
        holder.release().await.unwrap();
        store.advance(SECOND).await;
        let first = waiters.remove(0);
        assert!(first.is_finished() && !waiters.iter().any(JoinHandle::is_finished));
        holder = first.await.unwrap().unwrap().1;
    }
}

#[tokio::test]
async fn caller_that_dies_during_search_blocks_pool_only_briefly() {
    let store = TestStore::new();
    let (other, doomed) = (store.client(), store.client());
    let items = other.lock_all(["gpu/0", "gpu/1"]).await.unwrap();
    let search = tokio::spawn(doomed.lock_any("gpu", 2).ttl(HOUR).wait(HOUR).acquire());
    store.advance(SECOND).await;
    store.set_client_reachable(&doomed, false);
    search.abort();
    items.release().await.unwrap();
    let next = waiter(&store, 2).await;
    assert!(!next.is_finished());
    store.advance(10 * SECOND).await;
    item_of(next).await;
}

#[tokio::test]
async fn with_has_released_item_and_permit_when_it_returns() {
    let memory = MemoryLock::new();
    let store = Faulty::new(&memory);
    let locks = LockClient::new(store.store());
    store.faults.release.set(Fault::Delayed(20 * MS));
    let item = locks.lock_any("gpu", 4).with(async |item, _| item);
    let item = tokio::spawn(item).await.unwrap().unwrap();
    assert!(is_free(&memory, &format!("gpu/{item}")).await);
    assert!(is_free(&memory, "gpu").await);
}

#[tokio::test]
async fn zero_wait_finds_last_free_item_on_slow_link() {
    let memory = MemoryLock::new();
    let store = Faulty::new(&memory);
    let locks = LockClient::new(store.store());
    let _busy = locks.lock_all(["gpu/0", "gpu/1", "gpu/3"]).await.unwrap();
    store.faults.acquire.set(Fault::Delayed(20 * MS));
    for wait in [Duration::ZERO, MS] {
        let any = locks.lock_any("gpu", 4).wait(wait);
        assert_eq!(any.with(async |item, _| item).await.unwrap(), 2);
    }
}

#[tokio::test]
async fn search_outlasts_outage() {
    let store = TestStore::new();
    let busy = store.client().acquire("gpu/0").await.unwrap();
    let searching = waiter(&store, 1).await;
    store.set_reachable(false);
    store.advance(5 * SECOND).await;
    store.set_reachable(true);
    assert!(!searching.is_finished());
    busy.release().await.unwrap();
    store.advance(2 * SECOND).await;
    assert_eq!(item_of(searching).await, 0);
}

#[tokio::test]
async fn search_ends_with_wait_or_drain_and_returns_permit() {
    let store = TestStore::new();
    let (other, locks) = (store.client(), store.client());
    let _busy = other.acquire("gpu/0").await.unwrap();
    let any = || locks.lock_any("gpu", 1).min_hold(HOUR);
    let error = any().wait(Wait::No).await.unwrap_err();
    assert!(matches!(error, Error::Busy { .. }), "{error}");

    let search = tokio::spawn(any().wait(5 * SECOND).acquire());
    store.advance(4 * SECOND).await;
    assert!(!search.is_finished());
    store.advance(1100 * MS).await;
    assert!(search.is_finished());
    assert!(matches!(search.await.unwrap(), Err(Error::Timeout { .. })));
    assert_eq!(other.inspect("gpu").await.unwrap(), None);

    let search = tokio::spawn(any().wait(HOUR).acquire());
    store.advance(SECOND).await;
    let drain = tokio::spawn(locks.clone().drain(HOUR));
    assert!(matches!(search.await.unwrap(), Err(Error::Closed)));
    assert!(drain.await.unwrap().is_clean());
    assert_eq!(other.inspect("gpu").await.unwrap(), None);
}

#[tokio::test]
async fn lost_item_passes_on_although_its_guard_is_kept() {
    let store = TestStore::new();
    let (_, stuck) = store.client().lock_any("gpu", 1).await.unwrap();
    let next = waiter(&store, 1).await;
    store.lose("gpu/0").await;
    store.advance(SECOND).await;
    assert!(!stuck.is_held());
    assert_eq!(item_of(next).await, 0);
}

#[tokio::test]
async fn only_loss_of_item_cancels_work() {
    let store = TestStore::new();
    let locks = store.client();
    let (_, guard) = locks.lock_any("gpu", 1).await.unwrap();
    store.lose("gpu").await;
    let next = waiter(&store, 1).await;
    guard.run(store.advance(5 * SECOND)).await.unwrap();
    assert!(!next.is_finished());
    guard.release().await.unwrap();
    store.advance(2 * SECOND).await;
    next.await.unwrap().unwrap().1.release().await.unwrap();

    let work = locks.lock_any("gpu", 1).run(async |_, _| {
        store.lose("gpu/0").await;
        std::future::pending::<()>().await
    });
    let error = work.await.unwrap_err();
    assert!(matches!(error, RunError::Lost { finished: None, .. }));
}

#[tokio::test]
async fn permit_lasts_as_long_as_item() {
    let store = TestStore::new();
    let locks = store.client();
    let is_taken = async |key| locks.inspect(key).await.unwrap().is_some();
    let taken = async || join_all(["gpu", "gpu/0"].map(is_taken)).await;

    let (_, guard) = locks.lock_any("gpu", 1).await.unwrap();
    let owned = guard.owned();
    guard.release().await.unwrap();
    assert_eq!(taken().await, [true; 2]);
    drop(owned);
    store.advance(Duration::ZERO).await;
    assert_eq!(taken().await, [false; 2]);

    let job = locks.lock_any("gpu", 1).min_hold(60 * SECOND);
    job.with(async |_, _| ()).await.unwrap();
    store.advance(59 * SECOND).await;
    assert_eq!(taken().await, [true; 2]);
    store.advance(2 * SECOND).await;
    assert_eq!(taken().await, [false; 2]);
}

#[tokio::test]
async fn invalid_pool_is_refused() {
    let locks = LockClient::new(Arc::new(MemoryLock::new()));
    let error = locks.lock_any("gpu", 0).await.unwrap_err();
    assert!(matches!(error, Error::InvalidConfig { .. }), "{error}");
    // The keys of all other items would fit.
    let error = locks.lock_any("x".repeat(250), 10_001).await.unwrap_err();
    assert!(matches!(error, Error::InvalidKey(_)), "{error}");
    let (item, _guard) = locks.lock_any("id", u32::MAX).await.unwrap();
    assert!(item < u32::MAX);
}
