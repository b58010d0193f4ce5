//! Tests the ZooKeeper store against private ensembles.

#![allow(clippy::unwrap_used)] // also in test helpers

mod connect;
mod connections;
mod credentials;
mod failover;
mod limits;
mod neighbors;
mod reconnects;
mod views;

use std::sync::Arc;

use async_trait::async_trait;
use futures_util::FutureExt;
use integration_tests::{
    claims::*,
    client_process::ClientProcess,
    servers::{
        Shared,
        zookeeper::{NO_LIMITS, SASL, ZooKeeper},
    },
    shared_model,
};
use lock_core::{
    DistributedLock, Finding, HoldId, LockClient, Renewal, Severity, conformance::Subject,
};
use lock_zookeeper::ZooKeeperLock;
use zookeeper_client::Client;

/// A shared ensemble and a unique root node. The conformance suite needs leases of 15 minutes.
struct Fixture(Arc<ZooKeeper>, String);

impl Fixture {
    fn of(size: usize) -> Self {
        static ONE: Shared<ZooKeeper> = Shared::new();
        static THREE: Shared<ZooKeeper> = Shared::new();
        let shared = if size == 1 { &ONE } else { &THREE };
        let ensemble = shared.get_or_start(|| ZooKeeper::with(size, &[NO_LIMITS, SASL]));
        Self(ensemble, HoldId::random().to_string())
    }
}

impl Fixture {
    /// Connects a plain ZooKeeper client that bypasses the store.
    async fn raw_client(&self) -> Client {
        let connector = Client::connector().with_session_timeout(2 * PATIENCE);
        connector.connect(&self.0.addresses()[0]).await.unwrap()
    }
}

#[async_trait]
impl Subject for Fixture {
    async fn open(&self) -> Arc<dyn DistributedLock> {
        let builder = ZooKeeperLock::builder(&self.0.url()).expect("a URL");
        // Concurrent tests can make the shared server slow.
        let builder = builder.operation_timeout(ms(10_000));
        let store = builder.prefix(&self.1).connect().await;
        Arc::new(store.expect("a connection"))
    }
}

mod one {
    use super::Fixture;

    lock_core::conformance_tests!(Fixture::of(1));
}

mod three {
    use super::Fixture;

    lock_core::conformance_tests!(Fixture::of(3));
}

#[tokio::test]
async fn shared_locks_match_model() {
    let fixture = Fixture::of(1);
    shared_model::compare(&*fixture.open().await, 10, 4).await;
}

/// Connects with the default settings. Retries, because a newly started server on a loaded machine can time out.
async fn store(url: &str) -> ZooKeeperLock {
    connected(async || ZooKeeperLock::connect(url).await).await
}

/// A store for tests that are not about timeouts.
async fn long_timeout_store(url: &str) -> ZooKeeperLock {
    let builder = ZooKeeperLock::builder(url).unwrap();
    builder.operation_timeout(PATIENCE).connect().await.unwrap()
}

async fn client(url: &str) -> LockClient {
    LockClient::new(Arc::new(store(url).await))
}

async fn finding(store: &dyn DistributedLock, subject: &str) -> Finding {
    let mut findings = store.examine().await.unwrap().into_iter();
    findings.find(|it| it.subject == subject).unwrap()
}

/// The lock must outlive the session that was chosen for its original TTL.
#[tokio::test]
async fn renew_with_longer_ttl_moves_to_longer_session() {
    let ensemble = ZooKeeper::of(1);
    let (store, other) = (
        long_timeout_store(&ensemble.url()).await,
        long_timeout_store(&ensemble.url()).await,
    );
    // Open the longer session first, so that the short lease cannot expire during the handshake.
    granted(&store, &with_ttl(claim("other"), 20_000)).await;
    let short = with_ttl(claim("l"), 2000);
    let token = granted(&store, &short).await.token;
    let long = with_ttl(short, 20_000);
    let renewed = store.renew(&long).await.unwrap();
    assert!(matches!(renewed, Renewal::Renewed { ttl, .. } if ttl == long.ttl));
    ensemble.pause(0);
    // Wait for the timeout of the shortest session.
    tokio::time::sleep(ms(6000)).await;
    ensemble.resume(0);
    let next = claim("l");
    eventually("the server answers", async || {
        other.inspect(&next.key).await.is_ok()
    })
    .await;
    let refusal = busy(&other, &next).await;
    assert_eq!(refusal.holder.unwrap().owner, long.owner);
    assert_eq!(granted(&store, &long).await.token, token);
    store.release(&long).await.unwrap();
    assert!(granted(&other, &next).await.token > token);
}

