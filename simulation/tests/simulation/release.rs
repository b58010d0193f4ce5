//! Faults of releases, and the end of a client: everything is released in the end.

use std::{sync::atomic::Ordering, time::Duration};

use lock_core::{DistributedLock, Error, LockClient, LostReason, MemoryLock, StoreErrorKind, Wait};
use simulation::{MS, SECOND, now, run, sleep};

use crate::support::{
    Fault, Faulty, at_once, is_free, rival, settle, setup, spawn, store_error, store_holder, within,
};

/// The reply to a release is lost; the repetitions do not touch the next holder.
#[test]
fn release_whose_reply_is_lost_is_repeated_harmlessly() {
    run(async || {
        let (store, faulty, client) = setup();
        let guard = client.acquire("k").await.unwrap();
        faulty.faults.release.set_for(2, Fault::Swallow);
        let rival = rival(&store);
        let waiting = spawn(async move { rival.acquire("k").await });
        let error = guard.release().await.unwrap_err();
        assert!(store_error(&error).is_transient());
        let theirs = waiting.await.unwrap().unwrap();
        within(350 * MS, "the release is repeated", async || {
            faulty.faults.release.calls() >= 3
        })
        .await;
        assert!(theirs.is_held());
        assert_eq!(store_holder(&store).await.unwrap().token, theirs.token());
    });
}

/// Nobody is notified, and the replies to releases take long: a client knows which of its waiters is next.
#[test]
fn the_next_waiter_of_a_client_follows_its_release() {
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
        at_once("all wait", async || {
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
        // The last one comes after 0.7 s: the client does not give up before.
        faulty.faults.release.set_for(5, Fault::Refuse);
        let error = guard.release().await.unwrap_err();
        assert_eq!(store_error(&error).kind(), StoreErrorKind::Transient);
        assert!(error.to_string().contains("release lock k"), "{error}");
        within(1500 * MS, "released in the end", async || {
            is_free(&store, "k").await
        })
        .await;
        assert_eq!(faulty.faults.renew.calls(), 0);
    });
}

/// The same for a queued claim that is given up.
#[test]
fn a_refused_withdrawal_is_retried_in_the_background() {
    run(async || {
        let (store, faulty, client) = setup();
        let held = rival(&store).acquire("k").await.unwrap();
        faulty.faults.release.set_for(5, Fault::Refuse);
        let waiting = client.lock("k").ttl(60 * SECOND).wait(50 * MS);
        assert!(waiting.acquire().await.is_err());
        within(1500 * MS, "nobody waits", async || {
            let info = store.inspect(held.key()).await.unwrap();
            info.unwrap().waiters.is_empty()
        })
        .await;
    });
}

/// Others may wait for the lock, and a renewal whose answer is lost takes long to end.
#[test]
fn a_release_does_not_wait_for_a_renewal_without_an_answer() {
    run(async || {
        let (store, faulty, _) = setup();
        let client = LockClient::builder(faulty.store());
        let client = client.operation_timeout(60 * SECOND).build().unwrap();
        let guard = client.lock("k").ttl(600 * SECOND).acquire().await.unwrap();
        faulty.faults.renew.set(Fault::Swallow);
        within(60 * SECOND, "a renewal is in flight", async || {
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
            at_once("it is free", async || is_free(&store, "k").await).await;
            sleep(150 * MS).await;
            assert_eq!(faulty.faults.batches.load(Ordering::SeqCst), sent);
            assert!(faulty.faults.renew.calls() <= calls + in_flight);
        }
        assert_eq!(client.held_count(), 0);
    });
}

/// A shutdown releases everything, and reports the locks that it could not release.
#[test]
fn shutdown_releases_and_reports() {
    run(async || {
        let (store, faulty, client) = setup();
        let mut guards = Vec::new();
        for n in 0..50 {
            guards.push(client.acquire(format!("k{n}")).await.unwrap());
        }
        let waiting = {
            let held = rival(&store).acquire("theirs").await.unwrap();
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
        assert!(guard.is_held(), "renewed for two ttls of draining");
        assert!(matches!(
            rival(&store).try_acquire("k").await,
            Err(Error::Busy { .. })
        ));
        let released = now();
        guard.release().await.unwrap();
        assert!(drain.await.unwrap().is_clean());
        assert_eq!(now(), released);
        assert!(is_free(&store, "k").await);
    });
}

/// Requests on a dead connection time out one after the other; its successor is not to blame for them.
#[test]
fn a_dead_handle_is_replaced_only_once() {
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
            at_once("released", async || is_free(&store, key).await).await;
        }
        assert_eq!(faulty.faults.dedicated.calls(), 2);
    });
}
