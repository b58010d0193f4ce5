//! Renewals and local deadlines.

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use futures_util::future::abortable;
use lock_core::{
    DistributedLock, Error, LockClient, LockGuard, LostReason, ManualClock, MemoryLock, Wait,
};
use simulation::{MS, SECOND, now, run, sleep};

use crate::support::{
    Fault, Faulty, assert_now, assert_within, is_free, spawn, store_holder, validity,
};

fn client(store: &MemoryLock) -> LockClient {
    LockClient::new(Arc::new(store.handle()))
}

#[test]
fn max_hold_stops_renewing_leaked_guard() {
    run(async || {
        let store = MemoryLock::new();
        let client = client(&store);
        let guard = client
            .lock("k")
            .ttl(2 * SECOND)
            .max_hold(4500 * MS)
            .acquire()
            .await
            .unwrap();
        let token = guard.token();
        std::mem::forget(guard);
        let next = spawn(client.lock("k").wait(Wait::Forever).acquire());
        let holder = async || store_holder(&store).await.map(|holder| holder.token);
        sleep(4500 * MS).await;
        assert_eq!(
            holder().await,
            Some(token),
            "the lock is renewed until max_hold"
        );
        sleep(2 * SECOND).await;
        assert_ne!(
            holder().await,
            Some(token),
            "the lock expires after max_hold"
        );
        let next = next.await.unwrap().unwrap();
        assert!(next.token() > token);
    });
}

/// Renewals stop at `max_hold`, and `expiring` warns the holder first.
#[test]
fn max_hold_signals_expiring_then_lost() {
    run(async || {
        let store = MemoryLock::new();
        let client = client(&store);
        let guard = client
            .lock("k")
            .ttl(5 * SECOND)
            .max_hold(7 * SECOND)
            .acquire()
            .await
            .unwrap();
        guard.expiring().await;
        assert_eq!(now(), 7 * SECOND - 5 * SECOND / 3);
        assert!(guard.is_held());
        let error = guard.ensure(10 * SECOND).await.unwrap_err();
        assert!(matches!(error, Error::InvalidConfig { .. }), "{error}");
        assert_eq!(guard.lost().await, LostReason::MaxHold);
        assert_eq!(now(), 7 * SECOND);
        assert!(matches!(
            guard.release().await,
            Err(Error::Lost {
                reason: LostReason::MaxHold,
                ..
            })
        ));
        assert_now("the lost lock is still released", async || {
            is_free(&store, "k").await
        })
        .await;
    });
}

/// Time in suspend counts against the lease, so the first check after resuming finds the lock lost. Only the client's
/// clock matters, not the wall clock.
#[test]
fn guard_expires_during_suspend() {
    run(async || {
        let clock = ManualClock::new();
        let store = MemoryLock::new();
        let client = LockClient::builder(Arc::new(store.handle()))
            .clock(Arc::new(clock.clone()))
            .build()
            .unwrap();
        let guard = client
            .lock("k")
            .ttl(5 * SECOND)
            .manual_renewal()
            .acquire()
            .await
            .unwrap();
        clock.advance(4 * SECOND);
        assert!(guard.is_held());
        clock.advance(60 * SECOND);
        assert!(!guard.is_held());
        assert_eq!(guard.lost().await, LostReason::Expired);
    });
}

/// `renew_every` replaces the default interval, a third of the TTL.
#[test]
fn renew_every_sets_renewal_interval() {
    run(async || {
        let clock = ManualClock::new();
        let store = MemoryLock::with_clock(Arc::new(clock.clone()));
        let client = |every| {
            LockClient::builder(Arc::new(store.handle()))
                .clock(Arc::new(clock.clone()))
                .ttl(30 * SECOND)
                .renew_every(every)
                .build()
        };
        for wrong in [Duration::ZERO, 30 * SECOND, Duration::MAX] {
            let error = client(wrong).unwrap_err();
            assert!(matches!(error, Error::InvalidConfig { .. }), "{error}");
            assert!(error.to_string().contains("renew_every"), "{error}");
        }
        let guard = client(20 * SECOND).unwrap().acquire("k").await.unwrap();
        clock.advance(20 * SECOND);
        let renewed = async || guard.valid_for() > 25 * SECOND;
        assert_within(MS, "the lease is renewed", renewed).await;
    });
}

