//! How applications use locks, correctly and incorrectly, with the memory store.

use std::{
    collections::BTreeMap,
    sync::Arc,
    time::{Duration, Instant},
};

use crate::common::{Fault, Faulty, MS, eventually, is_free};
use lock_core::{
    Error, FencingToken, Finding, LockClient, LostReason, MemoryLock, OwnerId, Page, Wait,
};
use parking_lot::Mutex;
use tokio::time::timeout;

fn client(store: &MemoryLock) -> LockClient {
    LockClient::new(Arc::new(store.handle()))
}

/// A guard may move to other tasks and threads, is renewed meanwhile, and may be released there.
#[tokio::test]
async fn a_guard_moves_between_tasks_and_threads() {
    let store = MemoryLock::new();
    let client = client(&store);
    let guard = client.lock("k").ttl(2000 * MS).acquire().await.unwrap();
    let guard = tokio::spawn(async move {
        tokio::time::sleep(4500 * MS).await;
        guard
    })
    .await
    .unwrap();
    assert!(guard.is_held());
    let handle = tokio::runtime::Handle::current();
    tokio::task::spawn_blocking(move || handle.block_on(guard.release()))
        .await
        .unwrap()
        .unwrap();
    assert!(is_free(&store, "k").await);
}

/// Work that is stopped by a timeout, a lost race or an abort frees its lock at once, although the
/// TTL is long.
#[tokio::test]
async fn cancelled_work_frees_its_lock() {
    let store = MemoryLock::new();
    let client = client(&store);
    let work = |key: &'static str| {
        let client = client.clone();
        async move {
            let guard = client.lock(key).ttl(60_000 * MS).acquire().await.unwrap();
            std::future::pending::<()>().await;
            guard.release().await.unwrap();
        }
    };
    assert!(timeout(50 * MS, work("timeout")).await.is_err());
    tokio::select! {
        () = work("race") => {}
        () = tokio::time::sleep(50 * MS) => {}
    }
    let task = tokio::spawn(work("abort"));
    eventually("it is held", async || !is_free(&store, "abort").await).await;
    task.abort();
    let run = client.run("run", async |_| std::future::pending::<()>().await);
    assert!(timeout(50 * MS, run).await.is_err());
    for key in ["timeout", "race", "abort", "run"] {
        eventually(key, async || is_free(&store, key).await).await;
    }
}

/// A shutdown waits until all claims are taken back, and no longer.
#[tokio::test]
async fn shutdown_waits_for_withdrawals() {
    let store = MemoryLock::new();
    let faulty = Faulty::new(&store);
    let client = LockClient::new(faulty.store());
    faulty.faults.acquire.set_for(1, Fault::Swallow);
    faulty.faults.release.set(Fault::Delayed(300 * MS));
    let acquire = client.lock("k").ttl(60_000 * MS).acquire();
    assert!(timeout(50 * MS, acquire).await.is_err());
    let start = Instant::now();
    let report = client.shutdown().await;
    assert!(report.is_clean(), "{report:?}");
    assert!(is_free(&store, "k").await);
    assert!(
        start.elapsed() < Duration::from_secs(4),
        "not the operation time-out"
    );
}

/// A task that panics with a guard releases the lock.
#[tokio::test]
async fn a_panic_frees_the_lock() {
    let store = MemoryLock::new();
    let client = client(&store);
    let guard = client.acquire("k").await.unwrap();
    let task = tokio::spawn(async move {
        let _guard = guard;
        panic!("for the test");
    });
    assert!(task.await.unwrap_err().is_panic());
    eventually("released", async || is_free(&store, "k").await).await;
}

/// A lease that has ended leaves no lock in this process.
#[tokio::test]
async fn nothing_local_outlives_a_lost_lock() {
    let store = MemoryLock::new();
    let client = client(&store);
    let owner = client.owner();
    let guard = owner
        .lock("k")
        .ttl(50 * MS)
        .manual_renewal()
        .acquire()
        .await
        .unwrap();
    guard.lost().await;
    assert!(matches!(guard.release().await, Err(Error::Lost { .. })));
    let other = client.lock("k").wait(20_000 * MS).acquire().await.unwrap();
    other.release().await.unwrap();
    let again = owner.lock("k").wait(20_000 * MS).acquire().await.unwrap();
    again.release().await.unwrap();
}

/// A guard without renewals ends by the local clock, even if the store is down.
#[tokio::test]
async fn validity_needs_no_store() {
    let store = MemoryLock::new();
    let faulty = Faulty::new(&store);
    let client = LockClient::new(faulty.store());
    for fault in [Fault::None, Fault::Hang] {
        let guard = client
            .lock(format!("{fault:?}"))
            .ttl(400 * MS)
            .manual_renewal()
            .acquire()
            .await
            .unwrap();
        let acquired = Instant::now();
        faulty.faults.renew.set(fault);
        faulty.faults.release.set(fault);
        while guard.is_held() {
            let left = (400 * MS).saturating_sub(acquired.elapsed());
            assert!(guard.valid_for() <= left);
            tokio::time::sleep(10 * MS).await;
        }
        assert_eq!(guard.lost().await, LostReason::Expired);
    }
}

