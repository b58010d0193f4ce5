//! Renewal, expiry, pooling and cleanup of leases.

use std::sync::Arc;

use futures_util::future::join_all;
use integration_tests::{gate::Stop, servers::etcd::EtcdCluster};
use lock_core::{
    DistributedLock, Error, HoldId, LockClient, LockGuard, LostReason, Mode, Release, Renewal,
};
use lock_etcd::EtcdLock;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use crate::support::*;

/// The lease expires while a keep-alive is in flight.
#[tokio::test]
async fn late_keep_alive_reply_does_not_revive_lost_lock() {
    let cluster = EtcdCluster::one();
    let client = short_timeout_client(&cluster.url()).await;
    for pause in [2500, 3500, 4500] {
        let guard = client.lock("l").ttl(ms(3000)).acquire().await.unwrap();
        let end = Instant::now() + guard.valid_for();
        cluster.pause(0);
        sleep(ms(pause)).await;
        let held = guard.is_held();
        assert!(!held || Instant::now() < end + ms(500));
        cluster.resume(0);
        if held {
            // The lock is either renewed in time or lost at its deadline.
            let _ = timeout(ms(1500), guard.lost()).await;
        } else {
            sleep(ms(500)).await;
            assert!(!guard.is_held(), "a lost lock was revived");
        }
        drop(guard);
        free(&**client.store(), "l").await;
    }
}

/// Races renewals against the lease's expiry.
#[tokio::test]
async fn renew_never_succeeds_after_gone() {
    let cluster = EtcdCluster::one();
    let store = store(&cluster).await;
    let race = |n: u64| {
        let (store, claim) = (store.clone(), with_ttl(claim(&format!("l {n}")), 1000));
        async move {
            granted(&*store, &claim).await;
            // The server revokes expired leases every 500 ms.
            sleep(ms(1000 + 25 * n)).await;
            let mut gone = false;
            for _ in 0..20 {
                match store.renew(&claim).await.unwrap() {
                    Renewal::Renewed { .. } => assert!(!gone, "a lost lock was revived"),
                    Renewal::Gone { .. } => gone = true,
                }
            }
            let held = holder(&*store, claim.key.as_str()).await.is_some();
            assert_eq!(held, !gone);
            store.release(&claim).await.unwrap();
            gone
        }
    };
    let gone = join_all((0..40).map(race)).await;
    assert!(gone.contains(&true));
}

/// The next renewal detects the loss, because a keep-alive for a revoked lease does not count as a success.
#[tokio::test]
async fn revoked_lease_loses_lock() {
    let cluster = EtcdCluster::one();
    let client = client(&cluster).await;
    let guard = client.lock("l").ttl(ms(3000)).acquire().await.unwrap();
    let key = key_of(&cluster, guard.owner()).await;
    let mut admin = cluster.admin().await;
    admin.lease_revoke(key.lease()).await.unwrap();
    let begin = Instant::now();
    assert_eq!(
        timeout(PATIENCE, guard.lost()).await.unwrap(),
        LostReason::ForceReleased
    );
    assert!(begin.elapsed() < ms(2500), "{:?}", begin.elapsed());
    assert!(matches!(guard.release().await, Err(Error::Lost { .. })));
    assert!(keys(&cluster).await.is_empty());
}

/// The lock stays held while its connection is repeatedly closed and reset.
#[tokio::test]
async fn keep_alive_stream_is_reopened() {
    let cluster = EtcdCluster::one();
    let proxy = proxy(&cluster, 0).await;
    let client = client_at(&proxy_url(&proxy)).await;
    let guard = client.lock("l").ttl(ms(4000)).acquire().await.unwrap();
    let lease = key_of(&cluster, guard.owner()).await.lease();
    let before = keep_alives(&cluster);
    for round in 0..10 {
        sleep(ms(1000)).await;
        match round % 2 {
            0 => proxy.close_all(),
            _ => proxy.reset_all(),
        }
        assert!(guard.is_held());
    }
    assert!(keep_alives(&cluster) > before);
    assert_eq!(key_of(&cluster, guard.owner()).await.lease(), lease);
    guard.release().await.unwrap();
}

