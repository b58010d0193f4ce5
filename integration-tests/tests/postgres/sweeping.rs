//! The sweeper, tokens across deletion, and the size of the table.

use std::{
    collections::HashMap,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use futures_util::future::join_all;
use integration_tests::servers::postgres::PostgresServer;
use lock_core::{Attempt, DistributedLock, FencingToken, LockClient, Renewal};
use sqlx::Executor;
use tokio::task::JoinSet;

use crate::support::{
    Fixture, acquire_once, claim_for, grant_of, key, ms, queuing_for, secs, sweep_until, until,
};

async fn rows(fixture: &Fixture) -> i64 {
    fixture
        .server
        .value(&format!(
            "SELECT count(*) FROM {} WHERE key <> '!'",
            fixture.table("lock")
        ))
        .await
}

/// Starts four stores that keep deleting all free rows.
async fn spawn_sweepers(fixture: &Fixture, interval: Duration) -> JoinSet<()> {
    let mut sweepers = JoinSet::new();
    for _ in 0..4 {
        let builder = fixture.builder().sweep_interval(interval);
        let store = builder.keep_idle(Duration::ZERO).connect().await.unwrap();
        sweepers.spawn(async move {
            loop {
                acquire_once(&store).await;
                tokio::time::sleep(interval).await;
            }
        });
    }
    sweepers
}

#[tokio::test]
#[ignore = "slow"]
async fn idle_client_sends_nothing_and_stops_listening() {
    let fixture = Fixture::on(Arc::new(PostgresServer::start()));
    let builder = fixture.builder().sweep_interval(ms(10));
    let store = builder.connect().await.unwrap();
    let (holder, waiter) = (claim_for("k", 60_000), queuing_for("k", 60_000));
    grant_of(store.try_acquire(&holder).await.unwrap());
    let _ = store.try_acquire(&waiter).await.unwrap();
    let sessions = "FROM pg_stat_activity WHERE application_name = 'distlock'";
    let count = async || {
        fixture
            .server
            .value::<i64>(&format!("SELECT count(*) {sessions}"))
            .await
    };
    until(secs(20), async || count().await == 2).await;
    store.release(&waiter).await.unwrap();
    store.release(&holder).await.unwrap();
    until(secs(60), async || count().await == 1).await;
    let is_quiet = format!("SELECT state_change < now() - interval '10 s' {sessions}");
    assert!(fixture.server.value::<bool>(&is_quiet).await);
}

/// Four sweepers run continuously while tasks acquire, renew and release the same rows.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_sweeps_preserve_locks_and_token_order() {
    let fixture = Fixture::shared();
    fixture.store().await;
    let _sweepers = spawn_sweepers(&fixture, ms(1)).await;
    let end = Instant::now() + secs(6);
    let last: Arc<[AtomicU64; 4]> = Arc::default();
    let mut tasks = Vec::new();
    for task in 0..8 {
        let (store, last) = (fixture.store().await, last.clone());
        tasks.push(tokio::spawn(async move {
            let mut grants = 0_u64;
            while Instant::now() < end || grants < 7 {
                let lock = (task + grants as usize) % 4;
                let a = claim_for(&format!("k{lock}"), 5_000);
                if let Attempt::Granted(grant) = store.try_acquire(&a).await.unwrap() {
                    let before = last[lock].swap(grant.token.as_u64(), Ordering::SeqCst);
                    assert!(before < grant.token.as_u64(), "the token did not increase");
                    let renewal = store.renew(&a).await.unwrap();
                    assert!(
                        matches!(renewal, Renewal::Renewed { .. }),
                        "a live lock is gone"
                    );
                    assert_eq!(
                        last[lock].load(Ordering::SeqCst),
                        grant.token.as_u64(),
                        "another task was granted the held lock"
                    );
                    store.release(&a).await.unwrap();
                    grants += 1;
                }
                // Leave the lock idle occasionally, so that it can be swept.
                if grants.is_multiple_of(5) {
                    tokio::time::sleep(ms(3)).await;
                }
            }
            grants
        }));
    }
    let mut grants = 0;
    for task in tasks {
        grants += task.await.unwrap();
    }
    let floor: i64 = fixture
        .server
        .value(&format!("SELECT token FROM {}", fixture.table("floor")))
        .await;
    assert!(grants > 50 && floor > 0, "{grants} grants, floor {floor}");
}

