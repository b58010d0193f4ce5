//! The number of requests, revisions and watches that many locks and waiters need.

use std::{sync::Arc, time::Duration};

use etcd_client::{PutOptions, Txn, TxnOp};
use futures_util::future::join_all;
use integration_tests::servers::etcd::EtcdCluster;
use lock_core::{Asker, Attempt, DistributedLock, LockClient, Page, Release, Renewal};
use lock_etcd::EtcdLock;
use tokio::time::{Instant, sleep};

use crate::support::*;

/// Clause 11: holding 1,000 locks with a TTL of 30 s costs keep-alives but does not advance the revision. 300 waiters
/// for one key share a few watches and send few requests.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn request_rate_is_bounded_with_many_holders_and_waiters() {
    const WAITERS: i64 = 300;
    let cluster = EtcdCluster::one();
    // A loaded machine needs long timeouts, including for the burst of releases at shutdown.
    let long_timeout_client = async || {
        let builder = EtcdLock::builder(&cluster.url()).unwrap();
        let store = builder.operation_timeout(PATIENCE).connect().await.unwrap();
        let client = LockClient::builder(Arc::new(store)).operation_timeout(2 * PATIENCE);
        client.build().unwrap()
    };
    let (holders, waiters) = (long_timeout_client().await, long_timeout_client().await);
    let hold = |n| holders.lock(format!("held {n}")).wait(PATIENCE).acquire();
    let held = join_all((0..1000).map(hold)).await;
    let held: Vec<_> = held.into_iter().map(Result::unwrap).collect();
    let busy = holders.acquire("busy").await.unwrap();
    let rate = async |time: Duration| {
        let (before, begin) = (requests(&cluster), Instant::now());
        sleep(time).await;
        (requests(&cluster) - before) as f64 / begin.elapsed().as_secs_f64()
    };

    let (revision_before, renewed) = (revision(&cluster).await, keep_alives(&cluster));
    let holding = rate(ms(12_000)).await; // longer than TTL / 3, so every lock is renewed
    assert!(keep_alives(&cluster) - renewed >= 1000);
    assert_eq!(revision(&cluster).await, revision_before);
    assert!(held.iter().all(|guard| guard.is_held()));
    assert!(holding <= 400.0, "{holding} requests per second");

    let waiting = (0..WAITERS).map(|_| {
        let waiters = waiters.clone();
        let wait = Duration::from_secs(300);
        tokio::spawn(async move { waiters.lock("busy").wait(wait).acquire().await })
    });
    let waiting: Vec<_> = waiting.collect();
    // Expect one key per holder and waiter.
    let end = Instant::now() + ms(120_000);
    while key_count(&cluster).await != 1000 + 1 + WAITERS {
        assert!(Instant::now() < end, "the waiters did not queue");
        sleep(ms(100)).await;
    }
    let revision_before = revision(&cluster).await;
    let both = rate(ms(12_000)).await;
    assert_eq!(revision(&cluster).await, revision_before);
    assert!(
        both - holding <= 210.0,
        "{} requests per second",
        both - holding
    );
    let watchers = cluster.metric(0, "etcd_debugging_mvcc_watcher_total", &[]);
    let streams = cluster.metric(0, "etcd_debugging_mvcc_watch_stream_total", &[]);
    println!(
        "1,000 held: {holding:.0} requests/s; {WAITERS} waiting: {:.0} more; {watchers} watchers on {streams} streams",
        both - holding
    );
    assert!(streams <= 6.0, "{streams} streams");
    for task in waiting {
        task.abort();
    }
    drop((held, busy));
    for client in [holders, waiters] {
        let left = client.shutdown().await;
        assert!(left.is_clean(), "{left:?}");
    }
    wait_for_no_leases(&cluster).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn handover_costs_at_most_six_requests() {
    let cluster = EtcdCluster::one();
    let client = client(&cluster).await;
    for tasks in [16_usize, 200] {
        let rounds = 300 / tasks + 1;
        let warm = client.acquire("l").await.unwrap();
        let all = (0..tasks).map(|_| {
            let client = client.clone();
            tokio::spawn(async move {
                for _ in 0..rounds {
                    let lock = client.lock("l").wait(Duration::from_secs(120));
                    lock.acquire().await.unwrap().release().await.unwrap();
                }
            })
        });
        let all: Vec<_> = all.collect();
        queued(&**client.store(), "l", tasks).await;
        let before = requests(&cluster);
        warm.release().await.unwrap();
        for task in all {
            task.await.unwrap();
        }
        let each = (requests(&cluster) - before) as f64 / (tasks * rounds) as f64;
        println!("{tasks} tasks: {each:.2} requests per handover");
        assert!(each <= 6.0, "{tasks} tasks: {each} requests per handover");
    }
}