/// The local deadline precedes the end of the lease by 1% of the TTL plus 2 ms, to allow for clock drift.
#[test]
fn valid_for_subtracts_drift_margin() {
    run(async || {
        let clock = ManualClock::new();
        let store = MemoryLock::with_clock(Arc::new(clock.clone()));
        let client = LockClient::builder(Arc::new(store.handle()))
            .clock(Arc::new(clock.clone()))
            .build()
            .unwrap();
        let guard = client
            .lock("k")
            .ttl(10 * SECOND)
            .manual_renewal()
            .acquire()
            .await
            .unwrap();
        assert_eq!(guard.valid_for(), 9_898 * MS);
        clock.advance(9_898 * MS);
        assert!(!guard.is_held());
        assert!(
            !is_free(&store, "k").await,
            "the store's lease has not expired yet"
        );
        clock.advance(102 * MS);
        assert!(is_free(&store, "k").await);
    });
}

/// With manual renewal, both `expiring` and `lost` are driven by the local clock.
#[test]
fn expiring_resolves_before_lost() {
    run(async || {
        let client = client(&MemoryLock::new());
        let guard = client
            .lock("k")
            .ttl(9 * SECOND)
            .manual_renewal()
            .acquire()
            .await
            .unwrap();
        guard.expiring().await;
        assert_eq!(now(), validity(9 * SECOND) - 3 * SECOND);
        assert!(guard.is_held());
        assert_eq!(guard.lost().await, LostReason::Expired);
        assert_eq!(now(), validity(9 * SECOND));
    });
}

/// A successful `renew` extends the guard's deadline; a failed one leaves it unchanged.
#[test]
fn renew_extends_deadline_only_on_success() {
    run(async || {
        let store = MemoryLock::new();
        let faulty = Faulty::new(&store);
        let client = LockClient::new(faulty.store());
        let rival = client.clone();
        let guard = client
            .lock("k")
            .ttl(1500 * MS)
            .manual_renewal()
            .acquire()
            .await
            .unwrap();
        for _ in 0..4 {
            sleep(700 * MS).await;
            guard.renew(1500 * MS).await.unwrap();
            assert_eq!(guard.valid_for(), validity(1500 * MS));
            assert!(matches!(
                rival.try_acquire("k").await,
                Err(Error::Busy { .. })
            ));
        }
        let before = guard.valid_for();
        faulty.faults.renew.set(Fault::Refuse);
        assert!(matches!(
            guard.renew(60 * SECOND).await,
            Err(Error::Store { .. })
        ));
        assert_eq!(guard.valid_for(), before);
        assert_eq!(guard.lost().await, LostReason::Expired);
        faulty.faults.renew.set(Fault::None);
        assert!(
            matches!(guard.renew(1500 * MS).await, Err(Error::Lost { .. })),
            "a lost lock cannot be renewed"
        );
    });
}

/// After a manual renewal, the next automatic one is scheduled from the new lease.
#[test]
fn renew_postpones_next_automatic_renewal() {
    run(async || {
        let clock = ManualClock::new();
        let faulty = Faulty::new(&MemoryLock::with_clock(Arc::new(clock.clone())));
        let client = LockClient::builder(faulty.store()).clock(Arc::new(clock.clone()));
        let client = client.build().unwrap();
        let manual = client.acquire("by hand").await.unwrap();
        clock.advance(3 * SECOND);
        let connected = async || manual.valid_for() > 28 * SECOND;
        assert_within(MS, "the watchdog connects with a renewal", connected).await;
        let other = client.acquire("other").await.unwrap();
        clock.advance(3 * SECOND);
        manual.renew(30 * SECOND).await.unwrap();
        clock.advance(8 * SECOND);
        let renewed = async || other.valid_for() > 25 * SECOND;
        assert_within(MS, "the other lock is renewed", renewed).await;
        assert_eq!(faulty.faults.renew.calls(), 3);
    });
}

#[test]
fn ensure_renews_only_if_lease_is_too_short() {
    run(async || {
        let store = MemoryLock::new();
        let faulty = Faulty::new(&store);
        let client = LockClient::new(faulty.store());
        let guard = client
            .lock("k")
            .ttl(20 * SECOND)
            .manual_renewal()
            .acquire()
            .await
            .unwrap();
        guard.ensure(SECOND).await.unwrap();
        assert_eq!(faulty.faults.renew.calls(), 0);
        guard.ensure(60 * SECOND).await.unwrap();
        assert_eq!(faulty.faults.renew.calls(), 1);
        assert!(guard.valid_for() >= 60 * SECOND);
    });
}

