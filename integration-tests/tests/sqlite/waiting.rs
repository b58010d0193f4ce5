//! Notifications, and the cost of waiting.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use lock_core::DistributedLock;
use sqlx::Row;

use crate::support::*;

/// A waiter in another process learns of a release without another attempt.
#[tokio::test]
async fn a_release_wakes_another_process() {
    let file = File::new();
    let store = file.store().await;
    let mut times = Vec::new();
    for _ in 0..5 {
        let holder = claim_for("k", 600_000);
        granted(&store, &holder).await;
        let mut waiter = file.worker(&["hold", "k", "600000"]);
        claims::queued(&store, holder.key.as_str(), 1).await;
        // The client's own timer is at least 2 s away.
        tokio::time::sleep(Duration::from_millis(50)).await;
        let start = Instant::now();
        store.release(&holder).await.unwrap();
        waiter.says();
        times.push(start.elapsed());
        waiter.go_on();
        waiter.ends_well();
    }
    times.sort_unstable();
    println!("release to grant in another process: {times:?}");
    assert!(times[0] < Duration::from_millis(500), "{times:?}");
}

/// A waiting future that is no longer polled does not keep the others from being notified.
#[tokio::test]
async fn a_waiter_that_is_not_polled_delays_nobody() {
    let file = File::new();
    let (store, other) = (file.store().await, file.store().await);
    let (idle, live) = (claim_for("idle", 600_000), claim_for("live", 600_000));
    granted(&store, &idle).await;
    granted(&store, &live).await;
    let idle_waiter = queuing_for("idle", 600_000);
    let error = busy(&store, &idle_waiter).await;
    let mut not_polled = Box::pin(store.wait(&idle_waiter, &error));
    let polled_once = tokio::time::timeout(Duration::from_millis(100), &mut not_polled).await;
    assert!(polled_once.is_err());
    let waiter = queuing_for("live", 600_000);
    let (grant, ()) = tokio::join!(acquire(&other, &waiter), async {
        tokio::time::sleep(Duration::from_millis(200)).await;
        // By a program that notifies nobody.
        let mut stranger = file.stranger().await;
        sqlx::query("UPDATE locks SET owner = NULL, holds = '', expires = 0 WHERE key = 'live'")
            .execute(&mut stranger)
            .await
            .unwrap();
    });
    assert_eq!(grant.holds, 1);
    drop(not_polled);
}

/// Fifty waiters keep their positions for longer than a heartbeat is valid, with two writes a
/// second for all of them.
#[tokio::test]
async fn waiting_costs_next_to_nothing() {
    const WAITERS: usize = 50;
    let file = File::new();
    let store = Arc::new(file.store().await);
    let holder = claim_for("k", 600_000);
    granted(&*store, &holder).await;
    let mut waiting = tokio::task::JoinSet::new();
    let mut order = Vec::new();
    for place in 1..=WAITERS {
        let (store, waiter) = (store.clone(), queuing_for("k", 600_000));
        order.push(waiter.owner);
        waiting.spawn(async move { acquire(&*store, &waiter).await });
        claims::queued(&file.store().await, holder.key.as_str(), place).await;
    }
    let mut stranger = file.stranger().await;
    let (start, mut writes, mut last) = (Instant::now(), 0, 0);
    while start.elapsed() < Duration::from_millis(4500) {
        let version = sqlx::query("PRAGMA data_version")
            .fetch_one(&mut stranger)
            .await
            .unwrap();
        let version: i64 = version.get(0);
        writes += u32::from(version != last);
        last = version;
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    assert!(writes > 3, "nobody sends a heartbeat");
    assert!(writes < 20, "{writes} writes");
    let waiters = store.inspect(&holder.key).await.unwrap().unwrap().waiters;
    assert!(waiters.iter().map(|waiter| waiter.owner).eq(order));
    waiting.shutdown().await;
}

/// A user has few inotify instances, for all programs.
#[cfg(target_os = "linux")]
#[tokio::test]
async fn the_file_is_watched_only_while_there_are_waiters() {
    use std::{fs, os::unix::fs::MetadataExt};

    let file = File::new();
    let store = file.store().await;
    let watch = format!(" ino:{:x} ", fs::metadata(file.path()).unwrap().ino());
    let is_watched = || {
        let descriptors = fs::read_dir("/proc/self/fdinfo").unwrap().flatten();
        let mut infos = descriptors.flat_map(|entry| fs::read_to_string(entry.path()));
        infos.any(|info| info.contains("inotify") && info.contains(&watch))
    };
    // The second round needs a new watch.
    for _ in 0..2 {
        let (holder, waiter) = (claim_for("k", 600_000), queuing_for("k", 600_000));
        granted(&store, &holder).await;
        tokio::join!(acquire(&store, &waiter), async {
            eventually("the file is watched", async || is_watched()).await;
            store.release(&holder).await.unwrap();
        });
        store.release(&waiter).await.unwrap();
        eventually("the watch has ended", async || !is_watched()).await;
    }
}
