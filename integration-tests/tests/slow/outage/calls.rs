//! The results of individual calls during and after an outage.

use std::{sync::Arc, time::Duration};

use futures_util::future::join_all;
use integration_tests::{
    claims::{PATIENCE, claim, connected, eventually, free, granted, holder, ms, queued},
    deployment::{Deployment, Network},
    outages,
    proxy::Proxy,
    test_deployments,
};
use lock_core::{Attempt, DistributedLock, Error, Page, Release, Renewal};
use tokio::{
    runtime::Runtime,
    time::{sleep, timeout},
};

test_deployments! {
    calls_time_out_with_transient_error_in_blackhole, except Sqlite: "it has no network";
    late_reply_is_not_matched_to_next_request, except Sqlite: "it has no network";
    failed_release_is_retried_in_background, except Sqlite: "it has no network";
    dead_idle_connection_is_replaced_before_use, except Sqlite: "it has no network";
    resent_release_is_not_reported_as_lost, except Sqlite: "it has no network",
        except Sentinel | Cluster | Redlock | Pair | MysqlPair | Etcd3: "one deployment of each store is enough";
    operations_replace_silently_dropped_connections, except Sqlite: "it has no network",
        except Etcd3: "the test gives one member several addresses",
        except Redis | Sentinel | Cluster | Redlock | Postgres | Pair | Mysql | MysqlPair:
            "`dead_idle_connection_is_replaced_before_use` covers their check of idle connections";
    client_works_after_its_runtime_shuts_down;
}

async fn short_timeout_store(network: &Network) -> Arc<dyn DistributedLock> {
    connected(async || outages::open(network.url(), ms(1500)).await).await
}

#[tokio::main(flavor = "current_thread")]
async fn calls_time_out_with_transient_error_in_blackhole(deployment: Deployment) {
    let servers = deployment.shared();
    let network = Network::to(&servers).await;
    let store = short_timeout_store(&network).await;
    let (held, other) = (claim("hang/held"), claim("hang/other"));
    granted(&*store, &held).await;
    network.faults().blackhole(true);
    let calls = async {
        let (acquire, renew, release, inspect, list, connect) = tokio::join!(
            store.try_acquire(&other),
            store.renew(&held),
            store.release(&held),
            store.inspect(&held.key),
            store.list("hang/", Page::default()),
            outages::open(network.url(), ms(1500)),
        );
        [
            acquire.unwrap_err(),
            renew.unwrap_err(),
            release.unwrap_err(),
            inspect.unwrap_err(),
            list.unwrap_err(),
            connect.unwrap_err().store_error().unwrap().clone(),
        ]
    };
    for error in timeout(PATIENCE, calls).await.expect("no call hangs") {
        assert!(error.is_transient(), "{error}");
    }
    network.faults().heal();
    let next = claim("hang/next");
    eventually("a lock is granted again", async || {
        matches!(store.try_acquire(&next).await, Ok(Attempt::Granted(_)))
    })
    .await;
}

#[tokio::main(flavor = "current_thread")]
async fn late_reply_is_not_matched_to_next_request(deployment: Deployment) {
    let servers = deployment.shared();
    let network = Network::to(&servers).await;
    let store = short_timeout_store(&network).await;
    granted(&*store, &claim("late/taken")).await;
    network.faults().hold_replies(true);
    let unanswered = claim("late/unanswered");
    let error = store.try_acquire(&unanswered).await.unwrap_err();
    assert!(error.is_transient(), "{error}");
    network.faults().heal();
    let rival = claim("late/taken");
    eventually("the store answers again", async || {
        let answer = store.try_acquire(&rival).await;
        assert!(!matches!(answer, Ok(Attempt::Granted(_))), "{answer:?}");
        answer.is_ok()
    })
    .await;
    assert_eq!(store.inspect(&claim("late/free").key).await.unwrap(), None);
    store.release(&unanswered).await.unwrap();
    free(&*store, "late/unanswered").await;
}

/// The lease would outlast the test, so only a retry can free the lock.
#[tokio::main(flavor = "current_thread")]
async fn failed_release_is_retried_in_background(deployment: Deployment) {
    let servers = deployment.shared();
    let network = Network::to(&servers).await;
    let client = distlock::connect(network.url()).await.unwrap();
    let ttl = client
        .capabilities()
        .max_ttl
        .as_duration()
        .min(10 * PATIENCE);
    let guard = client.lock("failed").ttl(ttl).await.unwrap();
    network.faults().refuse(true);
    network.reset_all();
    let error = guard.release().await.unwrap_err();
    assert!(
        matches!(error, Error::Store { .. }) && error.is_retryable(),
        "{error}"
    );
    let error = client.inspect("failed").await.unwrap_err().to_string();
    assert!(error.starts_with("cannot inspect lock failed"), "{error}");
    network.faults().heal();
    free(&**client.store(), "failed").await;
}

