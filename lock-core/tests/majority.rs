//! Three stores, some of which fail.

#![allow(clippy::unwrap_used)]

mod common;

use std::{sync::Arc, task::Poll};

use common::{Fault, Faulty, MS};
use lock_core::{
    Asker, Attempt, Claim, DistributedLock, Error, FencingToken, HoldId, LockClient, Majority,
    MemoryLock, OwnerId, Release, Renewal, Ttl,
};
use tokio::time::timeout;

fn three() -> ([Faulty; 3], Majority) {
    let stores = [(); 3].map(|()| Faulty::new(&MemoryLock::new()));
    let majority = Majority::new(stores.iter().map(Faulty::store)).unwrap();
    (stores, majority)
}

fn claim() -> Claim {
    Claim {
        key: "l".parse().unwrap(),
        owner: OwnerId::random(),
        hold: HoldId::random(),
        ttl: Ttl::from_millis(30_000).unwrap(),
        queue: true,
        asker: Arc::new(Asker::this_process(None).unwrap()),
    }
}

async fn acquire(store: &dyn DistributedLock, claim: &Claim) {
    let attempt = store.try_acquire(claim).await.unwrap();
    assert!(matches!(attempt, Attempt::Granted(_)), "{attempt:?}");
}

/// A store that refuses has not answered.
#[tokio::test]
async fn a_slow_store_counts_while_another_one_refuses() {
    let (stores, majority) = three();
    let claim = claim();
    acquire(&majority, &claim).await;
    stores[0].faults.renew.set(Fault::Refuse);
    stores[2].faults.renew.set(Fault::Late(500 * MS));
    let renewal = majority.renew(&claim).await.unwrap();
    assert!(matches!(renewal, Renewal::Renewed { .. }), "{renewal:?}");
}

#[tokio::test]
async fn a_waiter_waits_at_the_store_that_has_the_queue() {
    let (stores, majority) = three();
    stores[0].faults.acquire.set(Fault::Refuse);
    let (holder, waiter) = (claim(), claim());
    acquire(&majority, &holder).await;
    let Attempt::Busy(busy) = majority.try_acquire(&waiter).await.unwrap() else {
        panic!("it is held");
    };
    let mut waiting = majority.wait(&waiter, &busy);
    assert_eq!(futures_util::poll!(&mut waiting), Poll::Pending);
    majority.release(&holder).await.unwrap();
    timeout(1_000 * MS, waiting).await.unwrap();
    acquire(&majority, &waiter).await;
}

/// The first store was down when the lock was acquired.
#[tokio::test]
async fn an_operator_learns_what_has_ended() {
    let (stores, majority) = three();
    stores[0].faults.acquire.set(Fault::Refuse);
    let holder = claim();
    acquire(&majority, &holder).await;
    assert!(majority.force_release(&holder.key, None).await.unwrap());
    assert!(!majority.force_release(&holder.key, None).await.unwrap());
}

#[tokio::test]
async fn a_release_reports_a_lock_that_a_majority_has_lost() {
    for left in 0..3 {
        let (stores, majority) = three();
        let locks = LockClient::new(Arc::new(majority));
        let guard = locks.acquire("l").await.unwrap();
        let key = guard.key().clone();
        for lost in [(left + 1) % 3, (left + 2) % 3] {
            assert!(
                stores[lost]
                    .store()
                    .force_release(&key, None)
                    .await
                    .unwrap()
            );
        }
        let released = guard.release().await;
        assert!(matches!(released, Err(Error::Lost { .. })), "{released:?}");
        assert_eq!(stores[left].store().inspect(&key).await.unwrap(), None);
    }
}

/// One store has missed the grant, and another one misses the release.
#[tokio::test]
async fn a_release_reports_no_loss_that_only_a_minority_knows() {
    let (stores, majority) = three();
    stores[1].faults.acquire.set(Fault::Refuse);
    let holder = claim();
    acquire(&majority, &holder).await;
    stores[2].faults.release.set(Fault::Refuse);
    let released = majority.release(&holder).await.unwrap();
    assert_eq!(released, Release::Released { holds: 0 });
}

/// The first guard of the owner keeps its token, so the second one must not get a larger one.
#[tokio::test]
async fn an_owner_that_enters_again_has_the_same_token() {
    let (stores, without_first) = three();
    let first = claim();
    let again = Claim {
        hold: HoldId::random(),
        ..first.clone()
    };
    stores[0].faults.acquire.set(Fault::Refuse);
    let token = granted(&without_first, &first).await;
    assert!(token.is_some());

    // The store that orders the claims is up again, does not know the lock, and gives a token of
    // its own.
    stores[0].faults.acquire.set(Fault::None);
    let majority = Majority::new(stores.iter().map(Faulty::store)).unwrap();
    assert_eq!(granted(&majority, &again).await, token);
    majority.release(&again).await.unwrap();

    // Now one of the two stores that know the lock is down.
    stores[2].faults.acquire.set(Fault::Refuse);
    assert_eq!(granted(&majority, &again).await, None);
    stores[2].faults.acquire.set(Fault::None);
    assert_eq!(granted(&majority, &again).await, token);
}

async fn granted(store: &dyn DistributedLock, claim: &Claim) -> Option<FencingToken> {
    match store.try_acquire(claim).await {
        Ok(Attempt::Granted(grant)) => Some(grant.token),
        _ => None,
    }
}
