//! The store handles serialization failures and row locks of other sessions.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Instant,
};

use integration_tests::servers::postgres::PostgresServer;
use lock_core::{DistributedLock, LockClient, Wait};
use sqlx::{Connection, Executor};

use crate::support::{Fixture, claim_for, grant_of, ms, queuing_for, refusal_of, secs, until};

/// Twenty clients contend for three locks under SERIALIZABLE, while a trigger fails one update in ten. No client may
/// see an error or lose a lease, and the locks must stay exclusive.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn serialization_failures_are_retried() {
    let fixture = Fixture::on(Arc::new(PostgresServer::start()));
    let server = &fixture.server;
    server
        .sql("ALTER DATABASE postgres SET default_transaction_isolation = 'serializable'")
        .await;
    fixture.store().await;
    let (schema, lock) = (&fixture.schema, fixture.table("lock"));
    server
        .sql(&format!(
            "CREATE FUNCTION \"{schema}\".fail() RETURNS trigger LANGUAGE plpgsql AS $$
             BEGIN
                IF random() < 0.05 THEN RAISE EXCEPTION USING ERRCODE = '40001'; END IF;
                IF random() < 0.05 THEN RAISE EXCEPTION USING ERRCODE = '40P01'; END IF;
                RETURN NEW;
             END $$;
             CREATE TRIGGER fail BEFORE UPDATE ON {lock}
                FOR EACH ROW EXECUTE FUNCTION \"{schema}\".fail()"
        ))
        .await;
    let inside: Arc<[AtomicU64; 3]> = Arc::default();
    let end = Instant::now() + secs(6);
    let mut tasks = Vec::new();
    for task in 0..20 {
        let client = LockClient::new(fixture.store().await);
        let inside = inside.clone();
        tasks.push(tokio::spawn(async move {
            let mut grants = 0;
            while Instant::now() < end {
                let lock = (task + grants) % 3;
                let guard = client
                    .lock(format!("k{lock}"))
                    .ttl(secs(20))
                    .wait(Wait::Forever)
                    .acquire()
                    .await
                    .unwrap();
                assert_eq!(
                    inside[lock].fetch_add(1, Ordering::SeqCst),
                    0,
                    "the lock has two holders"
                );
                guard.renew(secs(20)).await.unwrap();
                assert!(guard.is_held());
                inside[lock].fetch_sub(1, Ordering::SeqCst);
                guard.release().await.unwrap();
                grants += 1;
            }
            grants
        }));
    }
    let mut grants = 0;
    for task in tasks {
        grants += task.await.unwrap();
    }
    assert!(grants > 20, "{grants}");
    let log = server.log();
    assert!(log.contains("ERROR"), "no fault was injected");
}

/// Another session locks the rows in the opposite order. The store skips a locked row instead of waiting for it, so the
/// server has to abort neither session.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn foreign_row_locks_in_opposite_order_cause_no_deadlock() {
    let fixture = Fixture::on(Arc::new(PostgresServer::with(&["deadlock_timeout=50ms"])));
    let store = fixture.store().await;
    for name in ["a", "b"] {
        let first = claim_for(name, 1_000);
        grant_of(store.try_acquire(&first).await.unwrap());
        store.release(&first).await.unwrap();
    }
    let lock = fixture.table("lock");
    let row = |name: &str| {
        sqlx::AssertSqlSafe(format!(
            "SELECT 1 FROM {lock} WHERE key = '{name}' FOR UPDATE"
        ))
    };
    for _ in 0..5 {
        let mut foreign = fixture.server.admin().await;
        foreign.execute("BEGIN").await.unwrap();
        foreign.execute(row("b")).await.unwrap();
        let (a, b) = (claim_for("a", 30_000), claim_for("b", 30_000));
        // Requests that are polled together share a statement.
        let both = tokio::spawn({
            let (store, a, b) = (store.clone(), a.clone(), b.clone());
            async move { tokio::join!(acquire(&*store, &a), acquire(&*store, &b)) }
        });
        tokio::time::sleep(ms(100)).await;
        foreign.execute(row("a")).await.unwrap();
        foreign.execute("ROLLBACK").await.unwrap();
        both.await.unwrap();
        foreign.close().await.unwrap();
        store.release(&a).await.unwrap();
        store.release(&b).await.unwrap();
    }
    let log = fixture.server.log();
    assert!(!log.contains("deadlock detected"), "{log}");
}

