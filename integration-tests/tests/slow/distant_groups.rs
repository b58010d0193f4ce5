//! Shared locks with many members, over a high-latency network.

use std::time::Duration;

use distlock::{LockClient, LockGuard, Sharing};
use futures_util::future::{join_all, try_join_all};
use integration_tests::{
    deployment::{Deployment, Network},
    test_deployments,
};
use tokio::time::sleep;

const CLIENTS: usize = 30;
const MEMBERS: usize = 150;
const TTL: Duration = Duration::from_secs(6);
const ONE_WAY: Duration = Duration::from_millis(75);
const PATIENCE: Duration = Duration::from_secs(60);

test_deployments! {
    #[ignore = "slow"]
    members_renew_in_time_despite_latency,
        except Sqlite: "it has no network",
        except Sentinel | Cluster | Pair | MysqlPair | Etcd3: "it renews as a single server does";
    distant_member_renews_and_releases_beside_frequent_joins,
        except Mysql: "its release can starve; see docs/stores/mysql.md",
        except Sqlite: "it has no network",
        except Sentinel | Cluster | Pair | MysqlPair | Etcd3: "it renews as a single server does";
    slow_reader_does_not_overwrite_concurrent_renewal,
        except Sqlite: "it has no network",
        except Sentinel | Cluster | Pair | MysqlPair | Etcd3: "it renews as a single server does",
        except Redlock | Etcd | Zookeeper: "no request writes the leases of other members";
}

/// Each client holds five read locks, five permits and a mutex, while one more client keeps joining and leaving the
/// readers.
#[tokio::main(flavor = "multi_thread", worker_threads = 2)]
async fn members_renew_in_time_despite_latency(deployment: Deployment) {
    let servers = deployment.start();
    let network = Network::to(&servers).await;
    let mut clients = Vec::new();
    let mut guards = Vec::new();
    for n in 0..CLIENTS {
        let client = distlock::connect(network.url()).await.unwrap();
        guards.extend(hold(&client, n).await);
        clients.push(client);
        // The renewals of different clients are spread over their interval.
        sleep(TTL / 3 / CLIENTS as u32).await;
    }
    let visitor = distlock::connect(network.url()).await.unwrap();
    network.faults().delay_requests(ONE_WAY);
    network.faults().delay_replies(ONE_WAY);

    let visits = async {
        for _ in 0..5 {
            let read = visitor.read("readers").ttl(TTL).wait(PATIENCE);
            read.await.unwrap().release().await.unwrap();
        }
    };
    tokio::join!(visits, sleep(5 * TTL));
    let lost = guards.iter().filter(|guard| !guard.is_held());
    let lost: Vec<_> = lost.map(|guard| guard.key().as_str()).collect();
    assert!(lost.is_empty(), "{} lost: {lost:?}", lost.len());

    network.faults().heal();
    join_all(guards.into_iter().map(LockGuard::release)).await;
}

/// The group changes several times during each round trip of the distant member.
#[tokio::main(flavor = "current_thread")]
async fn distant_member_renews_and_releases_beside_frequent_joins(deployment: Deployment) {
    let servers = deployment.shared();
    let network = Network::to(&servers).await;
    let near = distlock::connect(&servers.url()).await.unwrap();
    let far = distlock::connect(network.url()).await.unwrap();
    let member = far.read("joins").await.unwrap();
    network.faults().delay_replies(2 * ONE_WAY);
    let joins = async {
        loop {
            let guard = near.read("joins").await.unwrap();
            sleep(ONE_WAY / 10).await;
            guard.release().await.unwrap();
        }
    };
    let renew_and_release = async {
        member.renew(member.ttl()).await.unwrap();
        member.release().await.unwrap();
    };
    tokio::select! {
        () = joins => {}
        () = renew_and_release => {}
    }
}

/// A low-latency reader extends its lease several times during each round trip of a high-latency reader.
#[tokio::main(flavor = "current_thread")]
async fn slow_reader_does_not_overwrite_concurrent_renewal(deployment: Deployment) {
    let servers = deployment.shared();
    let network = Network::to(&servers).await;
    let near = distlock::connect(&servers.url()).await.unwrap();
    let far = distlock::connect(network.url()).await.unwrap();
    // The label resembles the stored format, and must not be mistaken for it.
    let read = || {
        near.read("leases")
            .label(r#"{"owner":"é,"expires":1"#)
            .manual_renewal()
    };
    let (reader, other) = (read().await.unwrap(), read().await.unwrap());
    network.faults().delay_replies(ONE_WAY);
    let renewals = async {
        let mut ttl = PATIENCE;
        loop {
            ttl += PATIENCE;
            reader.renew(ttl).await.unwrap();
            sleep(ONE_WAY / 5).await;
            let members = near.inspect_group("leases").await.unwrap().members;
            let member = members.iter().find(|it| it.owner == reader.owner());
            assert!(member.unwrap().remaining > ttl - PATIENCE);
        }
    };
    let visits = async {
        for _ in 0..5 {
            let guard = far.read("leases").wait(PATIENCE).await.unwrap();
            guard.release().await.unwrap();
        }
    };
    tokio::select! {
        () = renewals => {}
        () = visits => {}
    }
    reader.release().await.unwrap();
    other.release().await.unwrap();
}

async fn hold(client: &LockClient, n: usize) -> Vec<LockGuard> {
    let mut requests = vec![client.lock(format!("mutex/{n}"))];
    for _ in 0..MEMBERS / CLIENTS {
        requests.push(client.read("readers"));
        if client.capabilities().sharing == Sharing::Full {
            requests.push(client.semaphore("permits", MEMBERS as u32));
        }
    }
    let requests = requests.into_iter();
    let guards = requests.map(|request| request.ttl(TTL).wait(PATIENCE).acquire());
    try_join_all(guards).await.unwrap()
}