#[tokio::test]
async fn uncontended_cycle_costs_two_transactions() {
    let cluster = EtcdCluster::one();
    let store = store(&cluster).await;
    let cycle = async || {
        let claim = queuing("l");
        granted(&*store, &claim).await;
        store.release(&claim).await.unwrap();
    };
    for _ in 0..10 {
        cycle().await;
    }
    eventually("the pool is full", async || {
        let before = requests(&cluster);
        sleep(ms(100)).await;
        requests(&cluster) == before
    })
    .await;
    let (requests_before, transactions) = (requests(&cluster), cluster.calls("Txn"));
    let moved = revision(&cluster).await;
    for _ in 0..20 {
        cycle().await;
    }
    assert_eq!(revision(&cluster).await - moved, 40);
    assert_eq!(cluster.calls("Txn") - transactions, 40);
    let all = requests(&cluster) - requests_before;
    // Allow two requests for reading the revision, plus keep-alives for pooled leases.
    assert!(all <= 40 + 2 + 10, "{all} requests");
}

/// Each caller in a batch gets its own result, even if some pooled leases were revoked or many callers want the same
/// lock.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_requests_are_batched_into_transactions() {
    const TASKS: usize = 64;
    let cluster = EtcdCluster::one();
    let store = store(&cluster).await;
    let all = async |round: usize| {
        let attempts = (0..TASKS).map(|n| {
            let store = store.clone();
            tokio::spawn(async move {
                let own = claim(&format!("l {n}"));
                let grant = granted(&*store, &own).await;
                let wanted = claim("wanted");
                let got = store.try_acquire(&wanted).await.unwrap();
                (own, grant, wanted, matches!(got, Attempt::Granted(_)))
            })
        });
        let attempts: Vec<_> = join_all(attempts).await.into_iter().flatten().collect();
        assert_eq!(attempts.len(), TASKS, "round {round}");
        assert_eq!(attempts.iter().filter(|got| got.3).count(), 1);
        for (own, grant, ..) in &attempts {
            let key = key_of(&cluster, own.owner).await;
            assert_eq!(key.create_revision() as u64, grant.token.as_u64());
        }
        let releases = attempts.into_iter().map(|(own, _, wanted, got_it)| {
            let store = store.clone();
            tokio::spawn(async move {
                let released = Release::Released { holds: 0 };
                assert_eq!(store.release(&own).await.unwrap(), released);
                if got_it {
                    assert_eq!(store.release(&wanted).await.unwrap(), released);
                }
            })
        });
        for released in join_all(releases).await {
            released.unwrap();
        }
        assert!(keys(&cluster).await.is_empty());
    };
    all(0).await;
    let before = cluster.calls("Txn");
    all(1).await;
    let sent = cluster.calls("Txn") - before;
    // Without batching, a task needs one transaction for its own lock, two for the contended lock and one per release.
    assert!(sent < 3 * TASKS as u64, "{sent} transactions");
    // Revoke half of the pooled leases without the store's knowledge.
    let mut admin = cluster.admin().await;
    for lease in leases(&cluster).await.into_iter().step_by(2) {
        admin.lease_revoke(lease).await.unwrap();
    }
    all(2).await;
}

#[tokio::test]
async fn waiters_do_not_poll() {
    let cluster = EtcdCluster::one();
    let client = client(&cluster).await;
    let guard = client.acquire("l").await.unwrap();
    let waiting: Vec<_> = (0..50)
        .map(|_| {
            let client = client.clone();
            tokio::spawn(async move { client.acquire("l").await.unwrap().release().await })
        })
        .collect();
    queued(&**client.store(), "l", 50).await;
    let before = requests(&cluster);
    sleep(ms(5000)).await;
    let rate = (requests(&cluster) - before) as f64 / 5.0;
    assert!(rate <= 50.0, "{rate} requests per second");
    guard.release().await.unwrap();
    for task in waiting {
        task.await.unwrap().unwrap();
    }
}

/// Each lease's TTL is queried only once.
#[tokio::test]
async fn repeated_list_uses_cached_lease_ttls() {
    let cluster = EtcdCluster::one();
    let (holder, viewer) = (client(&cluster).await, client(&cluster).await);
    let held = join_all((0..20).map(|n| holder.acquire(format!("l {n}")))).await;
    let remaining = async || {
        let page = viewer.list("l ", Page::default()).await.unwrap();
        let holders = page.locks.into_iter().map(|info| info.holder.unwrap());
        holders.map(|holder| holder.remaining).collect::<Vec<_>>()
    };
    let before = cluster.calls("LeaseTimeToLive");
    let first = remaining().await;
    let asked = cluster.calls("LeaseTimeToLive");
    let second = remaining().await;
    assert_eq!(cluster.calls("LeaseTimeToLive"), asked);
    assert_eq!(
        (asked - before, second),
        (20, vec![Duration::from_secs(30); 20])
    );
    assert!(first.iter().all(|left| *left <= Duration::from_secs(30)));
    drop(held);
}

