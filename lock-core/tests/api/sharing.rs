//! Readers, writers and semaphores through a client: the decisions within the process.

use std::{sync::Arc, time::Duration};

use lock_core::{Error, Handoff, LockClient, LostReason, ManualClock, MemoryLock, Mode};

use crate::common::{Fault, Faulty, MS, eventually};

fn client() -> LockClient {
    LockClient::new(Arc::new(MemoryLock::new()))
}

/// A reader may read again without a request. A writer that reads gets its own hold, which can outlast
/// the write.
#[tokio::test]
async fn an_owner_reenters_for_free_in_the_same_mode() {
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

    // Writing is more: it is an upgrade, which ends with its guard.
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
async fn a_lock_that_is_entered_twice_is_not_shared() {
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
    // The next entry finds a reader.
    let again = owner.lock("k").shared().try_acquire().await.unwrap();
    assert_eq!((again.attempts(), again.mode()), (0, Mode::READ));
}

/// After a downgrade a user of a semaphore has its permits again.
#[tokio::test]
async fn a_downgrade_goes_back_to_the_permits_it_had() {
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
async fn a_downgrade_overtakes_a_renewal() {
    let faulty = Faulty::new(&MemoryLock::new());
    let ttl = 1500 * MS;
    let client = LockClient::builder(faulty.store())
        .ttl(ttl)
        .build()
        .unwrap();
    let mut guard = client.acquire("k").await.unwrap();
    faulty.faults.renew.set_for(1, Fault::Delayed(50 * MS));
    eventually("the renewal is on its way", async || {
        faulty.faults.renew.calls() > 0
    })
    .await;
    guard.downgrade().await.unwrap();
    let before = faulty.faults.renew.calls();
    eventually("it is renewed as a reader", async || {
        faulty.faults.renew.calls() > before + 1
    })
    .await;
    assert!(guard.is_held());
    assert!(client.read("k").try_acquire().await.is_ok());
}

/// A downgrade whose answer is lost still counts: the guard never treats a shared lock as
/// exclusive.
#[tokio::test]
async fn a_downgrade_without_an_answer_is_repeated() {
    let faulty = Faulty::new(&MemoryLock::new());
    let client = LockClient::builder(faulty.store()).ttl(3000 * MS);
    let client = client.build().unwrap();
    let mut guard = client.acquire("k").await.unwrap();
    // More than once, since the watchdog may renew first.
    faulty.faults.renew.set(Fault::Refuse);
    let failed = guard.downgrade().await;
    faulty.faults.renew.set(Fault::None);
    assert!(matches!(failed, Err(Error::Store { .. })), "{failed:?}");
    assert_eq!(guard.mode(), Mode::READ);
    let read = client.read("k").wait(Duration::from_secs(20)).acquire();
    assert!(read.await.is_ok(), "the next renewal says so");
    assert!(guard.is_held());
}

/// The longest hold counts from the first grant, also after upgrades.
#[tokio::test]
async fn an_upgrade_does_not_prolong_the_longest_hold() {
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

/// Impossible permits are refused before anything is sent.
#[tokio::test]
async fn impossible_permits_are_refused() {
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

/// Version 0.1 can read the handoff of an exclusive lock, and its own have no mode.
#[tokio::test]
async fn the_handoff_of_an_exclusive_lock_is_as_before() {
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
