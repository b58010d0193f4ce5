//! Databases with an earlier version of the schema.

use integration_tests::{program::postgres_schema, servers::postgres::PostgresServer};
use lock_core::{Claim, DistributedLock, Release, Renewal, Severity, StoreErrorKind};
use lock_postgres::{PostgresLock, SchemaMode};
use sqlx::Executor;
use tokio::task::JoinSet;

use crate::support::{claim_for, grant_of, queuing_for, refusal_of};

const SCHEMA: &str = include_str!("../../../lock-postgres/sql/schema.sql");

/// The definition of each function that the database has.
const FUNCTIONS: &str =
    "SELECT array_agg(pg_get_functiondef(oid)) FROM pg_proc WHERE proname LIKE 'distlock%'";

/// A database of one schema version, with a holder and two waiters for one lock, and a role `app` that may write rows.
struct OldDatabase {
    server: PostgresServer,
    holder: Claim,
    token: u64,
    waiters: [Claim; 2],
    functions: Vec<String>,
}

impl OldDatabase {
    async fn start(version: usize) -> Self {
        println!("version {version}");
        let server = PostgresServer::with(&["log_statement=ddl"]);
        server.sql(&postgres_schema(version)).await;
        server
            .sql(
                "CREATE ROLE app LOGIN; GRANT CREATE ON SCHEMA public TO app;
                 GRANT SELECT, INSERT, UPDATE, DELETE ON ALL TABLES IN SCHEMA public TO app",
            )
            .await;
        let run = ["run_v1", "run_v2", "run_v2", "run_v4"][version - 1];
        let holder = claim_for("held", 600_000);
        let waiters = [(); 2].map(|()| queuing_for("held", 600_000));
        let mut tokens = Vec::new();
        for Claim { owner, hold, .. } in [&holder, &waiters[0], &waiters[1]] {
            let acquire = format!(
                "SELECT r_token FROM distlock_{run}(gen_random_uuid(), true, '{{queue}}', '{{held}}',
                    '{{{owner}}}', '{{{hold}}}', '{{600000}}', '{{old}}', '{{host}}', '{{1}}', '{{true}}')"
            );
            tokens.push(server.value::<i64>(&acquire).await);
        }
        // The waiters' processes stay alive.
        server
            .sql("UPDATE distlock_process SET alive = now() + '1 h' WHERE alive < 'infinity'")
            .await;
        Self {
            holder,
            token: tokens[0].try_into().unwrap(),
            waiters,
            functions: server.value(FUNCTIONS).await,
            server,
        }
    }

    async fn connect(&self, role: &str, mode: SchemaMode) -> lock_core::Result<PostgresLock> {
        let builder = PostgresLock::builder(&self.server.url_of(role, "postgres"))?;
        builder.schema_mode(mode).connect().await
    }

    /// Asserts that the holder has its lock and token, the waiters have their order, and no function has changed.
    async fn assert_is_migrated(&self) {
        let store = self.connect("app", SchemaMode::Check).await.unwrap();
        let findings = store.examine().await.unwrap();
        let is_failure = |severity| severity == Severity::Failure;
        assert!(
            !findings.iter().any(|finding| is_failure(finding.severity)),
            "{findings:?}"
        );
        let functions: Vec<String> = self.server.value(FUNCTIONS).await;
        assert!(self.functions.iter().all(|old| functions.contains(old)));

        let info = store.inspect(&self.holder.key).await.unwrap().unwrap();
        assert_eq!(info.holder.unwrap().token.as_u64(), self.token);
        assert_eq!(info.waiters.len(), 2);
        let renewal = store.renew(&self.holder).await.unwrap();
        assert!(matches!(renewal, Renewal::Renewed { .. }), "{renewal:?}");
        let released = store.release(&self.holder).await.unwrap();
        assert_eq!(released, Release::Released { holds: 0 });
        refusal_of(store.try_acquire(&self.waiters[1]).await.unwrap());
        for waiter in &self.waiters {
            let grant = grant_of(store.try_acquire(waiter).await.unwrap());
            assert!(grant.token.as_u64() > self.token);
            store.release(waiter).await.unwrap();
        }
        store.set_limit(&self.holder.key, None).await.unwrap();
    }
}

/// Of twenty stores that connect concurrently, only one migrates.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn connect_migrates_each_version_once_with_its_holder_and_waiters() {
    for version in 1..=4 {
        let old = OldDatabase::start(version).await;
        let before = old.server.log().len();
        let mut starting = JoinSet::new();
        for _ in 0..20 {
            let url = old.server.url();
            starting.spawn(async move { PostgresLock::connect(&url).await.unwrap() });
        }
        for store in starting.join_all().await {
            refusal_of(store.try_acquire(&claim_for("held", 1_000)).await.unwrap());
        }
        let log = old.server.log().split_off(before);
        let created = log.matches("CREATE OR REPLACE FUNCTION \"public\".distlock_run_v4(");
        assert_eq!(created.count(), usize::from(version < 4), "{log}");
        assert!(!log.contains("ERROR:"), "{log}");
        old.assert_is_migrated().await;
    }
}