async fn acquire(store: &impl DistributedLock, claim: &lock_core::Claim) {
    loop {
        match store.try_acquire(claim).await {
            Ok(attempt) => {
                grant_of(attempt);
                break;
            }
            Err(error) => assert!(error.is_transient(), "{error}"),
        }
    }
}

/// Runs 2,000 short holds with a TTL of 300 ms over three clients. A release may fail only if the machine stalled past
/// the lease's deadline.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn contention_causes_no_client_or_server_errors() {
    let fixture = Fixture::on(Arc::new(PostgresServer::start()));
    let clients = [
        fixture.client().await,
        fixture.client().await,
        fixture.client().await,
    ];
    let mut tasks = Vec::new();
    for task in 0..200 {
        let client = clients[task % 3].clone();
        tasks.push(tokio::spawn(async move {
            let mut expired = 0;
            for round in 0..10 {
                let guard = client
                    .lock(format!("k{}", (task + round) % 200))
                    .ttl(ms(300))
                    .wait(secs(60))
                    .acquire()
                    .await
                    .unwrap();
                let deadline = Instant::now() + guard.valid_for();
                tokio::time::sleep(ms(1 + (task % 10) as u64)).await;
                match guard.release().await {
                    Ok(()) => {}
                    Err(lock_core::Error::Lost { reason, .. }) => {
                        assert!(Instant::now() >= deadline, "{reason:?}");
                        expired += 1;
                    }
                    Err(error) => panic!("{error}"),
                }
            }
            expired
        }));
    }
    let mut expired = 0;
    for task in tasks {
        expired += task.await.unwrap();
    }
    println!("{expired} of 2,000 leases expired during a stall");
    assert!(expired < 1_800, "{expired}");
    let held = format!(
        "SELECT count(*) FROM {} WHERE owner IS NOT NULL AND expires > clock_timestamp()",
        fixture.table("lock")
    );
    until(secs(20), async || {
        fixture.server.value::<i64>(&held).await == 0
    })
    .await;
    let log = fixture.server.log();
    let errors: Vec<_> = log.lines().filter(|line| line.contains("ERROR")).collect();
    assert!(errors.is_empty(), "{errors:#?}");
}

