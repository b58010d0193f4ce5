//! Tables that an application's tools have emptied, dropped or altered.

use std::sync::Arc;

use integration_tests::servers::postgres::PostgresServer;
use lock_core::{DistributedLock, FencingToken, LockClient, Severity};
use lock_postgres::{PostgresLock, SchemaMode};

use crate::support::{
    Fixture, claim_for, grant_of, ms, queuing_for, refusal_of, secs, sweep_until,
};

const TABLES: [&str; 5] = ["lock", "queue", "process", "floor", "limit"];

fn all_tables(fixture: &Fixture) -> String {
    TABLES.map(|name| fixture.table(name)).join(", ")
}

async fn assert_shared_locks_work(store: Arc<PostgresLock>) {
    let client = LockClient::new(store);
    let (one, other) = (client.read("k").await, client.read("k").await);
    for guard in [one.unwrap(), other.unwrap()] {
        guard.renew(secs(30)).await.unwrap();
        guard.release().await.unwrap();
    }
}

/// Creates the role `app` with these permissions on all tables, and returns its URL.
async fn create_app_role(fixture: &Fixture, permissions: &str) -> String {
    let (schema, tables) = (&fixture.schema, all_tables(fixture));
    let role = format!(
        "CREATE ROLE app LOGIN; GRANT USAGE ON SCHEMA {schema} TO app; GRANT {permissions} ON {tables} TO app"
    );
    fixture.server.sql(&role).await;
    fixture.server.url_of("app", "postgres")
}

#[tokio::test]
async fn store_works_after_truncate() {
    let fixture = Fixture::shared();
    let store = fixture.builder().sweep_interval(ms(1));
    let store = Arc::new(store.keep_idle(ms(1)).connect().await.unwrap());
    let truncate = format!("TRUNCATE {}", all_tables(&fixture));
    fixture.server.sql(&truncate).await;
    assert_shared_locks_work(fixture.store().await).await;

    let floor = format!(
        "SELECT EXISTS (SELECT FROM {} WHERE token > 0)",
        fixture.table("floor")
    );
    sweep_until(&store, async || fixture.server.value(&floor).await).await;

    let store = fixture.store().await;
    fixture.server.sql(&truncate).await;
    let far = FencingToken::new(4_000_000_000_000_000).unwrap();
    store.raise_token_floor(far).await.unwrap();
    assert!(grant_of(store.try_acquire(&claim_for("k", 1_000)).await.unwrap()).token > far);
    let last = FencingToken::new(i64::MAX as u64).unwrap();
    store.raise_token_floor(last).await.unwrap_err();
}

#[tokio::test]
async fn missing_floor_row_is_reported_without_insert_permission() {
    let fixture = Fixture::on(Arc::new(PostgresServer::start()));
    let owner = fixture.store().await;
    let url = create_app_role(&fixture, "SELECT, INSERT, UPDATE, DELETE").await;
    let floor = fixture.table("floor");
    fixture
        .server
        .sql(&format!("REVOKE INSERT ON {floor} FROM app"))
        .await;
    let store = Arc::new(fixture.builder_at(&url).connect().await.unwrap());
    let token = FencingToken::new(7).unwrap();
    store.raise_token_floor(token).await.unwrap();

    fixture.server.sql(&format!("TRUNCATE {floor}")).await;
    assert_shared_locks_work(store.clone()).await;
    let error = store.raise_token_floor(token).await.unwrap_err();
    assert!(
        error
            .store_error()
            .unwrap()
            .to_string()
            .contains("distlock_floor")
    );
    let is_named = async || {
        let findings = store.examine().await.unwrap();
        findings
            .iter()
            .any(|it| it.what.contains("distlock_floor has no row"))
    };
    assert!(is_named().await);
    owner.ensure_schema().await.unwrap();
    assert!(!is_named().await);
}