/// `ensure` requests just enough to cover the duration and the drift margin.
#[test]
fn ensure_requests_duration_plus_margin() {
    run(async || {
        let clock = ManualClock::new();
        let store = MemoryLock::with_clock(Arc::new(clock.clone()));
        let client = LockClient::builder(Arc::new(store)).clock(Arc::new(clock));
        let lock = client.ttl(100 * MS).build().unwrap().lock("k");
        let guard = lock.manual_renewal().acquire().await.unwrap();
        guard.ensure(SECOND).await.unwrap();
        assert_eq!(guard.ttl(), 1030 * MS);
    });
}

#[test]
fn renew_sets_ttl_of_later_renewals() {
    run(async || {
        let client = client(&MemoryLock::new());
        let guard = client.acquire("k").await.unwrap();
        guard.renew(60 * SECOND).await.unwrap();
        let attached = client.attach(&guard.detach().unwrap(), None).await.unwrap();
        assert_eq!(attached.ttl(), 60 * SECOND);
    });
}

/// Exceeding `max_holds` fails and leaves the lock unchanged.
#[test]
fn max_holds_limits_reentrant_holds() {
    run(async || {
        let store = MemoryLock::new();
        let client = LockClient::builder(Arc::new(store.handle()))
            .max_holds(3)
            .build()
            .unwrap();
        let owner = client.owner();
        let mut guards = Vec::new();
        for n in 1..=3 {
            guards.push(owner.lock("k").acquire().await.unwrap());
            assert_eq!(guards[0].holds(), n);
        }
        let error = owner.lock("k").acquire().await.unwrap_err();
        assert!(
            matches!(error, Error::TooManyHolds { limit: 3, .. }),
            "{error}"
        );

        for guard in guards {
            guard.release().await.unwrap();
        }
        assert_now("the lock is free", async || is_free(&store, "k").await).await;
    });
}

/// Tasks of one owner that acquire at the same time share one hold in the store.
#[test]
fn tasks_of_one_owner_share_one_hold() {
    run(async || {
        let store = MemoryLock::new();
        let faulty = Faulty::new(&store);
        let client = LockClient::new(faulty.store());
        let owner = client.owner();
        faulty.faults.acquire.set(Fault::Late(50 * MS));
        let tasks: Vec<_> = (0..20)
            .map(|_| {
                let owner = owner.clone();
                spawn(async move { owner.lock("k").acquire().await.unwrap() })
            })
            .collect();
        let mut guards = Vec::new();
        for task in tasks {
            guards.push(task.await.unwrap());
        }
        assert_eq!(faulty.faults.acquire.calls(), 1);
        assert_eq!(guards[0].holds(), 20);
        assert!(
            guards
                .iter()
                .all(|guard| guard.token() == guards[0].token())
        );
        for guard in guards {
            assert!(!is_free(&store, "k").await);
            guard.release().await.unwrap();
        }
        assert!(is_free(&store, "k").await);
    });
}

/// The task that acquires for its owner is canceled; another task of the owner takes over.
#[test]
fn acquire_continues_after_task_of_same_owner_is_canceled() {
    run(async || {
        let store = MemoryLock::new();
        let (ours, theirs) = (client(&store), client(&store));
        let held = theirs.acquire("k").await.unwrap();
        let owner = ours.owner();
        let (task, first) = {
            let owner = owner.clone();
            abortable(async move { owner.lock("k").wait(Wait::Forever).acquire().await })
        };
        spawn(task);
        assert_now("the waiter is queued", async || {
            ours.inspect("k")
                .await
                .unwrap()
                .is_some_and(|info| info.waiters.len() == 1)
        })
        .await;
        let busy = owner.lock("k").try_acquire().await.unwrap_err();
        assert!(matches!(busy, Error::Busy { .. }), "{busy}");
        let second = spawn(async move { owner.lock("k").wait(Wait::Forever).acquire().await });
        first.abort();
        held.release().await.unwrap();
        let guard = second.await.unwrap().unwrap();
        assert_eq!(guard.holds(), 1);
        guard.release().await.unwrap();
        assert_now("the lock is free", async || is_free(&store, "k").await).await;
    });
}

/// Locks that were acquired together are renewed in batches, spread over the interval.
#[test]
fn renewals_are_batched_and_spread() {
    run(async || {
        let store = MemoryLock::new();
        let faulty = Faulty::new(&store);
        let client = LockClient::new(faulty.store());
        let mut guards = Vec::new();
        for n in 0..500 {
            guards.push(
                client
                    .lock(format!("k{n}"))
                    .ttl(6 * SECOND)
                    .acquire()
                    .await
                    .unwrap(),
            );
        }
        assert_within(4402 * MS, "each lock is renewed twice", async || {
            faulty.faults.renew.calls() >= 1000
        })
        .await;
        let batches = faulty.faults.batches.load(Ordering::SeqCst);
        assert!(
            (4..=200).contains(&batches),
            "{batches} batches for 1000 renewals"
        );
        assert!(guards.iter().all(LockGuard::is_held));
    });
}

