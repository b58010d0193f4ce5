//! Work that runs under a lock: its errors, its guard, leader election and shutdown.

use std::{future::pending, sync::Arc, time::Duration};

use distlock::{
    Error, GuardSet, Holder, LockGuard, LockKey, Observer, Result, RunError, ShutdownReport, Wait,
    testing::TestStore,
};

use crate::{SECOND, client, is_sent};

#[derive(Debug)]
enum AppError {
    Lock(Error),
    SoldOut,
}

impl From<Error> for AppError {
    fn from(error: Error) -> Self {
        Self::Lock(error)
    }
}

#[tokio::test]
async fn fallible_work_has_one_error_type() {
    let client = client();
    let done: Result<u8, AppError> = client.run_fallible("k", async |_: &LockGuard| Ok(5)).await;
    assert_eq!(done.unwrap(), 5);
    let sold_out = async |_: &GuardSet| Err::<(), _>(AppError::SoldOut);
    let failed = client.lock_all(["k", "l"]).run_fallible(sold_out).await;
    assert!(matches!(failed, Err(AppError::SoldOut)));

    let _guard = client.acquire("k").await.unwrap();
    let lock = client.lock("k").wait(Wait::No);
    let busy: Result<(), AppError> = lock.run_fallible(async |_| Ok(())).await;
    assert!(matches!(busy, Err(AppError::Lock(Error::Busy { .. }))));
}

#[tokio::test]
async fn work_fails_with_a_plain_error() {
    let client = client();
    let one = async |guard: &LockGuard| guard.is_held();
    let all = async |set: &GuardSet| set.is_held();
    let held: [Result<bool>; 3] = [
        client.with_lock("k", one).await,
        client.lock("k").with(one).await,
        client.lock_all(["k", "l"]).with(all).await,
    ];
    assert!(held.into_iter().all(Result::unwrap));
}

#[tokio::test]
async fn spawned_work_owns_its_guard() {
    let client = client();
    let one = async |guard: Arc<LockGuard>| guard.is_held();
    let all = async |set: Arc<GuardSet>| set.is_held();
    let held: [Result<bool>; 2] = [
        is_sent(client.lock("k").with_spawned(one)).await,
        is_sent(client.lock_all(["k", "l"]).with_spawned(all)).await,
    ];
    assert!(held.into_iter().all(Result::unwrap));
    let held: [Result<bool, RunError<bool>>; 2] = [
        is_sent(client.lock("k").run_spawned(one)).await,
        is_sent(client.lock_all(["k", "l"]).run_spawned(all)).await,
    ];
    assert!(held.into_iter().all(Result::unwrap));
}

#[tokio::test]
async fn an_owned_guard_keeps_the_lock() {
    let store = TestStore::new();
    let (client, rival) = (store.client(), store.client());
    let work = client.lock("k").with(async |guard| guard.owned());
    let owned: LockGuard = work.await.unwrap();
    let is_draining: bool = owned.is_draining();
    assert!(owned.is_held() && !is_draining);
    assert!(rival.try_acquire("k").await.is_err());
    owned.release().await.unwrap();
    let _next = rival.try_acquire("k").await.unwrap();
}

#[tokio::test]
async fn a_leader_is_observed_and_resigns_in_a_drain() {
    let client = client();
    let mut observer: Observer = client.observe("k").every(Duration::from_millis(10));
    let nobody: Result<Option<Holder>> = is_sent(observer.next()).await;
    assert_eq!(nobody.unwrap(), None);

    let (elected, mut terms) = tokio::sync::mpsc::unbounded_channel();
    let work = async move |term: &LockGuard| {
        elected.send(term.token()).unwrap();
        term.draining().await;
        7
    };
    let leader = tokio::spawn(client.lock("k").label("me").lead(work));
    let token = terms.recv().await.unwrap();
    assert_eq!(observer.next().await.unwrap().unwrap().token, token);

    assert!(!client.is_draining());
    let (report, ()): (ShutdownReport, ()) =
        tokio::join!(client.clone().drain(60 * SECOND), client.draining());
    assert!(report.is_clean(), "{report:?}");
    let in_use: Vec<LockKey> = report.in_use;
    assert!(in_use.is_empty());
    let value: Result<u8> = leader.await.unwrap();
    assert_eq!(value.unwrap(), 7);
    let standby = client.lock("k").lead(async |_| ()).await;
    assert!(matches!(standby, Err(Error::Closed)), "{standby:?}");
}

#[tokio::test]
async fn a_shutdown_names_the_work_that_it_cancels() {
    let client = distlock::connect("memory:").await.unwrap();
    let (started, has_started) = tokio::sync::oneshot::channel();
    let work = tokio::spawn(client.lock("k").with(async |_| {
        started.send(()).unwrap();
        pending::<()>().await;
    }));
    has_started.await.unwrap();
    let report = client.shutdown().await;
    assert!(!report.is_clean());
    let canceled: Vec<LockKey> = report.canceled;
    assert_eq!(canceled, [LockKey::new("k").unwrap()]);
    work.await.unwrap().unwrap_err();
}
