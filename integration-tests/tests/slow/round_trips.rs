//! Sequential round trips per operation, which determine latency on a real network.

use std::time::Duration;

use distlock::LockClient;
use integration_tests::{
    claims::{claim, granted},
    deployment::{Deployment, Network},
    servers::mysql::MySqlServer,
    test_deployments,
};
use tokio::time::{sleep, timeout};
use uuid::Uuid;

/// The most round trips allowed for each of [`OPERATIONS`].
#[rustfmt::skip]
fn limits(deployment: Deployment) -> [u64; 5] {
    match deployment {
        // New name, reader, handover, connect, `lock_all`.
        Deployment::Redis     => [2, 2, 2,  5,  5],
        Deployment::Cluster   => [2, 2, 2,  7,  5],
        Deployment::Redlock   => [3, 4, 3,  7,  5],
        Deployment::Postgres  => [2, 2, 2,  6,  5],
        Deployment::Mysql if MySqlServer::is_mariadb()
                              => [2, 2, 5,  6,  5],
        // MySQL offers TLS by default.
        Deployment::Mysql     => [2, 2, 5,  8,  5],
        Deployment::Etcd      => [2, 2, 1,  6,  5],
        Deployment::Zookeeper => [2, 2, 2,  8,  5],
        _ => unreachable!("{deployment:?} is not measured"),
    }
}

const OPERATIONS: [Operation; 5] = [
    Operation::NewName,
    Operation::Reader,
    Operation::Handover,
    Operation::Connect,
    Operation::LockAll,
];

/// The reply delays of successive measurements. A count is never too low, and is too high only if the machine stalls
/// for about as long as the delay, so one measurement within the limit is enough.
const DELAYS_MS: [u64; 10] = [20, 40, 40, 80, 80, 80, 160, 160, 160, 320];

const TIMEOUT: Duration = Duration::from_secs(60);

test_deployments! {
    operations_stay_within_round_trip_limits,
        except Sqlite: "it has no network",
        except Sentinel | Pair | MysqlPair | Etcd3: "once connected, it sends the same requests as to a single server";
    lost_locks_do_not_delay_a_batch_of_renewals,
        except Sqlite: "it has no network",
        except Sentinel | Pair | MysqlPair | Etcd3: "once connected, it sends the same requests as to a single server";
}

/// With a round trip for each lost lock, the others in the batch could miss their deadlines.
#[tokio::main(flavor = "current_thread")]
async fn lost_locks_do_not_delay_a_batch_of_renewals(deployment: Deployment) {
    let servers = deployment.shared();
    let network = Network::to(&servers).await;
    let store = distlock::open(network.url()).await.unwrap();
    let lost = [(); 100].map(|()| claim(&Uuid::new_v4().to_string()));
    for taken in &lost[..50] {
        granted(&*store, &claim(taken.key.as_str())).await;
    }
    network.faults().delay_replies(Duration::from_millis(50));
    let (renewals, count) = network.round_trips(store.renew_all(&lost)).await;
    assert!(renewals.iter().all(Result::is_ok), "{renewals:?}");
    assert!(count < 50, "{count} round trips");
}

#[derive(Clone, Copy, Debug)]
enum Operation {
    /// Acquiring and releasing a name that was never used.
    NewName,
    /// Acquiring and releasing a read lock on a name that was used before.
    Reader,
    /// From a release to the grant in another client.
    Handover,
    /// Connecting, reading the token offset, and acquiring a new name.
    Connect,
    /// Acquiring and releasing 20 new names with `lock_all`.
    LockAll,
}

#[tokio::main(flavor = "current_thread")]
async fn operations_stay_within_round_trip_limits(deployment: Deployment) {
    let servers = deployment.shared();
    let setup = Setup::new(&servers.url(), Network::to(&servers).await).await;
    let mut excesses = Vec::new();
    for (operation, limit) in OPERATIONS.into_iter().zip(limits(deployment)) {
        // Scripts, statements and connections that are set up on first use are not counted.
        setup.measure(operation, Duration::ZERO).await;
        let mut fewest = u64::MAX;
        for delay in DELAYS_MS.map(Duration::from_millis) {
            fewest = fewest.min(setup.measure(operation, delay).await);
            if fewest <= limit {
                break;
            }
        }
        println!("{deployment:?}, {operation:?}: {fewest} round trips");
        if fewest > limit {
            excesses.push(format!(
                "{operation:?} takes {fewest} round trips; the limit is {limit}"
            ));
        }
    }
    assert!(excesses.is_empty(), "{excesses:?}");
}

struct Setup {
    network: Network,
    client: LockClient,
    rival: LockClient,
    /// Bypasses the network, so that its requests are not counted.
    observer: LockClient,
}

impl Setup {
    async fn new(url: &str, network: Network) -> Self {
        Self {
            observer: distlock::connect(url).await.unwrap(),
            client: distlock::connect(network.url()).await.unwrap(),
            rival: distlock::connect(network.url()).await.unwrap(),
            network,
        }
    }

    async fn measure(&self, operation: Operation, delay: Duration) -> u64 {
        let key = &Uuid::new_v4().to_string();
        self.network.faults().delay_replies(delay);
        match operation {
            Operation::NewName => self.new_name(key).await,
            Operation::Reader => self.reader(key).await,
            Operation::Handover => self.handover(key, delay).await,
            Operation::Connect => self.connect(key).await,
            Operation::LockAll => self.lock_all(key).await,
        }
    }

    async fn new_name(&self, key: &str) -> u64 {
        let cycle = async { self.client.lock(key).await?.release().await };
        self.count(cycle).await.1
    }

    async fn reader(&self, key: &str) -> u64 {
        let cycle = async || self.client.read(key).await?.release().await;
        cycle().await.unwrap();
        self.count(cycle()).await.1
    }

    async fn handover(&self, key: &str, delay: Duration) -> u64 {
        let held = self.client.lock(key).await.unwrap();
        let waiter = tokio::spawn(self.rival.lock(key).wait(TIMEOUT).into_future());
        let queued = async {
            let inspect = async || self.observer.inspect(key).await.unwrap().unwrap();
            while inspect().await.waiters.is_empty() {
                sleep(Duration::from_millis(10)).await;
            }
        };
        timeout(TIMEOUT, queued).await.expect("the rival queues");
        self.until_quiet(delay).await;
        let release = tokio::spawn(held.release());
        let (granted, count) = self.count(async { waiter.await.unwrap() }).await;
        release.await.unwrap().unwrap();
        granted.release().await.unwrap();
        count
    }

    async fn connect(&self, key: &str) -> u64 {
        let first_lock = async {
            let client = distlock::connect(self.network.url()).await?;
            Ok((client.lock(key).await?, client))
        };
        let ((guard, client), count) = self.count(first_lock).await;
        guard.release().await.unwrap();
        client.shutdown().await;
        count
    }

    async fn lock_all(&self, key: &str) -> u64 {
        let keys = (0..20).map(|index| format!("{key}-{index}"));
        let cycle = async { self.client.lock_all(keys).await?.release().await };
        self.count(cycle).await.1
    }

    async fn count<T>(&self, operation: impl Future<Output = distlock::Result<T>>) -> (T, u64) {
        let (result, count) = self.network.round_trips(operation).await;
        (result.unwrap(), count)
    }

    /// Lets a new waiter finish setting up its notifications, which would otherwise count as part of the handover.
    async fn until_quiet(&self, delay: Duration) {
        for _ in 0..10 {
            if self.network.round_trips(sleep(delay * 2)).await.1 == 0 {
                break;
            }
        }
    }
}