/// A longer lease moves the hold to a new node. If the old node is deleted concurrently, the new node must neither join
/// the next holder nor stay in the queue.
#[tokio::test]
async fn renew_with_longer_ttl_does_not_revive_released_hold() {
    let server = Fixture::of(1);
    let (store, operator) = (server.open().await, server.open().await);
    for round in 0..120 {
        let key = format!("l{round}");
        let (short, next) = (with_ttl(claim(&key), 10_000), queuing(&key));
        let token = granted(&*store, &short).await.token;
        busy(&*operator, &next).await;
        let long = with_ttl(short, 20_000);
        let delay = async |requests: i32| {
            for _ in 0..requests {
                store.inspect(&long.key).await.unwrap();
            }
        };
        let lead = round / 2 % 8 - 3;
        let renew = async {
            delay(-lead).await;
            store.renew(&long).await.unwrap()
        };
        let end = async {
            delay(lead).await;
            if round % 2 == 0 {
                let ended = operator.force_release(&long.key, Some(token)).await;
                assert!(ended.unwrap());
            } else {
                store.release(&long).await.unwrap();
            }
        };
        let _ = tokio::join!(end, renew);
        granted(&*operator, &next).await;
        let renewal = store.renew(&long).await.unwrap();
        assert!(matches!(renewal, Renewal::Gone { .. }), "round {round}");
        operator.release(&next).await.unwrap();
        let left = operator.inspect(&next.key).await.unwrap();
        assert_eq!(left, None, "round {round}");
    }
}

/// The session outlives the lease, so only the store itself can delete the node.
#[tokio::test]
async fn canceled_acquire_expires_without_release() {
    let server = Fixture::of(1);
    let (store, other) = (server.open().await, server.open().await);
    // Opens the session, and keeps it open.
    granted(&*store, &claim("first")).await;
    let canceled = claim("l");
    assert!(store.try_acquire(&canceled).now_or_never().is_none());
    let is_held = async || other.inspect(&canceled.key).await.unwrap().is_some();
    eventually("the node is created", is_held).await;
    eventually("the node is gone", async || !is_held().await).await;
}

/// The release request arrives before the first waiter has learned that it holds the lock.
#[tokio::test]
async fn request_release_reaches_next_holder() {
    let server = Fixture::of(1);
    let store = server.open().await;
    let first = claim("l");
    let next = queuing("l");
    granted(&*store, &first).await;
    busy(&*store, &next).await;
    store.release(&first).await.unwrap();
    let asked = store.request_release(&next.key, None, "now").await;
    granted(&*store, &next).await;
    let renewal = store.renew(&next).await.unwrap();
    let is_notified =
        matches!(&renewal, Renewal::Renewed { revocation: Some(error), .. } if &**error == "now");
    assert_eq!(is_notified, asked.unwrap());
    store.release(&next).await.unwrap();
}

/// The ensemble expires the session of the killed process.
#[tokio::test]
async fn lock_of_killed_holder_expires() {
    let ensemble = ZooKeeper::of(1);
    let mut holder = ClientProcess::start(env!("CARGO_BIN_EXE_campaign"), ensemble.url());
    let answer = holder.ask("acquire l 1000 0");
    assert!(answer.starts_with("granted"), "{answer}");
    holder.process.kill();
    let other = client(&ensemble.url()).await;
    let guard = other.lock("l").wait(PATIENCE).acquire().await.unwrap();
    guard.release().await.unwrap();
}

#[tokio::test]
async fn rejects_ttl_above_max_session_timeout() {
    let client = LockClient::new(Fixture::of(1).open().await);
    let error = client.lock("l").ttl(ms(3_600_000)).try_acquire().await;
    let error = error.unwrap_err().to_string();
    assert!(error.contains("at most 3598s"), "{error}");
    assert!(error.contains("maxSessionTimeout"), "{error}");
}

#[tokio::test]
async fn examine_warns_about_single_server() {
    let severity = async |fixture: Fixture| {
        let findings = fixture.open().await.examine().await.unwrap();
        let members = findings.iter().find(|it| it.subject == "members");
        members.unwrap().severity
    };
    assert_eq!(severity(Fixture::of(1)).await, Severity::Warning);
    assert_eq!(severity(Fixture::of(3)).await, Severity::Ok);
}

#[tokio::test]
async fn examine_warns_about_version_with_election_bug() {
    for size in [1, 3] {
        let fixture = Fixture::of(size);
        let version = fixture.0.version();
        let found = finding(&*fixture.open().await, "version").await;
        assert_eq!(found.what, format!("ZooKeeper {version}"));
        // Debian 12 ships 3.8.0; `make versions` runs a later version.
        let can_stall = size > 1 && version == "3.8.0";
        let expected = [Severity::Ok, Severity::Warning][usize::from(can_stall)];
        assert_eq!(found.severity, expected, "{found}");
    }
}