/// Only its own limit ends a wait.
#[tokio::test]
async fn the_wait_is_the_wait() {
    let store = MemoryLock::new();
    let client = client(&store);
    let held = client.lock("k").ttl(2000 * MS).acquire().await.unwrap();
    // Longer than several TTLs of both clients, and then granted.
    let patient = {
        let client = client.clone();
        tokio::spawn(async move {
            client
                .lock("k")
                .ttl(2000 * MS)
                .wait(60_000 * MS)
                .acquire()
                .await
        })
    };
    let start = Instant::now();
    let error = client
        .lock("k")
        .ttl(60_000 * MS)
        .wait(4500 * MS)
        .acquire()
        .await
        .unwrap_err();
    assert!(matches!(error, Error::Timeout { .. }), "{error}");
    assert!(start.elapsed() >= 4500 * MS);
    assert!(start.elapsed() < 20_000 * MS, "not the ttl");
    for none in [Wait::No, Wait::from(Duration::ZERO)] {
        let error = client.lock("k").wait(none).acquire().await.unwrap_err();
        assert!(matches!(error, Error::Busy { .. }), "{error}");
    }
    let waiting = client.inspect("k").await.unwrap().unwrap().waiters.len();
    assert_eq!(waiting, 1, "who gave up has left the queue");
    held.release().await.unwrap();
    patient.await.unwrap().unwrap().release().await.unwrap();
}

/// A wait of a nanosecond is over after one attempt.
#[tokio::test]
async fn the_shortest_wait_makes_one_attempt() {
    let store = MemoryLock::new();
    let faulty = Faulty::new(&store);
    let client = LockClient::new(faulty.store());
    let held = client.acquire("k").await.unwrap();
    let calls = faulty.faults.acquire.calls();
    let wait = Duration::from_nanos(1);
    let error = client.lock("k").wait(wait).acquire().await.unwrap_err();
    assert!(matches!(error, Error::Timeout { .. }), "{error}");
    assert_eq!(faulty.faults.acquire.calls(), calls + 1);
    held.release().await.unwrap();
    client
        .lock("k")
        .wait(wait)
        .acquire()
        .await
        .unwrap()
        .release()
        .await
        .unwrap();
}

/// Two tasks that acquire two locks in opposite order get timeouts, and leave nothing behind.
#[tokio::test]
async fn locks_nested_in_opposite_order_time_out() {
    let store = MemoryLock::new();
    let client = client(&store);
    let meet = Arc::new(tokio::sync::Barrier::new(2));
    let nest = |outer: &'static str, inner: &'static str| {
        let (client, meet) = (client.clone(), meet.clone());
        tokio::spawn(async move {
            let outer = client.acquire(outer).await.unwrap();
            meet.wait().await;
            let inner = client.lock(inner).wait(300 * MS).acquire().await;
            drop(outer);
            inner.map(drop)
        })
    };
    let (one, two) = (nest("a", "b"), nest("b", "a"));
    let (one, two) = (one.await.unwrap(), two.await.unwrap());
    assert!(one.is_err() || two.is_err());
    for failed in [one, two].into_iter().filter_map(Result::err) {
        assert!(matches!(failed, Error::Timeout { .. }), "{failed}");
    }
    for key in ["a", "b"] {
        eventually(key, async || is_free(&store, key).await).await;
    }
}

/// Tasks of one thread and one client have different owners unless they share one.
#[tokio::test(flavor = "current_thread")]
async fn identity_is_explicit() {
    let store = MemoryLock::new();
    let client = client(&store);
    let late = client
        .lock("k")
        .ttl(50 * MS)
        .manual_renewal()
        .acquire()
        .await
        .unwrap();
    late.lost().await;
    let holder = client.lock("k").wait(20_000 * MS).acquire().await.unwrap();
    assert!(matches!(late.release().await, Err(Error::Lost { .. })));
    assert!(holder.is_held());
    assert!(matches!(
        client.try_acquire("k").await,
        Err(Error::Busy { .. })
    ));
    let stranger = client.owner();
    assert!(matches!(
        stranger.lock("k").try_acquire().await,
        Err(Error::Busy { .. })
    ));
    // The same owner, passed to another task.
    let same = client.owner_from(holder.owner());
    let entered = tokio::spawn(async move { same.lock("k").try_acquire().await });
    assert_eq!(entered.await.unwrap().unwrap().token(), holder.token());
}

