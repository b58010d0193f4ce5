//! Faults of renewals: a lock is kept as long as possible, and its loss is known in time.

use std::{sync::Arc, time::Instant};

use lock_core::{Error, LockClient, LostReason, ManualClock, MemoryLock, RunError, Wait};

use crate::{
    common::{Fault, Faulty, MS, eventually, panic_quietly_in_the_watchdog},
    rival, setup, store_holder,
};

/// The result of a call after the deadline depends on the lease, not on the request in flight.
#[tokio::test]
async fn a_call_past_the_deadline_says_how_the_lock_was_lost() {
    let store = MemoryLock::new();
    let faulty = Faulty::new(&store);
    // Its operation timeout is longer than the leases.
    let client = LockClient::new(faulty.store());
    let acquire = async |ttl| {
        let lock = client.lock("k").ttl(ttl).manual_renewal();
        lock.acquire().await.unwrap()
    };
    let expired = |answer: Result<(), Error>| {
        let reason = LostReason::Expired;
        assert!(
            matches!(&answer, Err(Error::Lost { reason: told, .. }) if *told == reason),
            "{answer:?}"
        );
    };
    let guard = acquire(300 * MS).await;
    faulty.faults.renew.set(Fault::Hang);
    let start = Instant::now();
    expired(guard.renew(60_000 * MS).await);
    assert!(start.elapsed() < 4000 * MS, "it ends with the lease");
    drop(guard);

    // The release is applied after the end of the lease, so that the store finds nothing.
    faulty.faults.release.set(Fault::Delayed(400 * MS));
    expired(acquire(300 * MS).await.release().await);
    let guard = acquire(300 * MS).await;
    let report = client.shutdown().await;
    assert_eq!(report.lost.get(guard.key()), Some(&LostReason::Expired));
}

/// Connecting for renewals takes several round trips: on a slow link longer than a renewal may take, and
/// an attempt may never end.
#[tokio::test]
async fn the_first_lock_of_a_client_is_kept_though_connecting_takes_long() {
    for fault in [Fault::Late(1400 * MS), Fault::Hang] {
        let (_store, faulty, _) = setup();
        let client = LockClient::new(faulty.store());
        faulty.faults.dedicated.set_for(1, fault);
        let guard = client.lock("k").ttl(4000 * MS).acquire().await.unwrap();
        eventually("it is renewed", async || faulty.faults.renew.calls() > 0).await;
        eventually("or lost", async || {
            !guard.is_held() || guard.valid_for() > 2500 * MS
        })
        .await;
        assert!(guard.is_held(), "{fault:?}");
    }
}

/// Each answer comes after the next try is sent, and still counts: otherwise a lock on a slow link would be
/// lost although the store renews it again and again.
#[tokio::test]
async fn answers_to_renewals_count_however_late_they_are() {
    let (_store, faulty, _) = setup();
    let client = LockClient::new(faulty.store());
    let guard = client.lock("k").ttl(3000 * MS).acquire().await.unwrap();
    faulty.faults.renew.set(Fault::Late(1000 * MS));
    let start = Instant::now();
    while start.elapsed() < 7000 * MS {
        assert!(guard.is_held(), "lost after {:?}", start.elapsed());
        tokio::time::sleep(20 * MS).await;
    }
}

/// Renewals get no reply: the deadline stays, `lost` returns by the local clock, and the late release does
/// not touch the next holder.
#[tokio::test]
async fn unanswered_renewals_end_in_unreachable() {
    let (store, faulty, client) = setup();
    let guard = client.lock("k").ttl(2000 * MS).acquire().await.unwrap();
    faulty.faults.renew.set(Fault::Hang);
    guard.expiring().await;
    assert!(guard.is_held(), "expiring comes before lost");
    assert_eq!(guard.lost().await, LostReason::Unreachable);
    assert!(!guard.is_held());
    let theirs = rival(&store)
        .lock("k")
        .wait(20_000 * MS)
        .acquire()
        .await
        .unwrap();
    assert!(theirs.token() > guard.token());
    let error = guard.release().await.unwrap_err();
    assert!(matches!(
        error,
        Error::Lost {
            reason: LostReason::Unreachable,
            ..
        }
    ));
    assert!(theirs.is_held());
    assert_eq!(store_holder(&store).await.unwrap().token, theirs.token());
}

/// Failed renewals are repeated as long as the lease lasts.
#[tokio::test]
async fn failed_renewals_are_retried() {
    panic_quietly_in_the_watchdog();
    let (_store, faulty, client) = setup();
    let guard = client.lock("k").ttl(1500 * MS).acquire().await.unwrap();
    for fault in [Fault::Refuse, Fault::Hang, Fault::Panic, Fault::Forbid] {
        let before = faulty.faults.renew.calls();
        faulty.faults.renew.set_for(1, fault);
        eventually("renewed after it", async || {
            faulty.faults.renew.calls() > before + 2
        })
        .await;
        assert!(guard.is_held(), "{fault:?}");
    }
    guard.release().await.unwrap();
}

/// After a loss the same key is renewed like any other.
#[tokio::test]
async fn a_lock_that_was_lost_is_renewed_when_acquired_again() {
    let (store, faulty, client) = setup();
    let first = client.lock("k").ttl(300 * MS).acquire().await.unwrap();
    faulty.faults.renew.set(Fault::Refuse);
    first.lost().await;
    faulty.faults.renew.set(Fault::None);
    let second = client
        .lock("k")
        .ttl(2000 * MS)
        .wait(Wait::Forever)
        .acquire()
        .await
        .unwrap();
    let calls = faulty.faults.renew.calls();
    eventually("renewed five times", async || {
        faulty.faults.renew.calls() > calls + 5
    })
    .await;
    assert!(second.is_held());
    drop(first);
    assert!(second.is_held());
    assert_eq!(store_holder(&store).await.unwrap().token, second.token());
    second.release().await.unwrap();
}

