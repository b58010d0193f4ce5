//! Release under faults, and client shutdown: every lock is eventually released.

use std::{sync::atomic::Ordering, time::Duration};

use lock_core::{DistributedLock, Error, LockClient, LostReason, MemoryLock, StoreErrorKind, Wait};
use simulation::{Engine, MS, SECOND, Server, now, run, sleep};

use crate::support::{
    Fault, Faulty, assert_now, assert_within, is_free, other_client, settle, setup, spawn,
    store_error, store_holder,
};

#[test]
fn release_retry_after_lost_reply_does_not_affect_next_holder() {
    run(async || {
        let (store, faulty, client) = setup();
        let guard = client.acquire("k").await.unwrap();
        faulty.faults.release.set_for(2, Fault::Swallow);
        let rival = other_client(&store);
        let waiting = spawn(async move { rival.acquire("k").await });
        let error = guard.release().await.unwrap_err();
        assert!(store_error(&error).is_transient());
        let theirs = waiting.await.unwrap().unwrap();
        assert_within(350 * MS, "the release is repeated", async || {
            faulty.faults.release.calls() >= 3
        })
        .await;
        assert!(theirs.is_held());
        assert_eq!(store_holder(&store).await.unwrap().token, theirs.token());
    });
}

/// Without notifications and with slow release replies, the handover is still immediate, because the client knows which
/// of its waiters is next.
#[test]
fn release_hands_over_to_own_waiter_without_notification() {
    run(async || {
        let store = MemoryLock::new();
        let faulty = Faulty::new(&store);
        faulty.faults.in_order.store(true, Ordering::SeqCst);
        let client = LockClient::new(faulty.store());
        let held = client.acquire("k").await.unwrap();
        let mut waiting = Vec::new();
        for _ in 0..3 {
            waiting.push(spawn(client.lock("k").acquire()));
            settle().await;
        }
        assert_now("all waiters are queued", async || {
            let info = store.inspect(held.key()).await.unwrap();
            info.unwrap().waiters.len() == waiting.len()
        })
        .await;
        faulty.faults.release.set(Fault::Late(500 * MS));
        let begin = now();
        let mut releasing = vec![spawn(held.release())];
        for waiting in waiting {
            releasing.push(spawn(waiting.await.unwrap().unwrap().release()));
        }
        assert_eq!(now(), begin);
        for released in releasing {
            released.await.unwrap().unwrap();
        }
    });
}

/// If the store refuses a release, the caller gets its error, no renewal follows, and the client repeats
/// the release until it succeeds.
#[test]
fn a_refused_release_is_retried_in_the_background() {
    run(async || {
        let (store, faulty, client) = setup();
        let guard = client.lock("k").ttl(60 * SECOND).acquire().await.unwrap();
        // The fifth failure comes after 0.7 s, and the client must keep retrying until then.
        faulty.faults.release.set_for(5, Fault::Refuse);
        let error = guard.release().await.unwrap_err();
        assert_eq!(store_error(&error).kind(), StoreErrorKind::Transient);
        assert!(error.to_string().contains("release lock k"), "{error}");
        assert_within(1500 * MS, "the lock is released", async || {
            is_free(&store, "k").await
        })
        .await;
        assert_eq!(faulty.faults.renew.calls(), 0);
    });
}

/// Canceling a queued request is retried like a release.
#[test]
fn a_refused_withdrawal_is_retried_in_the_background() {
    run(async || {
        let (store, faulty, client) = setup();
        let held = other_client(&store).acquire("k").await.unwrap();
        faulty.faults.release.set_for(5, Fault::Refuse);
        let waiting = client.lock("k").ttl(60 * SECOND).wait(50 * MS);
        assert!(waiting.acquire().await.is_err());
        assert_within(1500 * MS, "the queue is empty", async || {
            let info = store.inspect(held.key()).await.unwrap();
            info.unwrap().waiters.is_empty()
        })
        .await;
    });
}

/// Other clients may be waiting for the lock, and a renewal whose reply is lost takes long to time out.
#[test]
fn release_does_not_wait_for_unanswered_renewal() {
    run(async || {
        let (store, faulty, _) = setup();
        let client = LockClient::builder(faulty.store());
        let client = client.operation_timeout(60 * SECOND).build().unwrap();
        let guard = client.lock("k").ttl(600 * SECOND).acquire().await.unwrap();
        faulty.faults.renew.set(Fault::Swallow);
        assert_within(60 * SECOND, "a renewal is in flight", async || {
            faulty.faults.renew.calls() == 1
        })
        .await;
        let start = now();
        guard.release().await.unwrap();
        assert!(is_free(&store, "k").await);
        assert_eq!(now(), start);
    });
}