/// The server is killed, and restarts with its data.
#[tokio::test]
async fn lock_survives_restart_within_ttl() {
    let mut cluster = EtcdCluster::one();
    let client = client(&cluster).await;
    let guard = client.lock("l").ttl(ms(6000)).acquire().await.unwrap();
    for _ in 0..3 {
        cluster.restart(0);
        sleep(ms(3000)).await;
        assert!(guard.is_held());
    }
    guard.release().await.unwrap();
}

/// Keep-alives still succeed, so they alone cannot detect the loss.
#[tokio::test]
async fn deleted_key_loses_lock_despite_live_lease() {
    let cluster = EtcdCluster::one();
    let client = client(&cluster).await;
    let rival = self::client(&cluster).await;
    let guard = client.lock("l").ttl(ms(3000)).acquire().await.unwrap();
    let key = key_of(&cluster, guard.owner()).await;
    cluster.admin().await.delete(key.key(), None).await.unwrap();
    let begin = Instant::now();
    timeout(PATIENCE, guard.lost()).await.unwrap();
    assert!(begin.elapsed() < ms(2500), "{:?}", begin.elapsed());
    let next = rival.lock("l").wait(PATIENCE).acquire().await.unwrap();
    assert!(guard.release().await.is_err());
    assert!(next.is_held());
}

#[tokio::test]
async fn guard_uses_ttl_granted_by_server() {
    // The minimum TTL is 1.5 election timeouts, rounded up to 2 s. Some of the requested TTLs are shorter.
    let slow = ["--heartbeat-interval", "100", "--election-timeout", "1000"];
    let cluster = EtcdCluster::with(1, &slow);
    let client = client(&cluster).await;
    for (asked, granted) in [(1, 2), (1000, 2), (1001, 2), (2500, 3), (30_000, 30)] {
        let lock = client.lock(format!("l {asked}")).ttl(ms(asked));
        let guard = lock.manual_renewal().acquire().await.unwrap();
        assert_eq!(guard.ttl(), ms(granted * 1000), "{asked} ms");
        assert!(guard.valid_for() > ms(granted * 1000 - 600));
        let key = key_of(&cluster, guard.owner()).await;
        let left = time_to_live(&cluster, key.lease()).await as u64;
        assert!(
            left + 1 >= granted && left <= granted,
            "{left} of {granted}"
        );
    }
}

/// Revoking one lock's lease affects no other lock, even of the same client or owner.
#[tokio::test]
async fn locks_do_not_share_leases() {
    let cluster = EtcdCluster::one();
    let client = client(&cluster).await;
    let owner = client.owner();
    let locks = (0..40).map(|n| {
        let lock = match n % 2 {
            0 => client.lock(format!("l {n}")),
            _ => owner.lock(format!("l {n}")),
        };
        lock.ttl(ms(3000)).acquire()
    });
    let mut guards: Vec<_> = join_all(locks)
        .await
        .into_iter()
        .map(Result::unwrap)
        .collect();
    let used: std::collections::BTreeSet<_> =
        keys(&cluster).await.iter().map(|kv| kv.lease()).collect();
    assert_eq!(used.len(), 40);
    assert!(!used.contains(&0));
    let first = key_of(&cluster, guards[0].owner()).await;
    cluster
        .admin()
        .await
        .lease_revoke(first.lease())
        .await
        .unwrap();
    timeout(PATIENCE, guards[0].lost()).await.unwrap();
    sleep(ms(3500)).await;
    assert!(guards.drain(1..).all(|guard| guard.is_held()));
}

