//! Faults of renewals: a lock is kept as long as possible, and its loss is known in time.

use std::sync::Arc;

use lock_core::{Error, LockClient, LostReason, ManualClock, MemoryLock, RunError, Wait};
use simulation::{MS, SECOND, now, run, sleep, timeout};

use crate::support::{Fault, Faulty, rival, setup, store_holder, validity, within};

/// The result of a call after the deadline depends on the lease, not on the request in flight.
#[test]
fn a_call_past_the_deadline_says_how_the_lock_was_lost() {
    run(async || {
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
        let start = now();
        expired(guard.renew(60 * SECOND).await);
        assert_eq!(now() - start, validity(300 * MS), "it ends with the lease");
        drop(guard);

        // The release is applied after the end of the lease, so that the store finds nothing.
        faulty.faults.release.set(Fault::Delayed(400 * MS));
        expired(acquire(300 * MS).await.release().await);
        let guard = acquire(300 * MS).await;
        let report = client.shutdown().await;
        assert_eq!(report.lost.get(guard.key()), Some(&LostReason::Expired));
    });
}

/// Connecting for renewals takes several round trips: on a slow link longer than a renewal may take, and
/// an attempt may never end.
#[test]
fn the_first_lock_of_a_client_is_kept_though_connecting_takes_long() {
    run(async || {
        for fault in [Fault::Late(1400 * MS), Fault::Hang] {
            let (_store, faulty, _) = setup();
            let client = LockClient::new(faulty.store());
            faulty.faults.dedicated.set_for(1, fault);
            let guard = client.lock("k").ttl(4 * SECOND).acquire().await.unwrap();
            sleep(4 * SECOND).await;
            assert!(guard.is_held(), "{fault:?}");
        }
    });
}

/// Each answer comes after the next try is sent, and still counts: otherwise a lock on a slow link would be
/// lost although the store renews it again and again.
#[test]
fn answers_to_renewals_count_however_late_they_are() {
    run(async || {
        let (_store, faulty, _) = setup();
        let client = LockClient::new(faulty.store());
        let guard = client.lock("k").ttl(3 * SECOND).acquire().await.unwrap();
        faulty.faults.renew.set(Fault::Late(SECOND));
        assert_eq!(timeout(60 * SECOND, guard.lost()).await, None);
    });
}

/// The last tries before a loss have little time, so their timeouts say little.
#[test]
fn a_timeout_does_not_replace_the_reason_for_a_loss() {
    run(async || {
        let (_store, faulty, client) = setup();
        let guard = client.lock("k").ttl(2 * SECOND).acquire().await.unwrap();
        faulty.faults.renew.set(Fault::Refuse);
        guard.expiring().await;
        let reason = guard.renewal_error().unwrap().to_string();
        faulty.faults.renew.set(Fault::Hang);
        assert_eq!(guard.lost().await, LostReason::Unreachable);
        assert_eq!(guard.renewal_error().unwrap().to_string(), reason);
    });
}

/// Renewals get no reply: the deadline stays, `lost` returns by the local clock, and the late release does
/// not touch the next holder.
#[test]
fn unanswered_renewals_end_in_unreachable() {
    run(async || {
        let (store, faulty, client) = setup();
        let guard = client.lock("k").ttl(2 * SECOND).acquire().await.unwrap();
        faulty.faults.renew.set(Fault::Hang);
        guard.expiring().await;
        assert_eq!(now(), validity(2 * SECOND) - 2 * SECOND / 3);
        assert!(guard.is_held(), "expiring comes before lost");
        assert_eq!(
            guard.renewal_error().unwrap().to_string(),
            "no answer in time"
        );
        assert_eq!(guard.lost().await, LostReason::Unreachable);
        assert_eq!(now(), validity(2 * SECOND));
        assert!(!guard.is_held());
        let theirs = rival(&store)
            .lock("k")
            .wait(20 * SECOND)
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
    });
}

/// Failed renewals are repeated as long as the lease lasts.
#[test]
fn failed_renewals_are_retried() {
    run(async || {
        let (_store, faulty, client) = setup();
        let guard = client.lock("k").ttl(1500 * MS).acquire().await.unwrap();
        for fault in [Fault::Refuse, Fault::Hang, Fault::Panic, Fault::Forbid] {
            let before = faulty.faults.renew.calls();
            faulty.faults.renew.set_for(1, fault);
            within(2050 * MS, "renewed after it", async || {
                faulty.faults.renew.calls() > before + 2
            })
            .await;
            assert!(guard.is_held(), "{fault:?}");
        }
        guard.release().await.unwrap();
    });
}

/// After a loss the same key is renewed like any other.
#[test]
fn a_lock_that_was_lost_is_renewed_when_acquired_again() {
    run(async || {
        let (store, faulty, client) = setup();
        let first = client.lock("k").ttl(300 * MS).acquire().await.unwrap();
        faulty.faults.renew.set(Fault::Refuse);
        first.lost().await;
        faulty.faults.renew.set(Fault::None);
        let second = client
            .lock("k")
            .ttl(2 * SECOND)
            .wait(Wait::Forever)
            .acquire()
            .await
            .unwrap();
        let calls = faulty.faults.renew.calls();
        within(4400 * MS, "renewed five times", async || {
            faulty.faults.renew.calls() > calls + 5
        })
        .await;
        assert!(second.is_held());
        drop(first);
        assert!(second.is_held());
        assert_eq!(store_holder(&store).await.unwrap().token, second.token());
        second.release().await.unwrap();
    });
}