#[tokio::test]
async fn dropped_tables_and_columns_are_restored() {
    let fixture = Fixture::shared();
    fixture.store().await;
    let mut damages = TABLES
        .map(|name| format!("DROP TABLE {}", fixture.table(name)))
        .to_vec();
    damages.push(format!("DROP TABLE {}", all_tables(&fixture)));
    for (table, column) in [("lock", "members"), ("lock", "label"), ("queue", "permits")] {
        damages.push(format!(
            "ALTER TABLE {} DROP {column}",
            fixture.table(table)
        ));
    }
    for damage in damages {
        println!("{damage}");
        fixture.server.sql(&damage).await;
        let store = fixture.store().await;
        let findings = store.examine().await.unwrap();
        let functions = findings.iter().find(|it| it.subject == "functions");
        assert_eq!(functions.unwrap().severity, Severity::Ok);
        assert_shared_locks_work(store).await;
    }

    let lock = fixture.table("lock");
    fixture
        .server
        .sql(&format!("ALTER TABLE {lock} DROP token"))
        .await;
    let error = fixture.builder().connect().await.unwrap_err();
    assert!(
        error
            .store_error()
            .unwrap()
            .to_string()
            .contains("distlock_lock.token")
    );
}

#[tokio::test]
async fn unprivileged_role_reports_missing_column() {
    let fixture = Fixture::on(Arc::new(PostgresServer::start()));
    fixture.store().await;
    let url = create_app_role(&fixture, "SELECT, INSERT, UPDATE, DELETE").await;
    let lock = fixture.table("lock");
    fixture
        .server
        .sql(&format!("ALTER TABLE {lock} DROP members"))
        .await;
    let error = fixture.builder_at(&url).connect().await.unwrap_err();
    let error = error.store_error().unwrap().to_string();
    assert!(error.contains("distlock_lock.members"), "{error}");
}

/// The owner of a hardened database has migrated it, but has not granted the new functions yet.
#[tokio::test]
async fn examine_names_functions_without_execute_permission() {
    let fixture = Fixture::on(Arc::new(PostgresServer::start()));
    fixture.store().await;
    let url = create_app_role(&fixture, "SELECT, INSERT, UPDATE, DELETE").await;
    let (run, group) = (fixture.table("run_v4"), fixture.table("share_v4"));
    let revoke = format!("REVOKE EXECUTE ON FUNCTION {run}, {group} FROM PUBLIC");
    fixture.server.sql(&revoke).await;
    let store = fixture.builder_at(&url).schema_mode(SchemaMode::Check);
    let store = store.connect().await.unwrap();
    let error = store.try_acquire(&claim_for("k", 1_000)).await.unwrap_err();
    assert!(error.to_string().contains("lacks a permission"), "{error}");
    let findings = store.examine().await.unwrap();
    let failure = findings.iter().find(|it| it.severity == Severity::Failure);
    let what = &failure.unwrap().what;
    assert!(
        what.contains("run_v4") && what.contains("share_v4"),
        "{what}"
    );
}

/// The waiter count in a lock's row limits how much of its queue is read, so the two tables must agree again.
#[tokio::test]
async fn queue_recovers_from_deleted_lock_or_queue_rows() {
    let fixture = Fixture::shared();
    let store = fixture.store().await;
    for table in ["lock", "queue"] {
        let holder = claim_for(table, 60_000);
        grant_of(store.try_acquire(&holder).await.unwrap());
        let waiters = [queuing_for(table, 60_000), queuing_for(table, 60_000)];
        for waiter in &waiters {
            refusal_of(store.try_acquire(waiter).await.unwrap());
        }
        let delete = format!("DELETE FROM {} WHERE key = '{table}'", fixture.table(table));
        fixture.server.sql(&delete).await;
        grant_of(store.try_acquire(&holder).await.unwrap());
        for waiter in &waiters {
            assert!(
                refusal_of(store.try_acquire(waiter).await.unwrap())
                    .position
                    .is_some()
            );
        }
        store.release(&holder).await.unwrap();
        refusal_of(store.try_acquire(&waiters[1]).await.unwrap());
        for waiter in &waiters {
            grant_of(store.try_acquire(waiter).await.unwrap());
            store.release(waiter).await.unwrap();
        }
        assert_eq!(store.inspect(&holder.key).await.unwrap(), None);
    }
}
