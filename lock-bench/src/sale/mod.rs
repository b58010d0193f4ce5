//! Drives a flash sale, for the benchmark and for the checks in `integration-tests`. This module is not stable.

mod catalog;

use std::{sync::Arc, time::Duration};

use parking_lot::Mutex;
use tokio::{
    task::JoinSet,
    time::{Instant, sleep, sleep_until, timeout},
};

pub use self::catalog::{Catalog, MANY_ITEMS};
pub use crate::ours::adapt;
use crate::{Error, Held, Locks, Result, Sale};

/// How long a buyer usually holds the lock.
pub const WORK: Duration = Duration::from_millis(5);

/// The number of buyers that keep one lock busy without overloading it.
pub const CALM_BUYERS: usize = 8;

/// Clients whose buyers compete for locks.
pub struct Shop {
    /// The clients. Buyers are assigned to them in turn.
    pub clients: Vec<Arc<dyn Locks>>,
    /// How long a buyer holds the lock.
    pub work: Duration,
}

/// The result of a rush. A *failure* is any error but a timeout.
#[derive(Clone, Copy, Debug)]
pub struct Figures {
    /// Sales per second in the window.
    pub sales: f64,
    /// The longest time from a buyer's arrival to its grant or refusal.
    pub longest_wait: Duration,
    /// The percentage of all buyers that failed.
    pub failed_percent: f64,
    /// The number of failures after the warm-up.
    pub late_failures: u32,
    /// When the last buyer was started.
    pub last_arrival: Instant,
}

/// The timestamps of one buyer.
struct Purchase {
    arrived: Instant,
    /// `None` while the buyer is waiting.
    answered: Option<Instant>,
    sold: Option<Instant>,
    failed: Option<Instant>,
}

impl Shop {
    /// Measures sales per second without overload: a buyer for each of `keys` acquires it in a loop, with no timeout.
    /// Each buys at least once, so a `window` of zero opens the connections.
    ///
    /// # Errors
    ///
    /// When a buyer fails.
    pub async fn calm(
        &self,
        keys: impl IntoIterator<Item = String>,
        window: Duration,
    ) -> Result<f64> {
        let (start, work) = (Instant::now(), self.work);
        let mut buyers = JoinSet::new();
        for (key, locks) in keys.into_iter().zip(self.clients.iter().cloned().cycle()) {
            buyers.spawn(async move {
                let mut sales = Vec::new();
                while sales.last().is_none_or(|last| *last < window) {
                    let held = locks.acquire(&key).await?;
                    sleep(work).await;
                    sales.push(start.elapsed());
                    held.release().await?;
                }
                Ok::<_, Error>(sales)
            });
        }
        let mut sales = Vec::new();
        while let Some(bought) = buyers.join_next().await {
            sales.extend(bought.map_err(|error| Error::failed("buyer task", error))??);
        }
        // Count up to the first sale after the window, when the buyers start to exit.
        sales.sort();
        let last = sales.partition_point(|at| *at < window);
        Ok((last + 1) as f64 / sales[last].as_secs_f64())
    }

    /// Lets `rate` buyers arrive per second, whether or not earlier ones have been served.
    pub async fn rush(&self, catalog: &Catalog, rate: usize, sale: Sale) -> Figures {
        let (start, work) = (Instant::now(), self.work);
        let window = start + sale.ramp..start + sale.ramp + sale.window;
        let arrivals = (0..).map(|number| start + Duration::from_secs(number) / rate as u32);
        let arrivals = arrivals.take_while(|at| *at < window.end);
        let (mut purchases, mut buyers) = (Vec::new(), JoinSet::new());
        for ((buyer, arrived), locks) in (0..).zip(arrivals).zip(self.clients.iter().cycle()) {
            sleep_until(arrived).await;
            let purchase = Arc::new(Mutex::new(Purchase {
                arrived,
                answered: None,
                sold: None,
                failed: None,
            }));
            purchases.push(purchase.clone());
            let (locks, key) = (locks.clone(), catalog.choose(buyer));
            buyers.spawn(async move {
                let answer = locks.acquire_within(&key, sale.wait).await;
                purchase.lock().answered = Some(Instant::now());
                if buy(answer, work, &purchase).await.is_err() {
                    purchase.lock().failed = Some(Instant::now());
                }
            });
            while buyers.try_join_next().is_some() {}
        }
        let last_arrival = Instant::now();
        // Buyers that are still waiting after this are counted with their wait so far.
        let _ = timeout(sale.drain(), buyers.join_all()).await;

        let (mut sales, mut failures, mut late_failures) = (0, 0, 0);
        let (end, mut longest_wait) = (Instant::now(), Duration::ZERO);
        for purchase in &purchases {
            let purchase = purchase.lock();
            sales += u32::from(purchase.sold.is_some_and(|at| window.contains(&at)));
            failures += u32::from(purchase.failed.is_some());
            late_failures += u32::from(purchase.failed.is_some_and(|at| at >= window.start));
            longest_wait = longest_wait.max(purchase.answered.unwrap_or(end) - purchase.arrived);
        }
        Figures {
            sales: f64::from(sales) / sale.window.as_secs_f64(),
            longest_wait,
            failed_percent: f64::from(failures) * 100.0 / purchases.len() as f64,
            late_failures,
            last_arrival,
        }
    }
}

