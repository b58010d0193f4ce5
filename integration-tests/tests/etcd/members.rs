//! Locks while cluster members are paused, killed, partitioned or replaced.

use std::{sync::Arc, time::Duration};

use integration_tests::{proxy::Proxy, servers::etcd::EtcdCluster};
use lock_core::{DistributedLock, Error, LockClient, LockGuard, LostReason, Release, Renewal};
use lock_etcd::EtcdLock;
use tokio::time::{Instant, sleep, timeout};

use crate::support::*;

/// Acquires locks with a TTL of 12 s whose renewals are due at different times.
async fn acquire_staggered(client: &LockClient) -> Vec<LockGuard> {
    let mut guards = Vec::new();
    for n in 0..24 {
        let lock = client.lock(format!("l {n}")).ttl(ms(12_000));
        guards.push(lock.acquire().await.unwrap());
        sleep(ms(165)).await;
    }
    guards
}

/// Returns the lowest `valid_for` of any guard during `time`.
async fn min_validity(guards: &[LockGuard], time: Duration) -> Duration {
    let end = Instant::now() + time;
    let mut least = Duration::MAX;
    while Instant::now() < end {
        least = least.min(guards.iter().map(LockGuard::valid_for).min().unwrap());
        sleep(ms(10)).await;
    }
    least
}

/// The request timeout. A renewal that was forwarded to a paused leader gets no reply, so it is retried with backoff
/// until a new leader is elected. On a loaded machine, that takes more than a second.
const RETRY_MARGIN: Duration = ms(3000);

/// Every renewal must also leave enough time for a retry.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn locks_survive_pausing_any_member() {
    let cluster = EtcdCluster::three();
    let client = client(&cluster).await;
    let guards = acquire_staggered(&client).await;
    for member in 0..3 {
        cluster.pause(member);
        let least = min_validity(&guards, ms(5000)).await;
        assert!(least > RETRY_MARGIN, "member {member}: {least:?}");
        cluster.resume(member);
        let least = min_validity(&guards, ms(1500)).await;
        assert!(
            least > RETRY_MARGIN,
            "member {member}, afterwards: {least:?}"
        );
    }
    assert!(guards.iter().all(LockGuard::is_held));
    assert!(client.shutdown().await.is_clean());
}

/// Half the TTL, minus the safety margin of the local deadline.
const HALF_TTL: Duration = ms(5800);

/// Every renewal must also complete within half the TTL.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn locks_survive_killing_any_member() {
    let mut cluster = EtcdCluster::three();
    let client = client(&cluster).await;
    let guards = acquire_staggered(&client).await;
    for member in 0..3 {
        cluster.kill(member);
        let least = min_validity(&guards, ms(5000)).await;
        assert!(least > HALF_TTL, "member {member}: {least:?}");
        cluster.restart_without_waiting(member);
        let least = min_validity(&guards, ms(1500)).await;
        assert!(least > HALF_TTL, "member {member}, afterwards: {least:?}");
        cluster.wait_until_ready();
    }
    assert!(guards.iter().all(LockGuard::is_held));
    assert!(client.shutdown().await.is_clean());
}

/// Pauses or kills one member at a time, including the leader.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn handover_works_with_any_member_down() {
    let mut cluster = EtcdCluster::three();
    let (one, two) = (client(&cluster).await, client(&cluster).await);
    for round in 0..4 {
        let member = match round {
            0 => cluster.leader(),
            _ => round - 1,
        };
        let kills = round % 2 == 1;
        let guard = one.lock("l").wait(PATIENCE).acquire().await.unwrap();
        let waiting = tokio::spawn({
            let two = two.clone();
            async move { two.lock("l").wait(ms(60_000)).acquire().await }
        });
        queued(&**one.store(), "l", 1).await;
        if kills {
            cluster.kill(member)
        } else {
            cluster.pause(member)
        }
        let begin = Instant::now();
        eventually("the lock is released", async || {
            !guard.is_held() || one.force_release("l", guard.token().into()).await.is_ok()
        })
        .await;
        let next = timeout(PATIENCE, waiting).await.unwrap().unwrap().unwrap();
        assert!(next.token() > guard.token());
        assert!(begin.elapsed() < ms(15_000), "{:?}", begin.elapsed());
        eventually("the new holder reaches the cluster", async || {
            two.inspect("l").await.is_ok_and(|info| info.is_some())
        })
        .await;
        drop(next);
        free(&**one.store(), "l").await;
        if kills {
            cluster.restart(member)
        } else {
            cluster.resume(member)
        }
        cluster.wait_until_ready();
    }
}

