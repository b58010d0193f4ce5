//! Locks that are tied to a transaction of the application.

use std::{future::poll_fn, pin::pin, sync::Arc, task::Poll, time::Duration};

use integration_tests::{
    claims::{again, free, with_ttl},
    servers::postgres::PostgresServer,
};
use lock_core::{
    Attempt, DistributedLock, Error, FencingToken, LockClient, LostReason, Mode, OwnerId, Ticket,
    Wait,
};
use lock_postgres::{PostgresLock, RowFence};
use sqlx::{AssertSqlSafe, Connection, PgConnection, PgTransaction, postgres::PgPoolOptions};

use crate::support::{Fixture, claim_for, grant_of, key, ms, queuing_for, refusal_of, secs, until};

async fn connection(fixture: &Fixture) -> PgConnection {
    PgConnection::connect(&fixture.server.url()).await.unwrap()
}

#[tokio::test]
async fn lock_in_transaction_and_lease_exclude_each_other() {
    let fixture = Fixture::shared();
    let store = fixture.store().await;
    let mut connection = connection(&fixture).await;

    // A lease blocks the transaction lock.
    let holder = claim_for("k", 30_000);
    grant_of(store.try_acquire(&holder).await.unwrap());
    let mut transaction = connection.begin().await.unwrap();
    let refused = store.lock_in_transaction(&mut transaction, &key("k")).await;
    match refused {
        Err(Error::Busy { busy, .. }) => assert_eq!(busy.holder.unwrap().owner, holder.owner),
        other => panic!("{other:?}"),
    }
    // The transaction is still usable, and can lock another key.
    store
        .lock_in_transaction(&mut transaction, &key("other"))
        .await
        .unwrap();
    sqlx::query("SELECT 1")
        .execute(&mut *transaction)
        .await
        .unwrap();
    store.release(&holder).await.unwrap();

    // A transaction lock blocks leases.
    store
        .lock_in_transaction(&mut transaction, &key("k"))
        .await
        .unwrap();
    let rival = queuing_for("k", 30_000);
    let refused = refusal_of(store.try_acquire(&rival).await.unwrap());
    assert_eq!(refused.holder, None);
    assert_eq!(refused.position, Some(1));
    assert!(refused.remaining <= ms(200), "{:?}", refused.remaining);
    refusal_of(store.try_acquire(&claim_for("k", 30_000)).await.unwrap());
    tokio::time::sleep(Duration::from_secs(3)).await;
    refusal_of(store.try_acquire(&rival).await.unwrap());
    transaction.commit().await.unwrap();
    grant_of(store.try_acquire(&rival).await.unwrap());
    store.release(&rival).await.unwrap();

    // A transaction lock does not overtake a waiter.
    grant_of(store.try_acquire(&holder).await.unwrap());
    let waiter = queuing_for("k", 30_000);
    refusal_of(store.try_acquire(&waiter).await.unwrap());
    store.release(&holder).await.unwrap();
    let mut transaction = connection.begin().await.unwrap();
    let refused = store.lock_in_transaction(&mut transaction, &key("k")).await;
    assert!(matches!(refused, Err(Error::Busy { .. })), "{refused:?}");
    transaction.rollback().await.unwrap();
}

#[tokio::test]
async fn reader_waits_for_transaction_lock_without_spinning() {
    let fixture = Fixture::shared();
    let store = fixture.store().await;
    let mut connection = connection(&fixture).await;
    let mut transaction = connection.begin().await.unwrap();
    store
        .lock_in_transaction(&mut transaction, &key("k"))
        .await
        .unwrap();

    let reader = queuing_for("k", 30_000).with_mode(Mode::READ);
    for _ in 0..2 {
        let attempt = tokio::time::timeout(secs(10), store.try_acquire(&reader));
        match attempt.await.expect("the attempt never ends").unwrap() {
            Attempt::Busy(busy) => assert_eq!(busy.position, Some(1)),
            granted => panic!("{granted:?}"),
        }
    }
    transaction.commit().await.unwrap();
    let attempt = store
        .try_acquire(&reader.with_mode(Mode::READ))
        .await
        .unwrap();
    assert!(matches!(attempt, Attempt::Granted(_)), "{attempt:?}");
}

