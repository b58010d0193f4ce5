//! Clause 12: any future may be dropped at any await point.

use std::time::Duration;

use futures_util::future::join_all;

use crate::{
    Attempt,
    conformance::{
        PATIENCE, Subject,
        actor::{Actor, client, key, poll_times, until},
        needs::needs,
        queue::stops_listening,
    },
};

/// How soon a late grant is undone: within a second by the contract, later on a slow machine.
const SOON: Duration = Duration::from_secs(20);

/// An attempt that is dropped at any poll can be undone by releases, queued or not, though its
/// lease is long. Clauses 2 and 12.
pub async fn a_dropped_attempt_can_be_withdrawn(subject: &dyn Subject) {
    let handle = subject.open().await;
    let others = subject.open().await;
    join_all((0..100).map(async |round| {
        let key = key("dropped");
        let busy = round % 2 == 1;
        let holder = Actor::on(&others, &key, "holder");
        let dropped = Actor::on(&handle, &key, "dropped").queueing();
        if busy {
            holder.expect_grant().await;
        }
        poll_times(dropped.store.try_acquire(&dropped.claim), round / 2 % 10).await;
        let next = Actor::on(&others, &key, "next");
        let start = std::time::Instant::now();
        dropped.release().await;
        if busy {
            holder.expect_release().await;
        }
        while let Attempt::Busy(busy) = next.attempt().await {
            assert!(start.elapsed() < PATIENCE, "an orphan is left: {busy:?}");
            // The attempt may have arrived after the release.
            tokio::time::sleep(Duration::from_millis(20)).await;
            dropped.release().await;
        }
        assert_eq!(next.expect_in_use().await.waiters, []);
        next.expect_release().await;
    }))
    .await;
}

/// A wait that is dropped at any poll costs nothing: the claim keeps its position, and is notified in
/// its turn. Clauses 9 and 12.
pub async fn a_dropped_wait_keeps_the_place(subject: &dyn Subject) {
    needs!(subject, Queue);
    let key = key("dropped-wait");
    let holder = Actor::open(subject, &key, "holder").await;
    let waiter = Actor::open(subject, &key, "waiter").await.queueing();
    let later = Actor::open(subject, &key, "later").await.queueing();
    holder.expect_grant().await;
    waiter.expect_position(1).await;
    later.expect_position(2).await;
    for polls in 0..10 {
        tokio::time::timeout(Duration::from_millis(20), stops_listening(&waiter, polls))
            .await
            .ok();
        waiter.expect_position(1).await;
    }
    let waiting = tokio::spawn({
        let waiter = waiter.clone();
        async move { waiter.wait_for_grant_with(PATIENCE * 10).await }
    });
    tokio::time::sleep(Duration::from_millis(100)).await;
    holder.expect_release().await;
    let woken = tokio::time::timeout(PATIENCE, waiting).await;
    woken.expect("the waiter is woken").expect("a grant");
    later.expect_position(1).await;
}

/// An acquire that is dropped at any poll point leaves nothing behind, though its TTL is long.
/// Clause 12. [`drop_acquires`] does it more often.
pub async fn an_acquire_dropped_at_any_poll_leaves_nothing(subject: &dyn Subject) {
    drop_acquires(subject, 120).await;
}

/// Drops `drops` acquires after 0, 1, 2, … polls, on free and on busy locks, and checks that each
/// lock is free soon afterwards; the longest time that this took.
pub async fn drop_acquires(subject: &dyn Subject, drops: usize) -> Duration {
    const AT_ONCE: usize = 10;
    let client = client(subject).await;
    let others = subject.open().await;
    let mut longest = Duration::ZERO;
    for round in (0..drops).step_by(AT_ONCE) {
        let took = join_all((round..drops.min(round + AT_ONCE)).map(async |drop| {
            let key = key("dropped-acquire");
            let holder = Actor::on(&others, &key, "holder");
            let (is_busy, polls) = (drop % 2 == 1, drop / 2 % 12);
            if is_busy {
                holder.expect_grant().await;
            }
            let acquire = client
                .lock(&key)
                .ttl(client.long())
                .wait(PATIENCE)
                .acquire();
            let polled = async { poll_times(acquire, polls).await };
            if is_busy {
                let (acquired, _) = tokio::join!(polled, async {
                    tokio::time::sleep(Duration::from_millis(5)).await;
                    holder.expect_release().await
                });
                acquired.map(std::mem::drop)
            } else {
                polled.await.map(std::mem::drop)
            };
            let start = std::time::Instant::now();
            let next = Actor::on(&others, &key, "next");
            while let Attempt::Busy(busy) = next.attempt().await {
                assert!(
                    start.elapsed() < SOON,
                    "an orphan after {polls} polls: {busy:?}"
                );
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
            until("its place is given up", || async {
                next.expect_in_use().await.waiters.is_empty()
            })
            .await;
            let took = start.elapsed();
            next.expect_release().await;
            took
        }))
        .await;
        longest = took.into_iter().fold(longest, Duration::max);
    }
    // Late requests have arrived by then too: nothing came back.
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert_eq!(client.held_count(), 0);
    let left = client.shutdown().await;
    assert!(left.failed.is_empty() && left.released == 0, "{left:?}");
    longest
}

/// A waiter that is canceled just when it gets the lock passes it on. Clauses 8 and 12.
pub async fn a_cancelled_waiter_passes_the_lock_on(subject: &dyn Subject) {
    needs!(subject, Queue);
    let clients = [client(subject).await, client(subject).await];
    let holders = subject.open().await;
    join_all((0..12_u64).map(async |round| {
        let key = key("cancelled");
        let holder = Actor::on(&holders, &key, "holder");
        holder.expect_grant().await;
        let mut waiting = Vec::new();
        for (place, client) in clients.iter().enumerate() {
            let acquire = client.lock(&key).ttl(client.long()).wait(PATIENCE);
            waiting.push(tokio::spawn(acquire.acquire()));
            until("it queues", || async {
                holder.expect_in_use().await.waiters.len() > place
            })
            .await;
        }
        let [first, second] = <[_; 2]>::try_from(waiting).expect("two waiters");
        let cancel = async {
            tokio::time::sleep(Duration::from_micros(200 * round)).await;
            first.abort();
            // If it got the lock before, its guard is dropped with it.
            first.await.ok();
        };
        tokio::join!(cancel, holder.expect_release());
        let guard = second
            .await
            .expect("no panic")
            .expect("the lock is passed on");
        guard.release().await.expect("it was held");
        until("nothing is left", || async {
            holder.inspect().await.is_none()
        })
        .await;
    }))
    .await;
}

/// A timeout around the whole of acquire, work and release leaves the lock free long before its
/// TTL. Clause 12.
pub async fn an_outer_time_out_leaves_nothing(subject: &dyn Subject) {
    let client = client(subject).await;
    let others = subject.open().await;
    for busy in [false, true] {
        let key = key("outer");
        let holder = Actor::on(&others, &key, "holder");
        if busy {
            holder.expect_grant().await;
        }
        let all = client
            .lock(&key)
            .ttl(client.long())
            .wait(PATIENCE)
            .run(async |_| {
                std::future::pending::<()>().await;
            });
        assert!(
            tokio::time::timeout(Duration::from_millis(200), all)
                .await
                .is_err()
        );
        if busy {
            until("its place is given up", || async {
                holder.expect_in_use().await.waiters.is_empty()
            })
            .await;
            holder.expect_release().await;
        }
        holder.rival("next").poll_for_grant().await;
    }
}
