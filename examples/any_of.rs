//! Uses any free one of four GPUs for a minute. Start more than four copies, and kill one.
//!
//! `cargo run --features sqlite --example any_of [URL [SECONDS TO WAIT]]`

use std::{
    hash::{BuildHasher, RandomState},
    time::{Duration, Instant},
};

use distlock::{Error, LockClient, LockGuard, Result};
use tokio::time::{sleep, timeout};

#[tokio::main(flavor = "current_thread")]
async fn main() -> std::result::Result<(), Box<dyn std::error::Error>> {
    let mut args = std::env::args().skip(1);
    let store = distlock::open(args.next().as_deref().unwrap_or("sqlite:")).await?;
    let wait = Duration::from_secs(args.next().map_or(Ok(600), |it| it.parse())?);
    let locks = LockClient::builder(store)
        .ttl(Duration::from_secs(5))
        .build()?;
    let train = async |gpu| {
        println!("{gpu}");
        sleep(Duration::from_secs(60)).await;
    };
    Ok(with_any(&locks, "gpu", 4, wait, train).await?)
}

/// Runs `work` with any free one of `size` items. It fails with `Timeout` unless the work starts within `wait`.
async fn with_any<T>(
    locks: &LockClient,
    pool: &str,
    size: u32,
    wait: Duration,
    work: impl AsyncFnOnce(u32) -> T,
) -> Result<T> {
    let begin = Instant::now();
    // The semaphore is the queue: it admits as many callers as there are items.
    let permit = locks.semaphore(pool, size).wait(wait).await?;
    let search = timeout(
        wait.saturating_sub(begin.elapsed()),
        find_free(locks, pool, size),
    );
    let (item, guard) = search.await.map_err(|_| Error::Timeout {
        key: permit.key().clone(),
        waited: begin.elapsed(),
        busy: None,
    })??;
    let output = guard.run(work(item)).await?;
    // The item must be free before the next caller is admitted. A failed release is repeated in the background.
    guard.release().await.ok();
    Ok(output)
}

async fn find_free(locks: &LockClient, pool: &str, size: u32) -> Result<(u32, LockGuard)> {
    // If all callers began with the first item, most of their tries would fail.
    let first = RandomState::new().hash_one(()) as u32 % size;
    loop {
        for item in (first..size).chain(0..first) {
            match locks.try_acquire(format!("{pool}/{item}")).await {
                Ok(guard) => return Ok((item, guard)),
                Err(Error::Busy { .. }) => {}
                Err(error) => return Err(error),
            }
        }
        // After a crash, a permit can be free before its item.
        sleep(Duration::from_millis(100)).await;
    }
}