/// Two processes with the same owner share one key. Its creator must not remove it on finding its own hold gone.
#[tokio::test]
async fn release_keeps_key_held_by_another_process() {
    let cluster = EtcdCluster::one();
    let (first, second) = (store(&cluster).await, store(&cluster).await);
    let own = claim("l");
    let other = again(&own);
    granted(&*first, &own).await;
    granted(&*second, &other).await;
    let left = second.release(&own).await.unwrap();
    assert_eq!(left, Release::Released { holds: 1 });
    assert_eq!(first.release(&own).await.unwrap(), Release::NotHeld);
    first.close().await.unwrap(); // revokes unused leases
    let renewed = second.renew(&other).await.unwrap();
    assert!(matches!(renewed, Renewal::Renewed { .. }), "{renewed:?}");
}

/// The watchdog retries the release. At worst the lease expires, because it is no longer renewed.
#[tokio::test]
async fn unanswered_release_frees_lock_by_lease_expiry() {
    let cluster = EtcdCluster::one();
    let proxy = proxy(&cluster, 0).await;
    let client = short_timeout_client(&proxy_url(&proxy)).await;
    for stays_cut in [false, true] {
        let guard = client.lock("l").ttl(ms(3000)).acquire().await.unwrap();
        if stays_cut {
            proxy.faults().blackhole(true)
        } else {
            proxy.faults().hold_replies(true)
        }
        let error = guard.release().await.unwrap_err();
        assert!(
            matches!(&error, Error::Store { .. }) && error.is_retryable(),
            "{error}"
        );
        let begin = Instant::now();
        eventually("the key is gone", async || keys(&cluster).await.is_empty()).await;
        assert!(begin.elapsed() < ms(3000 + 3000), "{:?}", begin.elapsed());
        proxy.reset_all();
        proxy.faults().heal();
        eventually("the store responds", async || {
            client.inspect("l").await.is_ok()
        })
        .await;
    }
    // A repeated release does not affect the next owner's lock.
    let (first, next) = (claim("m"), claim("m"));
    let store = client.store();
    granted(&**store, &first).await;
    store.release(&first).await.unwrap();
    granted(&**store, &next).await;
    assert_eq!(store.release(&first).await.unwrap(), Release::NotHeld);
    assert_eq!(holder(&**store, "m").await, Some(next.owner));
}

/// The number of leases also stays bounded over 3,000 cycles on distinct names.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn shutdown_leaves_no_leases_or_keys() {
    let cluster = EtcdCluster::one();
    let client = client(&cluster).await;
    let tasks = (0..50).map(|task| {
        let client = client.clone();
        tokio::spawn(async move {
            for n in 0..60 {
                let guard = client.acquire(format!("l {task} {n}")).await.unwrap();
                match n % 10 {
                    0 => drop(guard),
                    _ => guard.release().await.unwrap(),
                }
            }
        })
    });
    for task in join_all(tasks).await {
        task.unwrap();
    }
    let left = leases(&cluster).await.len();
    assert!(left <= 260, "{left}");
    // Add more waiters than there are pooled leases, and let them time out.
    let held = client.acquire("held").await.unwrap();
    let timed_out = (0..200).map(|_| client.lock("held").wait(ms(200)).acquire());
    assert!(join_all(timed_out).await.iter().all(Result::is_err));
    held.release().await.unwrap();
    free(&**client.store(), "held").await;
    let report = client.shutdown().await;
    assert!(report.is_clean(), "{report:?}");
    let left = lock_keys(&cluster).await;
    assert!(left.is_empty(), "{left:?}");
    eventually("no lease is left", async || {
        leases(&cluster).await.is_empty()
    })
    .await;
    assert_eq!(key_count(&cluster).await, 0);
}

/// This includes the unused leases in its pool.
#[tokio::test]
async fn leases_of_killed_process_expire() {
    let cluster = EtcdCluster::one();
    let mut client_process = spawn_client(&cluster);
    assert!(
        client_process
            .ask("acquire l 3000 0")
            .starts_with("granted")
    );
    assert!(!leases(&cluster).await.is_empty());
    client_process.process.kill();
    wait_for_no_leases(&cluster).await;
}

