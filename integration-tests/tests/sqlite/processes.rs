//! Processes that share locks, and are killed, stopped or blocked.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use lock_core::{DistributedLock, Wait};
use sqlx::Row;

use crate::support::*;

/// A program that never releases its lock still leaves it free, however `main` ends.
#[tokio::test]
async fn a_lock_is_free_when_a_program_has_dropped_its_guard() {
    let file = File::new();
    let client = file.client().await;
    for end in ["well", "with an error", "panic"] {
        let mut program = file.worker(&["drop", "k", end]);
        let ended_well = program.process.wait().unwrap().success();
        assert_eq!(ended_well, end == "well");
        let guard = client.try_acquire("k").await.expect(end);
        guard.release().await.unwrap();
    }
}

/// A killed holder keeps the lock for its TTL, not less and not much longer.
#[tokio::test]
async fn a_killed_holder_costs_its_ttl() {
    let file = File::new();
    let client = file.client().await;
    let mut holder = file.worker(&["hold", "k", "1500"]);
    let held = holder.says();
    let waiting = tokio::spawn({
        let client = client.clone();
        async move { client.lock("k").wait(Wait::Forever).acquire().await }
    });
    tokio::time::sleep(Duration::from_millis(200)).await;
    assert!(!waiting.is_finished());
    let remaining = client.inspect("k").await.unwrap().unwrap();
    let remaining = remaining.holder.unwrap().remaining;
    let start = Instant::now();
    holder.process.kill();
    let guard = waiting.await.unwrap().unwrap();
    // The lock may have been renewed once more, and a slow machine needs more time.
    assert!(start.elapsed() + Duration::from_millis(50) > remaining);
    assert!(start.elapsed() < Duration::from_secs(15));
    assert!(guard.token().to_string() > held.replace("held ", ""));
}

/// Processes that are killed at any moment leave an intact file, and no lock forever.
#[tokio::test]
async fn a_process_may_be_killed_at_any_moment() {
    let file = File::new();
    let client = file.client().await;
    for round in 0..40 {
        let mut worker = file.worker(&["hold", "k", "300"]);
        tokio::time::sleep(Duration::from_millis(round)).await;
        worker.process.kill();
    }
    let start = Instant::now();
    client
        .lock("k")
        .wait(Wait::Forever)
        .acquire()
        .await
        .unwrap()
        .release()
        .await
        .unwrap();
    // The last lease and the last waiters, and some time for a slow machine.
    assert!(
        start.elapsed() < Duration::from_secs(10),
        "{:?}",
        start.elapsed()
    );
    let mut stranger = file.stranger().await;
    let check = sqlx::query("PRAGMA integrity_check")
        .fetch_one(&mut stranger)
        .await
        .unwrap();
    assert_eq!(check.get::<String, _>(0), "ok");
}

/// Any number of killed waiters delay the next one by at most 2 s in all.
#[tokio::test]
async fn killed_waiters_do_not_block_the_queue() {
    let file = File::new();
    let store = Arc::new(file.store().await);
    let holder = claim_for("k", 600_000);
    granted(&*store, &holder).await;
    let mut killed = Vec::new();
    for place in 1..=4 {
        killed.push(file.worker(&["hold", "k", "600000"]));
        claims::queued(&*store, holder.key.as_str(), place).await;
    }
    let alive = queuing_for("k", 600_000);
    let waiting = tokio::spawn({
        let (store, alive) = (store.clone(), alive.clone());
        async move { acquire(&*store, &alive).await }
    });
    claims::queued(&*store, holder.key.as_str(), 5).await;
    for worker in &mut killed {
        worker.process.kill();
    }
    store.release(&holder).await.unwrap();
    let start = Instant::now();
    waiting.await.unwrap();
    // 2 s, and some time for a slow machine.
    assert!(
        start.elapsed() < Duration::from_secs(6),
        "{:?}",
        start.elapsed()
    );
    let info = store.inspect(&holder.key).await.unwrap().unwrap();
    assert_eq!(info.holder.unwrap().owner, alive.owner);
    assert_eq!(info.waiters, []);
}

/// A waiter that was stopped for longer than the claim window is skipped, and has its old position
/// when it continues.
#[tokio::test]
async fn a_stopped_waiter_returns_to_its_position() {
    let file = File::new();
    let store = file.store().await;
    let holder = claim_for("k", 600_000);
    granted(&store, &holder).await;
    let mut first = file.worker(&["hold", "k", "600000"]);
    claims::queued(&store, holder.key.as_str(), 1).await;
    let mut second = file.worker(&["hold", "k", "600000"]);
    claims::queued(&store, holder.key.as_str(), 2).await;
    first.process.pause();
    claims::queued(&store, holder.key.as_str(), 1).await;
    first.process.resume();
    claims::queued(&store, holder.key.as_str(), 2).await;
    store.release(&holder).await.unwrap();
    first.says();
    first.go_on();
    assert_eq!(first.says(), "released");
    second.says();
    second.go_on();
    second.ends_well();
}

