//! Acquisition under faults: no grant is leaked, and no call exceeds its wait.

use std::{
    sync::{Arc, Mutex, atomic::Ordering},
    time::Duration,
};

use futures_util::FutureExt;
use lock_core::{
    Attempt, Claim, DistributedLock, Error, GroupInfo, LockClient, LockKey, MemoryLock, StoreError,
    StoreErrorKind, Wait,
    store::{Decorated, Decorator, async_trait},
};
use simulation::{MS, SECOND, now, run, sleep, sleep_until};

use crate::support::{
    Fault, assert_now, assert_within, is_free, other_client, setup, spawn, store_error,
    store_holder,
};

/// The request is applied, but its reply is lost. The call returns a store error, and the lock is freed long before its
/// TTL.
#[test]
fn acquire_releases_grant_after_lost_reply() {
    run(async || {
        let (store, faulty, client) = setup();
        faulty.faults.acquire.set_for(1, Fault::Swallow);
        let error = client.try_acquire("k").await.unwrap_err();
        assert!(store_error(&error).is_transient());
        assert!(error.is_retryable());
        assert_eq!(now(), 300 * MS, "the operation timeout");
        assert_now("the late grant is undone", async || {
            is_free(&store, "k").await
        })
        .await;
    });
}

/// A retry resends the same lock request, so the store counts one hold.
#[test]
fn acquire_retry_adds_no_second_hold() {
    run(async || {
        let (store, faulty, client) = setup();
        faulty.faults.acquire.set_for(1, Fault::Swallow);
        let guard = client
            .lock("k")
            .wait(Wait::Forever)
            .acquire()
            .await
            .unwrap();
        assert_eq!((guard.attempts(), guard.holds()), (2, 1));
        guard.release().await.unwrap();
        assert!(is_free(&store, "k").await);
    });
}

/// The request is applied after its caller has given up, or after the lock was released.
#[test]
fn late_acquire_request_is_undone() {
    run(async || {
        let (store, faulty, client) = setup();
        faulty.faults.acquire.set_for(1, Fault::Delayed(700 * MS));
        let error = client
            .lock("k")
            .ttl(60 * SECOND)
            .try_acquire()
            .await
            .unwrap_err();
        store_error(&error);
        let info = async || store_holder(&store).await.is_some();
        sleep_until(700 * MS).await;
        assert_now("the late request is applied", info).await;
        assert_within(SECOND, "the late grant is undone", async || {
            is_free(&store, "k").await
        })
        .await;

        // The second attempt is granted before the first is applied, and released at once.
        let start = now();
        faulty.faults.acquire.set_for(1, Fault::Delayed(900 * MS));
        let guard = client
            .lock("k")
            .wait(Wait::Forever)
            .acquire()
            .await
            .unwrap();
        guard.release().await.unwrap();
        assert!(is_free(&store, "k").await);
        sleep_until(start + 900 * MS).await;
        assert_now("the first attempt is applied", info).await;
        assert_within(SECOND, "the late grant is undone", async || {
            is_free(&store, "k").await
        })
        .await;
    });
}

#[test]
fn acquire_rejects_reply_later_than_ttl() {
    run(async || {
        let (store, faulty, client) = setup();
        faulty.faults.acquire.set(Fault::Late(200 * MS));
        let error = client
            .lock("k")
            .ttl(100 * MS)
            .try_acquire()
            .await
            .unwrap_err();
        assert!(store_error(&error).is_transient(), "{error}");
        assert_now("the lock is free", async || is_free(&store, "k").await).await;

        faulty.faults.acquire.set_for(1, Fault::Late(200 * MS));
        let guard = client
            .lock("k")
            .ttl(100 * MS)
            .wait(Wait::Forever)
            .acquire()
            .await
            .unwrap();
        assert!(guard.is_held());
    });
}

/// A busy reply needs no cleanup, but a permanent error may have come after the grant.
#[test]
fn failed_acquire_releases_only_if_outcome_is_unknown() {
    run(async || {
        let (store, faulty, client) = setup();
        let _held = other_client(&store).acquire("k").await.unwrap();
        assert!(client.try_acquire("k").await.is_err());
        faulty.faults.acquire.set(Fault::Forbid);
        assert!(client.acquire("k").await.is_err());
        assert!(client.shutdown().await.is_clean());
        assert_eq!(faulty.faults.release.calls(), 1);
    });
}

/// The store notices a dead idle connection only when a request fails, so even a call without a wait retries once.
#[test]
fn try_acquire_retries_once() {
    run(async || {
        let (_store, faulty, client) = setup();
        faulty.faults.acquire.set_for(1, Fault::Refuse);
        let guard = client.try_acquire("k").await.unwrap();
        assert_eq!(guard.attempts(), 2);
        faulty.faults.acquire.set(Fault::Refuse);
        let before = faulty.faults.acquire.calls();
        store_error(&client.try_acquire("l").await.unwrap_err());
        assert_eq!(faulty.faults.acquire.calls(), before + 2);
    });
}

/// A handover may grant a short lease. The client requests the full TTL once more before it returns the guard, and
/// accepts the short lease if the store grants no more.
#[test]
fn acquire_requests_full_ttl_after_short_grant() {
    run(async || {
        let (store, faulty, client) = setup();
        for (short, attempts, ttl) in [(0, 1, 30_000), (1, 2, 30_000), (2, 2, 1000)] {
            faulty.faults.short_grants.store(short, Ordering::SeqCst);
            // The watchdog would extend the lease immediately.
            let guard = client.lock("k").manual_renewal().acquire().await.unwrap();
            assert_eq!((guard.attempts(), guard.ttl()), (attempts, ttl * MS));
            guard.release().await.unwrap();
            assert!(is_free(&store, "k").await);
        }
    });
}