/// Without a pool, each lock creates and revokes a lease.
#[tokio::test]
async fn lease_pool_of_zero_leaks_no_leases() {
    let cluster = EtcdCluster::one();
    let builder = EtcdLock::builder(&cluster.url()).unwrap().lease_pool(0);
    let client = LockClient::new(Arc::new(builder.connect().await.unwrap()));
    for n in 0..20 {
        let guard = client.acquire(format!("l {}", n % 2)).await.unwrap();
        guard.release().await.unwrap();
    }
    eventually("no lease is left", async || {
        leases(&cluster).await.is_empty()
    })
    .await;
    assert!(client.shutdown().await.is_clean());
}

#[tokio::test]
async fn interrupted_requests_leave_no_key_without_lease() {
    let cluster = EtcdCluster::one();
    let proxy = proxy(&cluster, 0).await;
    let store = short_timeout_store(&proxy_url(&proxy)).await;
    for bytes in (1..1200).step_by(60) {
        proxy.faults().cut_requests_after(bytes);
        let claim = with_ttl(queuing("l"), 2000);
        let _ = store.try_acquire(&claim).await;
        let _ = store.try_acquire(&with_ttl(queuing("l"), 2000)).await;
        let _ = store.release(&claim).await;
        proxy.faults().heal();
        let leases = leases(&cluster).await;
        for key in keys(&cluster).await {
            assert!(key.lease() != 0);
            let ends = time_to_live(&cluster, key.lease()).await <= 2;
            assert!(ends || !leases.contains(&key.lease()));
        }
    }
    assert!(proxy.faults().cuts() > 10);
    store.close().await.unwrap();
    eventually("all keys have expired", async || {
        keys(&cluster).await.is_empty()
    })
    .await;
}

/// The server scans all deleted keys of a lock until compaction, so key names are reused along with their leases.
#[tokio::test]
async fn contended_lock_reuses_key_names() {
    let cluster = EtcdCluster::one();
    let client = client(&cluster).await;
    let mut names = std::collections::BTreeSet::new();
    for _ in 0..100 {
        let guard = client.acquire("l").await.unwrap();
        let waiting: Vec<_> = (0..3)
            .map(|_| {
                let client = client.clone();
                tokio::spawn(async move { client.acquire("l").await.unwrap().release().await })
            })
            .collect();
        queued(&**client.store(), "l", 3).await;
        names.extend(keys(&cluster).await.iter().map(|kv| kv.key().to_vec()));
        guard.release().await.unwrap();
        for task in waiting {
            task.await.unwrap().unwrap();
        }
    }
    assert!(names.len() <= 20, "{} names", names.len());
}

/// No other request may reuse the name while the key exists.
#[tokio::test]
async fn key_moved_to_longer_lease_keeps_its_name() {
    let cluster = EtcdCluster::one();
    let store = store(&cluster).await;
    let first = with_ttl(claim("l"), 5000);
    granted(&*store, &first).await;
    let key = key_of(&cluster, first.owner).await;
    let longer = with_ttl(claim("l"), 60_000);
    let longer = lock_core::Claim {
        owner: first.owner,
        ..longer
    };
    assert_eq!(granted(&*store, &longer).await.holds, 2);
    let moved = key_of(&cluster, first.owner).await;
    assert_eq!(moved.key(), key.key());
    assert_ne!(moved.lease(), key.lease());
    // Waiters with the original TTL must get distinct key names.
    let waiting: Vec<_> = (0..5).map(|_| with_ttl(queuing("l"), 5000)).collect();
    for (place, waiter) in waiting.iter().enumerate() {
        let busy = busy(&*store, waiter).await;
        assert_eq!(busy.position, Some(place as u32 + 1));
        assert_eq!(busy.holder.unwrap().owner, first.owner);
    }
    let names: std::collections::BTreeSet<_> = keys(&cluster)
        .await
        .iter()
        .map(|kv| kv.key().to_vec())
        .collect();
    assert_eq!(names.len(), 6);
    for (claim, left) in [(&first, 1), (&longer, 0)] {
        let released = store.release(claim).await.unwrap();
        assert_eq!(released, Release::Released { holds: left });
    }
    granted(&*store, &waiting[0]).await;
}

