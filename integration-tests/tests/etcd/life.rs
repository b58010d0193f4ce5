//! The life of a lock through the client: renewal, loss, release, cancellation, reentrancy.

use integration_tests::servers::etcd::EtcdCluster;
use lock_core::{Error, LockGuard, LostReason};
use tokio::time::{Instant, sleep, timeout};

use crate::support::*;

/// How many seconds the lease of a held lock has left, by the server.
async fn seconds_left(cluster: &EtcdCluster, guard: &LockGuard) -> i64 {
    let key = key_of(cluster, guard.owner()).await;
    time_to_live(cluster, key.lease()).await
}

/// Deletes the key of a lock, past the library.
async fn delete(cluster: &EtcdCluster, guard: &LockGuard) {
    let key = key_of(cluster, guard.owner()).await;
    cluster.admin().await.delete(key.key(), None).await.unwrap();
}

/// Each acquisition keeps its own TTL and cadence on a shared client.
#[tokio::test]
async fn each_acquisition_has_its_own_ttl() {
    let cluster = EtcdCluster::one();
    let client = client(&cluster).await;
    for _ in 0..20 {
        let (short, long) = (
            client.lock("l").ttl(ms(2000)),
            client.lock("l").ttl(ms(120_000)),
        );
        let (short, long) = tokio::join!(short.try_acquire(), long.manual_renewal().try_acquire());
        let (guard, ttl) = match (short, long) {
            (Ok(guard), Err(_)) => (guard, 2),
            (Err(_), Ok(guard)) => (guard, 120),
            other => panic!("{other:?}"),
        };
        let left = seconds_left(&cluster, &guard).await;
        assert!((ttl - 2..=ttl).contains(&left), "{left} of {ttl}");
        guard.release().await.unwrap();
    }
}

/// A lock that was deleted from outside is lost once, and nothing is made again.
#[tokio::test]
async fn a_deleted_lock_is_lost_quietly() {
    let cluster = EtcdCluster::one();
    let client = client(&cluster).await;
    let guard = client.lock("l").ttl(ms(1000)).acquire().await.unwrap();
    delete(&cluster, &guard).await;
    assert_eq!(
        timeout(PATIENCE, guard.lost()).await.unwrap(),
        LostReason::ForceReleased
    );
    sleep(ms(1500)).await;
    assert_eq!(keys(&cluster).await.len(), 0);
    assert!(matches!(guard.release().await, Err(Error::Lost { .. })));
}

/// A runtime that ends with a lock held: no panic, and the lock is free by its TTL.
#[test]
fn a_runtime_that_ends_leaves_nothing_for_long() {
    let cluster = EtcdCluster::one();
    let runtime = || tokio::runtime::Runtime::new().unwrap();
    let first = runtime();
    let client = first.block_on(client(&cluster));
    let guard = first
        .block_on(client.lock("l").ttl(ms(2000)).acquire())
        .unwrap();
    first.shutdown_background();
    drop(guard);
    let second = runtime();
    second.block_on(async {
        // The same client goes on, on another runtime.
        let guard = client.lock("l").wait(PATIENCE).acquire().await.unwrap();
        let waiting = tokio::spawn({
            let client = client.clone();
            async move { client.lock("l").wait(PATIENCE).acquire().await }
        });
        queued(&**client.store(), "l", 1).await;
        guard.release().await.unwrap();
        drop(waiting.await.unwrap().unwrap());
    });
}

/// A release that could not be sent can be sent again by the watchdog; until then the lock
/// stays, and it is not renewed forever.
#[tokio::test]
async fn a_failed_release_is_not_forgotten() {
    let mut cluster = EtcdCluster::one();
    let client = client(&cluster).await;
    let guard = client.lock("l").ttl(ms(60_000)).acquire().await.unwrap();
    cluster.kill(0);
    let error = guard.release().await.unwrap_err();
    assert!(
        matches!(&error, Error::Store { .. }) && error.is_retryable(),
        "{error}"
    );
    cluster.restart(0);
    let begin = Instant::now();
    free(&**client.store(), "l").await;
    assert!(begin.elapsed() < ms(25_000));
}

/// A client in a `static`, as several tests of a file use it: each has its own runtime. A
/// waiter looks by itself every two seconds.
#[test]
fn waiters_are_told_whichever_runtimes_have_ended() {
    let cluster = EtcdCluster::one();
    let runtime = || tokio::runtime::Runtime::new().unwrap();
    let first = runtime();
    let client = first.block_on(client(&cluster));
    let mut last = first;
    for round in 0..4 {
        let quickest = last.block_on(quickest_hand_over(&client, &client));
        assert!(quickest < ms(500), "round {round}: {quickest:?}");
        let next = runtime();
        // Somebody waits when the runtime ends that listened.
        let guard = next.block_on(client.acquire("l")).unwrap();
        let waiting = next.spawn({
            let client = client.clone();
            async move { client.lock("l").wait(PATIENCE).acquire().await }
        });
        next.block_on(queued(&**client.store(), "l", 1));
        drop(last);
        let released = Instant::now();
        next.block_on(guard.release()).unwrap();
        drop(next.block_on(waiting).unwrap().unwrap());
        assert!(released.elapsed() < ms(1500), "{:?}", released.elapsed());
        last = next;
    }
}
