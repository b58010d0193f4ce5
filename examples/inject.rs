//! An application that chooses its store by Cargo feature, and injects it as an `Arc<dyn DistributedLock>`. `main` also
//! wraps the store in a decorator.
//!
//! `cargo run --example inject` uses the memory store. For a server, enable its feature and pass its URL:
//! `cargo run --features redis --example inject redis://localhost`

use std::{
    env,
    error::Error,
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering::Relaxed},
    },
    time::Duration,
};

use distlock::{
    LockClient, StoreError,
    store::{Attempt, Claim, Decorated, Decorator, DistributedLock, async_trait},
};

/// Sells items from a stock. It does not know which store has its locks.
struct Shop {
    locks: LockClient,
    stock: AtomicU32,
}

impl Shop {
    fn new(locks: LockClient, stock: u32) -> Self {
        Self {
            locks,
            stock: AtomicU32::new(stock),
        }
    }

    /// Sells one item; `false` if none is left.
    async fn sell(&self) -> Result<bool, distlock::Error> {
        let sold = self.locks.lock("stock").with(async |_| {
            let left = self.stock.load(Relaxed);
            pay().await;
            if left > 0 {
                self.stock.store(left - 1, Relaxed);
            }
            left > 0
        });
        sold.await
    }
}

/// Simulates a payment, during which other tasks could read the stock.
async fn pay() {
    tokio::time::sleep(Duration::from_millis(1)).await;
}

/// Prints every grant. All other operations are forwarded unchanged.
#[derive(Debug)]
struct Audit;

#[async_trait]
impl Decorator for Audit {
    async fn try_acquire(
        &self,
        store: &dyn DistributedLock,
        claim: &Claim,
    ) -> Result<Attempt, StoreError> {
        let attempt = store.try_acquire(claim).await?;
        if let Attempt::Granted(grant) = &attempt {
            println!("audit: {} granted with token {}", claim.key, grant.token);
        }
        Ok(attempt)
    }
}

/// Opens one of the stores that this build has. A store's own builder has all of its options.
async fn open_store(url: &str) -> Result<Arc<dyn DistributedLock>, Box<dyn Error>> {
    Ok(match url.split(':').next() {
        Some("memory") => Arc::new(distlock::store::MemoryLock::new()),
        #[cfg(feature = "redis")]
        Some("redis") => Arc::new(distlock::redis::RedisLock::builder(url)?.connect().await?),
        #[cfg(feature = "postgres")]
        Some("postgres") => Arc::new(
            distlock::postgres::PostgresLock::builder(url)?
                .connect()
                .await?,
        ),
        #[cfg(feature = "etcd")]
        Some("etcd") => Arc::new(distlock::etcd::EtcdLock::builder(url)?.connect().await?),
        // This opens any enabled store with its defaults, or names the missing feature.
        _ => distlock::open(url).await?,
    })
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let url = env::args().nth(1).unwrap_or("memory:".to_owned());
    let store = Decorated::new(open_store(&url).await?, Audit);
    let shop = Shop::new(LockClient::new(Arc::new(store)), 3);
    while shop.sell().await? {
        println!("sold one, {} left", shop.stock.load(Relaxed));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use distlock::testing::TestStore;

    use super::*;

    #[tokio::test]
    async fn concurrent_sell_does_not_oversell() {
        let shop = Shop::new(distlock::connect("memory:").await.unwrap(), 5);
        let sales = futures_util::future::join_all((0..20).map(|_| shop.sell())).await;
        let sold = sales.into_iter().filter(|sale| matches!(sale, Ok(true)));
        assert_eq!(sold.count(), 5);
        assert_eq!(shop.stock.load(Relaxed), 0);
    }

    #[tokio::test]
    async fn sell_keeps_stock_if_lock_is_lost() {
        let store = TestStore::new();
        let shop = Shop::new(store.client(), 1);
        let (sale, ()) = tokio::join!(biased; shop.sell(), store.lose("stock"));
        assert!(matches!(sale, Err(distlock::Error::Lost { .. })));
        assert_eq!(shop.stock.load(Relaxed), 1);
    }
}