/// The holder detects the loss before another client can acquire the lock. Requests time out promptly, and the client
/// recovers with the cluster.
#[tokio::test]
async fn quorum_loss_marks_lock_lost_by_deadline() {
    let cluster = EtcdCluster::three();
    let client = short_timeout_client(&cluster.url()).await;
    let guard = client.lock("l").ttl(ms(4000)).acquire().await.unwrap();
    let token = guard.token();
    let leader = cluster.leader();
    let stopped = [leader, (leader + 1) % 3];
    for member in stopped {
        cluster.pause(member);
    }
    let begin = Instant::now();
    let error = client.lock("m").wait(ms(500)).acquire().await.unwrap_err();
    assert!(
        matches!(&error, Error::Store { .. }) && error.is_retryable(),
        "{error}"
    );
    assert!(begin.elapsed() < ms(5000), "{:?}", begin.elapsed());
    let deadline = Instant::now() + guard.valid_for();
    assert_eq!(
        timeout(PATIENCE, guard.lost()).await.unwrap(),
        LostReason::Unreachable
    );
    assert!(Instant::now() < deadline + ms(500));
    for member in stopped {
        cluster.resume(member);
    }
    let next = client.lock("l").wait(PATIENCE).acquire().await.unwrap();
    assert!(next.token() > token);
    assert!(matches!(guard.release().await, Err(Error::Lost { .. })));
    next.release().await.unwrap();
    free(&**client.store(), "m").await;
}

/// A new leader extends all leases on the server. That delays the waiter, but does not move the holder's deadline.
#[tokio::test]
async fn leader_change_does_not_extend_valid_for() {
    let mut cluster = EtcdCluster::three();
    let (holder, waiter) = (client(&cluster).await, client(&cluster).await);
    let lock = holder.lock("l").ttl(ms(4000)).manual_renewal();
    let guard = lock.acquire().await.unwrap();
    let token = guard.token();
    let waiting = tokio::spawn(async move {
        let next = waiter.lock("l").wait(ms(60_000)).acquire().await.unwrap();
        (Instant::now(), next)
    });
    queued(&**holder.store(), "l", 1).await;
    sleep(ms(2000)).await;
    let end = Instant::now() + guard.valid_for();
    let leader = cluster.leader();
    cluster.kill(leader);
    let mut left = guard.valid_for();
    while guard.is_held() {
        assert!(guard.valid_for() <= left);
        left = guard.valid_for();
        sleep(ms(10)).await;
    }
    assert!(Instant::now() < end + ms(500));
    let (granted, next) = timeout(PATIENCE, waiting).await.unwrap().unwrap();
    // Allow for the election, a full TTL, the server's 500 ms expiry interval and a slow machine.
    assert!(granted < end + ms(10_000), "{:?}", granted - end);
    assert!(granted >= end);
    assert!(next.token() > token);
}

/// Up to etcd 3.4.37 and 3.5.22, a leader answers keep-alives until it notices that it is partitioned.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn renew_on_partitioned_leader_fails_after_takeover() {
    let cluster = EtcdCluster::partitionable();
    let mut asked = 0;
    for _ in 0..3 {
        let leader = cluster.leader();
        let (isolated, _proxy) = store_of_only(&cluster, leader).await;
        let others = store_of(&cluster, [(leader + 1) % 3, (leader + 2) % 3]).await;
        let held = with_ttl(claim("l"), 4000);
        eventually_granted(&isolated, &held).await;
        let begin = Instant::now();
        cluster.isolate(leader);
        let taken = tokio::spawn({
            let (others, next) = (others.clone(), claim("l"));
            async move {
                while others.force_release(&next.key, None).await.is_err() {
                    assert!(begin.elapsed() < PATIENCE, "no new leader was elected");
                }
                eventually_granted(&*others, &next).await;
                (Instant::now(), next)
            }
        });
        let mut renewed = begin;
        while !taken.is_finished() || begin.elapsed() < ms(4000) {
            let sent = Instant::now();
            let answer = isolated.renew(&held).await;
            asked += 1;
            match answer {
                Ok(Renewal::Renewed { .. }) => renewed = sent,
                Ok(Renewal::Gone { .. }) => break,
                Err(error) => assert!(error.is_transient(), "{error}"),
            }
            sleep(ms(5)).await;
        }
        let (granted, next) = timeout(PATIENCE, taken).await.unwrap().unwrap();
        assert!(
            renewed <= granted,
            "renewed {:?} after the grant to another owner",
            renewed - granted
        );
        cluster.heal();
        eventually("`renew` returns `Gone`", async || {
            matches!(isolated.renew(&held).await, Ok(Renewal::Gone { .. }))
        })
        .await;
        assert_eq!(holder(&*others, "l").await, Some(next.owner));
        others.release(&next).await.unwrap();
    }
    assert!(asked > 10);
}

