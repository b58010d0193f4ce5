//! A new session compiles the functions before its first request.

use std::sync::Arc;

use integration_tests::servers::postgres::PostgresServer;
use lock_core::DistributedLock;
use lock_postgres::SchemaMode;

use crate::support::{Fixture, claim_for, grant_of};

/// Returns whether a store connects, and how many times the attempt ran the row-locking statement.
async fn row_lookups_while_connecting(fixture: &Fixture) -> (bool, i64) {
    fixture
        .server
        .sql("SELECT pg_stat_statements_reset()")
        .await;
    let builder = fixture.builder().schema_mode(SchemaMode::Check);
    let is_connected = builder.connect().await.is_ok();
    let calls = "SELECT coalesce(sum(calls), 0)::bigint FROM pg_stat_statements
                 WHERE NOT toplevel AND query LIKE '%FOR UPDATE SKIP LOCKED%'";
    (is_connected, fixture.server.value(calls).await)
}

#[tokio::test]
async fn connect_runs_only_table_owners_functions_and_writes_nothing() {
    let fixture = Fixture::on(Arc::new(PostgresServer::with(&[
        "shared_preload_libraries=pg_stat_statements",
        "pg_stat_statements.track=all",
        "autovacuum=off",
    ])));
    let server = &fixture.server;
    server.sql("CREATE EXTENSION pg_stat_statements").await;
    fixture.store().await;

    let next_transaction = "SELECT pg_snapshot_xmax(pg_current_snapshot())::text";
    let before: String = server.value(next_transaction).await;
    assert_eq!(row_lookups_while_connecting(&fixture).await, (true, 1));
    assert_eq!(server.value::<String>(next_transaction).await, before);

    let share = fixture.table("share_v4");
    let give_away = format!("CREATE ROLE stranger; ALTER FUNCTION {share} OWNER TO stranger");
    server.sql(&give_away).await;
    assert_eq!(row_lookups_while_connecting(&fixture).await, (false, 0));
}

#[tokio::test]
async fn acquire_works_without_plpgsql_usage_permission() {
    let fixture = Fixture::on(Arc::new(PostgresServer::start()));
    fixture.store().await;
    let schema = &fixture.schema;
    let harden = format!(
        "REVOKE USAGE ON LANGUAGE plpgsql FROM PUBLIC; CREATE ROLE app LOGIN;
         GRANT USAGE ON SCHEMA {schema} TO app; GRANT ALL ON ALL TABLES IN SCHEMA {schema} TO app"
    );
    fixture.server.sql(&harden).await;
    let builder = fixture.builder_at(&fixture.server.url_of("app", "postgres"));
    let store = builder.connect().await.unwrap();
    grant_of(store.try_acquire(&claim_for("k", 30_000)).await.unwrap());
}

#[tokio::test]
async fn connect_does_not_wait_for_locked_table() {
    let log_waits = ["log_lock_waits=on", "deadlock_timeout=50ms"];
    let fixture = Fixture::on(Arc::new(PostgresServer::with(&log_waits)));
    fixture.store().await;
    let mut admin = fixture.server.admin().await;
    let lock = format!("BEGIN; LOCK TABLE {}", fixture.table("lock"));
    let locked = sqlx::raw_sql(sqlx::AssertSqlSafe(lock)).execute(&mut admin);
    locked.await.unwrap();
    let builder = fixture.builder().schema_mode(SchemaMode::Check);
    builder.connect().await.unwrap();
    let log = fixture.server.log();
    assert!(!log.contains("still waiting"), "{log}");
}