async fn buy(
    answer: Result<Option<Box<dyn Held>>>,
    work: Duration,
    purchase: &Mutex<Purchase>,
) -> Result<()> {
    let Some(held) = answer? else {
        return Ok(());
    };
    sleep(work).await;
    purchase.lock().sold = Some(Instant::now());
    held.release().await
}

#[cfg(test)]
mod tests {
    use async_trait::async_trait;
    use tokio::sync::{self, OwnedMutexGuard};

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);
    const SALE: Sale = Sale {
        ramp: SECOND.saturating_mul(2),
        window: SECOND,
        wait: SECOND,
    };

    /// A fair lock without overhead.
    #[derive(Default)]
    struct IdealLock(Arc<sync::Mutex<()>>);

    #[async_trait]
    impl Locks for IdealLock {
        async fn acquire(&self, _: &str) -> Result<Box<dyn Held>> {
            Ok(Box::new(self.0.clone().lock_owned().await))
        }
    }

    #[async_trait]
    impl Held for OwnedMutexGuard<()> {
        async fn release(self: Box<Self>) -> Result<()> {
            Ok(())
        }
    }

    /// Ignores deadlines, and never answers.
    struct HangingLock;

    #[async_trait]
    impl Locks for HangingLock {
        async fn acquire(&self, _: &str) -> Result<Box<dyn Held>> {
            std::future::pending().await
        }

        async fn acquire_within(&self, key: &str, _: Duration) -> Result<Option<Box<dyn Held>>> {
            self.acquire(key).await.map(Some)
        }
    }

    struct FailingLock;

    #[async_trait]
    impl Locks for FailingLock {
        async fn acquire(&self, _: &str) -> Result<Box<dyn Held>> {
            Err(Error::failed("store", "unreachable"))
        }
    }

    fn shop(clients: Vec<Arc<dyn Locks>>) -> Shop {
        Shop {
            clients,
            work: WORK,
        }
    }

    /// Sales per second, the longest wait in ms, failed buyers in percent, and late failures.
    async fn figures(shop: &Shop, rate: usize) -> [f64; 4] {
        let it = shop.rush(&Catalog::new("k", 1), rate, SALE).await;
        let longest_wait = it.longest_wait.as_secs_f64() * 1e3;
        [
            it.sales,
            longest_wait,
            it.failed_percent,
            it.late_failures.into(),
        ]
        .map(f64::round)
    }

    #[test]
    fn catalog_chooses_items_by_zipfs_law() {
        let catalog = Catalog::new("k", MANY_ITEMS);
        let keys = Vec::from_iter((0..100_000).map(|buyer| catalog.choose(buyer)));
        // The weights of 1,000 items add up to 7.485.
        for (key, expected) in [("k/0", 13_360), ("k/1", 6_680), ("k/9", 1_336)] {
            let count = keys.iter().filter(|it| *it == key).count();
            assert!(count.abs_diff(expected) < expected / 10, "{key}: {count}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn rush_sales_match_arrivals_up_to_capacity() {
        let shop = shop(vec![Arc::new(IdealLock::default())]);
        let calm = shop.calm(vec!["k".to_owned(); CALM_BUYERS], SECOND).await;
        assert_eq!(calm.expect("no failure").round(), 200.0);
        assert_eq!(figures(&shop, 100).await, [100.0, 0.0, 0.0, 0.0]);
        assert_eq!(figures(&shop, 1_000).await, [200.0, 1_000.0, 0.0, 0.0]);
    }

    #[tokio::test(start_paused = true)]
    async fn rush_ends_on_time_if_contender_hangs() {
        let shop = shop(vec![Arc::new(HangingLock)]);
        assert_eq!(figures(&shop, 100).await, [0.0, 4_990.0, 0.0, 0.0]);
    }

    #[tokio::test(start_paused = true)]
    async fn rush_counts_errors_and_continues() {
        let shop = shop(vec![Arc::new(IdealLock::default()), Arc::new(FailingLock)]);
        assert_eq!(figures(&shop, 100).await, [50.0, 0.0, 50.0, 50.0]);
    }
}