/// After the clock was set back an hour, a waiter that died before does not block the queue.
#[tokio::test]
async fn a_dead_waiter_from_the_future_blocks_nobody() {
    let file = File::new();
    let store = file.store().await;
    let dead = queuing_for("k", 600_000);
    let holder = claim_for("k", 600_000);
    granted(&store, &holder).await;
    busy(&store, &dead).await;
    let mut stranger = file.stranger().await;
    sqlx::query("UPDATE waiters SET alive_until = alive_until + 3600000, since = since + 3600000")
        .execute(&mut stranger)
        .await
        .unwrap();
    store.release(&holder).await.unwrap();
    granted(&store, &claim_for("k", 600_000)).await;
}

/// Clauses 1, 4 and 8 across processes: the counter is exact, and tokens grow in its order.
#[tokio::test]
async fn processes_take_turns() {
    const PROCESSES: usize = 8;
    const TIMES: usize = 25;
    let file = File::new();
    let counter = file.0.path().join("counter");
    std::fs::write(&counter, "0").unwrap();
    let counter = counter.to_str().unwrap();
    let workers: Vec<_> = (0..PROCESSES)
        .map(|_| file.worker(&["count", "k", &TIMES.to_string(), counter]))
        .collect();
    let mut said = Vec::new();
    for mut worker in workers {
        for _ in 0..TIMES {
            let line = worker.says();
            let (number, token) = line.split_once(' ').unwrap();
            said.push((
                number.parse::<u64>().unwrap(),
                token.parse::<u64>().unwrap(),
            ));
        }
        worker.ends_well();
    }
    said.sort_unstable();
    let total = (PROCESSES * TIMES) as u64;
    assert!(said.iter().map(|(number, _)| *number).eq(0..total));
    assert!(said.is_sorted_by(|a, b| a.1 < b.1), "{said:?}");
    assert_eq!(std::fs::read_to_string(counter).unwrap(), total.to_string());
}

/// Twenty processes start at the same time, and there is no file yet.
#[tokio::test]
async fn twenty_processes_start_on_an_empty_path() {
    for _ in 0..3 {
        let file = File::new();
        let counter = file.0.path().join("counter");
        std::fs::write(&counter, "0").unwrap();
        let counter = counter.to_str().unwrap();
        let mut workers: Vec<_> = (0..20)
            .map(|_| file.worker(&["count", "k", "1", counter]))
            .collect();
        workers.iter_mut().for_each(Worker::ends_well);
        assert_eq!(std::fs::read_to_string(counter).unwrap(), "20");
    }
}

/// Clause 12: a runtime that is blocked during a call does not keep the file locked for other
/// processes.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_blocked_runtime_does_not_keep_the_file_locked() {
    let file = File::new();
    let store = file.store().await;
    granted(&store, &claim_for("busy", 600_000)).await;
    for polls in 0..24 {
        let blocked = Arc::new(file.store().await);
        let waiter = queuing_for(if polls % 2 == 0 { "busy" } else { "free" }, 600_000);
        let (ready, is_ready) = tokio::sync::oneshot::channel();
        let (go_on, goes_on) = std::sync::mpsc::channel::<()>();
        let thread = std::thread::spawn({
            let (blocked, waiter) = (blocked.clone(), waiter.clone());
            move || {
                let runtime = tokio::runtime::Builder::new_current_thread()
                    .enable_all()
                    .build();
                runtime.unwrap().block_on(async {
                    let mut attempt = Box::pin(async {
                        let _ = blocked.try_acquire(&waiter).await;
                        blocked.release(&waiter).await
                    });
                    for _ in 0..polls / 2 {
                        if futures_util::poll!(&mut attempt).is_ready() {
                            break;
                        }
                        std::thread::sleep(Duration::from_millis(5));
                    }
                    ready.send(()).unwrap();
                    goes_on.recv().unwrap();
                });
            }
        });
        is_ready.await.unwrap();
        let other = claim_for("other", 600_000);
        granted(&store, &other).await;
        store.release(&other).await.unwrap();
        go_on.send(()).unwrap();
        thread.join().unwrap();
        store.release(&waiter).await.unwrap();
    }
}
