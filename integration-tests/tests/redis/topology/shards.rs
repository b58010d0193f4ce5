//! Redis Cluster with several shards.

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering},
};

use integration_tests::{
    proxy::Proxy,
    servers::{cluster::RedisCluster, redis::RedisServer},
};
use lock_core::{DistributedLock, LockClient, Mode, Page, Release, Renewal, Severity};
use lock_redis::RedisLock;
use tokio::time::{sleep, timeout};

use crate::support::*;

lock_core::conformance_tests!(Fixture::new(RedisCluster::shared(), RedisCluster::url));

async fn client_of(cluster: &RedisCluster) -> LockClient {
    client_at(&cluster.url()).await.build().unwrap()
}

/// Three clients contend for the lock.
#[tokio::test(flavor = "multi_thread")]
async fn lock_stays_exclusive_during_slot_migrations() {
    let cluster = Arc::new(RedisCluster::start());
    let (home, slot) = cluster.locate("l");
    let other = (home + 1) % 3;
    let is_over = Arc::new(AtomicBool::new(false));
    let is_held = Arc::new(AtomicBool::new(false));
    let mut working = Vec::new();
    for _ in 0..3 {
        let client = client_at(&cluster.url())
            .await
            .ttl(ms(3000))
            .build()
            .unwrap();
        let (is_over, is_held) = (is_over.clone(), is_held.clone());
        working.push(tokio::spawn(async move {
            let mut tokens = Vec::new();
            while !is_over.load(Ordering::SeqCst) {
                let guard = client.lock("l").wait(PATIENCE).acquire().await.unwrap();
                assert!(!is_held.swap(true, Ordering::SeqCst), "two holders");
                sleep(ms(100)).await;
                assert!(guard.is_held());
                is_held.store(false, Ordering::SeqCst);
                tokens.push(guard.token());
                let _ = guard.release().await;
            }
            tokens
        }));
    }
    for _ in 0..4 {
        for (from, to) in [(home, other), (other, home)] {
            let (cluster, slot) = (cluster.clone(), slot.clone());
            let moving = tokio::task::spawn_blocking(move || {
                cluster.begin_move(&slot, from, to);
                // Leave the lock's keys split between the two nodes.
                cluster.move_keys(&slot, from, to, 1);
                std::thread::sleep(ms(300));
                cluster.end_move(&slot, from, to);
            });
            moving.await.unwrap();
            sleep(ms(200)).await;
        }
    }
    is_over.store(true, Ordering::SeqCst);
    let mut grants = 0;
    for task in working {
        let tokens = task.await.unwrap();
        assert!(tokens.is_sorted());
        grants += tokens.len();
    }
    assert!(grants > 3, "{grants}");
}

/// Other operations complete by the end of the migration.
#[tokio::test]
async fn renew_works_during_slot_migration() {
    let cluster = RedisCluster::start();
    let (from, slot) = cluster.locate("l");
    let to = (from + 1) % 3;
    let store = Arc::new(open(&cluster.url()).await);
    let (held, next) = (claim("l"), queuing("l"));
    granted(&*store, &held).await;
    busy(&*store, &next).await;
    cluster.begin_move(&slot, from, to);
    for _ in 0..5 {
        let _ = store.renew(&held).await.unwrap();
        cluster.move_keys(&slot, from, to, 1);
    }
    let _ = store.renew(&held).await.unwrap();
    let released = tokio::spawn({
        let (store, held) = (store.clone(), held.clone());
        async move { store.release(&held).await }
    });
    cluster.end_move(&slot, from, to);
    let released = released.await.unwrap().unwrap();
    assert_eq!(released, Release::Released { holds: 0 });
    granted(&*store, &next).await;
}

#[tokio::test]
async fn holder_and_waiter_follow_moved_slot() {
    let cluster = RedisCluster::start();
    let (from, slot) = cluster.locate("l");
    let holder = client_of(&cluster).await;
    let guard = holder.lock("l").ttl(ms(600_000)).acquire().await.unwrap();
    let waiter = client_of(&cluster).await;
    let waiting = tokio::spawn(async move { waiter.lock("l").wait(PATIENCE).acquire().await });
    queued(&**holder.store(), "l", 1).await;
    cluster.move_slot(&slot, from, (from + 1) % 3);
    guard.release().await.unwrap();
    let next = timeout(ms(5000), waiting).await.unwrap().unwrap().unwrap();
    next.release().await.unwrap();
}