#[test]
fn acquire_distinguishes_busy_timeout_and_store_errors() {
    run(async || {
        let (store, faulty, client) = setup();
        let held = other_client(&store).acquire("k").await.unwrap();
        let busy = client.try_acquire("k").await.unwrap_err();
        assert!(matches!(&busy, Error::Busy { busy, .. } if busy.holder.is_some()));
        let timeout = client.lock("k").wait(50 * MS).acquire().await.unwrap_err();
        let Error::Timeout {
            waited,
            busy: Some(seen),
            ..
        } = &timeout
        else {
            panic!("{timeout:?}");
        };
        assert_eq!((*waited, now()), (50 * MS, 50 * MS));
        assert_eq!(seen.holder.as_ref().unwrap().token, held.token());

        faulty.faults.acquire.set(Fault::Refuse);
        let down = client
            .lock("other")
            .wait(50 * MS)
            .acquire()
            .await
            .unwrap_err();
        assert!(store_error(&down).is_transient() && down.is_retryable());

        faulty.faults.acquire.set(Fault::Forbid);
        let start = now();
        let refused = client
            .lock("other")
            .wait(60 * SECOND)
            .acquire()
            .await
            .unwrap_err();
        assert_eq!(store_error(&refused).kind(), StoreErrorKind::Permanent);
        assert!(!refused.is_retryable());
        assert_eq!(
            now() - start,
            Duration::ZERO,
            "a permanent error is not retried"
        );
    });
}

#[test]
fn acquire_backs_off_during_outage() {
    run(async || {
        let (_store, faulty, client) = setup();
        faulty.faults.acquire.set(Fault::Refuse);
        let error = client
            .lock("k")
            .wait(3 * SECOND)
            .acquire()
            .await
            .unwrap_err();
        store_error(&error);
        assert_eq!(now(), 3 * SECOND);
        let calls = faulty.faults.acquire.calls();
        assert!((3..=40).contains(&calls), "{calls} attempts in 3 s");
    });
}

/// Spurious notifications cause a bounded number of attempts, and no second holder.
#[test]
fn acquire_throttles_spurious_notifications() {
    run(async || {
        let (store, faulty, client) = setup();
        let held = other_client(&store).acquire("k").await.unwrap();
        faulty.faults.garbage_wakes.store(true, Ordering::SeqCst);
        let mut waiting = spawn(async move { client.acquire("k").await });
        sleep(SECOND).await;
        let attempts = faulty.faults.acquire.calls();
        assert!(attempts < 300, "{attempts} attempts in a second");
        assert!(held.is_held() && (&mut waiting).now_or_never().is_none());
        held.release().await.unwrap();
        drop(waiting.await.unwrap().unwrap());
    });
}

/// The copies of a memory snapshot have the same past, and then get different bytes from the operating system.
#[test]
fn copies_of_a_client_draw_different_ids() {
    let owners = [1, 2].map(|copy| {
        let restored = simulation::simulate(0, false, async move {
            let (_, _, client) = setup();
            client.lock("before").with(async |_| ()).await.unwrap();
            simulation::random::seed(copy);
            client.acquire("k").await.unwrap().owner()
        });
        restored.0.unwrap()
    });
    assert_ne!(owners[0], owners[1]);
}

/// Grants a refused request before it answers the next lookup. On etcd and ZooKeeper, the first waiter becomes a holder
/// without another request.
#[derive(Debug, Default)]
struct GrantsBeforeLookup {
    refused: Mutex<Option<Claim>>,
}

#[async_trait]
impl Decorator for GrantsBeforeLookup {
    async fn try_acquire(
        &self,
        store: &dyn DistributedLock,
        claim: &Claim,
    ) -> Result<Attempt, StoreError> {
        if !claim.mode.is_exclusive() {
            *self.refused.lock().unwrap() = Some(claim.clone());
        }
        store.try_acquire(claim).await
    }

    async fn inspect_group(
        &self,
        store: &dyn DistributedLock,
        key: &LockKey,
    ) -> Result<GroupInfo, StoreError> {
        let refused = self.refused.lock().unwrap().take();
        if let Some(claim) = refused {
            sleep(SECOND).await;
            drop(store.try_acquire(&claim).await?);
        }
        store.inspect_group(key).await
    }
}

#[test]
fn owner_whose_request_has_just_been_granted_gets_no_deadlock() {
    run(async || {
        let store = MemoryLock::new();
        let near = other_client(&store);
        let far = Decorated::new(Arc::new(store.handle()), GrantsBeforeLookup::default());
        let owner = LockClient::new(Arc::new(far)).owner();
        let holder = near.semaphore("k", 1).await.unwrap();
        spawn(near.semaphore("k", 1).with(async |_| ()));
        sleep(100 * MS).await;
        let queued = spawn(owner.lock("k").limit(1).acquire());
        sleep(100 * MS).await;
        spawn(near.semaphore("k", 1).acquire());
        sleep(100 * MS).await;
        holder.release().await.unwrap();
        drop(queued.await.unwrap().unwrap());
    });
}
