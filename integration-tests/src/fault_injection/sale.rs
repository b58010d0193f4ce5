//! A flash sale over many clients of a real store.

#[path = "../../../lock-bench/src/scenario/catalog.rs"]
mod catalog;

use std::{
    iter,
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering::Relaxed},
    },
    time::Duration,
};

use futures_util::future::{join_all, try_join_all};
use lock_core::{
    Claim, DistributedLock, Error, LockClient, Release, StoreError,
    store::{Decorated, Decorator, async_trait},
};
use tokio::{
    task::JoinSet,
    time::{Instant, sleep, sleep_until},
};

use self::catalog::{Catalog, MANY_ITEMS};
use crate::{
    claims::{PATIENCE, connected, eventually},
    deployment::{Deployment, Servers},
    servers::{
        mysql::MySqlServer,
        postgres::PostgresServer,
        zookeeper::{NO_LIMITS, ZooKeeper},
    },
};

/// The lock in a sale of one item.
const KEY: &str = "stock";

/// Clients that compete for the locks of a shop's items.
#[derive(Debug)]
pub struct Sale {
    clients: Vec<LockClient>,
    hold: Duration,
    counts: Arc<Counts>,
    _servers: Servers,
}

/// The result of a sale of one item, measured after the warm-up.
#[derive(Clone, Copy, Debug)]
pub struct OneItemStats {
    /// Grants per second.
    pub rate: f64,
    /// Requests that left the queue without the lock, per grant.
    pub withdrawals_per_sale: f64,
    /// Calls that failed with anything but a timeout.
    pub errors: u32,
    /// The percentage of finished calls that failed in this way, including the warm-up.
    pub error_percent: f64,
}

/// The result of a sale of many items at one load.
#[derive(Clone, Copy, Debug)]
pub struct ManyItemsStats {
    /// Grants per second in the second half of the sale.
    pub rate: f64,
    /// The percentage of all calls that failed with anything but a timeout.
    pub error_percent: f64,
    /// Whether a lock that no buyer wants was held throughout, and then released.
    pub kept_unrelated_lock: bool,
    /// The time from the last arrival until all buyers had left and the ten most popular items were locked again;
    /// `None` if that failed.
    pub recovery: Option<Duration>,
}

#[derive(Debug, Default)]
struct Counts {
    sales: AtomicU32,
    releases: AtomicU32,
    errors: AtomicU32,
    finished: AtomicU32,
}

impl Counts {
    /// Returns the output of `work`, and the percentage of errors among the calls that finished meanwhile.
    async fn with_error_percent<T>(&self, work: impl Future<Output = T>) -> (T, f64) {
        let (output, [errors, finished]) = increase([&self.errors, &self.finished], work).await;
        (output, 100.0 * f64::from(errors) / f64::from(finished))
    }
}

/// Returns the output of `work`, and how much each counter increased meanwhile.
async fn increase<T, const N: usize>(
    counters: [&AtomicU32; N],
    work: impl Future<Output = T>,
) -> (T, [u32; N]) {
    let before = counters.map(|counter| (counter, counter.load(Relaxed)));
    let output = work.await;
    (
        output,
        before.map(|(counter, count)| counter.load(Relaxed) - count),
    )
}

#[derive(Debug)]
struct ReleaseCounter(Arc<Counts>);

#[async_trait]
impl Decorator for ReleaseCounter {
    async fn release(
        &self,
        store: &dyn DistributedLock,
        claim: &Claim,
    ) -> Result<Release, StoreError> {
        self.0.releases.fetch_add(1, Relaxed);
        store.release(claim).await
    }
}

impl Sale {
    /// Starts servers that allow enough connections, and lets each client wait for the lock once.
    pub async fn open(deployment: Deployment, clients: usize, hold: Duration) -> Self {
        let servers = match deployment {
            Deployment::Postgres => {
                Servers::Postgres(PostgresServer::with(&["fsync=on", "max_connections=500"]))
            }
            Deployment::Mysql => Servers::Mysql(MySqlServer::with(&["--max-connections=500"])),
            Deployment::Zookeeper => Servers::Zookeeper(ZooKeeper::with(1, &[NO_LIMITS])),
            other => other.start(),
        };
        let url = servers.url();
        let mut sale = Self {
            clients: Vec::new(),
            hold,
            counts: Arc::default(),
            _servers: servers,
        };
        for _ in 0..clients {
            let store = connected(async || distlock::open(&url).await).await;
            let store = Decorated::new(store, ReleaseCounter(sale.counts.clone()));
            sale.clients.push(LockClient::new(Arc::new(store)));
        }
        for group in sale.clients.chunks(5) {
            join_all(group.iter().map(|client| sale.buy(client, KEY, PATIENCE))).await;
        }
        sale
    }