/// Requests for the locked row wait in order, and fail with a transient error after a second. Requests for other keys
/// proceed on the same connection.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn locked_row_does_not_block_other_keys() {
    let fixture = Fixture::on(Arc::new(PostgresServer::start()));
    let store = fixture.store().await;
    let held = claim_for("k", 60_000);
    grant_of(store.try_acquire(&held).await.unwrap());
    let mut foreign = fixture.server.admin().await;
    let lock_row = async |foreign: &mut sqlx::PgConnection| {
        let sql = format!(
            "BEGIN; SELECT 1 FROM {} WHERE key = 'k' FOR UPDATE",
            fixture.table("lock")
        );
        foreign.execute(sqlx::AssertSqlSafe(sql)).await.unwrap();
    };
    lock_row(&mut foreign).await;
    let failed = Arc::new(AtomicU64::new(0));
    let asking = tokio::spawn({
        let (store, held, failed) = (store.clone(), held.clone(), failed.clone());
        async move {
            while let Err(error) = store.renew(&held).await {
                assert!(error.is_transient(), "{error}");
                assert!(error.to_string().contains("locked the row"), "{error}");
                failed.fetch_add(1, Ordering::Relaxed);
            }
        }
    });
    let mut times = Vec::new();
    while failed.load(Ordering::Relaxed) < 3 {
        assert!(
            !asking.is_finished(),
            "the renewal did not fail as expected"
        );
        let a = claim_for("other", 30_000);
        let begin = Instant::now();
        grant_of(store.try_acquire(&a).await.unwrap());
        store.release(&a).await.unwrap();
        times.push(begin.elapsed());
    }
    times.sort();
    let (p99, cycles) = (times[times.len() * 99 / 100], times.len());
    println!("{cycles} cycles on another key, p99 {p99:?}");
    // A connection that blocked on the row would complete only three to six cycles in these three seconds.
    assert!(cycles > 12, "{cycles}");
    foreign.execute("COMMIT").await.unwrap();
    asking.await.unwrap();

    // Requests that arrive while the row is locked are queued in FIFO order, unless it is unlocked between two of them.
    let mut positions = Vec::new();
    for _ in 0..5 {
        lock_row(&mut foreign).await;
        let waiters = [(); 3].map(|()| queuing_for("k", 30_000));
        let unlock = async {
            tokio::time::sleep(ms(100)).await;
            foreign.execute("COMMIT").await.unwrap();
        };
        let asking = waiters.iter().map(|waiter| store.try_acquire(waiter));
        let (answers, ()) = tokio::join!(futures_util::future::join_all(asking), unlock);
        let position = |answer: Result<_, _>| refusal_of(answer.unwrap()).position;
        positions = answers.into_iter().map(position).collect();
        for waiter in &waiters {
            store.release(waiter).await.unwrap();
        }
        if positions.is_sorted() {
            break;
        }
    }
    assert_eq!(positions, [Some(1), Some(2), Some(3)]);
    store.release(&held).await.unwrap();
}

/// If the server rejects a batch, its requests are resent individually.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rejected_request_does_not_fail_its_batch() {
    let fixture = Fixture::shared();
    let store = fixture.store().await;
    // A key that the server refuses to store.
    fixture
        .server
        .sql(&format!(
            "ALTER TABLE {} ADD CONSTRAINT poison CHECK (key <> 'poison')",
            fixture.table("lock")
        ))
        .await;
    let done = Arc::new(AtomicBool::new(false));
    let mut tasks = Vec::new();
    for task in 0..20 {
        let store = store.clone();
        tasks.push(tokio::spawn(async move {
            for _ in 0..20 {
                let a = claim_for(&format!("k{task}"), 30_000);
                grant_of(store.try_acquire(&a).await.unwrap());
                store.release(&a).await.unwrap();
            }
        }));
    }
    let poisoner = tokio::spawn({
        let (store, done) = (store.clone(), done.clone());
        async move {
            let mut refused = 0;
            while !done.load(Ordering::Relaxed) {
                let error = store
                    .try_acquire(&claim_for("poison", 1_000))
                    .await
                    .unwrap_err();
                assert!(!error.is_transient(), "{error}");
                refused += 1;
            }
            refused
        }
    });
    for task in tasks {
        task.await.unwrap();
    }
    done.store(true, Ordering::Relaxed);
    assert!(poisoner.await.unwrap() > 0);
}

#[tokio::test]
async fn set_limit_succeeds_while_another_transaction_has_locked_the_row() {
    let fixture = Fixture::shared();
    let (store, holder) = (fixture.store().await, claim_for("k", 600_000));
    grant_of(store.try_acquire(&holder).await.unwrap());
    let mut session = fixture.server.admin().await;
    let lock = format!("BEGIN; SELECT FROM {} FOR UPDATE", fixture.table("lock"));
    session.execute(sqlx::AssertSqlSafe(lock)).await.unwrap();
    let limit = std::num::NonZeroU32::new(2);
    store.set_limit(&holder.key, limit).await.unwrap();
    assert_eq!(store.inspect_group(&holder.key).await.unwrap().limit, limit);
}
