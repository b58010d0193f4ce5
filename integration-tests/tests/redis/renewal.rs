//! Renewal, and what becomes of a lock when it fails.

use integration_tests::servers::redis::RedisServer;
use lock_core::{Error, LostReason};
use tokio::time::{sleep, timeout};

use crate::support::*;

/// Each acquisition keeps its own TTL and cadence on a shared client.
#[tokio::test]
async fn each_acquisition_has_its_own_ttl() {
    let server = RedisServer::start();
    let client = client(&server).await;
    for _ in 0..20 {
        let (short, long) = (
            client.lock("l").ttl(ms(2000)),
            client.lock("l").ttl(ms(120_000)),
        );
        let (short, long) = tokio::join!(short.try_acquire(), long.manual_renewal().try_acquire());
        let (guard, ttl) = match (short, long) {
            (Ok(guard), Err(_)) => (guard, 2000),
            (Err(_), Ok(guard)) => (guard, 120_000),
            other => panic!("{other:?}"),
        };
        let left: u64 = server
            .command(&["PTTL", "distlock:{l}:claim"])
            .parse()
            .unwrap();
        assert!(left <= ttl && left + 1500 > ttl, "{left} of {ttl}");
        guard.release().await.unwrap();
    }
}

/// A lock that was deleted from outside is lost once, and nothing is made again.
#[tokio::test]
async fn a_deleted_lock_is_lost_quietly() {
    let server = RedisServer::start();
    let client = client(&server).await;
    let guard = client.lock("l").ttl(ms(1000)).acquire().await.unwrap();
    server.command(&["DEL", "distlock:{l}:claim"]);
    assert_eq!(
        timeout(PATIENCE, guard.lost()).await.unwrap(),
        LostReason::ForceReleased
    );
    sleep(ms(1500)).await;
    assert_eq!(server.command(&["EXISTS", "distlock:{l}:claim"]), "0");
    assert!(matches!(guard.release().await, Err(Error::Lost { .. })));
}
