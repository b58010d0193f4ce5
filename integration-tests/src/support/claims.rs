//! Helpers that build lock requests, assert on a store's replies, and poll for conditions.

use std::{fmt::Display, panic::Location, sync::Arc, time::Duration};

use lock_core::{
    Asker, Attempt, Busy, Claim, DistributedLock, Grant, HoldId, LockKey, Mode, OwnerId, Ttl,
};
use tokio::time::{Instant, sleep};

/// The timeout for an expected event, generous enough for a slow machine.
pub const PATIENCE: Duration = Duration::from_secs(30);

/// Shorthand for [`Duration::from_millis`].
pub const fn ms(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

/// Creates a non-queuing lock request with a new owner and a TTL of 30 s.
///
/// # Panics
///
/// When the key is invalid.
pub fn claim(key: &str) -> Claim {
    Claim {
        key: LockKey::new(key).expect("a key"),
        owner: OwnerId::random(),
        hold: HoldId::random(),
        mode: Mode::Exclusive,
        ttl: Ttl::from_millis(30_000).expect("a valid TTL"),
        queue: false,
        asker: Arc::new(Asker::this_process(Some("test")).expect("a label")),
    }
}

/// Like [`claim`], but the request joins the queue if the lock is busy.
pub fn queuing(key: &str) -> Claim {
    Claim {
        queue: true,
        ..claim(key)
    }
}

/// Like [`claim`], with a TTL of `millis`.
pub fn claim_for(key: &str, millis: u64) -> Claim {
    with_ttl(claim(key), millis)
}

/// Like [`queuing`], with a TTL of `millis`.
pub fn queuing_for(key: &str, millis: u64) -> Claim {
    with_ttl(queuing(key), millis)
}

/// Replaces the TTL of a lock request.
///
/// # Panics
///
/// When the TTL is invalid.
pub fn with_ttl(claim: Claim, millis: u64) -> Claim {
    Claim {
        ttl: Ttl::from_millis(millis).expect("a valid TTL"),
        ..claim
    }
}

/// Creates a reentrant request: the same owner with a new hold ID.
pub fn again(claim: &Claim) -> Claim {
    Claim {
        hold: HoldId::random(),
        ..claim.clone()
    }
}

/// Unwraps [`Attempt::Granted`].
///
/// # Panics
///
/// When the lock was busy.
#[track_caller]
pub fn grant_of(attempt: Attempt) -> Grant {
    match attempt {
        Attempt::Granted(grant) => grant,
        Attempt::Busy(busy) => panic!("expected a grant, got {busy:?}"),
    }
}

/// Unwraps [`Attempt::Busy`].
///
/// # Panics
///
/// When the lock was granted.
#[track_caller]
pub fn refusal_of(attempt: Attempt) -> Busy {
    match attempt {
        Attempt::Busy(busy) => busy,
        Attempt::Granted(grant) => panic!("expected a busy lock, got {grant:?}"),
    }
}

/// Calls `try_acquire`, and expects a grant.
///
/// # Panics
///
/// When the lock is busy, or the store fails.
pub async fn granted(store: &dyn DistributedLock, claim: &Claim) -> Grant {
    grant_of(store.try_acquire(claim).await.expect("a reply"))
}

/// Calls `try_acquire`, and expects the lock to be busy.
///
/// # Panics
///
/// When the lock is granted, or the store fails.
pub async fn busy(store: &dyn DistributedLock, claim: &Claim) -> Busy {
    refusal_of(store.try_acquire(claim).await.expect("a reply"))
}

/// Retries `connect` until it succeeds, for a server that may be slow to reply.
///
/// # Panics
///
/// On an error that is not retryable, or after [`PATIENCE`].
pub async fn connected<S>(connect: impl AsyncFn() -> lock_core::Result<S>) -> S {
    let end = Instant::now() + PATIENCE;
    loop {
        match connect().await {
            Ok(store) => return store,
            Err(error) => assert!(error.is_retryable() && Instant::now() < end, "{error}"),
        }
    }
}

/// Polls `check` until it returns true.
///
/// # Panics
///
/// After [`PATIENCE`], with `what` in the message.
pub async fn eventually(what: &str, check: impl AsyncFnMut() -> bool) {
    wait_for(PATIENCE, what, check).await;
}

/// Like [`eventually`], with another time limit. A failure names the caller's line.
#[track_caller]
pub fn until(limit: Duration, check: impl AsyncFnMut() -> bool) -> impl Future<Output = ()> {
    wait_for(limit, Location::caller(), check)
}

async fn wait_for(limit: Duration, what: impl Display, mut check: impl AsyncFnMut() -> bool) {
    let end = Instant::now() + limit;
    while !check().await {
        assert!(
            Instant::now() < end,
            "timed out after {limit:?} waiting for: {what}"
        );
        sleep(ms(5)).await;
    }
}

/// Waits until the lock has neither a holder nor waiters.
///
/// # Panics
///
/// After [`PATIENCE`].
pub async fn free(store: &dyn DistributedLock, key: &str) {
    let key = LockKey::new(key).expect("a key");
    eventually("the lock is free", async || {
        matches!(store.inspect(&key).await, Ok(None))
    })
    .await;
}

/// Waits until `key` has exactly `count` waiters.
///
/// # Panics
///
/// After [`PATIENCE`].
pub async fn queued(store: &dyn DistributedLock, key: &str, count: usize) {
    let key = LockKey::new(key).expect("a key");
    eventually("the queue has the expected length", async || {
        let info = store.inspect(&key).await;
        info.is_ok_and(|info| info.is_some_and(|info| info.waiters.len() == count))
    })
    .await;
}

/// The owner that holds `key`.
///
/// # Panics
///
/// When the store fails.
pub async fn holder(store: &dyn DistributedLock, key: &str) -> Option<OwnerId> {
    let info = store.inspect(&LockKey::new(key).expect("a key")).await;
    Some(info.expect("a reply")?.holder?.owner)
}