#[tokio::test]
async fn tokens_increase_after_sweep_and_backward_clock_step() {
    let fixture = Fixture::shared();
    let store = fixture.store().await;
    let a = claim_for("k", 1_000);
    let first = grant_of(store.try_acquire(&a).await.unwrap()).token;
    store.release(&a).await.unwrap();
    let lock = fixture.table("lock");
    fixture
        .server
        .sql(&format!("UPDATE {lock} SET token = token + 3600000000"))
        .await;
    let builder = fixture
        .builder()
        .sweep_interval(ms(20))
        .keep_idle(Duration::ZERO);
    let sweeper = builder.connect().await.unwrap();
    sweep_until(&sweeper, async || rows(&fixture).await == 0).await;
    sweeper.close().await.unwrap();
    let second = grant_of(store.try_acquire(&claim_for("k", 1_000)).await.unwrap()).token;
    let floor = format!("SELECT token FROM {}", fixture.table("floor"));
    assert_eq!(
        second.as_u64(),
        fixture.server.value::<i64>(&floor).await as u64 + 1
    );
    assert!(second.as_u64() > first.as_u64() + 3_600_000_000);
    let other = grant_of(store.try_acquire(&claim_for("other", 1_000)).await.unwrap()).token;
    assert!(
        other.as_u64() > first.as_u64() + 3_600_000_000,
        "the token is not above the token floor"
    );
}

/// The store that was sweeping is gone, so another store has to delete 50,000 expired rows. Their locks can be acquired
/// immediately.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn large_sweep_does_not_delay_acquires() {
    const ROWS: i64 = 50_000;
    let fixture = Fixture::on(Arc::new(PostgresServer::start()));
    let first = fixture
        .builder()
        .sweep_interval(secs(1))
        .connect()
        .await
        .unwrap();
    drop(first);
    fixture
        .server
        .sql(&format!(
            "INSERT INTO {} (key, token, owner, holds, since, expires, host, pid)
             SELECT 'flood/' || n, n, gen_random_uuid(), ARRAY[gen_random_uuid()],
                 now() - interval '2 hours', now() - interval '1 hour', 'gone', 1
             FROM generate_series(1, {ROWS}) n",
            fixture.table("lock")
        ))
        .await;
    let store = fixture.store().await;
    grant_of(
        store
            .try_acquire(&claim_for("flood/17", 60_000))
            .await
            .unwrap(),
    );
    let sweeper = fixture
        .builder()
        .sweep_interval(ms(200))
        .connect()
        .await
        .unwrap();
    let mut times = Vec::new();
    let end = Instant::now() + secs(120);
    while rows(&fixture).await > 1 {
        assert!(
            Instant::now() < end,
            "{} rows are left",
            rows(&fixture).await
        );
        acquire_once(&sweeper).await;
        for n in 0..20 {
            let a = claim_for(&format!("other/{n}"), 1_000);
            let begin = Instant::now();
            grant_of(store.try_acquire(&a).await.unwrap());
            times.push(begin.elapsed());
            store.release(&a).await.unwrap();
        }
        // The `other/` rows are too recent to be swept, so do not count them.
        let flood: i64 = fixture
            .server
            .value(&format!(
                "SELECT count(*) FROM {} WHERE key LIKE 'flood/%'",
                fixture.table("lock")
            ))
            .await;
        if flood == 1 {
            break;
        }
    }
    times.sort();
    let p99 = times[times.len() * 99 / 100];
    assert!(p99 < secs(1), "{p99:?}");
    let info = store.inspect(&key("flood/17")).await.unwrap();
    assert!(info.is_some(), "the held lock was swept");
    sweeper.close().await.unwrap();
}

/// The sweeper must remove a lock's dead waiters before it can delete the lock's row.
#[tokio::test]
async fn dead_waiters_are_swept() {
    let fixture = Fixture::shared();
    let store = fixture.store().await;
    let holder = claim_for("k", 300);
    grant_of(store.try_acquire(&holder).await.unwrap());
    let dying = fixture.store().await;
    let _ = dying.try_acquire(&queuing_for("k", 1_000)).await.unwrap();
    drop(dying);
    let builder = fixture.builder().sweep_interval(ms(100)).keep_idle(ms(500));
    let sweeper = builder.connect().await.unwrap();
    sweep_until(&sweeper, async || rows(&fixture).await == 0).await;
    let queue = format!("SELECT count(*) FROM {}", fixture.table("queue"));
    assert_eq!(fixture.server.value::<i64>(&queue).await, 0);
    sweeper.close().await.unwrap();
}

