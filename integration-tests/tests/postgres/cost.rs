//! The number of buffers that requests touch despite dead rows and stale statistics.

use std::{collections::VecDeque, sync::Arc};

use futures_util::future::join_all;
use integration_tests::servers::postgres::PostgresServer;
use lock_core::{Attempt, Claim, DistributedLock, Mode};
use lock_postgres::PostgresLock;
use sqlx::Executor;

use crate::support::{Fixture, claim_for, grant_of, ms, queuing_for, secs, sweep_until};

async fn fixture() -> Fixture {
    let server = PostgresServer::with(&[
        "shared_preload_libraries=pg_stat_statements",
        "autovacuum=off",
    ]);
    server.sql("CREATE EXTENSION pg_stat_statements").await;
    Fixture::on(Arc::new(server))
}

/// Counts the buffers that the store's statements touch during `work`.
async fn buffers(fixture: &Fixture, work: impl Future<Output = ()>) -> i64 {
    fixture
        .server
        .sql("SELECT pg_stat_statements_reset()")
        .await;
    work.await;
    let sum = "SELECT sum(shared_blks_hit + shared_blks_read)::bigint FROM pg_stat_statements
               WHERE query NOT LIKE '%pg_stat_statements%'";
    fixture.server.value(sum).await
}

/// A lock that passes from waiter to waiter. In a shared mode, it is a semaphore with one permit.
struct HandoverQueue<'a> {
    store: &'a PostgresLock,
    mode: Mode,
    /// The holder, and then the waiters.
    claims: VecDeque<Claim>,
}

impl HandoverQueue<'_> {
    async fn join(&mut self) {
        let last = queuing_for(&format!("{:?}", self.mode), 600_000).with_mode(self.mode);
        let _ = self.store.try_acquire(&last).await.unwrap();
        self.claims.push_back(last);
    }

    async fn hand_over(&mut self, times: usize) {
        for _ in 0..times {
            self.join().await;
            let holder = self.claims.pop_front().unwrap();
            self.store
                .release(&holder.with_mode(Mode::READ))
                .await
                .unwrap();
            let next = self.store.try_acquire(&self.claims[0]);
            assert!(matches!(next.await.unwrap(), Attempt::Granted(_)));
        }
    }
}

#[tokio::test]
async fn dead_queue_rows_do_not_increase_handover_cost() {
    let fixture = fixture().await;
    let store = fixture.store().await;
    let one = std::num::NonZeroU32::MIN;
    for mode in [Mode::Exclusive, Mode::shared(one, one)] {
        let mut line = HandoverQueue {
            store: &store,
            mode,
            claims: VecDeque::new(),
        };
        for _ in 0..4 {
            line.join().await;
        }
        line.hand_over(5).await;
        let before = buffers(&fixture, line.hand_over(20)).await;

        let mut dump = fixture.server.admin().await;
        let snapshot = "BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT 1";
        dump.execute(snapshot).await.unwrap();
        let queue = fixture.table("queue");
        let served = format!(
            "INSERT INTO {queue} (key, hold, place, owner, process, since, host, pid) OVERRIDING SYSTEM VALUE
                SELECT '{mode:?}', gen_random_uuid(), -n, gen_random_uuid(), gen_random_uuid(), now(), 'host', 1
                FROM generate_series(1, 20000) n;
             COMMIT; DELETE FROM {queue} WHERE place < 0; ANALYZE {queue}"
        );
        fixture.server.sql(&format!("BEGIN; {served}")).await;
        line.hand_over(5).await;
        let after = buffers(&fixture, line.hand_over(20)).await;
        println!("{mode:?}: {before} buffers without the snapshot, {after} with it");
        assert!(after <= 4 * before, "{mode:?}: {before}, then {after}");
    }
}

async fn cycle(store: &PostgresLock) {
    let claims: Vec<_> = (0..20)
        .map(|n| claim_for(&format!("a{n}"), 60_000))
        .collect();
    for attempt in join_all(claims.iter().map(|it| store.try_acquire(it))).await {
        grant_of(attempt.unwrap());
    }
    join_all(claims.iter().map(|it| store.release(it))).await;
}

/// Runs ANALYZE while the table has one row, as is typical for leader election.
async fn analyze_one_row(fixture: &Fixture, store: &PostgresLock) {
    grant_of(
        store
            .try_acquire(&claim_for("leader", 600_000))
            .await
            .unwrap(),
    );
    fixture.server.sql("ANALYZE").await;
}

async fn add_idle_rows(fixture: &Fixture, count: u32) {
    let fill = format!(
        "INSERT INTO {} (key, token, holds, since, expires)
         SELECT 'idle/' || n, n, '{{}}', now(), now() - interval '1 hour' FROM generate_series(1, {count}) n",
        fixture.table("lock")
    );
    fixture.server.sql(&fill).await;
}

#[tokio::test]
async fn batch_avoids_table_scan_with_stale_statistics() {
    let fixture = fixture().await;
    let store = fixture.store().await;
    analyze_one_row(&fixture, &store).await;
    cycle(&store).await;
    let before = buffers(&fixture, cycle(&store)).await;
    add_idle_rows(&fixture, 20_000).await;
    let after = buffers(&fixture, cycle(&store)).await;
    assert!(after <= 3 * before, "{before}, then {after}");
}

#[tokio::test]
async fn sweep_avoids_table_scan_with_stale_statistics() {
    const ROWS: u32 = 20_000;
    let fixture = fixture().await;
    let store = fixture.builder().sweep_interval(ms(1));
    let store = store.operation_timeout(secs(60)).connect().await.unwrap();
    analyze_one_row(&fixture, &store).await;
    let count = format!(
        "SELECT count(*) FROM {} WHERE key LIKE 'idle/%'",
        fixture.table("lock")
    );
    let is_swept = async || fixture.server.value::<i64>(&count).await == 0;
    add_idle_rows(&fixture, 1).await;
    sweep_until(&store, is_swept).await;
    add_idle_rows(&fixture, ROWS).await;
    fixture
        .server
        .sql("SELECT pg_stat_statements_reset()")
        .await;
    sweep_until(&store, is_swept).await;
    let sum = "SELECT sum(shared_blks_hit + shared_blks_read)::bigint FROM pg_stat_statements
               WHERE query LIKE '%WITH page AS%' AND query NOT LIKE '%pg_stat_statements%'";
    let per_row = fixture.server.value::<i64>(sum).await / i64::from(ROWS);
    assert!(per_row <= 10, "{per_row} buffers for each row");
}
