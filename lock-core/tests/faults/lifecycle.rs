//! Spawned work, `drain` and `shutdown` while work is running, and loss detection without the watchdog.

use std::{
    sync::{Arc, mpsc},
    time::Duration,
};

use futures_util::{future::join_all, poll};
use lock_core::{Error, LockClient, LockKey, LostReason, ManualClock, MemoryLock, RunError};
use tokio::sync::oneshot;

use crate::common::{Fault, Faulty, MS, eventually, is_free};

const LONG: Duration = Duration::from_secs(60);

fn setup() -> (MemoryLock, LockClient) {
    let store = MemoryLock::new();
    let client = LockClient::new(Arc::new(store.handle()));
    (store, client)
}

#[tokio::test]
async fn run_spawned_finishes_under_lock_after_caller_is_dropped() {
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
async fn run_spawned_does_not_start_if_dropped_while_waiting() {
    let (store, client) = setup();
    let held = client.acquire("k").await.unwrap();
    let (started, has_started) = oneshot::channel();
    let mut call = Box::pin(client.lock("k").run_spawned(|_| async { started.send(()) }));
    assert!(poll!(&mut call).is_pending());
    drop((call, held));
    eventually("the lock is unused", async || is_free(&store, "k").await).await;
    assert!(has_started.await.is_err());
}

#[tokio::test]
async fn run_spawned_propagates_panic_and_releases_lock() {
    let (store, client) = setup();
    let call = client
        .lock("k")
        .run_spawned(|_| async { panic!("for the test") });
    let ended: Result<Result<(), _>, _> = tokio::spawn(call).await;
    assert!(ended.unwrap_err().is_panic());
    eventually("the lock is released", async || is_free(&store, "k").await).await;
}

#[tokio::test]
async fn drain_allows_only_reentrant_acquire_and_upgrade() {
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
async fn drain_and_shutdown_keep_lock_of_blocked_work() {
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
        assert_eq!(report.in_use, keys(["k"]));
        assert!(!report.is_clean() && !is_free(&store, "k").await);
        unblock.send(()).unwrap();
        assert!(matches!(work.await.unwrap(), Err(RunError::Lost { .. })));
        eventually("the lock is released", async || is_free(&store, "k").await).await;
    }
}

#[tokio::test]
async fn drain_timeout_cancels_work_but_keeps_lock_of_plain_guard() {
    let (store, client) = setup();
    let guard = client.acquire("plain").await.unwrap();
    let mut run = Box::pin(
        client
            .lock("run")
            .run(async |_| std::future::pending::<()>().await),
    );
    assert!(poll!(&mut run).is_pending());
    let (report, ran) = tokio::join!(client.clone().drain(Duration::ZERO), run);
    assert_eq!((report.released, report.in_use), (1, keys(["plain"])));
    assert_eq!(report.canceled, keys(["run"]));
    assert!(is_free(&store, "run").await && !is_free(&store, "plain").await);
    assert!(!guard.is_held() && ran.is_err());
}

fn keys<const N: usize>(names: [&str; N]) -> Vec<LockKey> {
    names.map(|name| name.parse().unwrap()).into()
}

/// Returns a client with a stopped clock, on a store with fault injection.
fn setup_with_manual_clock() -> (ManualClock, MemoryLock, Faulty, LockClient) {
    let clock = ManualClock::new();
    let store = MemoryLock::with_clock(Arc::new(clock.clone()));
    let faulty = Faulty::new(&store);
    let client = LockClient::builder(faulty.store()).clock(Arc::new(clock.clone()));
    let client = client.operation_timeout(LONG).build().unwrap();
    (clock, store, faulty, client)
}

#[tokio::test]
async fn drain_and_shutdown_keep_lock_of_guard_moved_out_of_with_spawned() {
    for drains in [true, false] {
        let (store, client) = setup();
        let (pass_on, passed) = oneshot::channel();
        let work = tokio::spawn(client.lock("k").with_spawned(|guard| async {
            pass_on.send(guard).unwrap();
            std::future::pending::<()>().await;
        }));
        let guard = passed.await.unwrap();
        let report = if drains {
            client.clone().drain(Duration::ZERO).await
        } else {
            client.clone().shutdown().await
        };
        assert!(work.await.unwrap().is_err() && !guard.is_held());
        assert_eq!((report.released, report.in_use), (0, keys(["k"])));
        assert!(!is_free(&store, "k").await);
        drop(guard);
        eventually("the lock is released", async || is_free(&store, "k").await).await;
    }
}

#[tokio::test]
async fn a_drain_that_cancels_work_is_not_clean() {
    let (_store, client) = setup();
    let mut run = Box::pin(
        client
            .lock("k")
            .run(async |_| std::future::pending::<()>().await),
    );
    assert!(poll!(&mut run).is_pending());
    let (report, _) = tokio::join!(client.clone().drain(Duration::ZERO), run);
    assert!(!report.is_clean() && report.withdrawn, "{report:?}");
}

#[tokio::test]
async fn a_drain_reports_a_lock_that_was_lost_meanwhile() {
    let (_store, client) = setup();
    let guard = client.acquire("k").await.unwrap();
    let work = async {
        guard.draining().await;
        client.force_release("k", None).await.unwrap();
        guard.release().await.unwrap_err();
    };
    let (report, ()) = tokio::join!(client.clone().drain(LONG), work);
    assert_eq!(Vec::from_iter(report.lost.into_keys()), keys(["k"]));
}

#[tokio::test]
async fn drain_removes_waiters_from_queue() {
    let (store, client) = setup();
    let other = LockClient::new(Arc::new(store.handle()));
    let _held = other.acquire("k").await.unwrap();
    let waiters = async || other.inspect("k").await.unwrap().unwrap().waiters.len();
    tokio::spawn(client.lock("k").into_future());
    eventually("the waiter is queued", async || waiters().await == 1).await;
    assert!(client.drain(LONG).await.is_clean());
    assert_eq!(waiters().await, 0);
}

#[tokio::test]
async fn a_drain_waits_for_a_release_in_flight() {
    let (_clock, store, faulty, client) = setup_with_manual_clock();
    let guard = client.acquire("k").await.unwrap();
    faulty.faults.release.set_for(1, Fault::Hang);
    let mut release = Box::pin(guard.release());
    assert!(poll!(&mut release).is_pending());
    let mut drain = Box::pin(client.drain(LONG));
    assert!(poll!(&mut drain).is_pending());
    drop(release);
    assert!(drain.await.is_clean() && is_free(&store, "k").await);
}

#[tokio::test]
async fn a_drain_is_not_clean_if_the_store_refuses_a_release() {
    for is_dropped in [true, false] {
        let (_clock, _store, faulty, client) = setup_with_manual_clock();
        let guard = client.acquire("k").await.unwrap();
        faulty.faults.release.set(Fault::Forbid);
        if is_dropped {
            drop(guard);
        } else {
            guard.release().await.unwrap_err();
        }
        assert!(!client.drain(LONG).await.is_clean());
    }
}

#[tokio::test]
async fn a_detached_lock_is_not_released_after_a_failed_attempt() {
    let (clock, store, faulty, client) = setup_with_manual_clock();
    faulty.faults.acquire.set_for(1, Fault::Refuse);
    let handoff = client.try_acquire("k").await.unwrap().detach().unwrap();
    assert!(client.shutdown().await.is_clean());
    assert_eq!(faulty.faults.release.calls(), 0);

    // The receiver releases the detached hold twice, because the failed attempt may still arrive, and then its turn and its own hold.
    let receiver = LockClient::builder(faulty.store()).clock(Arc::new(clock));
    let receiver = receiver.build().unwrap();
    let handoff = serde_json::from_str(&serde_json::to_string(&handoff).unwrap()).unwrap();
    let guard = receiver.attach(&handoff, None).await.unwrap();
    guard.release().await.unwrap();
    assert!(receiver.shutdown().await.is_clean() && is_free(&store, "k").await);
    assert_eq!(faulty.faults.release.calls(), 4);
}

/// The release fails once, and its backoff never elapses on the stopped clock.
#[tokio::test]
async fn owner_reacquires_only_after_pending_release() {
    for reads_first in [false, true] {
        let (_clock, store, faulty, client) = setup_with_manual_clock();
        let other = LockClient::new(Arc::new(store.handle()));
        let owner = client.owner();
        let first = owner.lock("k");
        let first = if reads_first { first.shared() } else { first };
        let guard = first.await.unwrap();
        let mut waiter = Box::pin(other.acquire("k"));
        assert!(poll!(&mut waiter).is_pending());

        faulty.faults.release.set_for(1, Fault::Refuse);
        drop(guard);
        let again = owner.lock("k").try_acquire().await;
        assert!(matches!(again, Err(Error::Busy { .. })), "{again:?}");
        let waiter = waiter.await.unwrap();
        let token = waiter.token();
        waiter.release().await.unwrap();
        drop(owner.lock("k").try_acquire().await.unwrap());
        assert!(owner.lock("k").try_acquire().await.unwrap().token() > token);
    }
}

#[tokio::test]
async fn dropping_last_owned_guard_releases_once() {
    let (_clock, store, faulty, client) = setup_with_manual_clock();
    let owned = client.lock("k").with(async |guard| guard.owned()).await;
    let owned = owned.unwrap();
    assert!(owned.is_held() && owned.owned().detach().is_err());
    let mut drain = Box::pin(client.drain(LONG));
    assert!(!owned.is_draining() && poll!(&mut drain).is_pending());
    assert!(owned.is_draining() && !is_free(&store, "k").await);
    drop(owned);
    assert!(drain.await.is_clean() && is_free(&store, "k").await);
    assert_eq!(faulty.faults.release.calls(), 1);
}

#[tokio::test]
async fn shutdown_invalidates_guards_first_and_times_out_on_hung_store() {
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

/// The store blocks the watchdog thread, so the guard must detect the expiry itself.
#[tokio::test]
async fn lost_completes_while_watchdog_is_blocked() {
    let faulty = Faulty::new(&MemoryLock::new());
    let client = LockClient::new(faulty.store());
    // Each renewal first locks `poisoned`.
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
        () = tokio::time::sleep(LONG) => panic!("the loss was not detected"),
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
    eventually("the lease is renewed", async || {
        guard.valid_for() > 25 * SECOND
    })
    .await;
    drop((guard, client));
    clock.advance(24 * SECOND);
    assert!(!is_free(&store, "job").await);
    clock.advance(7 * SECOND);
    assert!(is_free(&store, "job").await);
}
