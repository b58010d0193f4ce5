//! A flash sale over many clients of a real store.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering::Relaxed},
    },
    time::Duration,
};

use futures_util::future::join_all;
use lock_core::{
    Claim, DistributedLock, Error, LockClient, Release, StoreError,
    store::{Decorated, Decorator, async_trait},
};
use tokio::{
    task::JoinSet,
    time::{Instant, sleep, sleep_until},
};

use crate::{
    claims::{PATIENCE, connected, eventually},
    deployment::{Deployment, Servers},
    servers::{
        mysql::MySqlServer,
        postgres::PostgresServer,
        zookeeper::{NO_LIMITS, ZooKeeper},
    },
};

/// Clients that compete for one lock.
#[derive(Debug)]
pub struct Sale {
    clients: Vec<LockClient>,
    hold: Duration,
    counts: Arc<Counts>,
    _servers: Servers,
}

/// What a rush has achieved after its start.
#[derive(Clone, Copy, Debug)]
pub struct Figures {
    /// Grants a second.
    pub rate: f64,
    /// Requests that left the queue without a grant, for each grant.
    pub withdrawals_per_sale: f64,
    /// Calls that failed with anything but a timeout.
    pub errors: u32,
}

#[derive(Debug, Default)]
struct Counts {
    sales: AtomicU32,
    releases: AtomicU32,
    errors: AtomicU32,
}

#[derive(Debug)]
struct Counting(Arc<Counts>);

#[async_trait]
impl Decorator for Counting {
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
            let store = Decorated::new(store, Counting(sale.counts.clone()));
            sale.clients.push(LockClient::new(Arc::new(store)));
        }
        for group in sale.clients.chunks(5) {
            join_all(group.iter().map(|client| sale.buy(client, PATIENCE))).await;
        }
        sale
    }

    /// Returns the grants a second that eight patient buyers get on four clients.
    pub async fn calm_rate(&self) -> f64 {
        const ROUNDS: u32 = 40;
        let begin = Instant::now();
        let buyers = self.clients[..4].iter().cycle().take(8);
        join_all(buyers.map(async |client| {
            for _ in 0..ROUNDS {
                self.buy(client, PATIENCE).await;
            }
        }))
        .await;
        f64::from(8 * ROUNDS) / begin.elapsed().as_secs_f64()
    }

    /// Lets so many buyers arrive each second, and measures so many sales after as many for the start.
    ///
    /// # Panics
    ///
    /// When the sales stop.
    pub async fn rush(&self, per_second: u32, wait: Duration, sales: u32) -> Figures {
        let arrivals = async {
            let (begin, mut buyers) = (Instant::now(), JoinSet::new());
            for (number, client) in (0..).zip(self.clients.iter().cycle()) {
                sleep_until(begin + Duration::from_secs(number) / per_second).await;
                buyers.spawn(self.buy(client, wait));
                while buyers.try_join_next().is_some() {}
            }
        };
        let measure = async || {
            let (begin, counts) = (Instant::now(), &self.counts);
            let take =
                || [&counts.sales, &counts.releases, &counts.errors].map(|it| it.swap(0, Relaxed));
            take();
            eventually("the sale goes on", async || {
                counts.sales.load(Relaxed) >= sales
            })
            .await;
            let [sales, releases, errors] = take();
            Figures {
                rate: f64::from(sales) / begin.elapsed().as_secs_f64(),
                withdrawals_per_sale: f64::from(releases.saturating_sub(sales)) / f64::from(sales),
                errors,
            }
        };
        tokio::select! {
            () = arrivals => unreachable!("buyers keep arriving"),
            (_start, figures) = async { (measure().await, measure().await) } => figures,
        }
    }

    fn buy(&self, client: &LockClient, wait: Duration) -> impl Future<Output = ()> + use<> {
        let (counts, hold) = (self.counts.clone(), self.hold);
        let bought = client
            .lock("stock")
            .wait(wait)
            .with(async move |_| sleep(hold).await);
        async move {
            match bought.await {
                Ok(()) => _ = counts.sales.fetch_add(1, Relaxed),
                Err(Error::Timeout { .. }) => {}
                Err(_) => _ = counts.errors.fetch_add(1, Relaxed),
            }
        }
    }
}