/// A release or a drop stops the renewals: none is sent afterwards, and a released guard is never reported
/// as lost.
#[test]
fn no_renewal_outlives_its_guard() {
    run(async || {
        let (store, faulty, client) = setup();
        for round in 0..300 {
            let guard = client
                .lock("k")
                .ttl(30 * MS)
                .wait(Wait::Forever)
                .acquire()
                .await
                .unwrap();
            if round % 3 == 0 {
                sleep(Duration::from_micros(9_700 + round)).await;
            }
            // A batch that was sent before the release reaches this store a millisecond later.
            let in_flight = faulty.faults.renewing.load(Ordering::SeqCst);
            let sent = faulty.faults.batches.load(Ordering::SeqCst);
            let calls = faulty.faults.renew.calls();
            if round % 2 == 0 {
                guard.release().await.unwrap();
            } else {
                drop(guard);
            }
            assert_now("the lock is free", async || is_free(&store, "k").await).await;
            sleep(150 * MS).await;
            assert_eq!(faulty.faults.batches.load(Ordering::SeqCst), sent);
            assert!(faulty.faults.renew.calls() <= calls + in_flight);
        }
        assert_eq!(client.held_count(), 0);
    });
}

/// A shutdown releases everything, and reports the locks that it could not release.
#[test]
fn shutdown_releases_locks_and_reports_failures() {
    run(async || {
        let (store, faulty, client) = setup();
        let mut guards = Vec::new();
        for n in 0..50 {
            guards.push(client.acquire(format!("k{n}")).await.unwrap());
        }
        let waiting = {
            let held = other_client(&store).acquire("theirs").await.unwrap();
            let client = client.clone();
            (
                held,
                spawn(async move { client.lock("theirs").wait(Wait::Forever).acquire().await }),
            )
        };
        faulty.faults.release.set_for(1, Fault::Refuse);
        let report = client.clone().shutdown().await;
        assert_eq!(
            (report.released, report.failed.len()),
            (49, 1),
            "{report:?}"
        );
        assert!(!report.is_clean());
        assert!(matches!(waiting.1.await.unwrap(), Err(Error::Closed)));
        assert!(matches!(client.acquire("k").await, Err(Error::Closed)));
        for guard in guards {
            assert_eq!(guard.lost().await, LostReason::Closed);
            assert!(matches!(
                guard.release().await,
                Err(Error::Lost {
                    reason: LostReason::Closed,
                    ..
                })
            ));
        }
        assert!(waiting.0.is_held());
    });
}

/// A drain refuses new acquisitions, renews the held locks, and ends when they are released.
#[test]
fn drain_waits_for_running_work() {
    run(async || {
        let (store, _faulty, client) = setup();
        let guard = client.lock("k").ttl(2 * SECOND).acquire().await.unwrap();
        let drain = spawn(client.clone().drain(20 * SECOND));
        settle().await;
        assert!(matches!(
            client.try_acquire("other").await,
            Err(Error::Closed)
        ));
        sleep(4 * SECOND).await;
        assert!(guard.is_held(), "the lock is renewed during the drain");
        assert!(matches!(
            other_client(&store).try_acquire("k").await,
            Err(Error::Busy { .. })
        ));
        let released = now();
        guard.release().await.unwrap();
        assert!(drain.await.unwrap().is_clean());
        assert_eq!(now(), released);
        assert!(is_free(&store, "k").await);
    });
}

/// Requests on a dead connection time out one after another. Those timeouts must not count against its replacement.
#[test]
fn dead_dedicated_handle_is_replaced_only_once() {
    run(async || {
        let (store, faulty, _) = setup();
        let client = LockClient::builder(faulty.store()).operation_timeout(2 * SECOND);
        let client = client.build().unwrap();
        faulty.faults.release.set_for(2, Fault::Hang);
        for key in ["first", "second"] {
            drop(client.acquire(key).await.unwrap());
            sleep(300 * MS).await;
        }
        // The second release times out after 2.3 s, and is repeated 50 ms later.
        sleep(1750 * MS).await;
        for key in ["first", "second"] {
            assert_now("the lock is released", async || is_free(&store, key).await).await;
        }
        assert_eq!(faulty.faults.dedicated.calls(), 2);
    });
}

/// The renewals of one lock have the watchdog's only connection, and the server refuses another.
#[test]
fn dropped_guard_is_released_at_once_at_connection_limit() {
    run(async || {
        let (_, faulty, client) = setup();
        let _renewed = client.acquire("leader").await.unwrap();
        sleep(15 * SECOND).await;
        faulty.faults.dedicated.set(Fault::Refuse);
        for _ in 0..3 {
            drop(client.try_acquire("k").await.unwrap());
        }
    });
}

#[test]
fn force_released_guard_leaves_nothing_to_release_on_a_single_store() {
    run(async || {
        let server = Server::new("s", Engine::Memory);
        let client = LockClient::new(server.connect());
        let guard = client.acquire("k").await.unwrap();
        client.force_release("k", None).await.unwrap();
        guard.lost().await;
        server.set_faults(|_| Some(simulation::Fault::Refused));
        drop(guard);
        assert!(client.shutdown().await.is_clean());
    });
}