#[tokio::test]
async fn waiter_acquires_promptly_after_transaction_ends() {
    let fixture = Fixture::shared();
    let store = fixture.store().await;
    let client = LockClient::new(store.clone());
    let mut connection = connection(&fixture).await;
    let mut transaction = connection.begin().await.unwrap();
    store
        .lock_in_transaction(&mut transaction, &key("k"))
        .await
        .unwrap();
    let waiter = tokio::spawn(async move {
        client
            .lock("k")
            .wait(Wait::Forever)
            .acquire()
            .await
            .unwrap()
    });
    until(secs(20), async || {
        store.inspect(&key("k")).await.unwrap().is_some()
    })
    .await;
    tokio::time::sleep(secs(1)).await;
    assert!(!waiter.is_finished());
    transaction.rollback().await.unwrap();
    let guard = tokio::time::timeout(secs(5), waiter)
        .await
        .unwrap()
        .unwrap();
    guard.release().await.unwrap();
}

/// The commit itself releases the lock, so the next holder must see the committed value.
#[tokio::test]
async fn lock_in_transaction_prevents_lost_updates() {
    let fixture = Fixture::shared();
    let store = fixture.store().await;
    let table = fixture.table("counter");
    fixture
        .server
        .sql(&format!(
            "CREATE TABLE {table} (n bigint); INSERT INTO {table} VALUES (0)"
        ))
        .await;
    let pool = PgPoolOptions::new()
        .max_connections(20)
        .connect(&fixture.server.url())
        .await
        .unwrap();
    let client = LockClient::new(store.clone());
    let mut tasks = Vec::new();
    for task in 0..20 {
        let (store, pool, client) = (store.clone(), pool.clone(), client.clone());
        let read = format!("SELECT n FROM {table}");
        let write = format!("UPDATE {table} SET n = $1");
        tasks.push(tokio::spawn(async move {
            for _ in 0..5 {
                // Half of them hold a lease around the transaction, the others a transaction lock.
                let guard = match task % 2 {
                    0 => Some(
                        client
                            .lock("k")
                            .wait(Wait::Forever)
                            .acquire()
                            .await
                            .unwrap(),
                    ),
                    _ => None,
                };
                loop {
                    let mut transaction = pool.begin().await.unwrap();
                    if guard.is_none()
                        && let Err(error) =
                            store.lock_in_transaction(&mut transaction, &key("k")).await
                    {
                        assert!(matches!(error, Error::Busy { .. }), "{error}");
                        transaction.rollback().await.unwrap();
                        tokio::time::sleep(ms(20)).await;
                        continue;
                    }
                    let sql = sqlx::AssertSqlSafe(read.clone());
                    let n: i64 = sqlx::query_scalar(sql)
                        .fetch_one(&mut *transaction)
                        .await
                        .unwrap();
                    tokio::time::sleep(ms(1)).await;
                    let sql = sqlx::AssertSqlSafe(write.clone());
                    sqlx::query(sql)
                        .bind(n + 1)
                        .execute(&mut *transaction)
                        .await
                        .unwrap();
                    if let Some(guard) = &guard {
                        store.verify_in(&mut transaction, guard).await.unwrap();
                    }
                    transaction.commit().await.unwrap();
                    break;
                }
                if let Some(guard) = guard {
                    guard.release().await.unwrap();
                }
            }
        }));
    }
    for task in tasks {
        task.await.unwrap();
    }
    let n: i64 = fixture
        .server
        .value(&format!("SELECT n FROM {table}"))
        .await;
    assert_eq!(n, 100);
}