/// Revoking hundreds of leases over a slow connection must not block the waiter's keep-alives.
#[tokio::test]
async fn waiter_keeps_place_during_bulk_lease_revocation() {
    let cluster = EtcdCluster::one();
    let proxy = proxy(&cluster, 0).await;
    let holder = client(&cluster).await;
    let _held = holder.acquire("l").await.unwrap();
    let builder = EtcdLock::builder(&proxy_url(&proxy)).unwrap().lease_pool(0);
    let store = builder.connect().await.unwrap();
    let others: Vec<_> = (0..400).map(|n| claim(&format!("other {n}"))).collect();
    for some in others.chunks(40) {
        join_all(some.iter().map(|other| granted(&store, other))).await;
    }
    let waiter = with_ttl(queuing("l"), 3000);
    busy(&store, &waiter).await;
    let place = key_of(&cluster, waiter.owner).await.create_revision();

    proxy.faults().delay_replies(ms(300));
    for some in others.chunks(100) {
        let released = join_all(some.iter().map(|other| store.release(other))).await;
        assert!(released.iter().all(Result::is_ok));
    }
    // The holder and the waiter have one lease each, and each store may have a spare.
    eventually("the leases are revoked", async || {
        leases(&cluster).await.len() <= 4
    })
    .await;
    let now = key_of(&cluster, waiter.owner).await.create_revision();
    assert_eq!(now, place);
}

/// The waiter's lease must be kept alive even though the original handle has never sent a request.
#[tokio::test]
async fn waiter_on_dedicated_handle_keeps_place() {
    let cluster = EtcdCluster::one();
    let holder = client(&cluster).await;
    let _held = holder.acquire("l").await.unwrap();
    let dedicated = store(&cluster).await.dedicated().await.unwrap();
    let waiter = with_ttl(queuing("l"), 2000);
    let refused = busy(&*dedicated, &waiter).await;
    let place = key_of(&cluster, waiter.owner).await.create_revision();
    timeout(ms(5000), dedicated.wait(&waiter, &refused))
        .await
        .unwrap_err();
    let now = key_of(&cluster, waiter.owner).await.create_revision();
    assert_eq!(now, place);
}

/// The client does not know that its request was queued, but must keep the place alive until it retries.
#[tokio::test]
async fn waiter_keeps_place_after_lost_reply() {
    let cluster = EtcdCluster::one();
    let proxy = proxy(&cluster, 0).await;
    let other = client(&cluster).await;
    let _held = other.acquire("l").await.unwrap();
    let store = short_timeout_store(&proxy_url(&proxy)).await;
    // Put a lease in the pool for the waiter.
    let before = with_ttl(claim("other"), 2000);
    granted(&store, &before).await;
    store.release(&before).await.unwrap();
    let waiter = with_ttl(queuing("l"), 2000);
    // The first request only asks whether the lock is free.
    for _ in 0..2 {
        assert!(holder(&store, "l").await.is_some()); // establishes a connection
        proxy.faults().hold_replies(true);
        store.try_acquire(&waiter).await.unwrap_err();
        proxy.reset_all();
        proxy.faults().heal();
    }
    let place = key_of(&cluster, waiter.owner).await.create_revision();
    sleep(ms(5000)).await;
    busy(&store, &waiter).await;
    let now = key_of(&cluster, waiter.owner).await.create_revision();
    assert_eq!(now, place);
}