async fn store_of(cluster: &EtcdCluster, members: [usize; 2]) -> Arc<lock_etcd::EtcdLock> {
    let addresses = members.map(|member| cluster.address(member)).join(",");
    Arc::new(short_timeout_store(&format!("etcd://{addresses}")).await)
}

/// With the member's own address, the store would discover the other members and ask those.
async fn store_of_only(cluster: &EtcdCluster, member: usize) -> (EtcdLock, Proxy) {
    let proxy = proxy(cluster, member).await;
    (short_timeout_store(&proxy_url(&proxy)).await, proxy)
}

/// Every read needs a quorum.
#[tokio::test]
async fn partitioned_member_serves_no_stale_reads() {
    let cluster = EtcdCluster::partitionable();
    let behind = (cluster.leader() + 1) % 3;
    let (isolated, _proxy) = store_of_only(&cluster, behind).await;
    let others = store_of(&cluster, [(behind + 1) % 3, (behind + 2) % 3]).await;
    let held = claim("l");
    eventually_granted(&*others, &held).await;
    eventually("the member reports the holder", async || {
        let known = isolated.inspect(&held.key).await.ok().flatten();
        let known = known.and_then(|info| info.holder);
        known.is_some_and(|holder| holder.owner == held.owner)
    })
    .await;
    cluster.isolate(behind);
    eventually("the majority releases the lock", async || {
        matches!(
            others.release(&held).await,
            Ok(Release::Released { .. } | Release::NotHeld)
        )
    })
    .await;
    let next = claim("l");
    eventually_granted(&*others, &next).await;
    for _ in 0..3 {
        let error = isolated.inspect(&held.key).await.unwrap_err();
        assert!(error.is_transient(), "{error}");
        let error = isolated
            .list("", lock_core::Page::default())
            .await
            .unwrap_err();
        assert!(error.is_transient(), "{error}");
        let error = isolated.try_acquire(&claim("l")).await.unwrap_err();
        assert!(error.is_transient(), "{error}");
    }
    cluster.heal();
    eventually("the member responds again", async || {
        isolated.inspect(&held.key).await.is_ok()
    })
    .await;
    assert_eq!(holder(&isolated, "l").await, Some(next.owner));
}

/// A request that timed out without a quorum may be applied once the quorum is back. Retrying it adds no hold, and
/// canceling it leaves no key.
#[tokio::test]
async fn acquire_applied_after_timeout_counts_once() {
    let cluster = EtcdCluster::three();
    let store = short_timeout_store(&cluster.url()).await;
    let leader = cluster.leader();
    let followers = [(leader + 1) % 3, (leader + 2) % 3];
    eventually_granted(&store, &claim("warm")).await;
    for withdraws in [true, false, true, false] {
        let claim = claim("l");
        for member in followers {
            cluster.pause(member);
        }
        let answer = store.try_acquire(&claim).await;
        assert!(answer.is_err_and(|error| error.is_transient()));
        for member in followers {
            cluster.resume(member);
        }
        if !withdraws {
            let grant = eventually_granted(&store, &claim).await;
            assert_eq!(grant.holds, 1);
            assert_eq!(granted(&store, &claim).await, grant);
        }
        eventually("the release succeeds", async || {
            store.release(&claim).await.is_ok()
        })
        .await;
        eventually("the lock is free", async || {
            matches!(store.inspect(&claim.key).await, Ok(None))
        })
        .await;
        // The key must not reappear.
        sleep(ms(500)).await;
        assert_eq!(store.inspect(&claim.key).await.unwrap(), None);
    }
}