/// Also, the lock cannot change hands while a verified transaction is open, even if the lease expires.
#[tokio::test]
async fn verify_in_stops_a_stale_holder() {
    let fixture = Fixture::shared();
    let store = fixture.store().await;
    let client = LockClient::new(store.clone());
    for isolation in ["READ COMMITTED", "REPEATABLE READ", "SERIALIZABLE"] {
        let mut connection = connection(&fixture).await;
        let begin = || sqlx::AssertSqlSafe(format!("BEGIN ISOLATION LEVEL {isolation}"));

        let guard = client
            .lock("k")
            .ttl(secs(2))
            .manual_renewal()
            .acquire()
            .await
            .unwrap();
        let mut transaction = connection.begin_with(begin()).await.unwrap();
        // Take the snapshot before the lock changes.
        sqlx::query("SELECT 1")
            .execute(&mut *transaction)
            .await
            .unwrap();
        store.verify_in(&mut transaction, &guard).await.unwrap();
        // A verified transaction blocks neither another `verify_in` nor a renewal.
        let mut other = PgConnection::connect(&fixture.server.url()).await.unwrap();
        let mut second = other.begin().await.unwrap();
        store.verify_in(&mut second, &guard).await.unwrap();
        second.rollback().await.unwrap();
        guard.renew(secs(2)).await.unwrap();

        guard.lost().await;
        let rival = queuing_for("k", 30_000);
        until(secs(20), async || {
            store
                .inspect(&key("k"))
                .await
                .unwrap()
                .is_none_or(|info| info.holder.is_none())
        })
        .await;
        refusal_of(store.try_acquire(&rival).await.unwrap());
        transaction.commit().await.unwrap();
        grant_of(store.try_acquire(&rival).await.unwrap());

        // Now the guard is stale.
        let mut transaction = connection.begin_with(begin()).await.unwrap();
        sqlx::query("SELECT 1")
            .execute(&mut *transaction)
            .await
            .unwrap();
        let refused = store.verify_in(&mut transaction, &guard).await;
        match refused {
            Err(Error::Lost { reason, .. }) => assert_eq!(reason, LostReason::TakenOver),
            other => panic!("{isolation}: {other:?}"),
        }
        transaction.rollback().await.unwrap();
        store.release(&rival).await.unwrap();
    }
}

/// The group and its token outlive the permit of one member.
#[tokio::test]
async fn verify_in_checks_the_lease_of_a_member() {
    let fixture = Fixture::shared();
    let store = fixture.store().await;
    let client = LockClient::new(store.clone());
    let mut connection = connection(&fixture).await;
    let permit = || client.semaphore("k", 2).wait(secs(20));
    let keeps_the_group = permit().await.unwrap();
    let expired = permit().ttl(ms(500)).manual_renewal().await.unwrap();
    let removed = permit().await.unwrap();
    assert!(client.remove_member("k", removed.owner()).await.unwrap());
    let successor = permit().await.unwrap();

    let mut transaction = connection.begin().await.unwrap();
    for stale in [&expired, &removed] {
        assert_eq!(stale.token(), successor.token());
        let refused = store.verify_in(&mut transaction, stale).await;
        assert!(matches!(refused, Err(Error::Lost { .. })), "{refused:?}");
    }
    for member in [&keeps_the_group, &successor] {
        store.verify_in(&mut transaction, member).await.unwrap();
    }
}

/// The token and the owner's membership outlive its write hold.
#[tokio::test]
async fn verify_in_checks_the_lease_of_a_reading_writer() {
    let fixture = Fixture::shared();
    let store = fixture.store().await;
    let [here, there] = [(); 2].map(|()| LockClient::new(store.clone()));
    let mut connection = connection(&fixture).await;
    let read = here.read("k").await.unwrap();
    let write = there.write("k").owner(read.owner()).ttl(ms(500));
    let expired = write.manual_renewal().await.unwrap();
    let successor = here.read("k").wait(secs(20)).await.unwrap();
    assert_eq!(expired.token(), successor.token());

    let mut transaction = connection.begin().await.unwrap();
    let refused = store.verify_in(&mut transaction, &expired).await;
    assert!(matches!(refused, Err(Error::Lost { .. })), "{refused:?}");
}

