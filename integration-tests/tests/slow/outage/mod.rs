//! Clients whose store is temporarily unreachable.

mod calls;
mod connections;
mod election;
mod reconnect_rate;
mod restart;
mod slow_store;

use std::time::Duration;

use integration_tests::{
    claims::{PATIENCE, eventually, ms, queued},
    deployment::{Deployment, Network},
    outages, test_deployments,
};
use lock_core::{Error, LockClient, Outcome, RunError};
use tokio::time::sleep;

test_deployments! {
    clients_survive_network_faults, except Sqlite: "it has no network",
        except MysqlPair: "replication does not affect this test";
    run_reports_loss_despite_dead_idle_connection, except Sqlite: "it has no network",
        except MysqlPair: "replication does not affect this test";
    dead_connection_is_replaced_despite_short_operation_timeout, except Sqlite: "it has no network",
        except MysqlPair: "replication does not affect this test";
    waiters_that_time_out_during_outage_leave_queue, except Sqlite: "it has no network",
        except MysqlPair: "replication does not affect this test";
    client_replaces_each_silently_dropped_connection, except Sqlite: "it has no network";
    slow_connection_is_not_replaced, except Sqlite: "it has no network";
    run_once_outlasts_refused_connections, except Sqlite: "it has no network",
        except Sentinel | Cluster | Redlock | Pair | MysqlPair | Etcd3: "one deployment of each store is enough";
    reconnects_are_rate_limited, except Sqlite: "it has no network",
        except Sentinel | Cluster | Redlock | Pair | MysqlPair | Etcd3: "one deployment of each store is enough";
    connect_and_reconnect_tolerate_slow_dns, except Sqlite: "it has no network",
        except Zookeeper: "its driver prevents that; see docs/stores/zookeeper.md";
    connect_skips_unresponsive_address, except Sqlite: "it has no network",
        except Zookeeper: "its driver prevents that; see docs/stores/zookeeper.md";
    #[ignore = "slow"]
    leader_election_survives_network_faults, except Sqlite: "it has no network",
        except Sentinel | Cluster | Redlock | Pair | MysqlPair | Etcd3: "one deployment of each store is enough";
}

#[tokio::main(worker_threads = 2)]
async fn client_replaces_each_silently_dropped_connection(deployment: Deployment) {
    connections::check_silent_drops(deployment).await;
}

#[tokio::main(worker_threads = 2)]
async fn slow_connection_is_not_replaced(deployment: Deployment) {
    connections::check_slow_link(deployment).await;
}

#[tokio::main(worker_threads = 2)]
async fn connect_and_reconnect_tolerate_slow_dns(deployment: Deployment) {
    connections::check_slow_dns(deployment).await;
}

#[tokio::main(worker_threads = 2)]
async fn connect_skips_unresponsive_address(deployment: Deployment) {
    connections::check_unresponsive_address(deployment).await;
}

#[tokio::main(worker_threads = 2)]
async fn reconnects_are_rate_limited(deployment: Deployment) {
    reconnect_rate::check_reconnect_rate(deployment).await;
}

fn leader_election_survives_network_faults(deployment: Deployment) {
    election::run_scenarios(deployment);
}

#[tokio::main(worker_threads = 2)]
async fn clients_survive_network_faults(deployment: Deployment) {
    outages::run_scenarios(&deployment.shared()).await;
}

/// The connection is closed or silently dropped during the work, and another owner has the lock meanwhile.
#[tokio::main(worker_threads = 2)]
async fn run_reports_loss_despite_dead_idle_connection(deployment: Deployment) {
    let servers = deployment.shared();
    let operator = distlock::connect(&servers.url()).await.unwrap();
    let case = async |key: &str, end_connections: fn(&Network)| {
        let network = Network::to(&servers).await;
        let store = distlock::open(network.url()).await.unwrap();
        let client = LockClient::builder(store).operation_timeout(PATIENCE);
        let lock = client.build().unwrap().lock(key).manual_renewal();
        let done = lock.ttl(PATIENCE).run(async |_| {
            end_connections(&network);
            assert!(operator.force_release(key, None).await.unwrap());
            operator.lock(key).with(async |_| ()).await.unwrap();
            // A store checks its connection before a release after 1 s, and ZooKeeper's driver by itself after 1.5 s.
            sleep(ms(2000)).await;
        });
        let done = done.await;
        assert!(
            matches!(done, Err(RunError::Lost { .. })),
            "{key}: {done:?}"
        );
    };
    tokio::join!(
        case("closed", Network::close_all),
        case("dropped", Network::forget_all)
    );
}

#[tokio::main(worker_threads = 2)]
async fn run_once_outlasts_refused_connections(deployment: Deployment) {
    let servers = deployment.shared();
    let network = Network::to(&servers).await;
    let store = distlock::open(network.url()).await.unwrap();
    let client = LockClient::builder(store).operation_timeout(PATIENCE);
    let client = client.build().unwrap();
    network.faults().refuse(true);
    network.reset_all();
    let outage = async {
        for _ in 0..2 {
            client.try_acquire("refused/other").await.unwrap_err();
        }
        network.faults().heal();
    };
    let (done, ()) = tokio::join!(client.lock("refused/job").run_once(async |_| ()), outage);
    assert_eq!(done.unwrap(), Outcome::Done(()));
}

/// The client cancels every request before any timeout of the store has elapsed.
#[tokio::main(worker_threads = 2)]
async fn dead_connection_is_replaced_despite_short_operation_timeout(deployment: Deployment) {
    let servers = deployment.shared();
    let network = Network::to(&servers).await;
    let store = distlock::open(network.url()).await.unwrap();
    let client = LockClient::builder(store).operation_timeout(ms(250));
    let client = client.build().unwrap();
    let mut names = (0..).map(|number| format!("l{number}"));
    let mut locks = async || {
        let lock = client.lock(names.next().unwrap()).wait(Duration::ZERO);
        lock.run(async |_| ()).await.is_ok()
    };
    eventually("a lock is granted", &mut locks).await;
    network.forget_all();
    eventually("a lock is granted again", &mut locks).await;
}

/// Otherwise, each abandoned entry would block the queue for as long as its process has other waiters.
#[tokio::main(worker_threads = 2)]
async fn waiters_that_time_out_during_outage_leave_queue(deployment: Deployment) {
    let servers = deployment.shared();
    let direct = distlock::connect(&servers.url()).await.unwrap();
    let held = direct.lock("l").await.unwrap();
    let network = Network::to(&servers).await;
    let store = distlock::open(network.url()).await.unwrap();
    let proxied = LockClient::builder(store).operation_timeout(ms(500));
    let proxied = proxied.ttl(Duration::from_secs(2)).build().unwrap();
    let wait = |limit| {
        let proxied = proxied.clone();
        tokio::spawn(async move { proxied.lock("l").wait(limit).acquire().await })
    };
    let patient = wait(Duration::from_secs(60));
    let others = [(); 3].map(|()| wait(Duration::from_secs(4)));
    queued(&**direct.store(), "l", 4).await;

    network.faults().refuse(true);
    network.reset_all();
    for other in others {
        let answer = other.await.unwrap();
        assert!(
            matches!(answer, Err(Error::Timeout { .. } | Error::Store { .. })),
            "{answer:?}"
        );
    }
    // Longer than their leases would have lasted.
    sleep(Duration::from_secs(3)).await;
    network.faults().heal();
    eventually("only one waiter is left", async || {
        let info = direct.inspect("l").await.unwrap();
        info.is_some_and(|info| info.waiters.len() == 1)
    })
    .await;
    held.release().await.unwrap();
    drop(patient.await.unwrap().unwrap());
}