/// The first lease covers `min_hold`. A keep-alive would restart that whole duration, so the lease is replaced instead.
#[tokio::test]
async fn min_hold_lease_is_replaced_by_ttl_lease() {
    let cluster = EtcdCluster::one();
    let client = client(&cluster).await;
    let job = |key| client.lock(key).ttl(ms(3000)).min_hold(ms(5000));
    let begin = Instant::now();
    let guards = [job("a").await.unwrap(), job("b").shared().await.unwrap()];
    let lease_of = async |guard: &LockGuard| key_of(&cluster, guard.owner()).await.lease();
    let first = join_all(guards.iter().map(lease_of)).await;
    for (guard, first) in guards.iter().zip(first) {
        while lease_of(guard).await == first {
            assert!(guard.is_held() && begin.elapsed() < ms(60_000));
            sleep(ms(100)).await;
        }
        assert!(
            begin.elapsed() + ms(3000) >= ms(5000),
            "the new lease expires before `min_hold`"
        );
        guard.renew(ms(3000)).await.unwrap();
        assert!(time_to_live(&cluster, lease_of(guard).await).await <= 3);
    }
}

/// A pooled lease was last kept alive before its grant, and has an extra second to make up for that.
#[tokio::test]
async fn renewal_succeeds_in_last_second_of_pooled_lease() {
    let cluster = EtcdCluster::one();
    let store = store(&cluster).await;
    let [first, second] = [(); 2].map(|()| claim_for("l", 10_000));
    granted(&*store, &first).await;
    let kept_alive = Instant::now();
    store.release(&first).await.unwrap();
    sleep(ms(800)).await;
    let promised = Instant::now() + ms(10_000);
    granted(&*store, &second).await;
    sleep_until(kept_alive + ms(10_050)).await;
    let renewal = store.renew(&second).await.unwrap();
    let is_renewed = matches!(renewal, Renewal::Renewed { .. });
    assert!(is_renewed || Instant::now() >= promised, "{renewal:?}");
}

/// A waiter's key has become the first, and another process of its owner has entered through it.
#[tokio::test]
async fn close_keeps_queued_key_that_has_another_hold() {
    let cluster = EtcdCluster::one();
    let (closing, other) = (store(&cluster).await, store(&cluster).await);
    let (holder, waiter) = (claim("l"), queuing("l"));
    let entering = again(&waiter);
    granted(&*other, &holder).await;
    busy(&*closing, &waiter).await;
    other.release(&holder).await.unwrap();
    granted(&*other, &entering).await;
    closing.close().await.unwrap();
    busy(&*other, &claim("l")).await;
}

/// The first release of `left` was applied without this handle's knowledge, as after a lost reply. By the time of the second
/// one, the lease of its key serves another lock.
#[tokio::test]
async fn repeated_release_does_not_revoke_reused_lease() {
    let cluster = EtcdCluster::one();
    let (store, other) = (store(&cluster).await, store(&cluster).await);
    let (left, unrelated) = (claim("l"), claim("m"));
    let last = again(&left);
    granted(&*store, &left).await;
    granted(&*store, &last).await;
    let lease = key_of(&cluster, left.owner).await.lease();
    other.release(&left).await.unwrap();
    store.release(&last).await.unwrap();
    granted(&*store, &unrelated).await;
    assert_eq!(key_of(&cluster, unrelated.owner).await.lease(), lease);
    assert_eq!(store.release(&left).await.unwrap(), Release::NotHeld);
    store.close().await.unwrap(); // sends the pending revocations
    busy(&*other, &claim("m")).await;
}

/// An attempt arrives after its cancellation, and its owner's next request enters through its key.
#[tokio::test]
async fn cancellation_does_not_revoke_lease_of_late_key_with_another_hold() {
    let cluster = EtcdCluster::one();
    let (proxy, other) = (proxy(&cluster, 0).await, store(&cluster).await);
    let (store, gate) = (open(&proxy_url(&proxy)).await, proxy.faults().gate());
    for passing in 0..4 {
        let key = format!("l {passing}");
        let (late, warm) = (claim(&key), claim("warm"));
        granted(&store, &warm).await;
        store.release(&warm).await.unwrap();
        gate.close_after(passing, Stop::Hold);
        tokio::select! {
            () = gate.closed() => {}
            _ = store.try_acquire(&late) => {}
        }
        let watchdog = store.dedicated().await.unwrap();
        if gate.is_closed() {
            watchdog.release(&late).await.unwrap();
        }
        gate.open().await;
        holder(&store, &key).await; // follows the late request on its connection
        granted(&*other, &again(&late)).await;
        watchdog.close().await.unwrap(); // sends the pending revocations
        busy(&*other, &claim(&key)).await;
    }
}

