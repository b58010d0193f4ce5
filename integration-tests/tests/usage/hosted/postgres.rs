use integration_tests::{
    program::postgres_schema,
    servers::{pgbouncer::PgBouncer, postgres::PostgresServer},
};
use lock_core::{DistributedLock, Severity};
use lock_postgres::{Pooler, PostgresLock};

use super::{UNKNOWN_ERROR, assert_connect_fails, distlock, waiters_outlast_unknown_errors};

/// The functions that this version calls.
const FUNCTIONS: &str = "SELECT array_agg(proname::text ORDER BY proname) FROM pg_proc
    WHERE proname LIKE 'distlock%' AND proname <> 'distlock_run_v1'";

/// Poolers report their own failures as `internal_error`.
#[tokio::test]
async fn waiter_retries_after_unknown_error() {
    let server = PostgresServer::start();
    let client = distlock::connect(&server.url()).await.unwrap();
    let create = format!(
        "CREATE FUNCTION away() RETURNS trigger LANGUAGE plpgsql AS
            $$ BEGIN RAISE internal_error USING MESSAGE = '{UNKNOWN_ERROR}'; END $$;
         CREATE TRIGGER away BEFORE INSERT OR UPDATE ON distlock_lock EXECUTE FUNCTION away()"
    );
    let fail = async |on| {
        server
            .sql(if on {
                &create
            } else {
                "DROP FUNCTION away CASCADE"
            })
            .await;
    };
    waiters_outlast_unknown_errors(&client, fail).await;
}

/// A restore creates the primary keys last, so the store must not add them itself.
#[tokio::test]
async fn connect_rejects_table_without_primary_key() {
    let server = PostgresServer::start();
    let url = server.url();
    distlock::open(&url).await.unwrap();
    for (table, key) in [
        ("lock", "key"),
        ("queue", "key, hold"),
        ("process", "id"),
        ("floor", "id"),
        ("limit", "key"),
    ] {
        let table = format!("distlock_{table}");
        server
            .sql(&format!(
                "ALTER TABLE {table} DROP CONSTRAINT {table}_pkey; CREATE INDEX ON {table} ({key})"
            ))
            .await;
        assert_connect_fails(
            &url,
            &format!("{table} ({key}), so a lock could have two holders"),
        )
        .await;
        assert_eq!(distlock(&url, "list").await.0, 0);
        server
            .sql(&format!("ALTER TABLE {table} ADD PRIMARY KEY ({key})"))
            .await;
        distlock::open(&url).await.unwrap();
    }
}

#[tokio::test]
async fn open_restores_dropped_functions() {
    let server = PostgresServer::start();
    distlock::open(&server.url()).await.unwrap();
    let all: Vec<String> = server.value(FUNCTIONS).await;
    for function in &all {
        server.sql(&format!("DROP FUNCTION {function}")).await;
        distlock::open(&server.url()).await.unwrap();
        assert_eq!(
            server.value::<Vec<String>>(FUNCTIONS).await,
            all,
            "{function}"
        );
    }
}

#[tokio::test]
async fn migration_assigns_new_objects_to_table_owner() {
    let schema = include_str!("../../../../lock-postgres/sql/schema.sql");
    let first_version = postgres_schema(1);
    let server = PostgresServer::start();
    server
        .sql("CREATE ROLE app; CREATE ROLE visitor LOGIN IN ROLE app")
        .await;
    for user in ["postgres", "visitor"] {
        server
            .sql(&format!(
                "GRANT CREATE ON SCHEMA public TO app; SET LOCAL ROLE app; {first_version}"
            ))
            .await;
        distlock::open(&server.url_of(user, "postgres"))
            .await
            .unwrap();
        assert!(
            server
                .value::<Vec<String>>(FUNCTIONS)
                .await
                .concat()
                .contains("run_v4")
        );
        server.sql(&format!("SET LOCAL ROLE app; {schema}")).await;
        server.sql("DROP OWNED BY app").await;
    }
}

#[tokio::test]
async fn schema_repair_warns_about_lost_data() {
    let server = PostgresServer::start();
    let url = server.url();
    assert_eq!(distlock(&url, "run k -- true").await, (0, String::new()));
    for (table, loss) in [
        ("lock", "last tokens"),
        ("floor", "token floor"),
        ("limit", "limit overrides"),
    ] {
        server.sql(&format!("DROP TABLE distlock_{table}")).await;
        let (code, text) = distlock(&url, "run k -- true").await;
        assert!(
            code == 0 && text.contains(loss) && text.lines().count() == 1,
            "{text}"
        );
    }
}

#[tokio::test]
async fn examine_warns_if_notifications_do_not_arrive() {
    let server = PostgresServer::start();
    let pooler = PgBouncer::with(
        &server,
        &["ignore_startup_parameters = options,extra_float_digits"],
    );
    let store = PostgresLock::builder(&pooler.url())
        .unwrap()
        .pooler(Pooler::None);
    let findings = store.connect().await.unwrap().examine().await.unwrap();
    let waiters = findings.iter().find(|it| it.subject == "waiters").unwrap();
    assert_eq!(waiters.severity, Severity::Warning, "{waiters}");
}
