//! Shorter forms of common calls, and several locks under one guard.

use std::{sync::Arc, time::Duration};

use distlock::{
    AcquireAll, Error, GuardSet, LockClient, LockGuard, LockKey, LostReason, MemoryLock, Result,
    RunError, Wait,
};

const SECOND: Duration = Duration::from_secs(1);

fn client() -> LockClient {
    LockClient::new(Arc::new(MemoryLock::new()))
}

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
async fn an_acquisition_can_be_awaited() {
    let client = client();
    let guard: Result<LockGuard> = tokio::spawn(client.lock("k").into_future()).await.unwrap();
    let guard = guard.unwrap();
    let held: usize = client.held_count();
    assert_eq!(held, 1);
    let busy = client.lock("k").wait(Duration::ZERO).await;
    assert!(matches!(busy, Err(Error::Busy { .. })), "{busy:?}");
    let late = client.lock("k").wait(Duration::from_millis(10)).await;
    assert!(matches!(late, Err(Error::Timeout { .. })), "{late:?}");

    assert!(client.request_release("k", "deploy").await.unwrap());
    guard.renew(30 * SECOND).await.unwrap();
    let reason: &str = guard.release_request().await;
    assert_eq!(reason, "deploy");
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
async fn several_locks_have_one_guard() {
    let client = client();
    let all: AcquireAll = client.lock_all(["b", "a"]).read("prices").ttl(20 * SECOND);
    let acquire = all.wait(SECOND).wait(Wait::Forever).acquire();
    let set: GuardSet = tokio::spawn(acquire).await.unwrap().unwrap();
    let guard: Option<&LockGuard> = set.get("a");
    assert_eq!(guard.unwrap().ttl(), 20 * SECOND);
    assert_eq!((set.iter().count(), set.is_held()), (3, true));
    let overlapping = client.lock_all(vec![String::from("c"), String::from("a")]);
    let busy: Result<GuardSet> = overlapping.try_acquire().await;
    assert!(matches!(busy, Err(Error::Busy { .. })), "{busy:?}");
    let released: Result<()> = tokio::spawn(set.release()).await.unwrap();
    released.unwrap();

    let work = async |set: &GuardSet| set.is_held();
    let done: Result<bool, RunError<bool>> = client.lock_all(["a", "b"]).run(work).await;
    assert!(done.unwrap());

    let set = client.lock_all(["a", "b"]).acquire().await.unwrap();
    client.force_release("b", None).await.unwrap();
    assert!(set.get("b").unwrap().renew(30 * SECOND).await.is_err());
    let (key, _): (&LockKey, LostReason) = set.lost().await;
    assert_eq!(key.to_string(), "b");
}