/// A role that does not own the tables sends no DDL, even if it may create functions.
#[tokio::test]
async fn old_version_is_refused_until_schema_sql_has_run() {
    for version in 1..=3 {
        let old = OldDatabase::start(version).await;
        let before = old.server.log().len();
        for (role, mode) in [("postgres", SchemaMode::Check), ("app", SchemaMode::Ensure)] {
            let error = old.connect(role, mode).await.unwrap_err();
            let error = error.store_error().unwrap();
            assert_eq!(error.kind(), StoreErrorKind::Permanent, "{error}");
            let command =
                "psql -v ON_ERROR_STOP=1 --single-transaction -f lock-postgres/sql/schema.sql";
            assert!(error.to_string().contains(command), "{error}");
        }
        let log = old.server.log().split_off(before);
        assert!(!log.contains("CREATE"), "{log}");
        old.server.sql(SCHEMA).await;
        old.assert_is_migrated().await;
    }
}

/// A dump blocks new columns, but version 3 lacks only functions.
#[tokio::test]
async fn open_transaction_blocks_only_a_migration_that_adds_columns() {
    for version in [2, 3] {
        let old = OldDatabase::start(version).await;
        let mut dump = old.server.admin().await;
        let read = "BEGIN; TABLE distlock_lock; TABLE distlock_queue";
        dump.execute(read).await.unwrap();
        let store = old.connect("postgres", SchemaMode::Ensure).await;
        let kind = store.err().map(|error| error.store_error().unwrap().kind());
        assert_eq!(kind, (version == 2).then_some(StoreErrorKind::Transient));
        dump.execute("COMMIT").await.unwrap();
        old.connect("postgres", SchemaMode::Ensure).await.unwrap();
        old.assert_is_migrated().await;
    }
}

#[tokio::test]
async fn function_of_another_role_is_refused() {
    let old = OldDatabase::start(3).await;
    let plant =
        "SET ROLE app; CREATE FUNCTION distlock_waiter_v4(text, uuid) RETURNS tid RETURN NULL::tid";
    old.server.sql(plant).await;
    let error = old.connect("postgres", SchemaMode::Ensure).await;
    let error = error.unwrap_err().store_error().unwrap().to_string();
    assert!(
        error.contains("does not own these functions: public.distlock_waiter_v4;"),
        "{error}"
    );

    old.server.sql("DROP FUNCTION distlock_waiter_v4").await;
    old.connect("postgres", SchemaMode::Ensure).await.unwrap();
    old.assert_is_migrated().await;
}

#[tokio::test]
async fn migration_never_calls_function_of_another_role() {
    let plant =
        "CREATE ROLE stranger; GRANT CREATE ON SCHEMA public TO stranger; SET ROLE stranger;
        CREATE FUNCTION distlock_timeline_v2() RETURNS uuid LANGUAGE plpgsql
            AS 'BEGIN RAISE WARNING ''called by %'', current_user; RETURN NULL; END'";
    for server in [PostgresServer::start(), OldDatabase::start(1).await.server] {
        server.sql(plant).await;
        let error = PostgresLock::connect(&server.url()).await.unwrap_err();
        assert!(error.to_string().contains("timeline_v2"), "{error}");
        assert!(!server.log().contains("called by postgres"));
    }
}

/// Requests would queue behind the file for as long as the dump lasts.
#[tokio::test]
async fn schema_sql_gives_up_behind_long_transaction() {
    let old = OldDatabase::start(3).await;
    let (mut dump, mut operator) = (old.server.admin().await, old.server.admin().await);
    dump.execute("BEGIN; TABLE distlock_lock").await.unwrap();
    operator
        .execute("SET statement_timeout = '60s'")
        .await
        .unwrap();
    let error = operator.execute(SCHEMA).await.unwrap_err();
    assert!(error.to_string().contains("lock timeout"), "{error}");
    dump.execute("COMMIT").await.unwrap();
    operator.execute(SCHEMA).await.unwrap();
    old.assert_is_migrated().await;
}

#[tokio::test]
async fn new_tables_do_not_adopt_tell_v1_of_another_role() {
    let server = PostgresServer::start();
    server
        .sql(
            "CREATE ROLE app LOGIN; CREATE ROLE stranger; GRANT CREATE ON SCHEMA public TO app, stranger;
             SET ROLE stranger;
             CREATE FUNCTION distlock_tell_v1(process uuid, hold uuid) RETURNS void LANGUAGE sql AS ''",
        )
        .await;
    for role in ["app", "postgres"] {
        let error = PostgresLock::connect(&server.url_of(role, "postgres")).await;
        let error = error.unwrap_err().store_error().unwrap().to_string();
        assert!(error.contains("distlock_tell_v1"), "{error}");
    }
    assert!(server.admin().await.execute(SCHEMA).await.is_err());
}
