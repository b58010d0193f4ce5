//! Work that outlives its caller, a drain under running work, and losses that the watchdog cannot announce.

use std::{
    sync::{Arc, mpsc},
    time::Duration,
};

use futures_util::{future::join_all, poll};
use lock_core::{Error, LockClient, LostReason, ManualClock, MemoryLock, RunError};
use tokio::sync::oneshot;

use crate::common::{Fault, Faulty, MS, eventually, is_free};

const LONG: Duration = Duration::from_secs(60);

fn setup() -> (MemoryLock, LockClient) {
    let store = MemoryLock::new();
    let client = LockClient::new(Arc::new(store.handle()));
    (store, client)
}

#[tokio::test]
async fn spawned_work_finishes_under_the_lock_after_its_caller_is_dropped() {
    let (store, client) = setup();
    let (commit, committed) = oneshot::channel::<()>();
    let (report, reported) = oneshot::channel();
    let mut call = Box::pin(client.lock("k").run_spawned(|guard| async move {
        committed.await.unwrap();
        report.send(guard.is_held()).unwrap();
    }));
    assert!(poll!(&mut call).is_pending());
    drop(call);
    let mut next = Box::pin(client.acquire("k"));
    assert!(poll!(&mut next).is_pending());
    commit.send(()).unwrap();
    next.await.unwrap().release().await.unwrap();
    assert!(reported.await.unwrap() && is_free(&store, "k").await);
}

#[tokio::test]
async fn spawned_work_does_not_start_if_its_caller_leaves_the_queue() {
    let (store, client) = setup();
    let held = client.acquire("k").await.unwrap();
    let (started, has_started) = oneshot::channel();
    let mut call = Box::pin(client.lock("k").run_spawned(|_| async { started.send(()) }));
    assert!(poll!(&mut call).is_pending());
    drop((call, held));
    eventually("nothing is left", async || is_free(&store, "k").await).await;
    assert!(has_started.await.is_err());
}

#[tokio::test]
async fn a_panic_of_spawned_work_reaches_the_caller_and_releases_the_lock() {
    let (store, client) = setup();
    let call = client
        .lock("k")
        .run_spawned(|_| async { panic!("for the test") });
    let ended: Result<Result<(), _>, _> = tokio::spawn(call).await;
    assert!(ended.unwrap_err().is_panic());
    eventually("it is released", async || is_free(&store, "k").await).await;
}

#[tokio::test]
async fn during_a_drain_holders_reenter_and_upgrade_but_acquire_nothing_new() {
    let (_store, client) = setup();
    let owner = client.owner();
    let outer = owner.lock("a").await.unwrap();
    let mut reader = client.read("b").await.unwrap();
    let drain = tokio::spawn(client.clone().drain(LONG));
    outer.draining().await;
    assert!(client.is_draining());
    let inner = owner.lock("a").await.unwrap();
    let read = owner.lock("a").shared().await.unwrap();
    reader.upgrade().await.unwrap();
    assert!(matches!(owner.lock("c").await, Err(Error::Closed)));
    assert!(matches!(client.acquire("a").await, Err(Error::Closed)));
    drop((outer, inner, read, reader));
    assert!(drain.await.unwrap().is_clean());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_lock_is_released_under_a_step_that_blocks() {
    for drains in [true, false] {
        let (store, client) = setup();
        let ((entered, has_entered), (unblock, blocked)) = (oneshot::channel(), mpsc::channel());
        let work = tokio::spawn(client.lock("k").run(async move |_| {
            entered.send(()).unwrap();
            tokio::task::block_in_place(|| blocked.recv().unwrap())
        }));
        has_entered.await.unwrap();
        let report = if drains {
            client.clone().drain(Duration::ZERO).await
        } else {
            client.clone().shutdown().await
        };
        assert_eq!(report.in_use, ["k".parse::<lock_core::LockKey>().unwrap()]);
        assert!(!report.is_clean() && !is_free(&store, "k").await);
        unblock.send(()).unwrap();
        assert!(matches!(work.await.unwrap(), Err(RunError::Lost { .. })));
        eventually("it is released", async || is_free(&store, "k").await).await;
    }
}

#[tokio::test]
async fn at_its_limit_a_drain_releases_suspended_work_but_not_a_plain_guard() {
    let (store, client) = setup();
    let guard = client.acquire("plain").await.unwrap();
    let mut run = Box::pin(client.run("run", async |_| std::future::pending::<()>().await));
    assert!(poll!(&mut run).is_pending());
    let report = client.clone().drain(Duration::ZERO).await;
    assert_eq!((report.released, report.in_use.len()), (1, 1));
    assert!(is_free(&store, "run").await && !is_free(&store, "plain").await);
    assert!(!guard.is_held() && run.await.is_err());
}

#[tokio::test]
async fn a_shutdown_marks_all_locks_first_and_gives_up_on_a_silent_store() {
    let faulty = Faulty::new(&MemoryLock::new());
    let client = LockClient::builder(faulty.store()).operation_timeout(100 * MS);
    let client = client.build().unwrap();
    let guards = join_all((0..1000).map(|n| client.acquire(format!("k{n}")))).await;
    faulty.faults.release.set(Fault::Hang);
    let mut shutdown = Box::pin(client.shutdown());
    assert!(poll!(&mut shutdown).is_pending());
    assert!(guards.iter().flatten().all(|guard| !guard.is_held()));
    assert_eq!(shutdown.await.failed.len(), 1000);
    assert!(faulty.faults.release.calls() <= 3 * 64);
}

/// The store blocks the watchdog's thread, so that it announces nothing.
#[tokio::test]
async fn a_loss_is_noticed_without_the_watchdog() {
    let faulty = Faulty::new(&MemoryLock::new());
    let client = LockClient::new(faulty.store());
    // Each renewal first locks this.
    let (locked, is_locked) = oneshot::channel();
    let (unlock, unlocked) = mpsc::channel::<()>();
    let faults = faulty.faults.clone();
    std::thread::spawn(move || {
        let _blocked = faults.poisoned.lock();
        locked.send(()).unwrap();
        unlocked.recv().ok();
    });
    is_locked.await.unwrap();
    let guard = client.lock("k").ttl(1000 * MS).await.unwrap();
    tokio::select! {
        biased;
        () = tokio::time::sleep(LONG) => panic!("the work goes on"),
        reason = guard.lost() => assert_eq!(reason, LostReason::Expired),
    }
    drop(unlock);
}

#[tokio::test]
async fn a_lock_with_min_hold_expires_one_ttl_after_its_last_renewal() {
    const SECOND: Duration = Duration::from_secs(1);
    let clock = ManualClock::new();
    let store = MemoryLock::with_clock(Arc::new(clock.clone()));
    let client = LockClient::builder(Arc::new(store.handle())).clock(Arc::new(clock.clone()));
    let client = client.build().unwrap();
    let guard = client.lock("job").min_hold(50 * SECOND).await.unwrap();
    clock.advance(25 * SECOND);
    eventually("it is renewed", async || guard.valid_for() > 25 * SECOND).await;
    drop((guard, client));
    clock.advance(24 * SECOND);
    assert!(!is_free(&store, "job").await);
    clock.advance(7 * SECOND);
    assert!(is_free(&store, "job").await);
}