#[tokio::test]
async fn holders_and_waiters_survive_node_crash() {
    let mut cluster = RedisCluster::auto_failover();
    let (home, _) = cluster.locate("l");
    let holder = client_of(&cluster).await;
    let guard = holder.lock("l").ttl(ms(20_000)).acquire().await.unwrap();
    let waiter = client_of(&cluster).await;
    let waiting = tokio::spawn(async move { waiter.lock("l").wait(PATIENCE).acquire().await });
    queued(&**holder.store(), "l", 1).await;
    eventually("the waiter is replicated", async || {
        cluster.replicas[home].keys("distlock:{l}:queue").len() == 1
    })
    .await;
    let store = holder.store().clone();
    let changed = tokio::spawn(async move { store.server_changed().await });
    cluster.masters[home].kill();
    eventually("the lock is renewed on the new master", async || {
        guard.renew(ms(20_000)).await.is_ok()
    })
    .await;
    timeout(PATIENCE, changed)
        .await
        .expect("`server_changed` completes")
        .unwrap();
    let token = guard.token();
    guard.release().await.unwrap();
    let next = waiting.await.unwrap().unwrap();
    assert!(next.token() > token);
    next.release().await.unwrap();
}

/// The old master keeps running, and redirects to the new one.
#[tokio::test]
async fn first_request_after_planned_failover_succeeds() {
    let cluster = RedisCluster::with_replicas();
    let (home, _) = cluster.locate("l");
    let store = open(&cluster.url()).await;
    let held = claim("l");
    granted(&store, &held).await;
    cluster.fail_over(home);
    assert_eq!(
        store.release(&held).await.unwrap(),
        Release::Released { holds: 0 }
    );
}

#[tokio::test]
async fn list_covers_all_nodes() {
    let cluster = RedisCluster::start();
    let store = open(&cluster.url()).await;
    let names: Vec<_> = (10..50).map(|n| format!("l {n}")).collect();
    for name in &names {
        granted(&store, &claim(name)).await;
    }
    // Move one lock, which makes the store's slot map stale.
    let (from, slot) = cluster.locate(&names[0]);
    cluster.move_slot(&slot, from, (from + 1) % 3);
    for limit in [7, 1000] {
        let (mut found, mut cursor) = (Vec::new(), None);
        loop {
            let page = store.list("l ", Page { limit, cursor }).await.unwrap();
            found.extend(page.locks.into_iter().map(|lock| lock.key.to_string()));
            cursor = page.next;
            if cursor.is_none() {
                break;
            }
        }
        found.sort();
        found.dedup();
        assert_eq!(found, names, "in pages of {limit}");
    }
    let page = Page {
        limit: 10,
        cursor: Some("17".to_owned()),
    };
    let error = store.list("l", page).await.unwrap_err();
    assert!(error.to_string().contains("cursor"), "{error}");
}

#[tokio::test]
async fn examine_and_acquire_report_unassigned_slot() {
    let cluster = RedisCluster::start();
    let store = open(&cluster.url()).await;
    let found = async || {
        let findings = store.examine().await.unwrap();
        let about = findings
            .into_iter()
            .filter(|found| found.subject == "cluster");
        about.collect::<Vec<_>>()
    };
    let all = found().await;
    assert_eq!(all.len(), 1, "{all:?}");
    assert_eq!(all[0].severity, Severity::Ok);
    let (_, slot) = cluster.locate("l");
    for master in &cluster.masters {
        master.command(&["CLUSTER", "DELSLOTS", &slot]);
    }
    let missing = found().await;
    assert!(missing[0].what.contains("without a node: 1"), "{missing:?}");
    let error = store.try_acquire(&claim("l")).await.unwrap_err();
    assert!(
        error.is_transient() && error.to_string().contains(&slot),
        "{error}"
    );
}

#[tokio::test]
async fn connect_rejects_standalone_server_in_cluster_url() {
    let server = RedisServer::start();
    let url = format!("redis-cluster://{}", server.address());
    let error = RedisLock::connect(&url).await.unwrap_err().to_string();
    assert!(error.contains("redis://"), "{error}");
}

/// Each of two clusters would grant the same lock.
#[tokio::test]
async fn connect_rejects_nodes_of_different_clusters() {
    let (one, two) = (RedisCluster::shared(), RedisCluster::start());
    let addresses = [&one.masters, &two.masters].map(|masters| masters[0].address());
    let url = format!("redis-cluster://{}", addresses.join(","));
    eventually("`connect` fails", async || {
        // `connect` cannot detect the mismatch if a node replies late.
        let Err(error) = RedisLock::connect(&url).await else {
            return false;
        };
        assert!(!error.is_retryable(), "{error}");
        assert!(
            addresses.iter().all(|it| error.to_string().contains(it)),
            "{error}"
        );
        true
    })
    .await;
}

