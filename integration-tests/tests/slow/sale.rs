//! The load that a flash sale puts on the store. `campaign sale` measures the throughput.

use std::sync::{
    Arc,
    atomic::{AtomicU32, Ordering::Relaxed},
};

use integration_tests::{
    claims::{connected, ms},
    deployment::Deployment,
    fault_injection::sale::{open_shop, start_servers},
    test_deployments,
};
use lock_bench::{Sale, sale::Catalog};
use lock_core::{
    Claim, DistributedLock, LockClient, Release, StoreError,
    store::{Decorated, Decorator, async_trait},
};
use tokio::time::sleep;

test_deployments! {
    timed_out_buyers_cause_few_withdrawals,
        except Sentinel | Cluster | Pair | MysqlPair | Etcd3: "they have the queue of a single server";
}

/// Even with only one waiter per client, serving the queue takes three times the wait timeout.
#[tokio::main(worker_threads = 2)]
async fn timed_out_buyers_cause_few_withdrawals(deployment: Deployment) {
    const SALE: Sale = Sale {
        ramp: ms(3000),
        window: ms(3000),
        wait: ms(300),
    };
    let (servers, releases) = (start_servers(deployment), ReleaseCounter::default());
    let mut clients = Vec::new();
    for _ in 0..15 {
        let store = connected(async || distlock::open(&servers.url()).await).await;
        let store = Decorated::new(store, releases.clone());
        clients.push(LockClient::new(Arc::new(store)));
    }
    let (shop, catalog) = (open_shop(&clients, ms(60)).await, Catalog::new("stock", 1));
    let releases_per_second = async {
        sleep(SALE.ramp).await;
        releases.0.store(0, Relaxed);
        sleep(SALE.window).await;
        f64::from(releases.0.load(Relaxed)) / SALE.window.as_secs_f64()
    };
    let (figures, releases) = tokio::join!(shop.rush(&catalog, 1000, SALE), releases_per_second);
    let withdrawals = releases - figures.sales;
    assert!(
        withdrawals < figures.sales / 2.0 && figures.late_failures == 0,
        "{withdrawals} withdrawals/s, {figures:?}"
    );
}

#[derive(Clone, Debug, Default)]
struct ReleaseCounter(Arc<AtomicU32>);

#[async_trait]
impl Decorator for ReleaseCounter {
    async fn release(
        &self,
        store: &dyn DistributedLock,
        claim: &Claim,
    ) -> Result<Release, StoreError> {
        self.0.fetch_add(1, Relaxed);
        store.release(claim).await
    }
}
