//! A call returns at its deadline. The store hangs and the operation timeout is an hour, so a call that
//! waits for the store fails the test.

use std::time::Duration;

use futures_util::future::join_all;
use lock_core::{Error, LockClient, LockGuard, MemoryLock};
use tokio::time::timeout;

use crate::{
    common::{Fault, Faulty, MS, eventually},
    rival, store_error,
};

fn setup() -> (MemoryLock, Faulty, LockClient) {
    let store = MemoryLock::new();
    let faulty = Faulty::new(&store);
    let client = LockClient::builder(faulty.store()).operation_timeout(Duration::from_secs(3600));
    (store, faulty, client.build().unwrap())
}

async fn acquire(client: &LockClient, wait: Duration) -> Result<LockGuard, Error> {
    let call = client.lock("k").wait(wait).acquire();
    // The timer shares the call's thread and is polled after it, so a stall delays both.
    let returned = timeout(wait + Duration::from_secs(2), call).await;
    returned.expect("the call does not wait for the store")
}

async fn waiters(store: &MemoryLock) -> usize {
    let info = rival(store).inspect("k").await.unwrap();
    info.unwrap().waiters.len()
}

#[tokio::test]
async fn a_slow_withdrawal_is_left_to_the_background() {
    let (store, faulty, client) = setup();
    let _held = rival(&store).acquire("k").await.unwrap();
    faulty.faults.release.set_for(1, Fault::Hang);
    let error = acquire(&client, 50 * MS).await.unwrap_err();
    assert!(matches!(error, Error::Timeout { .. }), "{error}");
    eventually("it has left", async || waiters(&store).await == 0).await;
}

#[tokio::test]
async fn a_repeated_attempt_is_cut_off_and_its_grant_undone() {
    let (store, faulty, client) = setup();
    let held = rival(&store).acquire("k").await.unwrap();
    let release = async {
        faulty.faults.acquire.set(Fault::Swallow);
        held.release().await.unwrap();
    };
    let (error, ()) = tokio::join!(biased; acquire(&client, 500 * MS), release);
    let error = error.unwrap_err();
    let is_timeout = matches!(&error, Error::Timeout { busy: Some(_), .. });
    assert!(is_timeout, "{error}");
    let other = rival(&store).lock("k").wait(20_000 * MS).await;
    assert!(other.is_ok(), "the lock is free before the end of the ttl");
}

#[tokio::test]
async fn only_a_short_wait_outlasts_its_deadline_for_the_first_attempt() {
    let (_store, faulty, client) = setup();
    faulty.faults.acquire.set(Fault::Late(300 * MS));
    let guard = acquire(&client, MS).await.unwrap();
    guard.release().await.unwrap();
    faulty.faults.acquire.set(Fault::Hang);
    let error = acquire(&client, 1000 * MS).await.unwrap_err();
    assert!(store_error(&error).is_transient());
}

/// The later calls are held back behind the first attempt, and their waits end before its reply.
#[tokio::test]
async fn short_waits_share_a_slow_first_attempt() {
    let (store, faulty, client) = setup();
    let _held = rival(&store).acquire("k").await.unwrap();
    faulty.faults.acquire.set(Fault::Late(400 * MS));
    let later = async {
        tokio::time::sleep(10 * MS).await;
        join_all((0..20).map(|_| acquire(&client, 50 * MS))).await
    };
    let (first, later) = tokio::join!(biased; acquire(&client, 50 * MS), later);
    for result in later.into_iter().chain([first]) {
        assert!(matches!(result, Err(Error::Timeout { .. })), "{result:?}");
    }
}