/// Leases in the backup have expired, and an operator can raise tokens above all that were issued since.
#[tokio::test]
async fn raise_token_floor_after_restoring_backup() {
    let fixture = Fixture::shared();
    let store = fixture.store().await;
    let a = claim_for("k", 500);
    grant_of(store.try_acquire(&a).await.unwrap());
    let copy = format!(
        "CREATE TABLE {0}_copy AS SELECT * FROM {0}",
        fixture.table("lock").replace('"', "")
    );
    fixture.server.sql(&copy).await;
    tokio::time::sleep(ms(600)).await;
    let latest = grant_of(store.try_acquire(&claim_for("k", 100)).await.unwrap()).token;
    let (lock, plain) = (
        fixture.table("lock"),
        fixture.table("lock").replace('"', ""),
    );
    fixture
        .server
        .sql(&format!(
            "DELETE FROM {lock}; INSERT INTO {lock} SELECT * FROM {plain}_copy"
        ))
        .await;
    assert_eq!(
        store.renew(&a).await.unwrap(),
        Renewal::Gone { taken_over: false }
    );
    // A monotonic clock would suffice; the token floor removes that dependency.
    let far = FencingToken::new(latest.as_u64() + 1_000_000_000_000).unwrap();
    store.raise_token_floor(far).await.unwrap();
    let next = grant_of(store.try_acquire(&claim_for("k", 1_000)).await.unwrap()).token;
    assert!(next > far);
    store.raise_token_floor(latest).await.unwrap();
    let next = grant_of(store.try_acquire(&claim_for("new", 1_000)).await.unwrap()).token;
    assert!(next > far, "the token floor was lowered");
}

/// Gaps are allowed.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tokens_do_not_repeat_after_rollbacks() {
    let fixture = Fixture::shared();
    let store = fixture.store().await;
    let mut tokens = HashMap::new();
    for round in 0..30 {
        // Every third round, the session is terminated concurrently with the request.
        let a = claim_for("k", 30_000);
        let asking = tokio::spawn({
            let (store, a) = (store.clone(), a.clone());
            async move { store.try_acquire(&a).await }
        });
        if round % 3 == 0 {
            fixture
                .server
                .sql(&format!(
                    "SELECT pg_terminate_backend(pid) FROM pg_stat_activity
                     WHERE query LIKE '%{}%' AND pid <> pg_backend_pid()",
                    fixture.schema
                ))
                .await;
        }
        let _ = asking.await.unwrap();
        let mut grant = None;
        until(secs(20), async || match store.try_acquire(&a).await {
            Ok(attempt) => {
                grant = Some(grant_of(attempt));
                true
            }
            Err(_) => false,
        })
        .await;
        let token = grant.unwrap().token;
        assert!(
            tokens.insert(token, round).is_none(),
            "{token} was issued twice"
        );
        assert!(tokens.keys().all(|earlier| *earlier <= token));
        until(secs(20), async || store.release(&a).await.is_ok()).await;
    }
}

