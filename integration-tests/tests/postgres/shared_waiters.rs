//! Requests that queue in a shared mode.

use std::{num::NonZeroU32, sync::Arc};

use futures_util::future::try_join_all;
use integration_tests::servers::{pgbouncer::PgBouncer, postgres::PostgresServer};
use lock_core::{Attempt, DistributedLock, LockClient, Mode};
use lock_postgres::{PostgresLock, SchemaMode, SynchronousCommit};
use tokio::time::timeout;

use crate::support::{Fixture, claim_for, grant_of, queuing_for, secs, until};

#[tokio::test]
async fn readers_queue_and_are_admitted_directly_and_behind_pooler() {
    let server = PostgresServer::start();
    server
        .sql(include_str!("../../../lock-postgres/sql/schema.sql"))
        .await;
    let pooler = PgBouncer::start(&server);
    for url in [server.url(), pooler.url()] {
        let builder = PostgresLock::builder(&url).unwrap();
        let store = builder.schema_mode(SchemaMode::Check).connect().await;
        let client = LockClient::new(Arc::new(store.unwrap()));
        let writer = client.acquire("k").await.unwrap();
        let readers = try_join_all((0..20).map(|_| client.read("k").acquire()));
        let release = async {
            let queued = "SELECT count(permits) FROM distlock_queue";
            until(secs(60), async || server.value::<i64>(queued).await == 20).await;
            writer.release().await.unwrap();
        };
        for reader in tokio::join!(readers, release).0.unwrap() {
            reader.release().await.unwrap();
        }
    }
}

#[tokio::test]
async fn mode_of_waiter_commits_asynchronously_unless_configured() {
    for (setting, expected) in [
        (SynchronousCommit::ServerDefault, "off"),
        (SynchronousCommit::On, "on"),
    ] {
        let fixture = Fixture::shared();
        let builder = fixture.builder_at(&fixture.server.url());
        let store = builder.synchronous_commit(setting).connect().await.unwrap();
        let (log, queue) = (fixture.table("log"), fixture.table("queue"));
        let sql = format!(
            "CREATE TABLE {log} (level text);
             CREATE FUNCTION {log}() RETURNS trigger LANGUAGE plpgsql AS $$
                BEGIN INSERT INTO {log} VALUES (current_setting('synchronous_commit')); RETURN NULL; END $$;
             CREATE CONSTRAINT TRIGGER log AFTER UPDATE OF permits ON {queue} INITIALLY DEFERRED
                FOR EACH ROW EXECUTE FUNCTION {log}()"
        );
        fixture.server.sql(&sql).await;
        grant_of(store.try_acquire(&claim_for("k", 600_000)).await.unwrap());
        let reader = queuing_for("k", 600_000);
        let _ = store
            .try_acquire(&reader.with_mode(Mode::READ))
            .await
            .unwrap();
        let level: String = fixture.server.value(&format!("TABLE {log}")).await;
        assert_eq!(level, expected);
    }
}

/// The store knows only a waiter's position at its last attempt, which may since have become the first.
#[tokio::test]
async fn semaphore_waiter_far_back_keeps_polling_behind_pooler() {
    let fixture = Fixture::shared();
    let pooler = PgBouncer::start(&fixture.server);
    let store = fixture.builder_at(&pooler.url()).connect().await.unwrap();
    // A release through the same store would notify its waiters directly.
    let elsewhere = fixture.store().await;
    let mode = Mode::shared(NonZeroU32::MIN, NonZeroU32::new(2).unwrap());
    let claims = [(); 12].map(|()| queuing_for("pool", 600_000));
    let mut attempts = Vec::new();
    for claim in &claims {
        attempts.push(store.try_acquire(&claim.with_mode(mode)).await.unwrap());
    }
    // The first holder stays.
    for (index, attempt) in attempts.iter().enumerate().skip(2) {
        let Attempt::Busy(busy) = attempt else {
            panic!("{attempt:?}");
        };
        elsewhere
            .release(&claims[index - 1].with_mode(Mode::READ))
            .await
            .unwrap();
        let turn = timeout(secs(20), store.wait(&claims[index], busy));
        turn.await.unwrap_or_else(|_| panic!("{busy:?}"));
        let attempt = store.try_acquire(&claims[index].with_mode(mode)).await;
        assert!(matches!(attempt, Ok(Attempt::Granted(_))), "{attempt:?}");
    }
}
