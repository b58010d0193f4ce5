//! What it costs to share a lock, next to having one alone.
//!
//! `cargo bench -p integration-tests --bench sharing` starts private servers and prints for each store the
//! median time of a pair of acquire and release, as a writer and as a reader, and how many pairs a second 64
//! tasks have: each its own lock, and all the same as readers.

#![allow(clippy::unwrap_used)]

use std::time::{Duration, Instant};

use futures_util::future::join_all;
use integration_tests::servers::{etcd::EtcdCluster, postgres::PostgresServer, redis::RedisServer};
use lock_core::{Acquire, LockClient};

fn main() {
    let folder = tempfile::tempdir().unwrap();
    let (redis, postgres) = (RedisServer::start(), PostgresServer::start());
    let etcd = EtcdCluster::durable(1);
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()
        .unwrap();
    println!("store     writer    reader   ratio   64 locks/s   64 readers/s   ratio");
    let stores = [
        ("memory", "memory:".to_owned()),
        (
            "sqlite",
            format!("sqlite://{}", folder.path().join("l").display()),
        ),
        ("redis", redis.url()),
        ("postgres", postgres.url()),
        ("etcd", etcd.url()),
    ];
    for (name, url) in stores {
        runtime.block_on(measure(name, &url));
    }
}

async fn measure(name: &str, url: &str) {
    let locks = distlock::connect(url).await.unwrap();
    let (mut writer, mut reader) = (Vec::new(), Vec::new());
    let begin = Instant::now();
    while begin.elapsed() < Duration::from_secs(3) {
        let start = Instant::now();
        pair(locks.write("pair")).await;
        let between = Instant::now();
        pair(locks.read("other pair")).await;
        if begin.elapsed() > Duration::from_secs(1) {
            writer.push((between - start).as_secs_f64() * 1e6);
            reader.push(between.elapsed().as_secs_f64() * 1e6);
        }
    }
    let (writer, reader) = (median(&mut writer), median(&mut reader));
    let (mut alone, mut together) = (Vec::new(), Vec::new());
    for _ in 0..3 {
        alone.push(rate(&locks, |locks, task| locks.write(format!("lock of {task}"))).await);
        together.push(rate(&locks, |locks, _| locks.read("all")).await);
    }
    let (alone, together) = (median(&mut alone), median(&mut together));
    println!(
        "{name:8} {writer:5.0} µs {reader:6.0} µs {:7.2} {alone:12.0} {together:14.0} {:7.2}",
        reader / writer,
        together / alone
    );
    locks.shutdown().await;
}

async fn pair(acquire: Acquire) {
    let guard = acquire.acquire().await.unwrap();
    guard.release().await.unwrap();
}

/// How many pairs a second 64 tasks have.
async fn rate(locks: &LockClient, acquire: fn(&LockClient, u32) -> Acquire) -> f64 {
    const LENGTH: Duration = Duration::from_secs(1);
    let begin = Instant::now();
    let tasks = (0..64).map(|task| {
        let locks = locks.clone();
        tokio::spawn(async move {
            let mut pairs = 0;
            while begin.elapsed() < LENGTH {
                pair(acquire(&locks, task)).await;
                pairs += 1;
            }
            pairs
        })
    });
    let pairs = join_all(tasks).await.into_iter().map(Result::unwrap);
    f64::from(pairs.sum::<u32>()) / begin.elapsed().as_secs_f64()
}

fn median(values: &mut [f64]) -> f64 {
    values.sort_by(f64::total_cmp);
    values[values.len() / 2]
}