/// The migration stops after each key, as an interrupted reshard may.
#[tokio::test]
async fn shared_locks_work_during_slot_migration() {
    let cluster = RedisCluster::start();
    let store = open(&cluster.url()).await;
    let (from, slot) = cluster.locate("l");
    let to = (from + 1) % 3;
    let readers = [(); 2].map(|()| with_ttl(claim("l"), 60_000).with_mode(Mode::READ));
    for reader in &readers {
        let _ = store.try_acquire(reader).await.unwrap();
    }
    let key = &readers[0].key;
    store.request_release(key, None, "please").await.unwrap();
    let expected = store.renew_all(&readers).await.remove(0).unwrap();
    let longer = readers.clone().map(|reader| with_ttl(reader, 600_000));
    cluster.begin_move(&slot, from, to);
    for _ in 0..5 {
        assert_eq!(store.renew_all(&readers).await.remove(0).unwrap(), expected);
        assert_eq!(
            store.list("", Page::default()).await.unwrap().locks.len(),
            1
        );
        cluster.move_keys(&slot, from, to, 1);
    }
    let findings = store.examine().await.unwrap();
    let migration = findings.iter().find(|it| it.subject == "migration");
    assert_eq!(migration.unwrap().severity, Severity::Warning);

    let _ = store.renew_all(&longer[..1]).await.remove(0).unwrap();
    let released = store.release(&readers[1]).await.unwrap();
    assert_eq!(released, Release::Released { holds: 0 });
    cluster.end_move(&slot, from, to);
    let members = store.inspect_group(key).await.unwrap().members;
    assert!(
        members.len() == 1 && members[0].remaining > ms(60_000),
        "{members:?}"
    );
    let renewals = store.renew_all(&readers).await;
    assert!(matches!(
        renewals[..],
        [
            Ok(Renewal::Renewed { grant: Some(_), .. }),
            Ok(Renewal::Gone { .. })
        ]
    ));

    let (writer, (from, slot)) = (claim("m"), cluster.locate("m"));
    granted(&store, &writer).await;
    cluster.begin_move(&slot, from, (from + 1) % 3);
    let released = store.release(&writer).await.unwrap();
    assert_eq!(released, Release::Released { holds: 0 });
    assert_eq!(holder(&store, "m").await, None);
}

/// `redis-cli --cluster del-node` leaves such a node behind.
#[tokio::test]
async fn node_removed_from_cluster_is_ignored() {
    let (cluster, removed) = (RedisCluster::shared(), RedisServer::cluster_node());
    removed.command(&["CLUSTER", "SET-CONFIG-EPOCH", "99"]);
    let url = format!(
        "redis-cluster://{},{}",
        removed.address(),
        cluster.masters[0].address()
    );
    let store = open(&url).await;
    // `list` refreshes the slot map.
    store.list("removed node", Page::default()).await.unwrap();
    granted(&store, &claim("removed node")).await;
}

/// The node keeps its ID and data, and the address in the URL stays valid.
#[tokio::test]
async fn follows_changed_cluster_announce_port() {
    let node = RedisServer::cluster_node();
    if !node.has_version(7, "a cluster-announce-port that takes effect at run time") {
        return;
    }
    node.add_slots(0..=16383);
    let mut proxies = Vec::new();
    for _ in 0..2 {
        proxies.push(Proxy::start(node.address()).await.unwrap());
    }
    let announce = |proxy: &Proxy| {
        let port = proxy.port().to_string();
        assert_eq!(
            node.command(&["CONFIG", "SET", "cluster-announce-port", &port]),
            "OK"
        );
    };
    announce(&proxies[0]);
    eventually("the cluster is up", async || {
        node.command(&["CLUSTER", "INFO"]).contains("state:ok")
    })
    .await;
    let store = open(&format!("redis-cluster://{}", node.address())).await;
    let held = with_ttl(claim("l"), 600_000);
    granted(&store, &held).await;
    announce(&proxies[1]);
    proxies[0].faults().refuse(true);
    proxies[0].reset_all();
    eventually("the lock is renewed", async || {
        matches!(store.renew(&held).await, Ok(Renewal::Renewed { .. }))
    })
    .await;
    assert!(proxies[0].opened() > 0 && proxies[1].opened() > 0);
}

#[tokio::test]
async fn paused_shard_does_not_block_renewals_on_other_shards() {
    let cluster = RedisCluster::start();
    let builder = RedisLock::builder(&cluster.url()).unwrap();
    let store = builder
        .operation_timeout(ms(3_600_000))
        .connect()
        .await
        .unwrap();
    // These keys hash to different shards.
    let claims = ["a", "b"].map(|name| with_ttl(claim(name), 10_000));
    for claim in &claims {
        granted(&store, claim).await;
    }
    cluster.masters[cluster.locate("a").0].pause();
    let renewals = timeout(PATIENCE, store.renew_all(&claims)).await.unwrap();
    assert!(matches!(renewals[..], [Err(_), Ok(_)]), "{renewals:?}");
}

#[tokio::test]
async fn release_after_slot_migration_reserves_lock_for_first_waiter() {
    let cluster = RedisCluster::start();
    let (home, slot) = cluster.locate("l");
    let (store, other) = (open(&cluster.url()).await, open(&cluster.url()).await);
    let (holder, waiter) = (claim("l"), queuing("l"));
    granted(&store, &holder).await;
    // The wait keeps the subscription on the old node open.
    let refusal = busy(&other, &waiter).await;
    let waiting = other.wait(&waiter, &refusal);
    cluster.move_slot(&slot, home, (home + 1) % 3);
    store.release(&holder).await.unwrap();
    busy(&store, &claim("l")).await;
    timeout(PATIENCE, waiting).await.expect("a notification");
    granted(&other, &waiter).await;
}
