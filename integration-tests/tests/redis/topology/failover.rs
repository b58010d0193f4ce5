//! Replica acknowledgments, and planned failovers, which leave connections to the old master open.

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering},
};

use integration_tests::{proxy::Proxy, servers::redis::RedisServer};
use lock_core::{DistributedLock, Mode, Release, Renewal};
use lock_redis::RedisLock;
use tokio::time::sleep;

use crate::support::*;

/// A master and its replica, with a proxy that points to the current master.
struct Pair {
    old: RedisServer,
    new: RedisServer,
    service: Proxy,
}

impl Pair {
    async fn start() -> Self {
        let (old, new) = (RedisServer::start(), RedisServer::start());
        new.command(&["REPLICAOF", "127.0.0.1", &old.port().to_string()]);
        eventually("the replication link is up", async || {
            new.info("master_link_status") == "up"
        })
        .await;
        // The link can be up before the master streams its writes.
        old.command(&["SET", "replicated", "1"]);
        eventually("a write reaches the replica", async || {
            new.keys("replicated").len() == 1
        })
        .await;
        let service = Proxy::start(old.address()).await.unwrap();
        Self { old, new, service }
    }

    fn url(&self) -> String {
        format!("redis://{}", self.service.address())
    }

    async fn fail_over(&self) {
        let to = self.new.port().to_string();
        eventually("the failover begins", async || {
            self.old.command(&["FAILOVER", "TO", "127.0.0.1", &to]) == "OK"
        })
        .await;
        eventually("the replica is master", async || {
            self.new.command(&["ROLE"]).starts_with("master")
                && self.old.info("master_link_status") == "up"
        })
        .await;
        self.service.retarget(self.new.address()); // for new connections
    }
}

/// The waiters are still subscribed on the old master, which receives the new master's notifications by replication.
#[tokio::test]
async fn release_after_failover_grants_to_one_waiter() {
    let servers = Pair::start().await;
    let holder = client_at(&servers.url()).await.build().unwrap();
    let guard = holder.lock("l").ttl(ms(60_000)).acquire().await.unwrap();
    let token = guard.token();
    let is_held = Arc::new(AtomicBool::new(false));
    let mut waiting = Vec::new();
    for n in 0..4 {
        let waiter = client_at(&servers.url()).await.build().unwrap();
        let is_held = is_held.clone();
        waiting.push(tokio::spawn(async move {
            let guard = waiter.lock("l").wait(PATIENCE).acquire().await.unwrap();
            assert!(!is_held.swap(true, Ordering::SeqCst), "two holders");
            sleep(ms(50)).await;
            assert!(guard.is_held());
            is_held.store(false, Ordering::SeqCst);
            let token = guard.token();
            guard.release().await.unwrap();
            token
        }));
        queued(&**holder.store(), "l", n + 1).await;
    }
    servers.fail_over().await;
    guard.release().await.unwrap();
    let mut tokens = vec![token];
    for task in waiting {
        tokens.push(task.await.unwrap());
    }
    tokens.sort_unstable();
    tokens.dedup();
    assert_eq!(tokens.len(), 5, "duplicate tokens: {tokens:?}");
}

#[tokio::test]
async fn acks_makes_acquire_and_renew_wait_for_replica() {
    let servers = Pair::start().await;
    let url = format!("redis://{}/0?acks=1", servers.old.address());
    let store = RedisLock::builder(&url)
        .unwrap()
        .operation_timeout(ms(1000))
        .connect()
        .await
        .unwrap();
    let held = claim("l");
    granted(&store, &held).await;
    assert_eq!(servers.new.keys("distlock:{l}:claim").len(), 1);
    servers.new.pause();
    let error = store.try_acquire(&claim("m")).await.unwrap_err();
    assert!(
        error.is_transient() && error.to_string().contains("0 of 1 replicas"),
        "{error}"
    );
    // A retry on another connection also waits for the replica.
    let again = store.dedicated().await.unwrap();
    assert!(again.renew(&held).await.unwrap_err().is_transient());
    assert!(again.try_acquire(&held).await.unwrap_err().is_transient());
    assert_eq!(
        store.release(&held).await.unwrap(),
        Release::Released { holds: 0 },
        "a release must not need an acknowledgment"
    );
    servers.new.resume();
    granted(&store, &held).await;
}

