//! Readers that wait behind a writer are admitted together, and not one after the other.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::SeqCst},
    },
    time::Duration,
};

use async_trait::async_trait;
use futures_util::future::try_join_all;
use integration_tests::{
    claims::{PATIENCE, ms, queued},
    deployment::{Deployment, Network},
    test_deployments,
};
use lock_core::{
    Attempt, Claim, DistributedLock, LockClient, StoreError,
    store::{Decorated, Decorator},
};

const READERS: usize = 100;
const CLIENTS: usize = 4;

/// Admitting the readers in turn takes at least one round trip for each.
const MAX_ROUND_TRIPS: u64 = 40;

test_deployments! {
    queued_readers_are_admitted_together,
        except Sentinel | Pair | MysqlPair | Etcd3: "once connected, it sends the same requests as to a single server";
}

#[tokio::main(flavor = "current_thread")]
async fn queued_readers_are_admitted_together(deployment: Deployment) {
    let servers = deployment.shared();
    let round_trips = if deployment == Deployment::Sqlite {
        admit_readers(&servers.url(), None).await
    } else {
        let network = Network::to(&servers).await;
        admit_readers(network.url(), Some(&network)).await
    };
    println!("{deployment:?}: {round_trips} round trips");
    assert!(round_trips <= MAX_ROUND_TRIPS, "{round_trips} round trips");
}

/// Returns the sequential round trips from the writer's release to the last reader's grant. Without a network, each
/// attempt counts as one.
async fn admit_readers(url: &str, network: Option<&Network>) -> u64 {
    let (key, attempts) = (uuid::Uuid::new_v4().to_string(), Attempts::default());
    let mut clients = Vec::new();
    for _ in 0..CLIENTS {
        let store = Decorated::new(distlock::open(url).await.unwrap(), attempts.clone());
        clients.push(LockClient::new(Arc::new(store)));
    }
    let writer = distlock::connect(url).await.unwrap();
    let written = writer.acquire(&*key).await.unwrap();
    let read = |client: &LockClient| client.read(&*key).wait(4 * PATIENCE).acquire();
    let readers = try_join_all(clients.iter().cycle().take(READERS).map(read));
    let turns = || {
        network.map_or(attempts.0.load(SeqCst), |it| {
            it.faults().turns().completed()
        })
    };
    let release = async {
        queued(&**writer.store(), &key, READERS).await;
        if let Some(network) = network {
            // Long enough that concurrent requests count once.
            network.faults().delay_replies(ms(100));
        }
        let before = turns();
        written.release().await.unwrap();
        before
    };
    let (readers, before) = tokio::join!(readers, release);
    let round_trips = turns() - before;
    network.inspect(|it| it.faults().delay_replies(Duration::ZERO));
    assert_eq!(readers.unwrap().len(), READERS);
    round_trips
}

/// The length of the longest chain of attempts in which each began after the previous one had ended.
#[derive(Clone, Debug, Default)]
struct Attempts(Arc<AtomicU64>);

#[async_trait]
impl Decorator for Attempts {
    async fn try_acquire(
        &self,
        store: &dyn DistributedLock,
        claim: &Claim,
    ) -> Result<Attempt, StoreError> {
        if claim.mode.is_exclusive() {
            return store.try_acquire(claim).await;
        }
        let length = self.0.load(SeqCst) + 1;
        let attempt = store.try_acquire(claim).await;
        self.0.fetch_max(length, SeqCst);
        attempt
    }
}
