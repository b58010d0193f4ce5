//! Processes that stay subscribed, but whose waiters miss their turns.

use std::{collections::HashSet, num::NonZeroU32, sync::Arc};

use futures_util::future::join_all;
use integration_tests::servers::redis::RedisServer;
use lock_core::{Attempt, Claim, DistributedLock, LockClient, Mode, OwnerId, conformance::Subject};

use crate::support::*;

const CALLS: usize = 30;

fn fixture() -> Fixture<RedisServer> {
    Fixture::new(RedisServer::shared(), RedisServer::url)
}

fn permit_of(limit: u32) -> Mode {
    Mode::shared(NonZeroU32::MIN, NonZeroU32::new(limit).unwrap())
}

/// Queues a request that is never retried.
async fn queue(store: &dyn DistributedLock, key: &str, mode: Mode) -> OwnerId {
    let claim = queuing(key);
    assert!(!is_granted(store, &claim, mode).await);
    claim.owner
}

async fn is_granted(store: &dyn DistributedLock, claim: &Claim, mode: Mode) -> bool {
    let attempt = store.try_acquire(&claim.with_mode(mode)).await.unwrap();
    matches!(attempt, Attempt::Granted(_))
}

#[tokio::test]
async fn frozen_process_misses_two_turns_at_most() {
    let subject = fixture();
    tokio::join!(
        assert_two_missed_turns(&subject, "mutex", Mode::Exclusive),
        assert_two_missed_turns(&subject, "semaphore", permit_of(1)),
    );
}

/// The waiters of a frozen process alternate with those of a live one, which take the lock and release it at once.
pub(crate) async fn assert_two_missed_turns(subject: &dyn Subject, key: &str, mode: Mode) {
    let (frozen, live) = (subject.open().await, subject.open().await);
    let held = with_ttl(claim(key), 30_000);
    granted(&*live, &held).await;
    let (mut stuck, mut waiters) = (HashSet::new(), Vec::new());
    for _ in 0..CALLS {
        stuck.insert(queue(&*frozen, key, mode).await);
        waiters.push(queuing(key));
        assert!(!is_granted(&*live, waiters.last().unwrap(), mode).await);
    }
    live.release(&held).await.unwrap();
    let mut missed = HashSet::new();
    for waiter in &waiters {
        eventually("a live waiter gets the lock", async || {
            let attempt = live.try_acquire(&waiter.with_mode(mode)).await.unwrap();
            let Attempt::Busy(busy) = attempt else {
                return true;
            };
            missed.extend(
                busy.holder
                    .map(|it| it.owner)
                    .filter(|it| stuck.contains(it)),
            );
            assert!(missed.len() <= 2, "{key}: a third turn was offered");
            false
        })
        .await;
        live.release(&waiter.with_mode(Mode::READ)).await.unwrap();
    }
    assert!(!missed.is_empty());
}

/// The group never ends, so no handover skips the frozen waiters. Each would reserve the free permit for 2 s.
#[tokio::test]
async fn frozen_process_does_not_block_free_permit() {
    let (subject, mode) = (fixture(), permit_of(2));
    let (frozen, live) = (subject.open().await, subject.open().await);
    let members = [(); 2].map(|()| with_ttl(claim("l"), 600_000));
    for member in &members {
        assert!(is_granted(&*live, member, mode).await);
    }
    for _ in 0..CALLS {
        queue(&*frozen, "l", mode).await;
    }
    live.release(&members[0].with_mode(Mode::READ))
        .await
        .unwrap();
    let (waiter, mut lengths) = (queuing("l"), HashSet::new());
    eventually("the live waiter gets the permit", async || {
        let attempt = live.try_acquire(&waiter.with_mode(mode)).await.unwrap();
        let Attempt::Busy(busy) = attempt else {
            return true;
        };
        lengths.insert(busy.queued);
        assert!(lengths.len() <= 2, "the waiters are removed one by one");
        false
    })
    .await;
}

/// The process took its turn, so it is not frozen, and its other waiters need not prove that.
#[tokio::test]
async fn expired_lease_is_no_missed_turn() {
    let subject = fixture();
    for (key, mode) in [("mutex", Mode::Exclusive), ("semaphore", permit_of(1))] {
        let store = subject.open().await;
        // Without a call that waits, the store would close its subscription before the second turn.
        let (client, other) = (LockClient::new(store.clone()), format!("{key} other"));
        let _other = client.acquire(other.clone()).await.unwrap();
        let subscribed = tokio::spawn(client.lock(other).wait(4 * PATIENCE).acquire());
        let (held, expiring) = (with_ttl(claim(key), 30_000), with_ttl(queuing(key), 1_000));
        granted(&*store, &held).await;
        assert!(!is_granted(&*store, &expiring, mode).await);
        let mut waiters = Vec::new();
        for _ in 0..CALLS {
            waiters.push(queue(&*store, key, mode).await);
        }
        store.release(&held).await.unwrap();
        assert!(is_granted(&*store, &expiring, mode).await);
        // The first waiter misses its turn. Had the expiry counted as another, all others would be removed.
        eventually("the second waiter gets its turn", async || {
            let attempt = store
                .try_acquire(&claim(key).with_mode(mode))
                .await
                .unwrap();
            let Attempt::Busy(busy) = attempt else {
                panic!("{key}: the waiters were removed");
            };
            busy.holder.is_some_and(|it| it.owner == waiters[1])
        })
        .await;
        subscribed.abort();
    }
}

#[tokio::test]
async fn unpolled_waiter_keeps_order_of_other_calls() {
    assert_order_behind_unpolled_waiter(&fixture()).await;
}

/// The calls of two clients alternate, and each client's first two are never retried.
pub(crate) async fn assert_order_behind_unpolled_waiter(subject: &dyn Subject) {
    let stores = [subject.open().await, subject.open().await];
    let clients = stores.clone().map(LockClient::new);
    let held = clients[0].acquire("order").await.unwrap();
    for _ in 0..2 {
        queue(&*stores[0], "order", Mode::Exclusive).await;
    }
    let (order, mut calls) = (Arc::new(std::sync::Mutex::new(Vec::new())), Vec::new());
    for number in 0..6 {
        let (lock, order) = (clients[number % 2].lock("order"), order.clone());
        calls.push(tokio::spawn(async move {
            let guard = lock.wait(2 * PATIENCE).await.unwrap();
            order.lock().unwrap().push(number);
            guard.release().await.unwrap();
        }));
        queued(&*stores[0], "order", number + 3).await;
    }
    held.release().await.unwrap();
    join_all(calls).await.into_iter().for_each(Result::unwrap);
    assert_eq!(*order.lock().unwrap(), [0, 1, 2, 3, 4, 5]);
}
