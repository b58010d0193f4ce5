//! Faults of releases, and the end of a client: everything is released in the end.

use std::{
    sync::{Arc, atomic::Ordering},
    time::{Duration, Instant},
};

use lock_core::{
    DistributedLock, Error, LockClient, LostReason, ManualClock, MemoryLock, StoreErrorKind, Wait,
};

use crate::{
    common::{Fault, Faulty, MS, eventually, is_free},
    rival, setup, store_error, store_holder,
};

/// The reply to a release is lost; the repetitions do not touch the next holder.
#[tokio::test]
async fn release_whose_reply_is_lost_is_repeated_harmlessly() {
    let (store, faulty, client) = setup();
    let guard = client.acquire("k").await.unwrap();
    faulty.faults.release.set_for(2, Fault::Swallow);
    let rival = rival(&store);
    let waiting = tokio::spawn(async move { rival.acquire("k").await });
    let error = guard.release().await.unwrap_err();
    assert!(store_error(&error).is_transient());
    let theirs = waiting.await.unwrap().unwrap();
    eventually("the release is repeated", async || {
        faulty.faults.release.calls() >= 3
    })
    .await;
    assert!(theirs.is_held());
    assert_eq!(store_holder(&store).await.unwrap().token, theirs.token());
}

/// Nobody is notified, and the replies to releases take long: a client knows which of its waiters is next.
#[tokio::test(start_paused = true)]
async fn the_next_waiter_of_a_client_follows_its_release() {
    let store = MemoryLock::new();
    let faulty = Faulty::new(&store);
    faulty.faults.in_order.store(true, Ordering::SeqCst);
    let client = LockClient::new(faulty.store());
    let held = client.acquire("k").await.unwrap();
    let waiting = [(); 3].map(|()| tokio::spawn(client.lock("k").acquire()));
    eventually("all wait", async || {
        let info = store.inspect(held.key()).await.unwrap();
        info.unwrap().waiters.len() == waiting.len()
    })
    .await;
    faulty.faults.release.set(Fault::Late(500 * MS));
    let begin = tokio::time::Instant::now();
    let mut releasing = vec![tokio::spawn(held.release())];
    for waiting in waiting {
        releasing.push(tokio::spawn(waiting.await.unwrap().unwrap().release()));
    }
    assert!(begin.elapsed() < 500 * MS);
    for released in releasing {
        released.await.unwrap().unwrap();
    }
}

/// If the store refuses a release, the caller gets its error, no renewal follows, and the client repeats
/// the release until it succeeds.
#[tokio::test]
async fn a_refused_release_is_retried_in_the_background() {
    let (store, faulty, client) = setup();
    let guard = client.lock("k").ttl(60_000 * MS).acquire().await.unwrap();
    // The last one comes after 0.7 s: the client does not give up before.
    faulty.faults.release.set_for(5, Fault::Refuse);
    let error = guard.release().await.unwrap_err();
    assert_eq!(store_error(&error).kind(), StoreErrorKind::Transient);
    assert!(error.to_string().contains("release lock k"), "{error}");
    eventually("released in the end", async || is_free(&store, "k").await).await;
    assert_eq!(faulty.faults.renew.calls(), 0);
}

/// The same for a queued claim that is given up.
#[tokio::test]
async fn a_refused_withdrawal_is_retried_in_the_background() {
    let (store, faulty, client) = setup();
    let held = rival(&store).acquire("k").await.unwrap();
    faulty.faults.release.set_for(5, Fault::Refuse);
    let waiting = client.lock("k").ttl(60_000 * MS).wait(50 * MS);
    assert!(waiting.acquire().await.is_err());
    eventually("nobody waits", async || {
        let info = store.inspect(held.key()).await.unwrap();
        info.unwrap().waiters.is_empty()
    })
    .await;
}

/// Others may wait for the lock, and a renewal whose answer is lost takes long to end.
#[tokio::test]
async fn a_release_does_not_wait_for_a_renewal_without_an_answer() {
    let clock = ManualClock::new();
    let store = MemoryLock::with_clock(Arc::new(clock.clone()));
    let faulty = Faulty::new(&store);
    let client = LockClient::builder(faulty.store()).clock(Arc::new(clock.clone()));
    let client = client.operation_timeout(60_000 * MS).build().unwrap();
    let guard = client.lock("k").ttl(600_000 * MS).acquire().await.unwrap();
    faulty.faults.renew.set(Fault::Swallow);
    clock.advance(300_000 * MS);
    eventually("a renewal is in flight", async || {
        faulty.faults.renew.calls() == 1
    })
    .await;
    let start = Instant::now();
    guard.release().await.unwrap();
    assert!(is_free(&store, "k").await);
    assert!(start.elapsed() < 30_000 * MS);
}

