//! A server that crashes without its latest data.

use std::time::Instant;

use integration_tests::servers::redis::RedisServer;
use lock_core::{Attempt, DistributedLock, Mode, Renewal, Ttl};
use tokio::time::{sleep, timeout};

use crate::support::*;

/// What the restarted server knows.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Snapshot {
    None,
    /// An earlier grant, with the waiter in its queue.
    EarlierGrant,
    /// The holder and the waiter, but not the latest renewal.
    EarlierLease,
}

#[tokio::test]
async fn waiter_outwaits_lease_that_server_has_forgotten() {
    let snapshots = [
        Snapshot::None,
        Snapshot::EarlierGrant,
        Snapshot::EarlierLease,
    ];
    for (snapshot, mode) in snapshots
        .map(|it| [(it, Mode::Exclusive), (it, Mode::READ)])
        .concat()
    {
        let mut server = RedisServer::start();
        let (store, other) = (store(&server).await, store(&server).await);
        let (first, second, waiter) = (queuing("l"), queuing("l"), queuing("l"));
        let attempt = async || other.try_acquire(&waiter.with_mode(mode)).await;
        let is_refused = async || matches!(attempt().await.unwrap(), Attempt::Busy(_));
        granted(&*store, &first).await;
        if snapshot == Snapshot::EarlierGrant {
            busy(&*store, &second).await;
        }
        assert!(is_refused().await);
        if snapshot != Snapshot::None {
            // The saved lease ends before the restart.
            let (claim, saved) = ("distlock:{l}:claim", ms(300));
            let left = server.command(&["PTTL", claim]);
            let (expire, save) = (["PEXPIRE", claim, "300"], ["SAVE"]);
            server.command(&expire);
            server.command(&save);
            server.command(&["PEXPIRE", claim, &left]);
            sleep(saved).await;
        }
        let mut holder = first;
        if snapshot == Snapshot::EarlierGrant {
            store.release(&holder).await.unwrap();
            granted(&*store, &second).await;
            holder = second;
        }
        assert!(is_refused().await);

        server.restart();
        until(PATIENCE, async || other.inspect(&waiter.key).await.is_ok()).await;
        let Attempt::Busy(refusal) = attempt().await.unwrap() else {
            panic!("{snapshot:?}, {mode:?}: the waiter holds the lock beside its holder");
        };
        assert!(refusal.remaining > holder.ttl.as_duration() / 2);
        busy(&*other, &claim("l")).await;
        let renewal = store.renew(&holder).await.unwrap();
        assert!(matches!(renewal, Renewal::Gone { .. }), "{renewal:?}");
        granted(&*other, &claim("fresh")).await;
    }
}

#[tokio::test]
async fn waiter_gets_forgotten_lock_after_one_lease() {
    let mut server = RedisServer::start();
    let (holder, waiter) = (client(&server).await, client(&server).await);
    let guard = holder.lock("l").ttl(ms(3000)).await.unwrap();
    let waiting = tokio::spawn(waiter.lock("l").ttl(ms(3000)).wait(PATIENCE).acquire());
    queued(&**holder.store(), "l", 1).await;
    let crashed = Instant::now();
    server.restart();
    let next = waiting.await.unwrap().unwrap();
    assert!(crashed.elapsed() >= ms(3000) && !guard.is_held());
    assert!(next.token() > guard.token());
}

#[tokio::test]
async fn forgotten_lock_is_not_blocked_for_long_ttl_of_waiter() {
    let mut server = RedisServer::start();
    let (store, other) = (store(&server).await, store(&server).await);
    let (mut holder, mut waiter) = (claim("l"), queuing("l"));
    holder.ttl = Ttl::from_millis(20_000).unwrap();
    waiter.ttl = Ttl::from_millis(3_600_000).unwrap();
    granted(&*store, &holder).await;
    busy(&*other, &waiter).await;
    server.restart();
    until(PATIENCE, async || other.inspect(&waiter.key).await.is_ok()).await;
    let refusal = busy(&*other, &waiter).await;
    assert!(refusal.remaining <= ms(31_000), "{refusal:?}");
}

/// Neither the first renewal nor its connection is due within the test.
#[tokio::test]
async fn idle_holder_learns_of_crash_before_its_next_renewal() {
    let mut server = RedisServer::start();
    let client = client(&server).await;
    let guard = client.lock("l").ttl(100 * PATIENCE).await.unwrap();
    // By the end of a dropped guard's release, the watchdog is running.
    drop(client.acquire("other").await.unwrap());
    free(&**client.store(), "other").await;
    server.restart();
    timeout(PATIENCE, guard.lost()).await.expect("a loss");
}
