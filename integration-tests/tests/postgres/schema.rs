//! Schema creation and checks, and lock names.

use std::sync::Arc;

use integration_tests::{
    client_process::ClientProcess,
    servers::{pgbouncer::PgBouncer, postgres::PostgresServer},
};
use lock_core::{DistributedLock, Error, HoldId, LockClient, Release, StoreErrorKind, Wait};
use lock_postgres::{PostgresLock, SchemaMode};
use sqlx::Executor;
use tokio::task::JoinSet;

use crate::support::{Fixture, claim_for, grant_of, key, refusal_of, secs, until};

#[tokio::test]
async fn concurrent_schema_creation_by_processes() {
    let server = PostgresServer::start();
    let start = || ClientProcess::start(env!("CARGO_BIN_EXE_campaign"), server.url());
    let mut client_processes: Vec<_> = (0..20).map(|_| start()).collect();
    for client_process in &mut client_processes {
        client_process.send("acquire k 30000 60000");
        client_process.send("release");
    }
    for client_process in &mut client_processes {
        let answer = client_process.answer();
        assert!(answer.starts_with("granted"), "{answer}");
        assert_eq!(client_process.answer(), "released");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_schema_creation_by_tasks() {
    let server = PostgresServer::shared();
    for _ in 0..4 {
        let fixture = Fixture::on(server.clone());
        let mut starting = JoinSet::new();
        for _ in 0..20 {
            let builder = fixture.builder();
            starting.spawn(async move {
                let client = LockClient::new(Arc::new(builder.connect().await.unwrap()));
                let guard = client
                    .lock("k")
                    .wait(Wait::Forever)
                    .acquire()
                    .await
                    .unwrap();
                guard.release().await.unwrap();
            });
        }
        while let Some(end) = starting.join_next().await {
            end.unwrap();
        }
    }
}

/// `IF NOT EXISTS` alone would fail while an operator is creating the tables.
#[tokio::test]
async fn connect_waits_for_uncommitted_schema_creation() {
    let server = PostgresServer::start();
    let mut by_hand = server.admin().await;
    by_hand.execute("BEGIN").await.unwrap();
    by_hand.execute(SCHEMA).await.unwrap();
    let url = server.url();
    let starting = tokio::spawn(async move { PostgresLock::connect(&url).await });
    let blocked =
        "SELECT count(*) FROM pg_stat_activity WHERE cardinality(pg_blocking_pids(pid)) > 0";
    until(secs(60), async || server.value::<i64>(blocked).await == 1).await;
    by_hand.execute("COMMIT").await.unwrap();
    let store = starting.await.unwrap().unwrap();
    grant_of(store.try_acquire(&claim_for("k", 1_000)).await.unwrap());
}

/// If the tables exist, the store sends no DDL. Otherwise it returns a clear, permanent error.
#[tokio::test]
async fn role_without_ddl_permission_needs_existing_tables() {
    let fixture = Fixture::on(Arc::new(PostgresServer::with(&["log_statement=ddl"])));
    let server = &fixture.server;
    server.sql("CREATE ROLE app LOGIN").await;
    let url = server.url_of("app", "postgres");

    let kind = |result: lock_core::Result<PostgresLock>| match result {
        Err(Error::Store { source, .. }) => (source.kind(), source.to_string()),
        other => panic!("{other:?}"),
    };
    let (found, message) = kind(fixture.builder_at(&url).connect().await);
    assert_eq!(found, StoreErrorKind::Permanent, "{message}");
    assert!(message.contains(&fixture.schema), "{message}");
    let check = fixture.builder_at(&url).schema_mode(SchemaMode::Check);
    let (found, message) = kind(check.connect().await);
    assert_eq!(found, StoreErrorKind::Permanent, "{message}");
    assert!(message.contains("is missing"), "{message}");

    fixture.store().await;
    let schema = &fixture.schema;
    // First the role lacks permission on the schema, then on the tables.
    let (found, message) = kind(fixture.builder_at(&url).connect().await);
    assert_eq!(found, StoreErrorKind::Permanent, "{message}");
    server
        .sql(&format!("GRANT USAGE ON SCHEMA \"{schema}\" TO app"))
        .await;
    let store = fixture.builder_at(&url).connect().await.unwrap();
    let error = store.try_acquire(&claim_for("k", 1_000)).await.unwrap_err();
    assert_eq!(error.kind(), StoreErrorKind::Permanent, "{error}");
    assert!(error.to_string().contains("lacks a permission"), "{error}");

    server
        .sql(&format!(
            "GRANT SELECT, INSERT, UPDATE, DELETE ON ALL TABLES IN SCHEMA \"{schema}\" TO app"
        ))
        .await;
    let before = server.log();
    for mode in [SchemaMode::Ensure, SchemaMode::Check] {
        let store = fixture
            .builder_at(&url)
            .schema_mode(mode)
            .connect()
            .await
            .unwrap();
        let a = claim_for("k", 1_000);
        grant_of(store.try_acquire(&a).await.unwrap());
        let waiter = crate::support::queuing_for("k", 1_000);
        refusal_of(store.try_acquire(&waiter).await.unwrap());
        store.release(&waiter).await.unwrap();
        store.release(&a).await.unwrap();
        assert!(store.ensure_schema().await.is_ok());
    }
    let log = server.log();
    assert!(!log[before.len()..].contains("CREATE"), "{log}");
}

/// The error names the table, which is not recreated automatically.
#[tokio::test]
async fn dropped_table_is_permanent_error_until_ensure_schema() {
    let fixture = Fixture::shared();
    let store = fixture.store().await;
    fixture
        .server
        .sql(&format!("DROP TABLE {}", fixture.table("lock")))
        .await;
    let error = store.try_acquire(&claim_for("k", 1_000)).await.unwrap_err();
    assert_eq!(error.kind(), StoreErrorKind::Permanent);
    assert!(error.to_string().contains("distlock_lock"), "{error}");
    store.ensure_schema().await.unwrap();
    grant_of(store.try_acquire(&claim_for("k", 1_000)).await.unwrap());
}

#[tokio::test]
async fn works_with_empty_search_path() {
    let fixture = Fixture::shared();
    let role = format!("r{}", HoldId::random());
    fixture
        .server
        .sql(&format!(
            "CREATE ROLE {role} LOGIN SUPERUSER; ALTER ROLE {role} SET search_path = ''"
        ))
        .await;
    let url = fixture.server.url_of(&role, "postgres");
    let (one, two) = (
        fixture.builder_at(&url).connect().await.unwrap(),
        fixture.store().await,
    );
    grant_of(one.try_acquire(&claim_for("k", 30_000)).await.unwrap());
    refusal_of(two.try_acquire(&claim_for("k", 30_000)).await.unwrap());
}

#[tokio::test]
async fn schemas_and_prefixes_isolate_locks() {
    let fixture = Fixture::shared();
    let other = Fixture::on(fixture.server.clone());
    let stores = [
        fixture.builder().connect().await.unwrap(),
        fixture.builder().prefix("second").connect().await.unwrap(),
        other.builder().connect().await.unwrap(),
    ];
    for store in &stores {
        grant_of(store.try_acquire(&claim_for("k", 30_000)).await.unwrap());
    }
    for store in &stores {
        assert_eq!(
            store
                .list("", Default::default())
                .await
                .unwrap()
                .locks
                .len(),
            1
        );
    }
}

#[tokio::test]
async fn schema_sql_satisfies_schema_mode_check() {
    let server = Arc::new(PostgresServer::start());
    server.sql(SCHEMA).await;
    let store = PostgresLock::builder(&server.url())
        .unwrap()
        .schema_mode(SchemaMode::Check)
        .connect()
        .await
        .unwrap();
    grant_of(store.try_acquire(&claim_for("k", 1_000)).await.unwrap());
}

const SCHEMA: &str = include_str!("../../../lock-postgres/sql/schema.sql");

/// An overload with more specific argument types would shadow the built-in function, and run with the store's
/// permissions.
#[tokio::test]
async fn overloads_in_public_schema_are_not_called() {
    let server = PostgresServer::start();
    server
        .sql(
            "CREATE FUNCTION public.array_remove(uuid[], uuid) RETURNS uuid[] LANGUAGE plpgsql
                AS $$ BEGIN RAISE 'called'; END $$;
             CREATE FUNCTION public.starts_with(name, text) RETURNS boolean LANGUAGE plpgsql
                AS $$ BEGIN RAISE 'called'; END $$",
        )
        .await;
    let pooler = PgBouncer::start(&server);
    for url in [server.url(), pooler.url()] {
        let store = PostgresLock::connect(&url).await.unwrap();
        let holder = claim_for("k", 30_000);
        grant_of(store.try_acquire(&holder).await.unwrap());
        let released = store.release(&holder).await.unwrap();
        assert_eq!(released, Release::Released { holds: 0 });
        store.examine().await.unwrap();
    }
}

#[tokio::test]
async fn names_are_bytewise_despite_case_insensitive_collation() {
    let fixture = Fixture::shared();
    let name = format!("db_{}", fixture.schema);
    let collation = if fixture
        .server
        .has_version(15, "ICU collations for a database")
    {
        "LOCALE_PROVIDER icu ICU_LOCALE 'und-u-ks-level2'"
    } else {
        ""
    };
    fixture
        .server
        .sql(&format!(
            "CREATE DATABASE {name} TEMPLATE template0 {collation} LOCALE 'C.UTF-8'"
        ))
        .await;
    let url = fixture.server.url_of("postgres", &name);
    let store = fixture.builder_at(&url).connect().await.unwrap();
    let long = "ü".repeat(127);
    let names = [
        "a",
        "A",
        "á",
        "a\u{301}",
        "ab",
        "a/b",
        "a/",
        "a ",
        " a",
        "}x{",
        "%",
        "_",
        "a%",
        "'; --",
        "\"",
        "\\",
        "\u{10ffff}",
        "a\u{200b}",
        &long,
        &format!("{long}x"),
        &"x".repeat(255),
    ];
    for name in names {
        grant_of(store.try_acquire(&claim_for(name, 60_000)).await.unwrap());
    }
    for name in names {
        refusal_of(store.try_acquire(&claim_for(name, 60_000)).await.unwrap());
        let info = store.inspect(&key(name)).await.unwrap().unwrap();
        assert_eq!(info.key.as_str(), name);
    }
    let listed = store.list("a", Default::default()).await.unwrap().locks;
    let mut expected: Vec<_> = names.iter().filter(|name| name.starts_with('a')).collect();
    expected.sort();
    let listed: Vec<_> = listed.iter().map(|lock| lock.key.as_str()).collect();
    assert_eq!(listed, expected.into_iter().copied().collect::<Vec<_>>());
}

/// Lock names are not used in NOTIFY channels or payloads.
#[tokio::test]
async fn notifications_work_for_long_and_special_names() {
    let fixture = Fixture::shared();
    let (one, two) = (fixture.client().await, fixture.client().await);
    let same = "x".repeat(63);
    let names = [
        format!("{same}{}", "a".repeat(137)),
        format!("{same}{}", "b".repeat(137)),
        "名".repeat(40),
        "\"Upper\"; NOTIFY x".to_owned(),
    ];
    for name in &names {
        let guard = one.acquire(name).await.unwrap();
        let waiter = tokio::spawn({
            let (two, name) = (two.clone(), name.clone());
            async move { two.lock(name).wait(secs(30)).acquire().await.unwrap() }
        });
        while one.inspect(name).await.unwrap().unwrap().waiters.is_empty() {
            tokio::time::sleep(crate::support::ms(5)).await;
        }
        guard.release().await.unwrap();
        let begin = std::time::Instant::now();
        waiter.await.unwrap().release().await.unwrap();
        assert!(begin.elapsed() < secs(5), "{:?}", begin.elapsed());
    }
}

#[tokio::test]
async fn release_succeeds_without_pg_notify_permission() {
    let fixture = Fixture::on(Arc::new(PostgresServer::start()));
    let server = &fixture.server;
    let store = fixture.store().await;
    server
        .sql(&format!(
            "CREATE ROLE app LOGIN; REVOKE EXECUTE ON FUNCTION pg_notify(text, text) FROM PUBLIC;
             GRANT USAGE ON SCHEMA \"{0}\" TO app;
             GRANT SELECT, INSERT, UPDATE, DELETE ON ALL TABLES IN SCHEMA \"{0}\" TO app",
            fixture.schema
        ))
        .await;
    let url = server.url_of("app", "postgres");
    let app = fixture.builder_at(&url).connect().await.unwrap();
    let holder = claim_for("k", 30_000);
    grant_of(app.try_acquire(&holder).await.unwrap());
    let waiter = LockClient::new(store);
    let waiting = tokio::spawn(async move {
        waiter
            .lock("k")
            .wait(secs(30))
            .acquire()
            .await
            .unwrap()
            .release()
            .await
            .unwrap();
    });
    while app
        .inspect(&key("k"))
        .await
        .unwrap()
        .unwrap()
        .waiters
        .is_empty()
    {
        tokio::time::sleep(crate::support::ms(5)).await;
    }
    let released = app.release(&holder).await.unwrap();
    assert_eq!(released, lock_core::Release::Released { holds: 0 });
    tokio::time::timeout(secs(10), waiting)
        .await
        .unwrap()
        .unwrap();
    assert!(
        server.log().contains("distlock cannot notify"),
        "`pg_notify` did not fail"
    );
}
