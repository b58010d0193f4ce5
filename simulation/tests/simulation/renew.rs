//! Renewal under faults: a lock is kept as long as possible, and its loss is reported in time.

use std::sync::{Arc, atomic::Ordering};

use lock_core::{Error, LockClient, LostReason, ManualClock, MemoryLock, RunError, Wait};
use simulation::{MS, SECOND, now, run, sleep, timeout};

use crate::support::{Fault, Faulty, assert_within, other_client, setup, store_holder, validity};

/// The result of a call after the deadline depends on the lease, not on the request in flight.
#[test]
fn calls_past_deadline_report_expired() {
    run(async || {
        let store = MemoryLock::new();
        let faulty = Faulty::new(&store);
        // The default operation timeout is longer than these leases.
        let client = LockClient::new(faulty.store());
        let acquire = async |ttl| {
            let lock = client.lock("k").ttl(ttl).manual_renewal();
            lock.acquire().await.unwrap()
        };
        let expired = |result: Result<(), Error>| {
            let reason = LostReason::Expired;
            assert!(
                matches!(&result, Err(Error::Lost { reason: actual, .. }) if *actual == reason),
                "{result:?}"
            );
        };
        let guard = acquire(300 * MS).await;
        faulty.faults.renew.set(Fault::Hang);
        let start = now();
        expired(guard.renew(60 * SECOND).await);
        assert_eq!(
            now() - start,
            validity(300 * MS),
            "`renew` returns at the deadline"
        );
        drop(guard);

        // The release arrives after the lease has expired, so the store finds no lock.
        faulty.faults.release.set(Fault::Delayed(400 * MS));
        expired(acquire(300 * MS).await.release().await);
        let guard = acquire(300 * MS).await;
        let report = client.shutdown().await;
        assert_eq!(report.lost.get(guard.key()), Some(&LostReason::Expired));
    });
}

/// Opening the connection for renewals takes several round trips. On a slow link that exceeds the timeout of a renewal,
/// and an attempt to connect may also hang.
#[test]
fn first_lock_survives_slow_dedicated_connect() {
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

/// Each reply arrives after the next attempt is sent, and must still count. Otherwise a lock on a slow link would be
/// lost although the store keeps renewing it.
#[test]
fn late_renewal_replies_extend_lease() {
    run(async || {
        let (_store, faulty, _) = setup();
        let client = LockClient::new(faulty.store());
        let guard = client.lock("k").ttl(3 * SECOND).acquire().await.unwrap();
        faulty.faults.renew.set(Fault::Late(SECOND));
        assert_eq!(timeout(60 * SECOND, guard.lost()).await, None);
    });
}

/// The last attempts before a loss have very short timeouts, so the earlier error is more informative.
#[test]
fn timeout_does_not_overwrite_renewal_error() {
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

/// Without replies, the deadline does not move and `lost` returns by the local clock. The late release does not affect
/// the next holder.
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
        let theirs = other_client(&store)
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
            assert_within(2050 * MS, "renewals resume after the fault", async || {
                faulty.faults.renew.calls() > before + 2
            })
            .await;
            assert!(guard.is_held(), "{fault:?}");
        }
        guard.release().await.unwrap();
    });
}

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
        assert_within(4400 * MS, "renewed five times", async || {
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
fn renewals_stop_after_force_release() {
    run(async || {
        let (store, faulty, client) = setup();
        let guard = client.lock("k").ttl(2 * SECOND).acquire().await.unwrap();
        assert!(other_client(&store).force_release("k", None).await.unwrap());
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
            "no release is sent for a lost lock"
        );
    });
}

/// A panic in the store's `renew` affects neither the process nor the other guards.
#[test]
fn renewal_panic_loses_only_its_lock() {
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
        assert_within(4400 * MS, "the healthy lock is still renewed", async || {
            faulty.faults.renew.calls() > calls + 5
        })
        .await;
        assert!(healthy.is_held());
    });
}

#[test]
fn renewal_panic_does_not_affect_rest_of_batch() {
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
        assert_within(MS, "the healthy lock is renewed", renewed).await;
        assert!(poisoned.valid_for() < 20 * SECOND);
    });
}

/// The watchdog's handle hangs forever: it is replaced before the lease ends.
#[test]
fn dead_dedicated_handle_is_replaced_before_expiry() {
    run(async || {
        let (_store, faulty, _) = setup();
        // The default operation timeout is longer than this lease.
        let client = LockClient::new(faulty.store());
        let guard = client.lock("k").ttl(1500 * MS).acquire().await.unwrap();
        assert_within(51 * MS, "a renewal is sent", async || {
            faulty.faults.renew.calls() > 0
        })
        .await;
        let handles = faulty.faults.dedicated.calls();
        faulty.faults.renew.set_for(1, Fault::Hang);
        assert_within(1500 * MS, "a new handle is opened", async || {
            faulty.faults.dedicated.calls() > handles
        })
        .await;
        assert_within(MS, "the lease is renewed again", async || {
            guard.valid_for() > 1200 * MS
        })
        .await;
        assert!(guard.is_held());
    });
}

/// After the second timeout, the watchdog still awaits both late replies, and no other event wakes it.
#[test]
fn a_renewal_that_timed_out_is_repeated_in_time() {
    run(async || {
        let (_store, faulty, _) = setup();
        let client = LockClient::new(faulty.store());
        let guard = client.lock("k").ttl(3 * SECOND).acquire().await.unwrap();
        let renewals = &faulty.faults.renew;
        assert_within(201 * MS, "a renewal is sent", async || renewals.calls() > 0).await;
        renewals.set_for(2, Fault::Hang);
        let before = renewals.calls();
        assert_within(4100 * MS, "the lock is renewed or lost", async || {
            renewals.calls() > before + 3 || !guard.is_held()
        })
        .await;
        assert!(guard.is_held());
    });
}

#[test]
fn run_cancels_work_when_lock_is_lost() {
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

#[test]
fn tries_of_a_renewal_are_bounded() {
    run(async || {
        let (_store, faulty, client) = setup();
        let guard = client.acquire("k").await.unwrap();
        faulty.faults.renew.set(Fault::Hang);
        guard.lost().await;
        assert!(faulty.faults.renew.calls() > 6);
        assert_eq!(faulty.faults.most_renewing.load(Ordering::SeqCst), 4);
    });
}