    /// Measures the grants per second without overload: eight buyers with a long wait, on four clients.
    pub async fn baseline_rate(&self) -> f64 {
        const ROUNDS: u32 = 40;
        let begin = Instant::now();
        let buyers = self.clients[..4].iter().cycle().take(8);
        join_all(buyers.map(async |client| {
            for _ in 0..ROUNDS {
                self.buy(client, KEY, PATIENCE).await;
            }
        }))
        .await;
        f64::from(8 * ROUNDS) / begin.elapsed().as_secs_f64()
    }

    /// Starts `per_second` buyers each second, and measures `sales` sales after a warm-up of the same size.
    ///
    /// # Panics
    ///
    /// When the sale stalls.
    pub async fn rush(&self, per_second: u32, wait: Duration, sales: u32) -> OneItemStats {
        let counts = &self.counts;
        let sell = async || {
            let (begin, goal) = (Instant::now(), counts.sales.load(Relaxed) + sales);
            eventually("the target number of sales is reached", async || {
                counts.sales.load(Relaxed) >= goal
            })
            .await;
            begin.elapsed()
        };
        let measure = counts.with_error_percent(async {
            sell().await;
            increase([&counts.sales, &counts.releases, &counts.errors], sell()).await
        });
        let keys = iter::repeat(KEY.to_owned());
        let ((time, [sales, releases, errors]), error_percent) = tokio::select! {
            _ = self.spawn_buyers(keys, per_second, wait) => unreachable!("buyers keep arriving"),
            measured = measure => measured,
        };
        OneItemStats {
            rate: f64::from(sales) / time.as_secs_f64(),
            withdrawals_per_sale: f64::from(releases.saturating_sub(sales)) / f64::from(sales),
            errors,
            error_percent,
        }
    }

    /// Lets `per_second` buyers of 1,000 items arrive each second for 10 s, while one client holds an unrelated lock.
    ///
    /// # Errors
    ///
    /// When the unrelated lock cannot be acquired.
    pub async fn rush_many_items(
        &self,
        per_second: u32,
        wait: Duration,
    ) -> Result<ManyItemsStats, Error> {
        const LENGTH: Duration = Duration::from_secs(10);
        let (client, counts) = (&self.clients[0], &self.counts);
        // With this TTL, the lock survives only if it is renewed during the sale.
        let unrelated = client
            .lock(format!("leader/{per_second}"))
            .ttl(LENGTH)
            .await?;
        let catalog = Catalog::new(&format!("{KEY}/{per_second}"), MANY_ITEMS);
        let sell = counts.with_error_percent(async {
            let keys =
                (0..LENGTH.as_secs() * u64::from(per_second)).map(|buyer| catalog.choose(buyer));
            let buyers = self.spawn_buyers(keys, per_second, wait).await;
            let last_arrival = Instant::now();
            buyers.join_all().await;
            last_arrival
        });
        let measure = async {
            sleep(LENGTH / 2).await;
            let begin = Instant::now();
            let ((), [sales]) = increase([&counts.sales], sleep(LENGTH / 2)).await;
            f64::from(sales) / begin.elapsed().as_secs_f64()
        };
        let ((last_arrival, error_percent), rate) = tokio::join!(sell, measure);

        let popular = (0..10).map(async |item| {
            client
                .lock(catalog.key(item))
                .wait(PATIENCE)
                .await?
                .release()
                .await
        });
        let recovery = try_join_all(popular)
            .await
            .ok()
            .map(|_| last_arrival.elapsed());
        Ok(ManyItemsStats {
            rate,
            error_percent,
            kept_unrelated_lock: unrelated.is_held() && unrelated.release().await.is_ok(),
            recovery,
        })
    }

    /// Spawns a buyer for each key at a fixed rate, and returns the buyers that have not finished.
    async fn spawn_buyers(
        &self,
        keys: impl Iterator<Item = String>,
        per_second: u32,
        wait: Duration,
    ) -> JoinSet<()> {
        let (begin, mut buyers) = (Instant::now(), JoinSet::new());
        for ((number, key), client) in (0..).zip(keys).zip(self.clients.iter().cycle()) {
            sleep_until(begin + Duration::from_secs(number) / per_second).await;
            buyers.spawn(self.buy(client, &key, wait));
            while buyers.try_join_next().is_some() {}
        }
        buyers
    }

    fn buy(
        &self,
        client: &LockClient,
        key: &str,
        wait: Duration,
    ) -> impl Future<Output = ()> + use<> {
        let (counts, hold) = (self.counts.clone(), self.hold);
        let lock = client.lock(key).wait(wait);
        // `with` is called inside the block, as in a request handler. Capturing its future would double the task's size.
        async move {
            match lock.with(async move |_| sleep(hold).await).await {
                Ok(()) => _ = counts.sales.fetch_add(1, Relaxed),
                Err(Error::Timeout { .. }) => {}
                Err(_) => _ = counts.errors.fetch_add(1, Relaxed),
            }
            counts.finished.fetch_add(1, Relaxed);
        }
    }
}
