//! The cost of running work under locks.

use std::{
    hint::black_box,
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    thread::{self, ThreadId},
    time::Duration,
};

use lock_core::{Clock, Error, LockClient, MemoryLock, Moment, SystemClock, testing::TestStore};
use tokio::task::yield_now;

async fn work<const N: usize>(buffer: &[u8; N]) -> Result<(), Error> {
    let copy = *buffer;
    yield_now().await;
    black_box(&copy);
    Ok(())
}

/// The size of each future, for work that captures `N` bytes and keeps as many on its stack.
async fn future_sizes<const N: usize>() -> Vec<(&'static str, usize)> {
    let locks = LockClient::new(Arc::new(MemoryLock::new()));
    let (one, all, data) = (|| locks.lock("a"), || locks.lock_all(["b"]), [0; N]);
    let (guard, set) = (one().await.unwrap(), all().await.unwrap());
    macro_rules! sizes {
        ($($future:expr,)*) => { vec![$((stringify!($future), size_of_val(&$future))),*] };
    }
    sizes![
        guard.run(work(&data)),
        set.run(work(&data)),
        one().with(async move |_| work(&data).await),
        all().with(async move |_| work(&data).await),
        one().run(async move |_| work(&data).await),
        all().run(async move |_| work(&data).await),
        one().run_once(async move |_| work(&data).await),
        all().run_once(async move |_| work(&data).await),
        one().run_fallible(async move |_| work(&data).await),
        all().run_fallible(async move |_| work(&data).await),
        one().with_spawned(move |_| async move { work(&data).await }),
        all().with_spawned(move |_| async move { work(&data).await }),
        one().lead(async move |_| work(&data).await),
    ]
}

#[tokio::test]
async fn with_run_and_lead_futures_store_work_once() {
    let (small, large) = (future_sizes::<64>().await, future_sizes::<4096>().await);
    for ((call, small), (_, large)) in small.into_iter().zip(large) {
        assert!(large - small <= 4096, "{call}: {small}, then {large} bytes");
    }
}

/// A clock that counts the reads by one thread. Every check of a guard reads the clock.
#[derive(Debug)]
struct CountingClock(ThreadId, AtomicUsize);

impl Clock for CountingClock {
    fn now(&self) -> Moment {
        let is_counted = thread::current().id() == self.0;
        self.1.fetch_add(is_counted.into(), Relaxed);
        SystemClock.now()
    }

    fn sleep_until(&self, at: Moment) -> Pin<Box<dyn Future<Output = ()> + Send + '_>> {
        SystemClock.sleep_until(at)
    }
}

#[tokio::test]
async fn guard_set_run_does_not_check_every_guard_per_poll() {
    const KEYS: usize = 500;
    let clock = Arc::new(CountingClock(thread::current().id(), 0.into()));
    let locks = LockClient::builder(Arc::new(MemoryLock::new())).clock(clock.clone());
    let keys = || (0..KEYS).map(|n| n.to_string());
    let set = locks.build().unwrap().lock_all(keys()).await.unwrap();
    clock.1.store(0, Relaxed);
    let work = async {
        for key in keys() {
            assert!(set.is_held() && set.get(&key).unwrap().key().as_str() == key);
            yield_now().await;
        }
    };
    set.run(work).await.unwrap();
    let checks = clock.1.load(Relaxed);
    assert!(checks < 20 * KEYS, "{checks}");
}

#[tokio::test]
async fn guard_set_is_lost_with_any_of_its_locks_after_renewals() {
    for key in ["a", "b", "c"] {
        let store = TestStore::new();
        let set = store.client().lock_all(["a", "b", "c"]).await.unwrap();
        assert!(set.is_held());
        store.advance(Duration::from_secs(40)).await;
        assert!(set.is_held());
        store.lose(key).await;
        assert!(!set.is_held(), "{key}");
    }
}

#[tokio::test]
async fn lock_all_rejects_more_than_a_million_keys() {
    let locks = LockClient::new(Arc::new(MemoryLock::new()));
    let keys = (0..).inspect(|n| assert!(*n <= 1_000_000, "lock_all read past the limit"));
    let set = locks.lock_all(keys.map(|n: u32| n.to_string())).await;
    assert!(matches!(set, Err(Error::InvalidConfig { what }) if what.contains("1000000")));
}

#[tokio::test]
async fn with_and_run_once_can_be_spawned_with_borrowing_work() {
    async fn handler(locks: &LockClient, data: &[u8; 1]) -> Result<bool, Error> {
        locks.read("a").with(async |_| work(data).await).await??;
        locks
            .lock_all(["a"])
            .with(async |_| work(data).await)
            .await??;
        let outcome = locks.lock("a").run_once(async |_| work(data).await).await?;
        Ok(matches!(outcome, lock_core::Outcome::Done(Ok(()))))
    }
    let locks = LockClient::new(Arc::new(MemoryLock::new()));
    let task = tokio::spawn(async move { handler(&locks, &[0]).await });
    assert!(task.await.unwrap().unwrap());
}
