//! The client-side logic of read-write locks and semaphores.

use std::{sync::Arc, time::Duration};

use lock_core::{Error, Handoff, LockClient, LostReason, ManualClock, MemoryLock, Mode};

use crate::common::{Fault, Faulty, MS, eventually};

fn client() -> LockClient {
    LockClient::new(Arc::new(MemoryLock::new()))
}

/// A read inside a write does send a request, because it needs its own hold to outlast the write.
#[tokio::test]
async fn reentrant_acquire_in_same_mode_sends_no_request() {
    let client = client();
    let owner = client.owner();
    let writes = owner.lock("k").acquire().await.unwrap();
    let reads = owner.lock("k").shared().try_acquire().await.unwrap();
    assert_eq!((reads.attempts(), reads.mode()), (1, Mode::READ));
    assert_eq!(reads.token(), writes.token());
    drop((writes, reads));

    let read = || owner.lock("prices").shared().try_acquire();
    let (first, second) = (read().await.unwrap(), read().await.unwrap());
    assert_eq!((first.attempts(), second.attempts()), (1, 0));
    assert_eq!((second.mode(), second.holds()), (Mode::READ, 2));

    // A write inside a read is an upgrade, which lasts until the write guard is released.
    let before = first.token();
    let writes = owner.lock("prices").try_acquire().await.unwrap();
    assert!(writes.token() > before && first.ticket() == writes.ticket());
    assert!(client.read("prices").try_acquire().await.is_err());
    writes.release().await.unwrap();
    assert!(client.read("prices").try_acquire().await.is_ok());
    assert!(first.is_held() && second.is_held());
}

/// The other guards of an owner may rely on the lock being exclusive.
#[tokio::test]
async fn downgrade_is_rejected_with_reentrant_guards() {
    let client = client();
    let owner = client.owner();
    let mut first = owner.lock("k").acquire().await.unwrap();
    let second = owner.lock("k").acquire().await.unwrap();
    let refused = first.downgrade().await;
    assert!(
        matches!(refused, Err(Error::InvalidConfig { .. })),
        "{refused:?}"
    );
    assert!(client.read("k").try_acquire().await.is_err());
    drop(second);
    first.downgrade().await.unwrap();
    assert!(client.read("k").try_acquire().await.is_ok());
    // The owner's next read is reentrant.
    let again = owner.lock("k").shared().try_acquire().await.unwrap();
    assert_eq!((again.attempts(), again.mode()), (0, Mode::READ));
}

#[tokio::test]
async fn downgrade_restores_permits() {
    let client = client();
    let workers = || client.semaphore("workers", 3);
    let mut guard = workers().permits(2).acquire().await.unwrap();
    let mode = guard.mode();
    guard.upgrade().await.unwrap();
    guard.downgrade().await.unwrap();
    assert_eq!(guard.mode(), mode);
    let _other = workers().try_acquire().await.unwrap();
    assert!(workers().try_acquire().await.is_err());
}

/// A renewal that was sent before the downgrade finds no writer, but the reader still has the lock.
#[tokio::test]
async fn downgrade_survives_renewal_in_flight() {
    let faulty = Faulty::new(&MemoryLock::new());
    let ttl = 1500 * MS;
    let client = LockClient::builder(faulty.store())
        .ttl(ttl)
        .build()
        .unwrap();
    let mut guard = client.acquire("k").await.unwrap();
    faulty.faults.renew.set_for(1, Fault::Delayed(50 * MS));
    eventually("the renewal is in flight", async || {
        faulty.faults.renew.calls() > 0
    })
    .await;
    guard.downgrade().await.unwrap();
    let before = faulty.faults.renew.calls();
    eventually("the read lock is renewed", async || {
        faulty.faults.renew.calls() > before + 1
    })
    .await;
    assert!(guard.is_held());
    assert!(client.read("k").try_acquire().await.is_ok());
}

/// The guard becomes a reader even if the request fails, so that it never treats a shared lock as exclusive.
#[tokio::test]
async fn failed_downgrade_is_retried_by_next_renewal() {
    let faulty = Faulty::new(&MemoryLock::new());
    let client = LockClient::builder(faulty.store()).ttl(3000 * MS);
    let client = client.build().unwrap();
    let mut guard = client.acquire("k").await.unwrap();
    // Fail every renewal, because the watchdog may renew first.
    faulty.faults.renew.set(Fault::Refuse);
    let failed = guard.downgrade().await;
    faulty.faults.renew.set(Fault::None);
    assert!(matches!(failed, Err(Error::Store { .. })), "{failed:?}");
    assert_eq!(guard.mode(), Mode::READ);
    let read = client.read("k").wait(Duration::from_secs(20)).acquire();
    assert!(
        read.await.is_ok(),
        "the next renewal should downgrade the lock"
    );
    assert!(guard.is_held());
}

#[tokio::test]
async fn upgrade_does_not_extend_max_hold() {
    let clock = ManualClock::new();
    let store = MemoryLock::with_clock(Arc::new(clock.clone()));
    let client = LockClient::builder(Arc::new(store)).clock(Arc::new(clock.clone()));
    let client = client.build().unwrap();
    let read = client.read("k").max_hold(1000 * MS);
    let mut guard = read.acquire().await.unwrap();
    clock.advance(600 * MS);
    guard.upgrade().await.unwrap();
    clock.advance(399 * MS);
    assert!(guard.is_held());
    clock.advance(MS);
    assert_eq!(guard.lost().await, LostReason::MaxHold);
}

#[tokio::test]
async fn rejects_invalid_permits_and_limit() {
    let client = client();
    let attempts = [
        client.semaphore("k", 0),
        client.semaphore("k", 3).permits(0),
        client.lock("k").permits(2),
    ];
    for attempt in attempts {
        let refused = attempt.acquire().await;
        assert!(
            matches!(refused, Err(Error::InvalidConfig { .. })),
            "{refused:?}"
        );
    }
    let refused = client.set_limit("k", Some(0)).await;
    assert!(
        matches!(refused, Err(Error::InvalidConfig { .. })),
        "{refused:?}"
    );
}

/// This keeps exclusive handoffs compatible with version 0.1.0, which has no modes.
#[tokio::test]
async fn exclusive_handoff_serializes_without_mode() {
    let client = client();
    let handoff = client.acquire("k").await.unwrap().detach().unwrap();
    let text = serde_json::to_string(&handoff).unwrap();
    assert!(!text.contains("mode"), "{text}");
    let read: Handoff = serde_json::from_str(&text).unwrap();
    assert!(
        client
            .attach(&read, None)
            .await
            .unwrap()
            .mode()
            .is_exclusive()
    );

    let shared = client
        .read("prices")
        .acquire()
        .await
        .unwrap()
        .detach()
        .unwrap();
    let text = serde_json::to_string(&shared).unwrap();
    assert_eq!(serde_json::from_str::<Handoff>(&text).unwrap(), shared);
}
