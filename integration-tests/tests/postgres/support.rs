//! Helpers for the Postgres tests.

use std::{sync::Arc, time::Duration};

pub(crate) use integration_tests::claims::{
    claim_for, grant_of, ms, queuing_for, refusal_of, until,
};
use integration_tests::servers::postgres::PostgresServer;
use lock_core::{Attempt, Claim, DistributedLock, Grant, HoldId, LockClient, LockKey, Mode};
use lock_postgres::{PostgresLock, PostgresLockBuilder};
use sqlx::{AssertSqlSafe, PgConnection};

/// A server and a unique schema on it.
pub(crate) struct Fixture {
    pub(crate) server: Arc<PostgresServer>,
    pub(crate) schema: String,
}

impl Fixture {
    /// Uses the server that most tests share.
    pub(crate) fn shared() -> Self {
        Self::on(PostgresServer::shared())
    }

    pub(crate) fn on(server: Arc<PostgresServer>) -> Self {
        Self {
            server,
            schema: format!("s{}", HoldId::random()),
        }
    }

    pub(crate) fn builder(&self) -> PostgresLockBuilder {
        self.builder_at(&self.server.url())
    }

    pub(crate) fn builder_at(&self, url: &str) -> PostgresLockBuilder {
        PostgresLock::builder(url)
            .unwrap()
            .schema(&self.schema)
            .sweep_interval(None)
    }

    pub(crate) async fn store(&self) -> Arc<PostgresLock> {
        Arc::new(self.builder().connect().await.unwrap())
    }

    pub(crate) async fn client(&self) -> LockClient {
        LockClient::new(self.store().await)
    }

    /// Returns the qualified name of a table, for use in raw SQL.
    pub(crate) fn table(&self, name: &str) -> String {
        format!("\"{}\".distlock_{name}", self.schema)
    }

    /// Returns a session that has the latch of a lock until it is closed.
    pub(crate) async fn take_latch(&self, name: &str) -> PgConnection {
        let mut session = self.server.admin().await;
        let sql = format!(
            "SELECT pg_advisory_lock(hashtextextended('{} {name}', 0))",
            self.table("lock")
        );
        sqlx::raw_sql(AssertSqlSafe(sql))
            .execute(&mut session)
            .await
            .unwrap();
        session
    }

    /// Returns once a statement on this schema waits for a latch.
    pub(crate) async fn until_blocked_on_latch(&self) {
        let is_waiting = format!(
            "SELECT EXISTS (SELECT FROM pg_stat_activity WHERE wait_event = 'advisory' AND query LIKE '%{}%')",
            self.schema
        );
        until(secs(60), async || self.server.value(&is_waiting).await).await;
    }
}

/// Acquires a shared hold, which must be granted.
pub(crate) async fn join(store: &PostgresLock, claim: &Claim, mode: Mode) -> Grant {
    match store.try_acquire(&claim.with_mode(mode)).await.unwrap() {
        Attempt::Granted(grant) => grant,
        other => panic!("{other:?}"),
    }
}

pub(crate) fn key(name: &str) -> LockKey {
    LockKey::new(name).unwrap()
}

/// Keeps `store` sweeping until `done` returns true. Only an acquisition triggers a sweep.
pub(crate) async fn sweep_until(store: &PostgresLock, mut done: impl AsyncFnMut() -> bool) {
    until(secs(60), async || {
        acquire_once(store).await;
        done().await
    })
    .await;
}

/// Acquires and releases the lock `!`, whose key sorts first.
pub(crate) async fn acquire_once(store: &PostgresLock) {
    let claim = claim_for("!", 1_000);
    let _ = store.try_acquire(&claim).await.unwrap();
    store.release(&claim).await.unwrap();
}

pub(crate) const fn secs(secs: u64) -> Duration {
    Duration::from_secs(secs)
}