/// A server that receives too many renewals at once would answer none of them in time.
#[test]
fn renewals_in_flight_are_bounded() {
    run(async || {
        let store = MemoryLock::new();
        let faulty = Faulty::new(&store);
        let client = LockClient::new(faulty.store());
        let mut guards = Vec::new();
        for n in 0..6000 {
            guards.push(client.acquire(format!("k{n}")).await.unwrap());
        }
        // A failover makes all renewals due.
        faulty.faults.takeover.notify_one();
        assert_within(3 * MS, "each lock is renewed", async || {
            faulty.faults.renew.calls() >= 6000
        })
        .await;
        let most = faulty.faults.most_renewing.load(Ordering::SeqCst);
        assert!((1000..=2500).contains(&most), "{most} renewals in flight");
        assert!(guards.iter().all(LockGuard::is_held));
    });
}

/// After a failover, the new server may have lost the lock, so another owner could acquire it. The holder finds out
/// immediately, not at its next renewal in ten seconds.
#[test]
fn server_change_detects_lost_lock_immediately() {
    run(async || {
        let store = MemoryLock::new();
        let faulty = Faulty::new(&store);
        let client = LockClient::new(faulty.store());
        let guard = client.acquire("k").await.unwrap();
        store.force_release(guard.key(), None).await.unwrap();
        faulty.faults.takeover.notify_one();
        assert_eq!(guard.lost().await, LostReason::ForceReleased);
        assert_eq!(now(), MS, "the loss is detected after one batch");
    });
}

/// Invalid settings are rejected before any request is sent.
#[test]
fn rejects_invalid_settings_and_keys() {
    run(async || {
        let store = MemoryLock::new();
        let faulty = Faulty::new(&store);
        let invalid = |result: Result<LockClient, Error>| {
            assert!(
                matches!(result, Err(Error::InvalidConfig { .. })),
                "{result:?}"
            );
        };
        let builder = || LockClient::builder(faulty.store());
        invalid(builder().ttl(Duration::ZERO).build());
        invalid(builder().ttl(Duration::MAX).build());
        invalid(builder().max_hold(Duration::ZERO).build());
        invalid(builder().operation_timeout(Duration::ZERO).build());
        invalid(builder().max_holds(0).build());
        invalid(builder().label("").build());
        invalid(builder().label("a\nb").build());

        let client = builder().build().unwrap();
        for acquire in [
            client.lock("k").ttl(Duration::ZERO),
            client.lock("k").ttl(Duration::MAX),
            client.lock("k").max_hold(Duration::ZERO),
            client.lock("k").label("x".repeat(256)),
        ] {
            let error = acquire.acquire().await.unwrap_err();
            assert!(matches!(error, Error::InvalidConfig { .. }), "{error}");
        }
        for name in ["", "a\0b", &"x".repeat(256)] {
            let error = client.acquire(name).await.unwrap_err();
            assert!(matches!(error, Error::InvalidKey(_)), "{error}");
        }
        assert_eq!(faulty.faults.acquire.calls(), 0);

        // These values are extreme but valid.
        let guard = client
            .lock("k")
            .ttl(Duration::from_nanos(1))
            .wait(Duration::MAX)
            .max_hold(Duration::MAX)
            .acquire()
            .await
            .unwrap();
        assert!(guard.ttl() >= MS);
    });
}

/// Each acquisition keeps its own TTL and its own renewals.
#[test]
fn each_acquisition_has_its_own_ttl() {
    run(async || {
        let store = MemoryLock::new();
        let client = client(&store);
        for _ in 0..50 {
            let short = client.lock("short").ttl(2 * SECOND);
            let long = client.lock("long").ttl(120 * SECOND).manual_renewal();
            let (short, long) = tokio::join!(biased; short.acquire(), long.acquire());
            let (short, long) = (short.unwrap(), long.unwrap());
            assert_eq!((short.ttl(), long.ttl()), (2 * SECOND, 120 * SECOND));
            assert_eq!(short.valid_for(), validity(2 * SECOND));
            assert_eq!(long.valid_for(), validity(120 * SECOND));
            let (one, two) = tokio::join!(biased; short.release(), long.release());
            one.unwrap();
            two.unwrap();
        }
    });
}