/// A call that gives up waits only briefly for its cancellation, which the watchdog then repeats.
#[tokio::test]
async fn repeated_cancellation_revokes_lease_of_waiter() {
    let cluster = EtcdCluster::one();
    let (proxy, other) = (proxy(&cluster, 0).await, store(&cluster).await);
    let store = open(&proxy_url(&proxy)).await;
    granted(&*other, &claim("l")).await;
    let mut waiter = with_ttl(queuing("l"), 600_000);
    waiter.hold = HoldId::from_u128(waiter.owner.as_u128());
    busy(&store, &waiter).await;
    proxy.faults().hold_replies(true);
    tokio::select! {
        _ = store.release(&waiter) => panic!("the reply is held back"),
        () = queued(&*other, "l", 0) => {}
    }
    proxy.faults().heal();
    assert_eq!(store.release(&waiter).await.unwrap(), Release::NotHeld);
    store.close().await.unwrap(); // sends the pending revocations
    assert_eq!(leases(&cluster).await.len(), 1);
}

/// The store does not know that its request has been granted, and that the owner has added a hold.
#[tokio::test]
async fn outdated_state_does_not_revoke_lease_of_another_hold() {
    let cluster = EtcdCluster::one();
    let (proxy, other) = (proxy(&cluster, 0).await, store(&cluster).await);
    for key in ["release", "repeated release", "late attempt"] {
        let store = open(&proxy_url(&proxy)).await;
        let (warm, mut request) = (claim("warm"), queuing(key));
        request.hold = HoldId::from_u128(request.owner.as_u128());
        // With a lease in the pool, the attempt begins with its put.
        granted(&store, &warm).await;
        store.release(&warm).await.unwrap();
        proxy.faults().hold_replies(true);
        tokio::select! {
            _ = store.try_acquire(&request) => panic!("the reply is held back"),
            _ = eventually("a grant", async || holder(&*other, key).await.is_some()) => {}
        }
        proxy.faults().heal();
        let second = again(&request);
        granted(&*other, &second).await;
        if key != "release" {
            other.release(&request).await.unwrap();
        }
        if key == "late attempt" {
            let late = store.try_acquire(&request.with_mode(Mode::READ)).await;
            assert!(late.is_ok(), "{late:?}");
        } else {
            store.release(&request).await.unwrap();
        }
        store.close().await.unwrap(); // sends the pending revocations
        let release = other.release(&second).await.unwrap();
        assert!(matches!(release, Release::Released { .. }), "{key}");
    }
}

/// Both releases share a batch, and both succeed.
#[tokio::test]
async fn concurrent_releases_of_one_hold_do_not_revoke_reused_lease() {
    let cluster = EtcdCluster::one();
    let (store, other) = (store(&cluster).await, store(&cluster).await);
    let [first, second, twice] = ["a", "b", "c"].map(claim);
    // The first two requests are sent alone.
    let crowd = [&first, &second, &twice, &twice];
    for claim in crowd {
        granted(&*store, claim).await;
    }
    join_all(crowd.map(|claim| store.release(claim))).await;
    let unrelated = ["m", "n", "o"].map(claim);
    for claim in &unrelated {
        granted(&*store, claim).await;
    }
    store.close().await.unwrap(); // sends the pending revocations
    for held in &unrelated {
        busy(&*other, &claim(held.key.as_str())).await;
    }
}
