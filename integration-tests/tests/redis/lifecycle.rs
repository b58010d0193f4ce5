//! The life of a lock through the client: acquisition, release, cancellation, reentrancy.

use integration_tests::{proxy::Proxy, servers::redis::RedisServer};
use lock_core::Error;
use tokio::time::timeout;

use crate::support::*;

/// A runtime that ends while many requests gather on it keeps no other caller waiting.
#[test]
fn requests_of_another_runtime_go_on() {
    let server = RedisServer::start();
    let runtime = || tokio::runtime::Runtime::new().unwrap();
    let stays = runtime();
    let client = stays.block_on(client(&server));
    let take = || {
        let taken = async { timeout(PATIENCE, client.acquire("l")).await };
        drop(stays.block_on(taken).unwrap().unwrap());
    };
    for _ in 0..30 {
        let ends = runtime();
        for n in 0..64 {
            let client = client.clone();
            ends.spawn(async move {
                while let Ok(guard) = client.acquire(format!("busy {n}")).await {
                    let _ = guard.release().await;
                }
            });
        }
        take();
        ends.shutdown_background();
        take();
    }
}

/// A release that was applied without a reply, and sent again, is not told as a loss.
#[tokio::test]
async fn a_repeated_release_is_no_loss() {
    let server = RedisServer::start();
    let proxy = Proxy::start(server.address()).await.unwrap();
    let client = client_at(&format!("redis://{}", proxy.address())).await;
    let client = client.build().unwrap();
    let warm = client.acquire("warm").await.unwrap();
    warm.release().await.unwrap();
    let guard = client.acquire("l").await.unwrap();
    proxy.faults().hold_replies(true);
    let release = tokio::spawn(guard.release());
    eventually("it is applied", async || {
        server.keys("distlock:{l}:claim").is_empty()
    })
    .await;
    let before = proxy.opened();
    proxy.reset_all();
    // The reply is gone with its connection once there is another one.
    eventually("it connects again", async || proxy.opened() > before).await;
    proxy.faults().hold_replies(false);
    match release.await.unwrap() {
        Err(Error::Store { source, .. }) => assert!(source.is_transient(), "{source}"),
        other => panic!("{other:?}"),
    }
    free(&**client.store(), "l").await;
}