/// Owners are random, never repeated.
#[test]
fn owners_are_unique() {
    let ids: std::collections::HashSet<OwnerId> = (0..10_000).map(|_| OwnerId::random()).collect();
    assert_eq!(ids.len(), 10_000);
}

/// A client has all functions for operators.
#[tokio::test]
async fn a_client_is_enough_for_an_operator() {
    let faulty = Faulty::new(&MemoryLock::new());
    let client = LockClient::new(faulty.store());
    let guard = client.acquire("orders/42").await.unwrap();
    let _other = client.acquire("bills/42").await.unwrap();
    let seen = client.inspect("orders/42").await.unwrap().unwrap();
    assert_eq!(seen.holder.unwrap().token, guard.token());
    let listed = client.list("orders/", Page::default()).await.unwrap();
    assert_eq!(listed.locks.len(), 1);
    let findings = client.store().examine().await.unwrap();
    assert_eq!(findings, Finding::of_capabilities(&client.capabilities()));
    let ended = client.force_release("orders/42", Some(guard.token()));
    assert!(ended.await.unwrap());
}

/// One of several guards of an owner cannot move to another process.
#[tokio::test]
async fn a_lock_that_is_entered_twice_stays() {
    let owner = client(&MemoryLock::new()).owner();
    let outer = owner.lock("k").acquire().await.unwrap();
    let inner = owner.lock("k").acquire().await.unwrap();
    let error = inner.detach().unwrap_err();
    assert!(matches!(error, Error::InvalidConfig { .. }), "{error}");
    assert!(outer.is_held());
    outer.detach().unwrap();
}

/// A table in a database whose transactions become visible when they commit.
#[derive(Default)]
struct Database {
    stock: Mutex<u32>,
    /// The largest token of each row, and its owner.
    fence: Mutex<BTreeMap<&'static str, (FencingToken, OwnerId)>>,
}

impl Database {
    /// `UPDATE … WHERE token < $token OR token = $token AND owner = $owner`.
    fn write(&self, row: &'static str, token: FencingToken, owner: OwnerId) -> bool {
        let mut fence = self.fence.lock();
        let last = fence.entry(row).or_insert((token, owner));
        let allowed = token > last.0 || (token, owner) == *last;
        if allowed {
            *last = (token, owner);
        }
        allowed
    }
}

/// If the lock is around the transaction, the next holder reads the committed data.
#[tokio::test]
async fn the_lock_is_outside_the_transaction() {
    let store = MemoryLock::new();
    let client = client(&store);
    let database = Arc::new(Database::default());
    let tasks: Vec<_> = (0..20)
        .map(|_| {
            let (client, database) = (client.clone(), database.clone());
            tokio::spawn(async move {
                let transaction = async |_: &_| {
                    let seen = *database.stock.lock();
                    tokio::time::sleep(5 * MS).await;
                    *database.stock.lock() = seen + 1; // the commit
                };
                client
                    .lock("stock")
                    .wait(Wait::Forever)
                    .run(transaction)
                    .await
                    .unwrap();
            })
        })
        .collect();
    for task in tasks {
        task.await.unwrap();
    }
    assert_eq!(*database.stock.lock(), 20);
}

/// A resource that remembers the last token and its owner refuses a late writer, and another owner
/// with the same token.
#[tokio::test]
async fn a_fenced_resource_refuses_a_late_writer() {
    let store = MemoryLock::new();
    let client = client(&store);
    let database = Database::default();
    let late = client
        .lock("k")
        .ttl(50 * MS)
        .manual_renewal()
        .acquire()
        .await
        .unwrap();
    assert!(database.write("row", late.token(), late.owner()));
    late.lost().await;
    let next = client.lock("k").wait(20_000 * MS).acquire().await.unwrap();
    assert!(database.write("row", next.token(), next.owner()));
    assert!(!database.write("row", late.token(), late.owner()));
    assert!(!database.write("row", next.token(), OwnerId::random()));
    assert!(database.write("row", next.token(), next.owner()));
}

/// Timeouts around a wait use tokio's clock, so the wait uses it as well.
#[tokio::test(start_paused = true)]
async fn a_wait_ends_in_paused_time_as_it_does_in_real_time() {
    let locks = LockClient::new(Arc::new(MemoryLock::new()));
    let _held = locks.acquire("k").await.unwrap();
    let limit = Duration::from_secs(2);
    let wait = locks.lock("k").wait(limit).acquire();
    let refused = tokio::time::timeout(Duration::from_secs(3600), wait).await;
    let refused = refused.expect("the wait is over first");
    assert!(
        matches!(refused, Err(Error::Timeout { waited, .. }) if waited >= limit),
        "{refused:?}"
    );
}
