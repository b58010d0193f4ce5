//! Batching and queuing of requests for shared locks.

use std::{
    collections::HashMap,
    num::NonZeroU32,
    sync::{Arc, Mutex},
    time::Instant,
};

use futures_util::future::join_all;
use integration_tests::servers::redis::RedisServer;
use lock_core::{DistributedLock, LockClient, LockGuard, Mode, conformance::Subject};

use crate::support::*;

const TASKS: u32 = 64;
const TURNS: u32 = 20;
const LIMIT: u32 = 60;

/// The permits in use and the largest token of each lock.
type PermitUsage = Mutex<HashMap<String, (u32, u64)>>;

/// Requests for a lock with a foreign value must fail without affecting the rest of their batch.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_semaphore_requests_are_batched() {
    let server = RedisServer::start();
    let client = client(&server).await;
    server.command(&["HSET", "distlock:{foreign}:claim", "a", "b"]);
    server.command(&["CONFIG", "RESETSTAT"]);
    let used = Arc::new(PermitUsage::default());
    let tasks = (0..TASKS).map(|task| {
        let (client, used) = (client.clone(), used.clone());
        tokio::spawn(async move {
            for turn in 0..TURNS {
                let name = format!("lock {}", (task + turn) % 3);
                let permits = 1 + (task + turn) % 3;
                let guard = client.semaphore(&name, LIMIT).permits(permits);
                let guard = guard.acquire().await.unwrap();
                record_grant(&used, &name, permits, &guard);
                if turn == 10 {
                    assert!(client.read("foreign").acquire().await.is_err());
                }
                used.lock().unwrap().get_mut(&name).unwrap().0 -= permits;
                guard.release().await.unwrap();
            }
        })
    });
    for task in join_all(tasks).await {
        task.unwrap();
    }
    let (claims, sent) = (u64::from(2 * TASKS * TURNS), scripts(&server));
    // On an idle machine, batching halves the number of requests.
    assert!(
        sent < claims * 3 / 4,
        "{sent} requests for {claims} operations"
    );
    for part in ["claim", "members", "leases", "queue"] {
        let left = server.keys(&format!("distlock:{{lock*}}:{part}"));
        assert!(left.is_empty(), "{left:?}");
    }
    // The next holder's token exceeds those of all members.
    let used = std::mem::take(&mut *used.lock().unwrap());
    for (name, (_, token)) in used {
        let next = client.acquire(name).await.unwrap();
        assert!(next.token().as_u64() > token);
    }
}

fn record_grant(used: &PermitUsage, name: &str, permits: u32, guard: &LockGuard) {
    let mut used = used.lock().unwrap();
    let (now, token) = used.entry(name.to_owned()).or_default();
    *now += permits;
    assert!(*now <= LIMIT, "{now} permits in use");
    *token = guard.token().as_u64().max(*token);
}

/// The waiters never retry, so each stays in the queue after its notification.
#[tokio::test]
async fn release_notifies_only_waiters_that_newly_fit() {
    let server = RedisServer::start();
    let (store, waiting) = (store(&server).await, store(&server).await);
    let mode = Mode::shared(NonZeroU32::MIN, NonZeroU32::new(10).unwrap());
    let mut members = Vec::from_iter((0..10).map(|_| claim_for("l", 600_000)));
    for member in &members {
        let _ = store.try_acquire(&member.with_mode(mode)).await.unwrap();
    }
    for _ in 0..20 {
        let _ = waiting
            .try_acquire(&queuing("l").with_mode(mode))
            .await
            .unwrap();
    }
    server.command(&["CONFIG", "RESETSTAT"]);
    for member in members.drain(..5) {
        store.release(&member.with_mode(Mode::READ)).await.unwrap();
    }
    assert_eq!(server.calls("publish"), 5);

    // Another request removes an expired member, whose permit no release will report.
    let owner = members[0].owner.to_string();
    server.command(&["ZADD", "distlock:{l}:leases", "1", &owner]);
    let renewed = store.renew_all(&[members[1].with_mode(mode)]).await;
    assert!(renewed[0].is_ok());
    assert_eq!(server.calls("publish"), 5 + 6);
}

#[tokio::test]
async fn dead_writer_delays_readers_briefly() {
    let server = Fixture::new(Arc::new(RedisServer::start()), RedisServer::url);
    assert_readers_skip_dead_writer(&server).await;
}

/// A queued writer dies while a reader holds the lock. There are so many readers behind it that only some of them poll.
pub(crate) async fn assert_readers_skip_dead_writer(subject: &dyn Subject) {
    const READERS: usize = 40;
    let client = LockClient::new(subject.open().await);
    let _holder = client.read("l").await.unwrap();
    let writer = subject.open().await;
    busy(&*writer, &queuing("l")).await;
    let readers = join_all((0..READERS).map(|_| client.read("l").wait(PATIENCE).acquire()));
    let (guards, died) = tokio::join!(readers, async {
        queued(&**client.store(), "l", 1 + READERS).await;
        // To the server, this looks like a kill: the subscription closes and the request stays queued.
        writer.close().await.unwrap();
        Instant::now()
    });
    assert!(died.elapsed() < ms(3000), "{:?}", died.elapsed());
    assert!(guards.iter().all(Result::is_ok), "{guards:?}");
}

#[tokio::test]
async fn canceled_shared_waiter_leaves_no_field() {
    let server = RedisServer::start();
    let (store, waiters) = (store(&server).await, "distlock:{l}:waiters");
    granted(&*store, &claim("l")).await;
    // Earlier versions have left such fields.
    server.command(&["HSET", waiters, "mode:0123", "1/1"]);
    for _ in 0..3 {
        let waiter = queuing("l");
        drop(
            store
                .try_acquire(&waiter.with_mode(Mode::READ))
                .await
                .unwrap(),
        );
        store.release(&waiter.with_mode(Mode::READ)).await.unwrap();
    }
    assert_eq!(server.command(&["HLEN", waiters]), "0");
}