/// A release or a drop stops the renewals: none is sent afterwards, and a released guard is never reported
/// as lost.
#[tokio::test]
async fn no_renewal_outlives_its_guard() {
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
            tokio::time::sleep(Duration::from_micros(9_700 + round)).await;
        }
        if round % 2 == 0 {
            match guard.release().await {
                Ok(())
                | Err(Error::Lost {
                    reason: LostReason::Expired,
                    ..
                }) => {}
                Err(error) => panic!("{error}"),
            }
        } else {
            drop(guard);
        }
    }
    eventually("all is free", async || is_free(&store, "k").await).await;
    // The watchdog's thread sends this release after any renewal that it had begun.
    drop(client.lock("last").manual_renewal().await.unwrap());
    eventually("the watchdog has run", async || {
        is_free(&store, "last").await
    })
    .await;
    let calls = faulty.faults.renew.calls();
    tokio::time::sleep(150 * MS).await;
    assert_eq!(faulty.faults.renew.calls(), calls);
    assert_eq!(client.held_count(), 0);
}

/// A program may end right after it has dropped its guards and its client.
#[tokio::test]
async fn the_last_drop_of_a_client_waits_for_its_releases() {
    let store = MemoryLock::new();
    for guard_goes_last in [false, true] {
        let faulty = Faulty::new(&store);
        let client = LockClient::new(faulty.store());
        let guard = client.acquire("k").await.unwrap();
        faulty.faults.release.set(Fault::Late(50 * MS));
        if guard_goes_last {
            drop((client, guard));
        } else {
            drop((guard, client));
        }
        assert!(is_free(&store, "k").await);
    }
    // But not forever.
    let faulty = Faulty::new(&store);
    let client = LockClient::new(faulty.store());
    drop(client.acquire("k").await.unwrap());
    let guard = client.acquire("l").await.unwrap();
    faulty.faults.release.set(Fault::Hang);
    let start = Instant::now();
    drop((guard, client));
    assert!(start.elapsed() < 4000 * MS);
}

/// A shutdown releases everything, and reports the locks that it could not release.
#[tokio::test]
async fn shutdown_releases_and_reports() {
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
            tokio::spawn(async move { client.lock("theirs").wait(Wait::Forever).acquire().await }),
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
}

/// A drain refuses new acquisitions, renews the held locks, and ends when they are released.
#[tokio::test]
async fn drain_waits_for_running_work() {
    let (store, _faulty, client) = setup();
    let guard = client.lock("k").ttl(2000 * MS).acquire().await.unwrap();
    let drain = tokio::spawn(client.clone().drain(20_000 * MS));
    eventually("closed for new work", async || {
        matches!(client.try_acquire("other").await, Err(Error::Closed))
    })
    .await;
    tokio::time::sleep(4000 * MS).await;
    assert!(guard.is_held(), "renewed for two ttls of draining");
    assert!(matches!(
        rival(&store).try_acquire("k").await,
        Err(Error::Busy { .. })
    ));
    guard.release().await.unwrap();
    assert!(drain.await.unwrap().is_clean());
    assert!(is_free(&store, "k").await);
}

/// Requests on a dead connection time out one after the other; its successor is not to blame for them.
#[tokio::test]
async fn a_dead_handle_is_replaced_only_once() {
    let (store, faulty, _) = setup();
    let client = LockClient::builder(faulty.store()).operation_timeout(2000 * MS);
    let client = client.build().unwrap();
    faulty.faults.release.set_for(2, Fault::Hang);
    for key in ["first", "second"] {
        drop(client.acquire(key).await.unwrap());
        tokio::time::sleep(300 * MS).await;
    }
    for key in ["first", "second"] {
        eventually("released", async || is_free(&store, key).await).await;
    }
    assert_eq!(faulty.faults.dedicated.calls(), 2);
}