/// A lock in another database would exclude no other client.
#[tokio::test]
async fn lock_in_transaction_rejects_other_database() {
    let fixture = Fixture::shared();
    let store = fixture.store().await;
    let name = format!("db_{}", fixture.schema);
    fixture.server.sql(&format!("CREATE DATABASE {name}")).await;
    let mut connection = fixture.server.connect(&name).await;
    let mut transaction = connection.begin().await.unwrap();
    let refused = store.lock_in_transaction(&mut transaction, &key("k")).await;
    assert!(matches!(refused, Err(Error::Store { .. })), "{refused:?}");
}

/// A copy has the same contents as the original, but separate advisory locks.
#[tokio::test]
async fn lock_in_transaction_and_verify_in_reject_database_copy() {
    let fixture = Fixture::shared();
    let server = &fixture.server;
    let [own, copy] = ["own", "copy"].map(|name| format!("{name}_{}", fixture.schema));
    server.sql(&format!("CREATE DATABASE {own}")).await;
    let builder = || fixture.builder_at(&server.url_of("postgres", &own));
    builder().connect().await.unwrap().close().await.unwrap();
    let end = format!(
        "SELECT pg_terminate_backend(pid, 5000) FROM pg_stat_activity WHERE datname = '{own}'"
    );
    server.sql(&end).await;
    server
        .sql(&format!("CREATE DATABASE {copy} TEMPLATE {own}"))
        .await;
    let store = Arc::new(builder().connect().await.unwrap());
    let client = LockClient::new(store.clone());
    let check = async |database: &str, is_own: bool| {
        let mut connection = server.connect(database).await;
        let mut transaction = connection.begin().await.unwrap();
        let locked = store.lock_in_transaction(&mut transaction, &key("k")).await;
        assert_eq!(locked.is_ok(), is_own, "{database}: {locked:?}");
        let guard = client.acquire("other").await.unwrap();
        let verified = store.verify_in(&mut transaction, &guard).await;
        assert_eq!(verified.is_ok(), is_own, "{database}: {verified:?}");
        transaction.rollback().await.unwrap();
        guard.release().await.unwrap();
        connection.close().await.unwrap();
    };
    check(&own, true).await;
    check(&copy, false).await;

    // Swap the database names. The store uses whichever database has the name in its URL.
    server.sql(&end).await;
    for (from, to) in [(&own, "aside"), (&copy, &own), (&"aside".to_owned(), &copy)] {
        let rename = format!("ALTER DATABASE \"{from}\" RENAME TO \"{to}\"");
        until(secs(20), async || {
            let mut admin = server.admin().await;
            server.sql(&end).await;
            let renamed = sqlx::raw_sql(AssertSqlSafe(rename.clone()));
            renamed.execute(&mut admin).await.is_ok()
        })
        .await;
    }
    check(&own, true).await;
    check(&copy, false).await;

    // Recreate the tables.
    let mut admin = server.connect(&own).await;
    let drop = format!("DROP SCHEMA \"{}\" CASCADE", fixture.schema);
    sqlx::raw_sql(AssertSqlSafe(drop))
        .execute(&mut admin)
        .await
        .unwrap();
    store.ensure_schema().await.unwrap();
    check(&own, true).await;
}

/// The server's lock table is limited, and a transaction may call `verify_in` at every step.
#[tokio::test]
async fn repeated_verify_in_takes_no_extra_advisory_locks() {
    let fixture = Fixture::on(Arc::new(PostgresServer::start()));
    let store = fixture.store().await;
    let guard = LockClient::new(store.clone()).acquire("k").await.unwrap();
    let mut connection = connection(&fixture).await;
    for _ in 0..2 {
        let mut transaction = connection.begin().await.unwrap();
        for _ in 0..3 {
            store.verify_in(&mut transaction, &guard).await.unwrap();
        }
        let locks = "SELECT count(*) FROM pg_locks WHERE locktype = 'advisory'";
        assert_eq!(fixture.server.value::<i64>(locks).await, 2);
        transaction.commit().await.unwrap();
    }
}

