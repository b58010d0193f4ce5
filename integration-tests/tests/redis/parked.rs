//! The first waiter's request waits in the server, so that a handover takes one round trip.

use std::sync::{Arc, mpsc};

use integration_tests::servers::redis::RedisServer;
use lock_core::{Asker, Claim, DistributedLock, Grant};
use lock_redis::RedisLock;
use tokio::{join, select, task::spawn_blocking, time};

use crate::support::*;

/// A lock that has been handed to `holder`, and a waiter whose next attempt will be parked.
struct Scene {
    holder: Claim,
    waiter: Claim,
}

impl Scene {
    async fn new(others: &RedisLock, store: &RedisLock, key: &str) -> Self {
        let (former, holder, waiter) = (claim(key), queuing(key), queuing(key));
        granted(others, &former).await;
        busy(others, &holder).await;
        let refusal = busy(store, &waiter).await;
        others.release(&former).await.unwrap();
        granted(others, &holder).await;
        store.wait(&waiter, &refusal).await;
        Self { holder, waiter }
    }
}

/// Runs `work` while tokio's clock stands still, so that a slow machine does not end a parked request early.
async fn without_timers<T>(work: impl Future<Output = T>) -> T {
    // A blocking task keeps the paused clock from advancing.
    let (_running, ended) = mpsc::channel::<()>();
    spawn_blocking(move || ended.recv_timeout(PATIENCE));
    time::pause();
    let output = work.await;
    time::resume();
    output
}

/// Releases the lock, and asserts that the waiter's parked request gets it with a full lease.
async fn assert_parked_grant(server: &RedisServer, others: &RedisLock, store: &RedisLock) {
    let scene = Scene::new(others, store, "l").await;
    let key = &scene.holder.key;
    let before = others.inspect(key).await.unwrap().unwrap().holder.unwrap();
    others.release(&scene.holder).await.unwrap();
    server.command(&["CONFIG", "RESETSTAT"]);
    let Grant { token, .. } = without_timers(granted(store, &scene.waiter)).await;
    assert_eq!((server.calls("bzpopmin"), scripts(server)), (1, 1));
    let after = others.inspect(key).await.unwrap().unwrap().holder.unwrap();
    assert_eq!((after.owner, after.token), (scene.waiter.owner, token));
    assert!(token > before.token && after.remaining > ms(20_000));
    store.release(&scene.waiter).await.unwrap();
}

#[tokio::test]
async fn a_parked_request_gets_the_full_lease_on_every_deployment() {
    let (server, node) = (RedisServer::start(), RedisServer::cluster_node());
    node.command(&["CLUSTER", "ADDSLOTSRANGE", "0", "16383"]);
    let monitor = format!("sentinel monitor main 127.0.0.1 {} 1", server.port());
    let sentinel = RedisServer::sentinel(&monitor);
    eventually("the cluster is up", async || {
        let info = node.command(&["CLUSTER", "INFO"]);
        info.contains("cluster_state:ok")
    })
    .await;
    for (server, url) in [
        (&server, server.url()),
        (&server, format!("{}/3", server.url())),
        (
            &server,
            format!("redis+sentinel://{}/main", sentinel.address()),
        ),
        (&node, format!("redis-cluster://{}", node.address())),
    ] {
        assert_parked_grant(server, &open(&url).await, &open(&url).await).await;
    }
}

#[tokio::test]
async fn a_waiter_behind_a_new_holder_parks_once() {
    let server = RedisServer::start();
    let (others, store) = (store(&server).await, store(&server).await);
    let mut holder = claim("l");
    holder.asker = Arc::new(Asker::new(None, "elsewhere".to_owned(), 1).unwrap());
    granted(&*others, &holder).await;
    let waiter = queuing("l");
    let mut refusal = busy(&*store, &waiter).await;
    refusal.holder.as_mut().unwrap().held_for = ms(1);
    store.wait(&waiter, &refusal).await;
    busy(&*store, &waiter).await;
    eventually("the request has timed out", async || {
        server.calls("bzpopmin") == 1 && server.info("blocked_clients") == "0"
    })
    .await;
    let again = time::timeout(ms(100), store.wait(&waiter, &refusal)).await;
    assert!(again.is_err(), "it would park again");
    others.release(&holder).await.unwrap();
    store.wait(&waiter, &refusal).await;
    granted(&*store, &waiter).await;
}

#[tokio::test]
async fn a_parked_request_creates_nothing_after_its_withdrawal() {
    let server = RedisServer::start();
    let (others, store) = (store(&server).await, store(&server).await);
    let scene = Scene::new(&others, &store, "l").await;
    select! {
        biased;
        answer = store.try_acquire(&scene.waiter) => panic!("it was not parked: {answer:?}"),
        () = async {} => {}
    }
    store.release(&scene.waiter).await.unwrap();
    others.release(&scene.holder).await.unwrap();
    eventually("the request has ended", async || {
        server.calls("bzpopmin") == 1 && server.info("blocked_clients") == "0"
    })
    .await;
    assert_eq!(server.keys("*"), ["distlock:{l}:token"]);
}

/// Neither do the scripts of older versions.
#[tokio::test]
async fn a_release_that_cannot_ring_the_bell_still_hands_over() {
    let server = RedisServer::start();
    let (others, store) = (store(&server).await, store(&server).await);
    let limited = open(&user(&server, &["~*", "&*", "+@all", "-zadd"])).await;
    let scene = Scene::new(&others, &store, "l").await;
    let release = limited.release(&scene.holder);
    without_timers(async { join!(granted(&*store, &scene.waiter), release).1.unwrap() }).await;
}

#[tokio::test]
async fn a_user_who_may_not_park_tries_it_once() {
    let server = RedisServer::start();
    let others = store(&server).await;
    let store = open(&user(&server, &["~*", "&*", "+@all", "-bzpopmin"])).await;
    let scene = Scene::new(&others, &store, "l").await;
    without_timers(busy(&store, &scene.waiter)).await;
    others.release(&scene.holder).await.unwrap();
    granted(&store, &scene.waiter).await;

    // The second wait ends only at the retry for a holder that may hang.
    let scene = Scene::new(&others, &store, "m").await;
    others.release(&scene.holder).await.unwrap();
    granted(&store, &scene.waiter).await;
    let statistics = server.command(&["INFO", "commandstats"]);
    let mut lines = statistics.lines();
    let line = lines.find(|line| line.contains("bzpopmin")).unwrap();
    assert!(line.contains("rejected_calls=1,"), "{line}");
}

#[tokio::test]
async fn a_parked_grant_needs_its_acknowledgments() {
    let (server, mut replica) = (RedisServer::start(), RedisServer::start());
    server.command(&["CONFIG", "SET", "repl-diskless-sync-delay", "0"]);
    replica.command(&["REPLICAOF", "127.0.0.1", &server.port().to_string()]);
    let builder = RedisLock::builder(&format!("{}?acks=1", server.url())).unwrap();
    let builder = builder.operation_timeout(ms(2000));
    let store = connected(async || builder.clone().connect().await).await;
    eventually("the replica acknowledges", async || {
        store.try_acquire(&claim("first")).await.is_ok()
    })
    .await;
    let others = open(&server.url()).await;
    let scene = Scene::new(&others, &store, "l").await;
    replica.kill();
    others.release(&scene.holder).await.unwrap();
    let attempt = without_timers(store.try_acquire(&scene.waiter)).await;
    assert!(attempt.unwrap_err().to_string().contains("only 0 of 1"));
    assert_eq!(server.calls("bzpopmin"), 1);
}