/// The server does not report its limit, which may be below the store's initial batch size.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn batch_size_adapts_to_max_txn_ops() {
    let cluster = EtcdCluster::with(1, &["--max-txn-ops", "16"]);
    let client = client(&cluster).await;
    let locks = (0..200).map(|n| client.lock(format!("l {n}")).ttl(ms(9000)).wait(PATIENCE));
    let guards = join_all(locks.map(|lock| lock.acquire())).await;
    let guards: Vec<_> = guards.into_iter().map(Result::unwrap).collect();
    let (renewed, refused) = (keep_alives(&cluster), rejected_transactions(&cluster));
    eventually("all are renewed twice", async || {
        keep_alives(&cluster) - renewed >= 400
    })
    .await;
    assert!(guards.iter().all(|guard| guard.is_held()));
    // The first rejections reduce the batch size.
    let refused = rejected_transactions(&cluster) - refused;
    assert!(refused < 20, "{refused} transactions were rejected");
    assert!(client.shutdown().await.is_clean());
}

/// Only a rejected transaction indicates a limit.
#[tokio::test]
async fn outage_does_not_reduce_batch_size() {
    let cluster = EtcdCluster::one();
    let store = short_timeout_store(&cluster.url()).await;
    let claims: Vec<_> = (0..20).map(|n| claim(&format!("l {n}"))).collect();
    join_all(claims.iter().map(|claim| eventually_granted(&store, claim))).await;
    cluster.pause(0);
    assert!(store.renew_all(&claims).await.iter().all(Result::is_err));
    cluster.resume(0);
    eventually("all are renewed by one transaction", async || {
        let before = cluster.calls("Txn");
        let renewed = store.renew_all(&claims).await;
        renewed.iter().all(Result::is_ok) && cluster.calls("Txn") - before == 1
    })
    .await;
}

fn rejected_transactions(cluster: &EtcdCluster) -> u64 {
    cluster.metric(
        0,
        "grpc_server_handled_total",
        &["\"Txn\"", "InvalidArgument"],
    ) as u64
}

/// With long labels, the largest page exceeds the driver's default limit for the size of a reply.
#[tokio::test]
async fn list_supports_maximum_page_size() {
    let cluster = EtcdCluster::one();
    let store = store(&cluster).await;
    let mut held = claim("l");
    let label = "x".repeat(255);
    held.asker = std::sync::Arc::new(Asker::this_process(Some(&label)).unwrap());
    granted(&*store, &held).await;
    let kv = keys(&cluster).await.remove(0);
    let (key, value) = (kv.key_str().unwrap(), kv.value_str().unwrap());
    let options = PutOptions::new().with_lease(kv.lease());
    let mut admin = cluster.admin().await;
    for first in (0..10_000).step_by(100) {
        let copies = (first..first + 100).map(|n| {
            let copy = key.replace(":l/", &format!(":copy {n}/"));
            TxnOp::put(copy, value, Some(options.clone()))
        });
        let copies = Txn::new().and_then(copies.collect::<Vec<_>>());
        admin.txn(copies).await.unwrap();
    }
    let page = Page {
        limit: 10_000,
        cursor: None,
    };
    let page = store.list("copy", page).await.unwrap();
    assert_eq!(page.locks.len(), 10_000);
}

/// A follower forwards the keep-alives of a stream to the leader sequentially.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn renew_all_succeeds_through_follower_with_distant_leader() {
    let cluster = EtcdCluster::partitionable();
    let follower = cluster.url_of((cluster.leader() + 1) % 3);
    let long_timeout_client = EtcdLock::builder(&follower)
        .unwrap()
        .operation_timeout(ms(10_000));
    let store = long_timeout_client.connect().await.unwrap();
    let claims: Vec<_> = (0..200).map(|n| claim(&format!("l {n}"))).collect();
    join_all(claims.iter().map(|claim| granted(&store, claim))).await;
    cluster.delay(ms(30)); // sequential keep-alives would take 12 s
    let renewed = store.renew_all(&claims).await;
    let is_renewed = |answer: &_| matches!(answer, Ok(Renewal::Renewed { .. }));
    let lost = renewed.iter().find(|answer| !is_renewed(answer));
    assert!(lost.is_none(), "{lost:?}");
}

/// The requests share one transaction, possibly without a preceding read.
#[tokio::test]
async fn set_limit_applies_to_batched_acquires() {
    let cluster = EtcdCluster::one();
    let locks = distlock::connect(&cluster.url()).await.unwrap();
    for limit in [3, 5, 2] {
        locks.set_limit("l", Some(limit)).await.unwrap();
        let attempts = (0..12).map(|_| locks.semaphore("l", 10).try_acquire());
        let guards: Vec<_> = join_all(attempts).await.into_iter().flatten().collect();
        assert_eq!(guards.len(), limit as usize);
        for guard in guards {
            guard.release().await.unwrap();
        }
    }
}