/// Polls `future` at most `polls` times, then drops it.
async fn poll_then_drop<T>(polls: usize, future: impl Future<Output = T>) -> Option<T> {
    let mut future = pin!(future);
    let mut left = polls;
    poll_fn(|context| {
        if left == 0 {
            return Poll::Ready(None);
        }
        left -= 1;
        match future.as_mut().poll(context) {
            Poll::Ready(done) => Poll::Ready(Some(done)),
            Poll::Pending if left == 0 => Poll::Ready(None),
            Poll::Pending => Poll::Pending,
        }
    })
    .await
}

/// Drops `step` at each await point in turn, and checks that the writes before and after it commit atomically.
async fn assert_commit_is_atomic(
    fixture: &Fixture,
    name: &str,
    step: impl AsyncFn(&mut PgTransaction<'_>) -> Result<(), Error>,
) {
    let table = fixture.table(name);
    let create = format!("CREATE TABLE {table} (item int, round bigint)");
    fixture.server.sql(&create).await;
    let mut connection = connection(fixture).await;
    let mut committed = 0;
    for polls in 0.. {
        let mut transaction = connection.begin().await.unwrap();
        let write = async |transaction: &mut PgTransaction<'_>, item: i32| {
            let insert = format!("INSERT INTO {table} VALUES ({item}, {polls})");
            let insert = sqlx::query(AssertSqlSafe(insert));
            insert.execute(&mut **transaction).await
        };
        write(&mut transaction, 1).await.unwrap();
        let done = poll_then_drop(polls, step(&mut transaction)).await;
        let wrote = write(&mut transaction, 2).await;
        let commit = transaction.commit().await;
        let count = format!("SELECT count(*) FROM {table} WHERE round = {polls}");
        let count: i64 = fixture.server.value(&count).await;
        match commit {
            Ok(()) => assert_eq!(count, 2, "{name}, {polls} polls: {done:?}, then {wrote:?}"),
            Err(_) => assert_eq!(count, 0, "{name}, {polls} polls: {done:?}, then {wrote:?}"),
        }
        committed += count;
        if done.is_some() {
            break;
        }
        assert!(polls < 1_000, "{name} never completes");
    }
    assert!(committed > 0, "{name}");
}

#[tokio::test]
async fn canceled_or_failed_call_keeps_transaction_atomic() {
    let fixture = Fixture::shared();
    let store: Arc<PostgresLock> = fixture.store().await;
    let client = LockClient::new(store.clone());
    let guard = client.acquire("held").await.unwrap();
    assert_commit_is_atomic(&fixture, "free", async |transaction| {
        store.lock_in_transaction(transaction, &key("free")).await
    })
    .await;
    assert_commit_is_atomic(&fixture, "busy", async |transaction| {
        store.lock_in_transaction(transaction, &key("held")).await
    })
    .await;
    assert_commit_is_atomic(&fixture, "verified", async |transaction| {
        store.verify_in(transaction, &guard).await
    })
    .await;

    // Another transaction blocks the call for longer than `lock_timeout`.
    let rows = fixture.table("rows");
    let create = format!(
        "CREATE TABLE {rows} (id int, fence_token bigint NOT NULL DEFAULT 0, fence_owner uuid);
         INSERT INTO {rows} VALUES (1), (2)"
    );
    fixture.server.sql(&create).await;
    let fence = RowFence::new(&format!("{}.distlock_rows", fixture.schema), "id").unwrap();
    let mut other = connection(&fixture).await;
    let mut other = other.begin().await.unwrap();
    store
        .lock_in_transaction(&mut other, &key("taken"))
        .await
        .unwrap();
    fence.pass(&mut other, 2, &guard.ticket()).await.unwrap();
    let set_lock_timeout = async |transaction: &mut PgTransaction<'_>| {
        let limit = sqlx::query("SET LOCAL lock_timeout = '20ms'");
        limit.execute(&mut **transaction).await.unwrap();
    };
    assert_commit_is_atomic(&fixture, "taken", async |transaction| {
        set_lock_timeout(transaction).await;
        store.lock_in_transaction(transaction, &key("taken")).await
    })
    .await;
    assert_commit_is_atomic(&fixture, "passed", async |transaction| {
        fence.pass(transaction, 1, &guard.ticket()).await
    })
    .await;
    assert_commit_is_atomic(&fixture, "row", async |transaction| {
        set_lock_timeout(transaction).await;
        fence.pass(transaction, 2, &guard.ticket()).await
    })
    .await;
    other.rollback().await.unwrap();
    guard.release().await.unwrap();
}