/// A process that only waits must detect the demotion too.
#[tokio::test]
async fn waiters_resubscribe_on_new_master() {
    let servers = Pair::start().await;
    let holder = client_at(&servers.url()).await.build().unwrap();
    let guard = holder.lock("l").ttl(ms(60_000)).acquire().await.unwrap();
    let waiter = client_at(&servers.url()).await.build().unwrap();
    let waiting = tokio::spawn(async move { waiter.lock("l").wait(PATIENCE).acquire().await });
    queued(&**holder.store(), "l", 1).await;
    servers.fail_over().await;
    eventually("the waiter subscribes on the new master", async || {
        let channels = ["PUBSUB", "CHANNELS", "distlock:wake:*"];
        !servers.new.command(&channels).is_empty()
    })
    .await;
    guard.release().await.unwrap();
    waiting.await.unwrap().unwrap().release().await.unwrap();
}

/// The idle request connection still points to the old master.
#[tokio::test]
async fn first_request_after_failover_succeeds() {
    let servers = Pair::start().await;
    let store = open(&servers.url()).await;
    let held = claim("l");
    granted(&store, &held).await;
    servers.fail_over().await;
    assert_eq!(
        store.release(&held).await.unwrap(),
        Release::Released { holds: 0 }
    );
}

/// Since Redis 7.2, WAIT covers only what its own connection wrote.
#[tokio::test]
async fn renew_writes_even_if_lease_is_not_extended() {
    let server = RedisServer::start();
    let store = open(&server.url()).await;
    let held = with_ttl(claim("l"), 600_000);
    granted(&store, &held).await;
    let shorter = with_ttl(held, 1000);
    let changes = || server.info("rdb_changes_since_last_save");
    let before = changes();
    let _ = store.renew(&shorter).await.unwrap();
    let renewed = changes();
    granted(&store, &shorter).await;
    assert!(before != renewed && renewed != changes());
    let left: u64 = server
        .command(&["PTTL", "distlock:{l}:claim"])
        .parse()
        .unwrap();
    assert!(left > 500_000, "{left}");
}

#[tokio::test]
async fn concurrent_renewals_share_wait_commands() {
    let servers = Pair::start().await;
    let store = open(&format!("{}?acks=1", servers.old.url())).await;
    let readers: Vec<_> = (0..300)
        .map(|n| with_ttl(claim(&format!("l {n}")), 600_000).with_mode(Mode::READ))
        .collect();
    let plain = open(&servers.old.url()).await;
    for reader in &readers {
        let _ = plain.try_acquire(reader).await.unwrap();
    }
    eventually("the replica acknowledges", async || {
        store.renew_all(&readers[..1]).await[0].is_ok()
    })
    .await;
    let before = servers.old.calls("wait");
    for renewal in store.renew_all(&readers).await {
        assert!(
            matches!(renewal, Ok(Renewal::Renewed { grant: Some(_), .. })),
            "{renewal:?}"
        );
    }
    let waits = servers.old.calls("wait") - before;
    assert!(waits < 100, "{waits}");
    let findings = store.examine().await.unwrap();
    assert!(
        findings.iter().any(|it| it.subject == "availability"),
        "{findings:?}"
    );

    servers.new.pause();
    let unconfirmed = store.renew_all(&readers[..10]).await;
    assert!(unconfirmed.iter().all(Result::is_err), "{unconfirmed:?}");
}

/// The script has already run when the server denies WAIT.
#[tokio::test]
async fn grant_is_undone_without_wait_permission() {
    let server = RedisServer::start();
    let url = user(&server, &["~*", "&*", "+@all", "-wait"]);
    let client = client_at(&format!("{url}?acks=1")).await.build().unwrap();
    let error = client.lock("l").ttl(ms(600_000)).await.unwrap_err();
    assert!(!error.is_retryable(), "{error}");
    free(&**client.store(), "l").await;
}
