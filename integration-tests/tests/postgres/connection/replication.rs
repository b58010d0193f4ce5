//! Failover from a primary to an asynchronous standby.

use std::{num::NonZeroU32, sync::Arc};

use integration_tests::{gate::Stop, proxy::Proxy, servers::postgres::PostgresServer};
use lock_core::{DistributedLock, LockClient, LostReason, Mode};
use lock_postgres::PostgresLock;
use parking_lot::Mutex;
use tokio::task::JoinSet;

use crate::support::{Fixture, claim_for, grant_of, join, key, refusal_of, secs, until};

struct Pair {
    primary: Fixture,
    standby: Fixture,
    /// Stands in for a DNS name that points to the current primary.
    proxy: Proxy,
}

impl Pair {
    async fn start() -> Self {
        let primary = Fixture::on(Arc::new(PostgresServer::start()));
        primary.store().await.close().await.unwrap();
        let standby = Fixture {
            server: Arc::new(primary.server.standby()),
            schema: primary.schema.clone(),
        };
        let proxy = Proxy::start(primary.server.address()).await.unwrap();
        Self {
            primary,
            standby,
            proxy,
        }
    }

    async fn store(&self) -> Arc<PostgresLock> {
        let url = format!("postgres://postgres@{}/postgres", self.proxy.address());
        let builder = self.primary.builder_at(&url).operation_timeout(secs(2));
        Arc::new(builder.connect().await.unwrap())
    }

    /// Waits until the standby has replayed all commits of the primary.
    async fn wait_for_replay(&self) {
        let primary = &self.primary.server;
        // Changes of the queue commit asynchronously, and `pg_current_wal_lsn` covers only what was written. A
        // synchronous commit writes them. https://www.postgresql.org/docs/current/wal-async-commit.html
        let flush = "SELECT pg_logical_emit_message(true, '', '')";
        primary.sql(flush).await;
        let now: String = primary.value("SELECT pg_current_wal_lsn()::text").await;
        let sql = format!("SELECT coalesce(pg_last_wal_replay_lsn() >= '{now}'::pg_lsn, false)");
        until(secs(20), async || {
            self.standby.server.value::<bool>(&sql).await
        })
        .await;
    }

    async fn stop_replication(&self) {
        let standby = &self.standby.server;
        standby.sql("ALTER SYSTEM SET primary_conninfo = ''").await;
        standby.sql("SELECT pg_reload_conf()").await;
        until(secs(20), async || {
            let sql = "SELECT count(*) FROM pg_stat_wal_receiver";
            standby.value::<i64>(sql).await == 0
        })
        .await;
    }

    /// Promotes the standby and points the proxy at it.
    async fn promote(&self) {
        self.standby.server.sql("SELECT pg_promote()").await;
        self.proxy.retarget(self.standby.server.address());
        self.proxy.reset_all();
    }
}

/// Another owner can acquire an unreplicated lock, with a larger token. The old holder detects the loss at its next
/// renewal.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failover_keeps_only_replicated_locks() {
    let pair = Pair::start().await;
    let client = LockClient::new(pair.store().await);
    let early = client.lock("early").ttl(secs(30)).acquire().await.unwrap();
    pair.wait_for_replay().await;
    pair.stop_replication().await;
    let late = client.lock("late").ttl(secs(6)).acquire().await.unwrap();
    let primary = &pair.primary;
    let known = primary.store().await.inspect(&key("late")).await.unwrap();
    assert!(known.is_some());
    primary.server.pause();
    pair.promote().await;

    let other = pair.standby.store().await;
    refusal_of(
        other
            .try_acquire(&claim_for("early", 30_000))
            .await
            .unwrap(),
    );
    let rival = claim_for("late", 30_000);
    let grant = grant_of(other.try_acquire(&rival).await.unwrap());
    assert!(grant.token > late.token());
    let reason = tokio::time::timeout(secs(20), late.lost()).await.unwrap();
    // A renewal that precedes the rival's acquire finds the lock free, as after a forced release.
    assert!(
        matches!(
            reason,
            LostReason::TakenOver | LostReason::ForceReleased | LostReason::Expired
        ),
        "{reason:?}"
    );
    let mut renewed = false;
    until(secs(20), async || {
        renewed = early.renew(secs(30)).await.is_ok();
        renewed
    })
    .await;
    assert!(early.is_held());
    early.release().await.unwrap();
    primary.server.resume();
}