/// The store must not roll back to an existing savepoint, which a canceled call may have left.
#[tokio::test]
async fn lock_in_transaction_does_not_revive_aborted_transaction() {
    let fixture = Fixture::shared();
    let store = fixture.store().await;
    let table = fixture.table("item");
    fixture
        .server
        .sql(&format!("CREATE TABLE {table} ()"))
        .await;
    let mut connection = connection(&fixture).await;
    let mut transaction = connection.begin().await.unwrap();
    let statements =
        format!("SAVEPOINT distlock; INSERT INTO {table} DEFAULT VALUES; SELECT 1 / 0");
    let failed = sqlx::raw_sql(AssertSqlSafe(statements));
    failed.execute(&mut *transaction).await.unwrap_err();
    let refused = store.lock_in_transaction(&mut transaction, &key("k")).await;
    assert!(matches!(refused, Err(Error::Store { .. })), "{refused:?}");
    let next = sqlx::query("SELECT 1").execute(&mut *transaction).await;
    next.unwrap_err();
}

fn ticket(token: u64) -> Ticket {
    Ticket {
        key: key("k"),
        token: FencingToken::new(token).unwrap(),
        owner: OwnerId::random(),
    }
}

/// With this trigger, an update that changes nothing reports zero affected rows.
#[tokio::test]
async fn row_fence_works_with_suppress_redundant_updates_trigger() {
    let fixture = Fixture::shared();
    fixture.store().await;
    let rows = fixture.table("rows");
    let create = format!(
        "CREATE TABLE {rows} (id text, fence_token bigint NOT NULL DEFAULT 0, fence_owner uuid);
         INSERT INTO {rows} VALUES ('it''s \\ 1');
         CREATE TRIGGER same BEFORE UPDATE ON {rows}
            FOR EACH ROW EXECUTE FUNCTION suppress_redundant_updates_trigger()"
    );
    fixture.server.sql(&create).await;
    let fence = RowFence::new(&format!("{}.distlock_rows", fixture.schema), "id").unwrap();
    let mut connection = connection(&fixture).await;
    let mut transaction = connection.begin().await.unwrap();
    let first = ticket(7);
    for _ in 0..2 {
        fence
            .pass(&mut transaction, "it's \\ 1", &first)
            .await
            .unwrap();
    }
    for late in [ticket(6), ticket(7)] {
        let refused = fence.pass(&mut transaction, "it's \\ 1", &late).await;
        assert!(matches!(refused, Err(Error::Fenced { .. })), "{refused:?}");
    }
    let missing = fence
        .pass(&mut transaction, "1", &ticket(8))
        .await
        .unwrap_err();
    assert!(
        format!("{missing:?}").contains("no such row"),
        "{missing:?}"
    );
    transaction.commit().await.unwrap();
}

#[tokio::test]
async fn row_fence_serialization_failure_advises_retry() {
    let fixture = Fixture::shared();
    fixture.store().await;
    let rows = fixture.table("rows");
    let create = format!(
        "CREATE TABLE {rows} (id int, fence_token bigint NOT NULL DEFAULT 0, fence_owner uuid);
         INSERT INTO {rows} VALUES (1)"
    );
    fixture.server.sql(&create).await;
    let fence = RowFence::new(&format!("{}.distlock_rows", fixture.schema), "id").unwrap();
    let mut connection = connection(&fixture).await;
    let begin = "BEGIN ISOLATION LEVEL REPEATABLE READ";
    let mut transaction = connection.begin_with(begin).await.unwrap();
    let snapshot = sqlx::query("SELECT 1 FROM pg_class LIMIT 1");
    snapshot.execute(&mut *transaction).await.unwrap();
    fixture
        .server
        .sql(&format!("UPDATE {rows} SET fence_token = 1"))
        .await;
    match fence.pass(&mut transaction, 1, &ticket(2)).await {
        Err(Error::Store { source, .. }) => {
            assert!(source.is_transient(), "{source}");
            assert!(
                source.to_string().contains("roll back and retry"),
                "{source}"
            );
        }
        other => panic!("{other:?}"),
    }
}