/// If a renewal finds the lock gone, the lock is lost at once, and nothing more is sent.
#[test]
fn a_renewal_that_finds_nothing_is_the_last() {
    run(async || {
        let (store, faulty, client) = setup();
        let guard = client.lock("k").ttl(2 * SECOND).acquire().await.unwrap();
        assert!(rival(&store).force_release("k", None).await.unwrap());
        assert_eq!(guard.lost().await, LostReason::ForceReleased);
        assert_eq!(faulty.faults.renew.calls(), 1);
        let calls = faulty.faults.renew.calls();
        sleep(SECOND).await;
        assert_eq!(faulty.faults.renew.calls(), calls);
        let releases = faulty.faults.release.calls();
        assert!(matches!(guard.release().await, Err(Error::Lost { .. })));
        assert_eq!(
            faulty.faults.release.calls(),
            releases,
            "nothing is there to release"
        );
    });
}

/// A panic in the store's renewal ends neither the process nor the other guards.
#[test]
fn a_panic_in_a_renewal_stays_with_its_lock() {
    run(async || {
        let (_store, faulty, client) = setup();
        let poisoned = client
            .lock("poisoned")
            .ttl(2 * SECOND)
            .acquire()
            .await
            .unwrap();
        let healthy = client
            .lock("healthy")
            .ttl(2 * SECOND)
            .acquire()
            .await
            .unwrap();
        *faulty.faults.poisoned.lock() = Some(poisoned.key().clone());
        assert_eq!(poisoned.lost().await, LostReason::Unreachable);
        let calls = faulty.faults.renew.calls();
        within(4400 * MS, "the other goes on", async || {
            faulty.faults.renew.calls() > calls + 5
        })
        .await;
        assert!(healthy.is_held());
    });
}

/// A panic does not affect the other renewals of its batch.
#[test]
fn a_panic_leaves_the_rest_of_its_batch_alone() {
    run(async || {
        let clock = ManualClock::new();
        let store = MemoryLock::with_clock(Arc::new(clock.clone()));
        let faulty = Faulty::new(&store);
        let client = LockClient::builder(faulty.store()).clock(Arc::new(clock.clone()));
        let client = client.build().unwrap();
        let poisoned = client.acquire("poisoned").await.unwrap();
        let healthy = client.acquire("healthy").await.unwrap();
        *faulty.faults.poisoned.lock() = Some(poisoned.key().clone());
        // Both are due now.
        clock.advance(12 * SECOND);
        let renewed = async || healthy.valid_for() > 25 * SECOND;
        within(MS, "the other is renewed", renewed).await;
        assert!(poisoned.valid_for() < 20 * SECOND);
    });
}

/// The watchdog's handle hangs forever: it is replaced before the lease ends.
#[test]
fn a_dead_handle_is_replaced_in_time() {
    run(async || {
        let (_store, faulty, _) = setup();
        // Its operation timeout is longer than the lease.
        let client = LockClient::new(faulty.store());
        let guard = client.lock("k").ttl(1500 * MS).acquire().await.unwrap();
        within(51 * MS, "it renews", async || {
            faulty.faults.renew.calls() > 0
        })
        .await;
        let handles = faulty.faults.dedicated.calls();
        faulty.faults.renew.set_for(1, Fault::Hang);
        within(1500 * MS, "a new handle", async || {
            faulty.faults.dedicated.calls() > handles
        })
        .await;
        within(MS, "it renews again", async || {
            guard.valid_for() > 1200 * MS
        })
        .await;
        assert!(guard.is_held());
    });
}

/// Nothing else wakes the watchdog after the second timeout: it still waits for both late answers.
#[test]
fn a_renewal_that_timed_out_is_repeated_in_time() {
    run(async || {
        let (_store, faulty, _) = setup();
        let client = LockClient::new(faulty.store());
        let guard = client.lock("k").ttl(3 * SECOND).acquire().await.unwrap();
        let renewals = &faulty.faults.renew;
        within(201 * MS, "it renews", async || renewals.calls() > 0).await;
        renewals.set_for(2, Fault::Hang);
        let before = renewals.calls();
        within(4100 * MS, "it is renewed again, or lost", async || {
            renewals.calls() > before + 3 || !guard.is_held()
        })
        .await;
        assert!(guard.is_held());
    });
}

/// Work that waits is stopped when the lock is lost.
#[test]
fn work_is_stopped_when_the_lock_is_lost() {
    run(async || {
        let (_store, _faulty, client) = setup();
        let outcome = client
            .lock("k")
            .ttl(100 * MS)
            .manual_renewal()
            .run(async |_| std::future::pending::<()>().await)
            .await;
        assert_eq!(now(), validity(100 * MS));
        assert!(
            matches!(outcome, Err(RunError::Lost { finished: None, .. })),
            "{outcome:?}"
        );
    });
}