/// Renewals must remain heap-only (HOT) updates while another session is idle in a transaction.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn renewals_do_not_bloat_the_table() {
    let fixture = Fixture::on(Arc::new(PostgresServer::start()));
    let store = fixture.store().await;
    let mut other = fixture.server.admin().await;
    other.execute("BEGIN").await.unwrap();
    other.execute("SELECT 1").await.unwrap();
    let claims: Vec<_> = (0..600)
        .map(|n| claim_for(&format!("k{n}"), 60_000))
        .collect();
    for attempt in join_all(claims.iter().map(|claim| store.try_acquire(claim))).await {
        grant_of(attempt.unwrap());
    }
    let mut times = Vec::new();
    for _ in 0..50 {
        let begin = Instant::now();
        for renewal in join_all(claims.iter().map(|claim| store.renew(claim))).await {
            assert!(matches!(renewal.unwrap(), Renewal::Renewed { .. }));
        }
        times.push(begin.elapsed());
    }
    other.execute("ROLLBACK").await.unwrap();
    // Before Postgres 15, an idle session keeps its latest statistics to itself until it ends.
    store.close().await.unwrap();
    let (mut updates, mut hot) = (0, 0);
    until(secs(20), async || {
        let sql = |column: &str| {
            format!(
                "SELECT {column} FROM pg_stat_user_tables
                 WHERE schemaname = '{}' AND relname = 'distlock_lock'",
                fixture.schema
            )
        };
        updates = fixture.server.value::<i64>(&sql("n_tup_upd")).await;
        hot = fixture.server.value::<i64>(&sql("n_tup_hot_upd")).await;
        updates >= 30_000
    })
    .await;
    assert!(hot as f64 >= 0.9 * updates as f64, "{hot} of {updates}");
    let size: i64 = fixture
        .server
        .value(&format!(
            "SELECT pg_table_size('{}')",
            fixture.table("lock")
        ))
        .await;
    assert!(size < 2_000_000, "{size}");
    times.sort();
    let (middle, last) = (times[times.len() / 2], times[times.len() * 99 / 100]);
    println!("600 concurrent renewals: p50 {middle:?}, p99 {last:?}, {size} bytes");
}

/// Four sweepers run while 50 locks with a TTL of one second are renewed.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sweeper_deletes_expired_but_not_renewed_locks() {
    let fixture = Fixture::on(Arc::new(PostgresServer::start()));
    let _sweepers = spawn_sweepers(&fixture, ms(50)).await;
    // Log each deleted row with its remaining lease.
    let (schema, lock) = (&fixture.schema, fixture.table("lock"));
    fixture
        .server
        .sql(&format!(
            "CREATE TABLE \"{schema}\".gone (key text, remaining interval);
             CREATE FUNCTION \"{schema}\".note() RETURNS trigger LANGUAGE plpgsql AS $$
             BEGIN
                INSERT INTO \"{schema}\".gone VALUES (OLD.key, OLD.expires - clock_timestamp());
                RETURN OLD;
             END $$;
             CREATE TRIGGER note BEFORE DELETE ON {lock}
                FOR EACH ROW EXECUTE FUNCTION \"{schema}\".note()"
        ))
        .await;
    let client = fixture.client().await;
    let mut guards = Vec::new();
    for n in 0..50 {
        let lock = client.lock(format!("live/{n}")).ttl(secs(1));
        guards.push(lock.acquire().await.unwrap());
    }
    let store = fixture.store().await;
    let end = Instant::now() + secs(6);
    let mut dead = 0;
    while Instant::now() < end {
        let a = claim_for(&format!("dead/{dead}"), 10);
        grant_of(store.try_acquire(&a).await.unwrap());
        dead += 1;
        tokio::time::sleep(ms(20)).await;
    }
    let count = |what: &str| format!("SELECT count(*) FROM \"{schema}\".gone WHERE {what}");
    let server = &fixture.server;
    assert_eq!(server.value::<i64>(&count("remaining > '0'")).await, 0);
    let held = guards.iter().filter(|guard| guard.is_held()).count() as i64;
    println!("{held} of 50 are held; {dead} others expired");
    // A lease can expire if the machine stalls, and its row may then be deleted.
    let live = format!("SELECT count(*) FROM {lock} WHERE key LIKE 'live/%'");
    assert!(server.value::<i64>(&live).await >= held);
    until(secs(20), async || {
        server.value::<i64>(&count("key LIKE 'dead/%'")).await == dead
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn renewal_racing_release_does_not_report_loss() {
    let fixture = Fixture::shared();
    let client: LockClient = fixture.client().await;
    let mut tasks = Vec::new();
    for task in 0..50_u64 {
        let client = client.clone();
        tasks.push(tokio::spawn(async move {
            let mut expired = 0;
            for round in 0..40_u64 {
                let lock = client.lock(format!("k{task}")).ttl(ms(300));
                let guard = lock.wait(secs(60)).acquire().await.unwrap();
                let deadline = Instant::now() + guard.valid_for();
                // Release at about the time of the first or second renewal.
                tokio::time::sleep(ms(50 + (task * 7 + round * 13) % 185)).await;
                match guard.release().await {
                    Ok(()) => {}
                    // This is allowed only if the machine stalled past the deadline.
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
}
