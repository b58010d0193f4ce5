//! How applications use locks over time, correctly and incorrectly.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use futures_util::future::abortable;
use lock_core::{Error, FencingToken, LockClient, LostReason, MemoryLock, OwnerId, Wait};
use parking_lot::Mutex;
use simulation::{MS, SECOND, now, run, sleep, timeout};

use crate::support::{Fault, Faulty, assert_now, is_free, spawn, validity};

fn client(store: &MemoryLock) -> LockClient {
    LockClient::new(Arc::new(store.handle()))
}

/// Work that is stopped by a timeout, a lost race or an abort frees its lock at once, although the
/// TTL is long.
#[test]
fn canceled_work_releases_its_lock() {
    run(async || {
        let store = MemoryLock::new();
        let client = client(&store);
        let work = |key: &'static str| {
            let client = client.clone();
            async move {
                let guard = client.lock(key).ttl(60 * SECOND).acquire().await.unwrap();
                std::future::pending::<()>().await;
                guard.release().await.unwrap();
            }
        };
        assert!(timeout(50 * MS, work("timeout")).await.is_none());
        tokio::select! {
            biased;
            () = work("race") => {}
            () = sleep(50 * MS) => {}
        }
        let (aborted, task) = abortable(work("abort"));
        spawn(aborted);
        assert_now("the lock is held", async || !is_free(&store, "abort").await).await;
        task.abort();
        let running = client
            .lock("run")
            .run(async |_| std::future::pending::<()>().await);
        assert!(timeout(50 * MS, running).await.is_none());
        for key in ["timeout", "race", "abort", "run"] {
            assert_now(key, async || is_free(&store, key).await).await;
        }
    });
}

/// A shutdown waits until all lock requests are canceled, and no longer.
#[test]
fn shutdown_waits_for_withdrawals() {
    run(async || {
        let store = MemoryLock::new();
        let faulty = Faulty::new(&store);
        let client = LockClient::new(faulty.store());
        faulty.faults.acquire.set_for(1, Fault::Swallow);
        faulty.faults.release.set(Fault::Delayed(300 * MS));
        let acquire = client.lock("k").ttl(60 * SECOND).acquire();
        assert!(timeout(50 * MS, acquire).await.is_none());
        let start = now();
        let report = client.shutdown().await;
        assert!(report.is_clean(), "{report:?}");
        assert!(is_free(&store, "k").await);
        assert_eq!(now() - start, 300 * MS);
    });
}

/// An expired lease leaves no local state that blocks later calls.
#[test]
fn expired_lock_can_be_acquired_again() {
    run(async || {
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
        let other = client.lock("k").wait(20 * SECOND).acquire().await.unwrap();
        other.release().await.unwrap();
        let again = owner.lock("k").wait(20 * SECOND).acquire().await.unwrap();
        again.release().await.unwrap();
    });
}

/// A guard without renewals expires by the local clock, even if the store is down.
#[test]
fn valid_for_counts_down_without_store() {
    run(async || {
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
            let acquired = now();
            faulty.faults.renew.set(fault);
            faulty.faults.release.set(fault);
            while guard.is_held() {
                assert_eq!(guard.valid_for(), acquired + validity(400 * MS) - now());
                sleep(MS).await;
            }
            assert_eq!(now() - acquired, validity(400 * MS));
            assert_eq!(guard.lost().await, LostReason::Expired);
        }
    });
}

#[test]
fn wait_timeout_is_independent_of_ttl() {
    run(async || {
        let store = MemoryLock::new();
        let client = client(&store);
        let held = client.lock("k").ttl(2 * SECOND).acquire().await.unwrap();
        // This call waits for more than two TTLs, and is then granted.
        let patient = {
            let client = client.clone();
            spawn(async move {
                client
                    .lock("k")
                    .ttl(2 * SECOND)
                    .wait(60 * SECOND)
                    .acquire()
                    .await
            })
        };
        let start = now();
        let error = client
            .lock("k")
            .ttl(60 * SECOND)
            .wait(4500 * MS)
            .acquire()
            .await
            .unwrap_err();
        assert!(matches!(error, Error::Timeout { .. }), "{error}");
        assert_eq!(now() - start, 4500 * MS);
        for none in [Wait::No, Wait::from(Duration::ZERO)] {
            let error = client.lock("k").wait(none).acquire().await.unwrap_err();
            assert!(matches!(error, Error::Busy { .. }), "{error}");
        }
        let waiting = client.inspect("k").await.unwrap().unwrap().waiters.len();
        assert_eq!(waiting, 1, "failed calls have left the queue");
        held.release().await.unwrap();
        patient.await.unwrap().unwrap().release().await.unwrap();
    });
}

/// Tasks of one thread and one client have different owners unless they share one.
#[test]
fn reentrancy_requires_explicit_owner() {
    run(async || {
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
        let holder = client.lock("k").wait(20 * SECOND).acquire().await.unwrap();
        assert!(matches!(late.release().await, Err(Error::Lost { .. })));
        assert!(holder.is_held());
        // The same owner, passed to another task.
        let same = client.owner_from(holder.owner());
        let entered = spawn(async move { same.lock("k").try_acquire().await });
        assert_eq!(entered.await.unwrap().unwrap().token(), holder.token());
    });
}

/// A table that checks fencing tokens.
#[derive(Default)]
struct Database {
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

/// A resource that remembers the last token and its owner refuses a late writer, and another owner
/// with the same token.
#[test]
fn fenced_resource_rejects_stale_writer() {
    run(async || {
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
        let next = client.lock("k").wait(20 * SECOND).acquire().await.unwrap();
        assert!(database.write("row", next.token(), next.owner()));
        assert!(!database.write("row", late.token(), late.owner()));
        assert!(!database.write("row", next.token(), OwnerId::random()));
        assert!(database.write("row", next.token(), next.owner()));
    });
}