/// The waiters' heartbeats lapse during the outage, and another client reaches the new primary before they do.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failover_preserves_queue_order() {
    let pair = Pair::start().await;
    let holder = claim_for("k", 60_000);
    grant_of(pair.store().await.try_acquire(&holder).await.unwrap());
    let clients = [(); 2].map(async |()| LockClient::new(pair.store().await));
    let clients = futures_util::future::join_all(clients).await;
    let served = Arc::new(Mutex::new(Vec::new()));
    let mut waiters = JoinSet::new();
    for number in 0..6 {
        let (client, served) = (clients[number % 2].clone(), served.clone());
        waiters.spawn(async move {
            let guard = client.lock("k").wait(secs(60)).acquire().await.unwrap();
            served.lock().push(number);
            guard.release().await
        });
        until(secs(20), async || {
            let seen = clients[0].inspect("k").await.unwrap().unwrap();
            seen.waiters.len() == number + 1
        })
        .await;
    }
    pair.wait_for_replay().await;
    let count = format!("SELECT count(*) FROM {}", pair.standby.table("queue"));
    assert_eq!(pair.standby.server.value::<i64>(&count).await, 6);
    pair.primary.server.pause();
    pair.proxy.reset_all();
    tokio::time::sleep(secs(3)).await; // longer than the heartbeat timeout
    pair.standby.server.sql("SELECT pg_promote()").await;
    let other = pair.standby.store().await;
    other.release(&holder).await.unwrap();
    pair.proxy.retarget(pair.standby.server.address());
    pair.proxy.reset_all();
    while let Some(end) = waiters.join_next().await {
        let _ = end.unwrap();
    }
    assert_eq!(*served.lock(), [0, 1, 2, 3, 4, 5]);
    pair.primary.server.resume();
}

#[tokio::test]
async fn standby_error_is_transient_until_promotion() {
    let pair = Pair::start().await;
    let store = pair.store().await;
    let a = claim_for("k", 60_000);
    let first = grant_of(store.try_acquire(&a).await.unwrap());
    pair.wait_for_replay().await;
    pair.proxy.retarget(pair.standby.server.address());
    pair.proxy.reset_all();
    let mut mentions_standby = false;
    until(secs(20), async || {
        let error = store.renew(&a).await.unwrap_err();
        assert!(error.is_transient(), "{error}");
        mentions_standby = error.to_string().contains("standby");
        mentions_standby
    })
    .await;
    pair.promote().await;
    until(secs(20), async || store.renew(&a).await.is_ok()).await;
    let again = grant_of(store.try_acquire(&a).await.unwrap());
    assert_eq!((again.token, again.holds), (first.token, 1));
    store.release(&a).await.unwrap();
}

/// No lock can prevent two holders while the old primary is still up. But the new primary issues larger tokens, so a
/// fenced resource rejects the old holder's later writes.
#[tokio::test]
async fn tokens_fence_old_primary_in_split_brain() {
    let pair = Pair::start().await;
    let old = pair.primary.store().await;
    let holder = claim_for("k", 2_000);
    let before = grant_of(old.try_acquire(&holder).await.unwrap());
    pair.wait_for_replay().await;
    pair.stop_replication().await;
    pair.promote().await;
    let new = pair.standby.store().await;
    // The old primary keeps renewing the lease, while its copy expires on the new primary.
    let rival = claim_for("k", 30_000);
    let mut after = None;
    until(secs(20), async || {
        let _ = old.renew(&holder).await.unwrap();
        if let lock_core::Attempt::Granted(grant) = new.try_acquire(&rival).await.unwrap() {
            after = Some(grant.token);
        }
        after.is_some()
    })
    .await;
    let _ = old.renew(&holder).await.unwrap();
    let after = after.unwrap();
    assert!(after > before.token);

    let resource = &pair.standby.server;
    resource
        .sql("CREATE TABLE stock (token bigint); INSERT INTO stock VALUES (0)")
        .await;
    let write = async |token: lock_core::FencingToken| {
        let sql =
            format!("UPDATE stock SET token = {token} WHERE token <= {token} RETURNING token");
        !resource.sql(&sql).await.is_empty()
    };
    assert!(write(before.token).await);
    assert!(write(after).await);
    assert!(!write(before.token).await);
}

/// The client chooses the token when it loads the lock. Its write then reaches a server that has missed a later grant.
#[tokio::test]
async fn token_of_attempt_in_flight_exceeds_that_of_lost_grant() {
    let pair = Pair::start().await;
    let url = format!("postgres://postgres@{}/postgres", pair.proxy.address());
    let far = pair.primary.builder_at(&url).operation_timeout(secs(60));
    let (far, near) = (far.connect().await.unwrap(), pair.primary.store().await);
    // With a limit override, the load does not grant the lock itself.
    near.set_limit(&key("k"), NonZeroU32::new(5)).await.unwrap();
    let earlier = claim_for("k", 600_000);
    join(&far, &earlier, Mode::READ).await;
    far.release(&earlier.with_mode(Mode::READ)).await.unwrap();
    pair.wait_for_replay().await;
    pair.stop_replication().await;

    far.inspect_group(&key("k")).await.unwrap();
    let gate = pair.proxy.faults().gate();
    gate.close_after(2, Stop::Hold);
    let failover = async {
        gate.closed().await;
        let lost = near.try_acquire(&claim_for("k", 600_000)).await.unwrap();
        pair.promote().await;
        gate.open().await;
        grant_of(lost).token
    };
    let reader = claim_for("k", 600_000);
    let (membership, lost) = tokio::join!(join(&far, &reader, Mode::READ), failover);
    assert!(membership.token > lost, "{membership:?}, {lost}");
}