/// If a renewal finds the lock gone, the lock is lost at once, and nothing more is sent.
#[tokio::test]
async fn a_renewal_that_finds_nothing_is_the_last() {
    let (store, faulty, client) = setup();
    let guard = client.lock("k").ttl(2000 * MS).acquire().await.unwrap();
    assert!(rival(&store).force_release("k", None).await.unwrap());
    assert_eq!(guard.lost().await, LostReason::ForceReleased);
    let calls = faulty.faults.renew.calls();
    tokio::time::sleep(1000 * MS).await;
    assert_eq!(faulty.faults.renew.calls(), calls);
    let releases = faulty.faults.release.calls();
    assert!(matches!(guard.release().await, Err(Error::Lost { .. })));
    assert_eq!(
        faulty.faults.release.calls(),
        releases,
        "nothing is there to release"
    );
}

/// A panic in the store's renewal ends neither the process nor the other guards.
#[tokio::test]
async fn a_panic_in_a_renewal_stays_with_its_lock() {
    panic_quietly_in_the_watchdog();
    let (_store, faulty, client) = setup();
    let poisoned = client
        .lock("poisoned")
        .ttl(2000 * MS)
        .acquire()
        .await
        .unwrap();
    let healthy = client
        .lock("healthy")
        .ttl(2000 * MS)
        .acquire()
        .await
        .unwrap();
    *faulty.faults.poisoned.lock() = Some(poisoned.key().clone());
    assert_eq!(poisoned.lost().await, LostReason::Unreachable);
    let calls = faulty.faults.renew.calls();
    eventually("the other goes on", async || {
        faulty.faults.renew.calls() > calls + 5
    })
    .await;
    assert!(healthy.is_held());
}

/// A panic does not affect the other renewals of its batch.
#[tokio::test]
async fn a_panic_leaves_the_rest_of_its_batch_alone() {
    panic_quietly_in_the_watchdog();
    let clock = ManualClock::new();
    let store = MemoryLock::with_clock(Arc::new(clock.clone()));
    let faulty = Faulty::new(&store);
    let client = LockClient::builder(faulty.store()).clock(Arc::new(clock.clone()));
    let client = client.build().unwrap();
    let poisoned = client.acquire("poisoned").await.unwrap();
    let healthy = client.acquire("healthy").await.unwrap();
    *faulty.faults.poisoned.lock() = Some(poisoned.key().clone());
    // Both are due now.
    clock.advance(12_000 * MS);
    let renewed = async || healthy.valid_for() > 25_000 * MS;
    eventually("the other is renewed", renewed).await;
    assert!(poisoned.valid_for() < 20_000 * MS);
}

/// The watchdog's handle hangs forever: it is replaced before the lease ends.
#[tokio::test]
async fn a_dead_handle_is_replaced_in_time() {
    let (_store, faulty, _) = setup();
    // Its operation timeout is longer than the lease.
    let client = LockClient::new(faulty.store());
    let guard = client.lock("k").ttl(1500 * MS).acquire().await.unwrap();
    eventually("it renews", async || faulty.faults.renew.calls() > 0).await;
    let handles = faulty.faults.dedicated.calls();
    faulty.faults.renew.set_for(1, Fault::Hang);
    eventually("a new handle", async || {
        faulty.faults.dedicated.calls() > handles
    })
    .await;
    eventually("it renews again", async || guard.valid_for() > 1200 * MS).await;
    assert!(guard.is_held());
}

/// Nothing else wakes the watchdog after the second timeout: it still waits for both late answers.
#[tokio::test]
async fn a_renewal_that_timed_out_is_repeated_in_time() {
    let (_store, faulty, _) = setup();
    let client = LockClient::new(faulty.store());
    let guard = client.lock("k").ttl(3000 * MS).acquire().await.unwrap();
    let renewals = &faulty.faults.renew;
    eventually("it renews", async || renewals.calls() > 0).await;
    renewals.set_for(2, Fault::Hang);
    let before = renewals.calls();
    eventually("it is renewed again, or lost", async || {
        renewals.calls() > before + 3 || !guard.is_held()
    })
    .await;
    assert!(guard.is_held());
}

/// Work that outlives its lease still returns its result, and no release delays that.
#[tokio::test]
async fn the_result_of_work_that_came_too_late_is_kept() {
    let (_store, faulty, client) = setup();
    faulty.faults.release.set(Fault::Hang);
    let outcome = client
        .lock("k")
        .ttl(100 * MS)
        .manual_renewal()
        .run(async |_| {
            std::thread::sleep(200 * MS);
            Err::<(), _>("business")
        })
        .await;
    let Err(RunError::Lost {
        finished, reason, ..
    }) = outcome
    else {
        panic!("{outcome:?}");
    };
    assert_eq!(finished, Some(Err("business")));
    assert_eq!(reason, LostReason::Expired);
}

/// Work that waits is stopped when the lock is lost.
#[tokio::test]
async fn work_is_stopped_when_the_lock_is_lost() {
    let (_store, _faulty, client) = setup();
    let outcome = client
        .lock("k")
        .ttl(100 * MS)
        .manual_renewal()
        .run(async |_| std::future::pending::<()>().await)
        .await;
    assert!(
        matches!(outcome, Err(RunError::Lost { finished: None, .. })),
        "{outcome:?}"
    );
}
