//! Statement counts, as measured by `pg_stat_statements`.

use std::sync::Arc;

use futures_util::future::try_join_all;
use integration_tests::servers::postgres::PostgresServer;
use lock_core::{DistributedLock, LockClient, Page, Wait};
use tokio::task::JoinSet;

use crate::support::{Fixture, secs, until};

async fn fixture() -> Fixture {
    let server = PostgresServer::with(&[
        "shared_preload_libraries=pg_stat_statements",
        "pg_stat_statements.track=top",
    ]);
    server.sql("CREATE EXTENSION pg_stat_statements").await;
    Fixture::on(Arc::new(server))
}

/// Counts the store's statements since the last reset.
async fn statements(server: &PostgresServer) -> f64 {
    let sql = "SELECT coalesce(sum(calls), 0)::float8 FROM pg_stat_statements
               WHERE query NOT LIKE '%pg_stat_statements%' AND query NOT LIKE '%pg_stat_activity%'";
    server.value(sql).await
}

/// Lists the statements and their counts, for assertion messages.
async fn statement_summary(server: &PostgresServer) -> String {
    let sql = "SELECT coalesce(string_agg(calls || ' x ' || left(query, 60), '; '), '')
               FROM pg_stat_statements WHERE query NOT LIKE '%pg_stat_%'";
    server.value(sql).await
}

async fn reset(server: &PostgresServer) {
    server.sql("SELECT pg_stat_statements_reset()").await;
}

fn spawn_waiter(waiters: &mut JoinSet<()>, client: &LockClient, name: &'static str) {
    let client = client.clone();
    waiters.spawn(async move {
        let lock = client.lock(name).wait(Wait::Forever);
        lock.acquire().await.unwrap().release().await.unwrap();
    });
}

async fn waiter_count(client: &LockClient, name: &str) -> usize {
    let info = client.inspect(name).await.unwrap();
    info.map_or(0, |info| info.waiters.len())
}

/// A handover needs one release and one acquire, and wakes one waiter, regardless of the queue's length.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn handover_costs_at_most_four_statements() {
    let fixture = fixture().await;
    let client = fixture.client().await;
    for tasks in [16, 500] {
        let guard = client.lock("k").ttl(secs(60)).acquire().await.unwrap();
        let mut waiters = JoinSet::new();
        for _ in 0..tasks {
            spawn_waiter(&mut waiters, &client, "k");
        }
        until(secs(60), async || waiter_count(&client, "k").await == tasks).await;
        reset(&fixture.server).await;
        guard.release().await.unwrap();
        while let Some(end) = waiters.join_next().await {
            end.unwrap();
        }
        let each = statements(&fixture.server).await / tasks as f64;
        println!("{tasks} waiters: {each:.2} statements per handover");
        assert!(each <= 4.0, "{each}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn statement_rate_is_bounded_with_many_waiters() {
    let fixture = fixture().await;
    let client = fixture.client().await;
    // With this TTL, no renewal occurs during the measurement.
    let guard = client.lock("k").ttl(secs(3600)).acquire().await.unwrap();
    let mut waiters = JoinSet::new();
    for _ in 0..500 {
        spawn_waiter(&mut waiters, &client, "k");
    }
    until(secs(60), async || waiter_count(&client, "k").await == 500).await;
    let rate = rate(&fixture).await;
    assert!(
        rate <= 3.0,
        "{rate}: {}",
        statement_summary(&fixture.server).await
    );
    assert!(guard.is_held());
}

/// The measurement spans two rounds of renewals for 1,000 locks.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn renewals_of_many_locks_are_batched() {
    let fixture = fixture().await;
    let client = fixture.client().await;
    let lock = |name| client.lock(format!("k{name}")).ttl(secs(15)).acquire();
    let guards = try_join_all((0..1000).map(lock)).await.unwrap();
    let rate = rate(&fixture).await;
    assert!(
        rate <= 4.0,
        "{rate}: {}",
        statement_summary(&fixture.server).await
    );
    assert!(guards.iter().all(|guard| guard.is_held()));
}

/// Measures statements per second over 10 s.
async fn rate(fixture: &Fixture) -> f64 {
    let begin = tokio::time::Instant::now();
    reset(&fixture.server).await;
    tokio::time::sleep(secs(10)).await;
    let rate = statements(&fixture.server).await / begin.elapsed().as_secs_f64();
    println!("{rate:.2} statements per second");
    rate
}

#[tokio::test]
async fn list_scans_only_its_prefix() {
    let fixture = fixture().await;
    let store = fixture.store().await;
    let fill = format!(
        "INSERT INTO {} (key, token, owner, holds, since, expires)
             SELECT 'b/' || n, n, gen_random_uuid(), '{{}}', now(), now() + interval '1 hour'
             FROM generate_series(1, 20000) AS n",
        fixture.table("lock")
    );
    fixture.server.sql(&fill).await;
    reset(&fixture.server).await;
    assert!(
        store
            .list("a/", Page::default())
            .await
            .unwrap()
            .locks
            .is_empty()
    );
    let read = "SELECT sum(shared_blks_hit + shared_blks_read)::bigint FROM pg_stat_statements
                WHERE query LIKE '%ORDER BY l.key%'";
    let blocks: i64 = fixture.server.value(read).await;
    assert!(blocks < 50, "{blocks} blocks");
}

/// Only `distlock_run` locks a row with `SELECT *`.
#[tokio::test]
async fn uncontended_known_key_bypasses_function() {
    let server = PostgresServer::with(&[
        "shared_preload_libraries=pg_stat_statements",
        "pg_stat_statements.track=all",
    ]);
    server.sql("CREATE EXTENSION pg_stat_statements").await;
    let fixture = Fixture::on(Arc::new(server));
    let client = fixture.client().await;
    let calls = "SELECT coalesce(sum(calls), 0)::bigint FROM pg_stat_statements WHERE query LIKE 'SELECT *, ctid AS spot%'";
    let mut last = None;
    for is_known in [false, true, true] {
        reset(&fixture.server).await;
        let guard = client.acquire("k").await.unwrap();
        assert!(last.replace(guard.token()) < Some(guard.token()));
        guard.release().await.unwrap();
        assert_eq!(fixture.server.value::<i64>(calls).await == 0, is_known);
    }
}