/// The transaction occupies the pool's only connection.
#[tokio::test]
async fn lease_is_independent_of_application_transaction() {
    let fixture = Fixture::shared();
    let pool = PgPoolOptions::new()
        .max_connections(1)
        .after_connect(|connection, _| {
            Box::pin(async move {
                sqlx::query("SET default_transaction_isolation = 'repeatable read'")
                    .execute(connection)
                    .await
                    .map(drop)
            })
        })
        .connect(&fixture.server.url())
        .await
        .unwrap();
    let mut transaction = pool.begin().await.unwrap();
    sqlx::query("SELECT 1")
        .execute(&mut *transaction)
        .await
        .unwrap();
    let store = PostgresLockFor(&fixture, &pool).connect().await;
    let client = LockClient::new(store);
    let guard = client.acquire("k").await.unwrap();
    let other = fixture.store().await;
    refusal_of(other.try_acquire(&claim_for("k", 1000)).await.unwrap());
    transaction.rollback().await.unwrap();
    refusal_of(other.try_acquire(&claim_for("k", 1000)).await.unwrap());
    assert!(guard.is_held());
    guard.release().await.unwrap();
    grant_of(other.try_acquire(&claim_for("k", 1000)).await.unwrap());
}

struct PostgresLockFor<'a>(&'a Fixture, &'a sqlx::PgPool);

impl PostgresLockFor<'_> {
    async fn connect(&self) -> Arc<lock_postgres::PostgresLock> {
        let builder = lock_postgres::PostgresLock::builder_for(self.1);
        Arc::new(builder.schema(&self.0.schema).connect().await.unwrap())
    }
}

/// A reentrant grant extends the lease just before its end, and is still committing when that end has passed.
#[tokio::test]
async fn lock_in_transaction_waits_for_uncommitted_extension() {
    let fixture = Fixture::on(Arc::new(PostgresServer::start()));
    let slow = fixture.builder().operation_timeout(secs(60));
    let (slow, store) = (slow.connect().await.unwrap(), fixture.store().await);
    let (stall, locks) = (fixture.table("stall"), fixture.table("lock"));
    let sql = format!(
        "CREATE FUNCTION {stall}() RETURNS trigger LANGUAGE plpgsql SET lock_timeout = 0 AS $$
            BEGIN PERFORM pg_advisory_xact_lock(7); RETURN NULL; END $$;
         CREATE CONSTRAINT TRIGGER stall AFTER UPDATE ON {locks} INITIALLY DEFERRED
            FOR EACH ROW WHEN (cardinality(NEW.holds) = 2) EXECUTE FUNCTION {stall}()"
    );
    fixture.server.sql(&sql).await;
    let (mut stalling, mut application) = (connection(&fixture).await, connection(&fixture).await);
    let stalled = sqlx::raw_sql("SELECT pg_advisory_lock(7)").execute(&mut stalling);
    stalled.await.unwrap();

    let first = claim_for("k", 3000);
    let second = with_ttl(again(&first), 600_000);
    grant_of(slow.try_acquire(&first).await.unwrap());
    let mut transaction = application.begin().await.unwrap();
    let locking = async {
        free(&*store, "k").await;
        let mut locking = pin!(store.lock_in_transaction(&mut transaction, &first.key));
        let both_wait = "SELECT count(*) = 2 FROM pg_locks WHERE NOT granted";
        let locked = tokio::select! {
            locked = &mut locking => Some(locked),
            () = until(secs(60), async || fixture.server.value(both_wait).await) => None,
        };
        stalling.close().await.unwrap();
        match locked {
            Some(locked) => locked,
            None => locking.await,
        }
    };
    let (attempt, locked) = tokio::join!(slow.try_acquire(&second), locking);
    grant_of(attempt.unwrap());
    assert!(matches!(locked, Err(Error::Busy { .. })), "{locked:?}");
}