/// Each new member has a different address, which the store has to discover.
#[tokio::test]
async fn lock_survives_replacing_all_members() {
    let mut cluster = EtcdCluster::three();
    let (holder, waiter) = (client(&cluster).await, client(&cluster).await);
    let guard = holder.lock("l").ttl(ms(60_000)).acquire().await.unwrap();
    let waiting = tokio::spawn(async move { waiter.lock("l").wait(ms(120_000)).acquire().await });
    queued(&**holder.store(), "l", 1).await;
    for member in 0..3 {
        cluster.replace(member).await;
        eventually("the lock is renewed", async || {
            guard.renew(ms(60_000)).await.is_ok() && holder.inspect("l").await.is_ok()
        })
        .await;
        // Let the store refresh its member list.
        sleep(ms(2000)).await;
    }
    assert!(guard.is_held());
    guard.release().await.unwrap();
    let next = timeout(PATIENCE, waiting).await.unwrap().unwrap().unwrap();
    assert!(next.is_held());
}

#[tokio::test]
async fn capabilities_warn_about_versions_with_lease_bugs() {
    let cluster = EtcdCluster::one();
    let mut admin = cluster.admin().await;
    let version = admin.status().await.unwrap().version().to_owned();
    let capabilities = store(&cluster).await.capabilities();
    let warnings = capabilities.warnings.join("\n");
    // All 3.4 and 3.5 releases are affected.
    let mut parts = version.split('.').map(|part| part.parse::<u32>().unwrap());
    let (major, minor, patch) = (parts.next(), parts.next().unwrap(), parts.next().unwrap());
    let faulty = (minor, patch) < (6, 9);
    assert_eq!(major, Some(3));
    assert_eq!(warnings.contains(&version), faulty, "{version}: {warnings}");
}

/// Independently started servers form separate clusters, so two processes could hold the same lock.
#[tokio::test]
async fn connect_rejects_members_of_different_clusters() {
    let (one, mut two) = (EtcdCluster::one(), EtcdCluster::one());
    let url = format!("{},{}", one.url(), two.address(0));
    let end = Instant::now() + PATIENCE;
    let mut refused = 0;
    while refused < 4 {
        assert!(Instant::now() < end, "refused only {refused} times");
        // `connect` cannot detect the mismatch if a member replies late.
        let Err(error) = EtcdLock::connect(&url).await else {
            continue;
        };
        refused += 1;
        assert!(!error.is_retryable(), "{error}");
        let addresses = [one.address(0), two.address(0)];
        let names_both = addresses.iter().all(|it| error.to_string().contains(it));
        assert!(names_both, "{error}");
    }
    // A foreign member that starts later is not used, even if no other member responds.
    two.kill(0);
    let store = short_timeout_store(&url).await;
    two.restart(0);
    one.pause(0);
    let claim = claim("l");
    let error = store.try_acquire(&claim).await.unwrap_err();
    assert!(error.is_transient(), "{error}");
    one.resume(0);
    eventually_granted(&store, &claim).await;
    assert_eq!(key_count(&two).await, 0);
}

/// The driver reconnects silently, and the address may belong to another cluster by then.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn requests_fail_if_address_moves_to_another_cluster() {
    let (own, other) = (EtcdCluster::one(), EtcdCluster::one());
    for request in ["acquire", "renew", "release"] {
        let (moved, stays) = (proxy(&own, 0).await, proxy(&own, 0).await);
        let store = open(&format!("{},{}", proxy_url(&moved), stays.address())).await;
        let held = claim(request);
        granted(&store, &held).await;

        for proxy in [&moved, &stays] {
            proxy.faults().refuse(true);
            proxy.close_all();
            eventually("the connections are closed", async || proxy.open() == 0).await;
        }
        moved.retarget(other.address(0));
        moved.faults().heal();
        let error = match request {
            "acquire" => store.try_acquire(&claim(request)).await.unwrap_err(),
            "renew" => store.renew(&held).await.unwrap_err(),
            _ => store.release(&held).await.unwrap_err(),
        };
        assert!(error.is_transient(), "{request}: {error}");

        stays.faults().heal();
        let released = store.release(&held).await.unwrap();
        assert_eq!(released, Release::Released { holds: 0 }, "{request}");
    }
    assert_eq!(key_count(&other).await, 0);
}

/// A learner rejects all lock requests.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn learner_is_skipped() {
    let mut cluster = EtcdCluster::three();
    cluster.add_learner().await;
    // Each store starts at a random member.
    for _ in 0..6 {
        let store = open(&cluster.url()).await;
        let claim = claim("l");
        granted(&store, &claim).await;
        store.release(&claim).await.unwrap();
    }
    let store = open(&cluster.url()).await;
    cluster.pause(0);
    for _ in 0..4 {
        let claim = claim("l");
        eventually_granted(&store, &claim).await;
        store.release(&claim).await.unwrap();
    }
}