/// A firewall silently drops the connections, first before a release and then before an acquire.
#[tokio::main(flavor = "current_thread")]
async fn dead_idle_connection_is_replaced_before_use(deployment: Deployment) {
    let servers = deployment.shared();
    let network = Network::to(&servers).await;
    let store = distlock::open(network.url()).await.unwrap();
    let held = claim("idle");
    granted(&*store, &held).await;
    network.forget_all();
    sleep(Duration::from_secs(2)).await;
    let released = store.release(&held).await.unwrap();
    assert_eq!(released, Release::Released { holds: 0 });
    network.forget_all();
    sleep(Duration::from_secs(6)).await;
    granted(&*store, &claim("idle")).await;
}

/// The server applies a release, and the connection breaks in place of the reply.
#[tokio::main(flavor = "current_thread")]
async fn resent_release_is_not_reported_as_lost(deployment: Deployment) {
    let servers = deployment.shared();
    let network = Network::to(&servers).await;
    let client = distlock::connect(network.url()).await.unwrap();
    client.lock("resent").with(async |_| ()).await.unwrap();
    // These stores cannot distinguish an applied release from an expired lease.
    let must_fail = matches!(deployment, Deployment::Redis | Deployment::Postgres);
    // The fault may hit a background request instead.
    eventually("the reply to a release is lost", async || {
        let guard = client.acquire("resent").await.unwrap();
        let cuts = network.faults().cuts();
        network.faults().lose_reply(1);
        let released = guard.release().await;
        network.faults().heal();
        match released {
            Ok(()) => !must_fail && network.faults().cuts() > cuts,
            Err(Error::Store { source, .. }) => {
                assert!(source.is_transient(), "{source}");
                !must_fail || source.to_string().contains("may have been applied")
            }
            Err(error) => panic!("{error:?}"),
        }
    })
    .await;
    free(&*distlock::open(&servers.url()).await.unwrap(), "resent").await;
}

/// The connections were just in use, so no idle check runs, and the operation itself must detect the failure.
#[tokio::main(flavor = "current_thread")]
async fn operations_replace_silently_dropped_connections(deployment: Deployment) {
    let servers = deployment.shared();
    let check = async |members: usize, operation: &str| {
        let proxies = (0..members).map(|_| Proxy::start(servers.addresses().remove(0)));
        let proxies: Vec<_> = join_all(proxies).await.into_iter().flatten().collect();
        let addresses: Vec<_> = proxies.iter().map(|it| it.address().to_string()).collect();
        let url = servers.url_at(&addresses);
        let store = outages::open(&url, ms(10_000)).await.unwrap();
        let key = format!("firewall/{operation}{members}");
        let held = claim(&key);
        granted(&*store, &held).await;
        proxies.iter().for_each(Proxy::forget_all);
        match operation {
            "acquire" => drop(granted(&*store, &claim(&format!("{key}/other"))).await),
            "renew" => assert!(matches!(
                store.renew(&held).await,
                Ok(Renewal::Renewed { .. })
            )),
            "release" => assert_eq!(
                store.release(&held).await.unwrap(),
                Release::Released { holds: 0 }
            ),
            "inspect" => assert_eq!(holder(&*store, &key).await, Some(held.owner)),
            _ => assert!(store.force_release(&held.key, None).await.unwrap()),
        }
    };
    let operations = ["acquire", "renew", "release", "inspect"];
    let mut cases = Vec::from(operations.map(|operation| check(1, operation)));
    if deployment == Deployment::Etcd {
        cases.extend(operations.map(|operation| check(5, operation)));
    } else {
        cases.push(check(1, "force"));
    }
    join_all(cases).await;
}

fn client_works_after_its_runtime_shuts_down(deployment: Deployment) {
    let servers = deployment.shared();
    let first = Runtime::new().unwrap();
    let client = first.block_on(distlock::connect(&servers.url())).unwrap();
    let guard = first.block_on(client.acquire("runtime")).unwrap();
    first.shutdown_background();
    drop(guard);
    Runtime::new().unwrap().block_on(async {
        let guard = client.acquire("runtime").await.unwrap();
        let waiter = tokio::spawn(client.lock("runtime").acquire());
        queued(&**client.store(), "runtime", 1).await;
        guard.release().await.unwrap();
        drop(waiter.await.unwrap().unwrap());
    });
}
