//! The number of connections, and recovery from their loss.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use futures_util::future::try_join_all;
use integration_tests::{proxy::Proxy, servers::postgres::PostgresServer};
use lock_core::{DistributedLock, LockClient, Release, Wait};
use lock_postgres::PostgresLock;
use sqlx::{
    Executor,
    postgres::{PgConnectOptions, PgPoolOptions},
};
use tokio::task::JoinSet;

use crate::support::{Fixture, claim_for, grant_of, key, ms, queuing_for, refusal_of, secs, until};

async fn connections(server: &PostgresServer) -> i64 {
    server
        .value("SELECT count(*) FROM pg_stat_activity WHERE application_name = 'distlock'")
        .await
}

/// No commit returns, because the synchronous standby is missing. A server process that waits for one outlives its
/// connection.
#[tokio::test]
async fn stalled_commits_leave_few_connections_for_many_locks() {
    let fixture = Fixture::on(Arc::new(PostgresServer::start()));
    let (client, ttl) = (fixture.client().await, secs(9));
    let mut guards = Vec::new();
    // Spreads the renewals over their interval.
    let mut arrivals = tokio::time::interval(ttl / 300);
    for number in 0..100 {
        arrivals.tick().await;
        guards.push(client.lock(format!("k{number}")).ttl(ttl).await.unwrap());
    }
    fixture.server.set_synchronous_standbys("*");
    let mut peak = 0;
    until(secs(60), async || {
        peak = peak.max(connections(&fixture.server).await);
        guards.iter().all(|guard| !guard.is_held())
    })
    .await;
    assert!((3..=20).contains(&peak), "{peak} connections");
}

/// The application exhausts its pool for ten seconds while 200 waiters are queued. The waiters occupy no connections,
/// and fail with `Error::Timeout`.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn renewals_are_not_delayed_by_waiters_or_busy_pool() {
    let fixture = Fixture::on(Arc::new(PostgresServer::start()));
    let pool = PgPoolOptions::new()
        .max_connections(5)
        .connect(&fixture.server.url())
        .await
        .unwrap();
    let builder = PostgresLock::builder_for(&pool).schema(&fixture.schema);
    let client = LockClient::new(Arc::new(builder.connect().await.unwrap()));
    let guard = client.lock("k").ttl(secs(6)).acquire().await.unwrap();
    let mut slow = JoinSet::new();
    for _ in 0..5 {
        let pool = pool.clone();
        slow.spawn(async move { pool.execute("SELECT pg_sleep(10)").await.map(drop) });
    }
    let mut waiters = JoinSet::new();
    for _ in 0..200 {
        let client = client.clone();
        waiters.spawn(async move { client.lock("k").wait(secs(12)).acquire().await.map(drop) });
    }
    let end = Instant::now() + secs(11);
    let mut least = Duration::MAX;
    let mut most = 0;
    while Instant::now() < end {
        assert!(guard.is_held());
        least = least.min(guard.valid_for());
        most = most.max(connections(&fixture.server).await);
        tokio::time::sleep(ms(20)).await;
    }
    assert!(least > secs(1), "{least:?}");
    assert!(most <= 3, "{most}");
    while let Some(end) = waiters.join_next().await {
        let error = end.unwrap().unwrap_err();
        assert!(matches!(error, lock_core::Error::Timeout { .. }), "{error}");
    }
    guard.release().await.unwrap();
    while slow.join_next().await.is_some() {}
    until(secs(20), async || pool.size() as usize == pool.num_idle()).await;
}

/// The listener's session is terminated repeatedly during handovers.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn handover_is_prompt_despite_lost_notifications() {
    let fixture = Fixture::on(Arc::new(PostgresServer::start()));
    let (one, two) = (fixture.client().await, fixture.client().await);
    let cutting = tokio::spawn({
        let server = fixture.server.clone();
        async move {
            let mut cut = 0;
            loop {
                cut += server
                    .value::<i64>(
                        "SELECT count(pg_terminate_backend(pid)) FROM pg_stat_activity
                         WHERE application_name = 'distlock' AND query ILIKE 'LISTEN%'",
                    )
                    .await;
                tokio::time::sleep(ms(30)).await;
                if cut > 10_000 {
                    break;
                }
            }
        }
    });
    let mut slowest = Duration::ZERO;
    for _ in 0..10 {
        let guard = one.acquire("k").await.unwrap();
        let waiter = tokio::spawn({
            let two = two.clone();
            async move { two.lock("k").wait(secs(40)).acquire().await.unwrap() }
        });
        while one.inspect("k").await.unwrap().unwrap().waiters.is_empty() {
            tokio::time::sleep(ms(5)).await;
        }
        tokio::time::sleep(ms(50)).await;
        guard.release().await.unwrap();
        let begin = Instant::now();
        waiter.await.unwrap().release().await.unwrap();
        slowest = slowest.max(begin.elapsed());
    }
    cutting.abort();
    assert!(slowest < secs(5), "{slowest:?}");
    // Reconnecting must not leak listeners.
    let listening = "SELECT count(*) FROM pg_stat_activity
                     WHERE application_name = 'distlock' AND query ILIKE 'LISTEN%'";
    assert!(fixture.server.value::<i64>(listening).await <= 1);
}

/// The lock is released while the listener cannot reconnect and the application's pool is exhausted. The second round
/// runs after the listener has recovered.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn waiter_polls_while_listener_is_down() {
    let fixture = Fixture::on(Arc::new(PostgresServer::start()));
    let proxy = Proxy::start(fixture.server.address()).await.unwrap();
    let pool = PgPoolOptions::new()
        .max_connections(5)
        .connect(&fixture.server.url())
        .await
        .unwrap();
    let one = fixture.client().await;
    let listen = format!("postgres://postgres@{}/postgres", proxy.address());
    let builder = PostgresLock::builder_for(&pool)
        .schema(&fixture.schema)
        .listen_url(&listen);
    let two = LockClient::new(Arc::new(builder.unwrap().connect().await.unwrap()));
    let mut slow = JoinSet::new();
    for _ in 0..20 {
        let pool = pool.clone();
        slow.spawn(async move { pool.execute("SELECT pg_sleep(1)").await.map(drop) });
    }
    let listeners = "SELECT count(*) FROM pg_stat_activity
                     WHERE application_name = 'distlock' AND query ILIKE 'LISTEN%'";
    for gap in [true, false] {
        let guard = one.lock("k").ttl(secs(60)).acquire().await.unwrap();
        let waiter = tokio::spawn({
            let two = two.clone();
            async move { two.lock("k").wait(secs(40)).acquire().await.unwrap() }
        });
        until(secs(20), async || {
            one.inspect("k").await.unwrap().unwrap().waiters.len() == 1
        })
        .await;
        until(secs(20), async || {
            fixture.server.value::<i64>(listeners).await == 1
        })
        .await;
        if gap {
            // New connections hang from here on.
            proxy.faults().hold_requests(true);
            proxy.reset_all();
            tokio::time::sleep(ms(500)).await;
        }
        let begin = Instant::now();
        guard.release().await.unwrap();
        waiter.await.unwrap().release().await.unwrap();
        assert!(
            begin.elapsed() < secs(5),
            "gap: {gap}: {:?}",
            begin.elapsed()
        );
        proxy.faults().heal();
    }
    while slow.join_next().await.is_some() {}
}

/// The lock is released after the waiter's first attempt, while its LISTEN is delayed or blocked.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn release_before_listen_is_not_missed() {
    let fixture = Fixture::on(Arc::new(PostgresServer::start()));
    let one = fixture.client().await;
    for never in [false, true] {
        let proxy = Proxy::start(fixture.server.address()).await.unwrap();
        if never {
            proxy.faults().hold_requests(true)
        } else {
            proxy.faults().delay_requests(ms(500))
        }
        let listen = format!("postgres://postgres@{}/postgres", proxy.address());
        let store = fixture
            .builder()
            .listen_url(&listen)
            .unwrap()
            .connect()
            .await;
        let two = LockClient::new(Arc::new(store.unwrap()));
        let guard = one.lock("k").ttl(secs(60)).acquire().await.unwrap();
        let waiter = tokio::spawn({
            let two = two.clone();
            async move {
                let lock = two.lock("k").ttl(secs(60)).wait(secs(20));
                lock.acquire().await.unwrap()
            }
        });
        until(secs(20), async || {
            one.inspect("k").await.unwrap().unwrap().waiters.len() == 1
        })
        .await;
        tokio::time::sleep(ms(100)).await;
        let begin = Instant::now();
        guard.release().await.unwrap();
        let guard = waiter.await.unwrap();
        assert!(
            begin.elapsed() < secs(5),
            "never: {never}: {:?}",
            begin.elapsed()
        );
        guard.release().await.unwrap();
    }
}

/// Both request and listener connections use the pool's current options when they reconnect.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn builder_for_picks_up_rotated_pool_password() {
    let server = PostgresServer::start();
    server.write(
        "pg_hba.conf",
        b"host all postgres 127.0.0.1/32 trust\nhost all all 127.0.0.1/32 scram-sha-256\n",
    );
    server.sql("SELECT pg_reload_conf()").await;
    server
        .sql("CREATE ROLE app LOGIN SUPERUSER PASSWORD 'first'")
        .await;
    let fixture = Fixture::on(Arc::new(server));
    let options = |password: &str| {
        let url = fixture.server.url_of("app", "postgres");
        let options: PgConnectOptions = url.parse().unwrap();
        options.password(password)
    };
    let pool = PgPoolOptions::new().connect_lazy_with(options("first"));
    let builder = PostgresLock::builder_for(&pool).schema(&fixture.schema);
    let client = LockClient::new(Arc::new(builder.connect().await.unwrap()));
    let guard = client.lock("k").ttl(secs(300)).acquire().await.unwrap();

    fixture.server.sql("ALTER ROLE app PASSWORD 'second'").await;
    let cut = async || {
        let sql = "SELECT pg_terminate_backend(pid) FROM pg_stat_activity
                   WHERE application_name = 'distlock'";
        fixture.server.sql(sql).await;
    };
    cut().await;
    let mut error = None;
    until(secs(60), async || {
        error = client.inspect("k").await.err();
        matches!(&error, Some(lock_core::Error::Store { source, .. })
            if source.to_string().contains("rejected the login"))
    })
    .await;
    assert!(!format!("{error:?}").contains("first"), "{error:?}");
    assert!(error.unwrap().is_retryable());

    pool.set_connect_options(options("second"));
    until(secs(20), async || client.inspect("k").await.is_ok()).await;
    assert!(guard.is_held());
    let waiter = tokio::spawn({
        let client = client.clone();
        async move { client.lock("k").wait(secs(30)).acquire().await.unwrap() }
    });
    let listeners = "SELECT count(*) FROM pg_stat_activity
                     WHERE application_name = 'distlock' AND query ILIKE 'LISTEN%'";
    until(secs(20), async || {
        fixture.server.value::<i64>(listeners).await == 1
    })
    .await;
    guard.release().await.unwrap();
    waiter.await.unwrap().release().await.unwrap();
    // Closing the application's pool does not affect the store.
    pool.close().await;
    client.acquire("k").await.unwrap().release().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn half_open_listener_connection_is_replaced() {
    let fixture = Fixture::on(Arc::new(PostgresServer::start()));
    let _held = fixture.client().await.acquire("k").await.unwrap();
    let proxy = Proxy::start(fixture.server.address()).await.unwrap();
    let through = format!("postgres://postgres@{}/postgres", proxy.address());
    let store = fixture.builder().listen_url(&through).unwrap();
    let client = LockClient::new(Arc::new(store.connect().await.unwrap()));
    let _waiter = tokio::spawn(client.lock("k").wait(Wait::Forever).acquire());
    // The server still counts the dead listener.
    let listeners = "SELECT count(*) FROM pg_stat_activity
        WHERE query ILIKE 'LISTEN%' AND query LIKE ANY (
            SELECT '%' || replace(process::text, '-', '') || '%' FROM QUEUE)";
    let listeners = listeners.replace("QUEUE", &fixture.table("queue"));
    for count in 1..=2 {
        until(secs(60), async || {
            fixture.server.value::<i64>(&listeners).await == count
        })
        .await;
        proxy.forget_all();
    }
}

/// Some hardened databases revoke the function, and Postgres checks that even if there is nothing to terminate.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reconnects_without_pg_terminate_backend_permission() {
    let server = PostgresServer::start();
    let harden = "CREATE ROLE app LOGIN; GRANT CREATE ON SCHEMA public TO app;
        REVOKE EXECUTE ON FUNCTION pg_terminate_backend(integer, bigint) FROM PUBLIC";
    server.sql(harden).await;
    let proxy = Proxy::start(server.address()).await.unwrap();
    let url = format!("postgres://app@{}/postgres", proxy.address());
    let store = PostgresLock::builder(&url)
        .unwrap()
        .operation_timeout(secs(2));
    let store = store.connect().await.unwrap();
    // The server notices the first disconnect, but not the second.
    for cut in [Proxy::reset_all, Proxy::forget_all] {
        cut(&proxy);
        until(secs(20), async || store.inspect(&key("k")).await.is_ok()).await;
    }
}

/// An open transaction would block `CREATE INDEX CONCURRENTLY`.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn holders_and_waiters_keep_no_transaction_open() {
    let fixture = Fixture::on(Arc::new(PostgresServer::start()));
    let clients = [
        fixture.client().await,
        fixture.client().await,
        fixture.client().await,
    ];
    fixture
        .server
        .sql("CREATE TABLE data AS SELECT generate_series(1, 10000) AS n")
        .await;
    let guard = clients[0].acquire("k").await.unwrap();
    let mut waiters = JoinSet::new();
    for client in &clients[1..] {
        let client = client.clone();
        waiters.spawn(async move {
            let guard = client.lock("k").wait(secs(60)).acquire().await.unwrap();
            guard.release().await.unwrap();
        });
    }
    until(secs(20), async || {
        let info = clients[0].inspect("k").await.unwrap().unwrap();
        info.waiters.len() == 2
    })
    .await;
    let begin = Instant::now();
    let mut admin = fixture.server.admin().await;
    admin
        .execute("CREATE INDEX CONCURRENTLY ON data (n)")
        .await
        .unwrap();
    assert!(begin.elapsed() < secs(10), "{:?}", begin.elapsed());
    for _ in 0..20 {
        let open: i64 = fixture
            .server
            .value(
                "SELECT count(*) FROM pg_stat_activity WHERE application_name = 'distlock'
                 AND state LIKE 'idle%' AND (xact_start IS NOT NULL OR backend_xmin IS NOT NULL)",
            )
            .await;
        assert_eq!(open, 0);
        tokio::time::sleep(ms(20)).await;
    }
    guard.release().await.unwrap();
    while let Some(end) = waiters.join_next().await {
        end.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn many_locks_and_waiters_share_three_connections() {
    let fixture = Fixture::on(Arc::new(PostgresServer::start()));
    let client = fixture.client().await;
    let locks = (0..1000).map(|lock| client.acquire(format!("k{lock}")));
    let guards = try_join_all(locks).await.unwrap();
    let mut waiters = JoinSet::new();
    for waiter in 0..500 {
        let client = client.clone();
        waiters.spawn(async move {
            let lock = client.lock(format!("k{}", waiter % 10));
            lock.wait(Wait::Forever)
                .acquire()
                .await
                .unwrap()
                .release()
                .await
                .unwrap();
        });
    }
    until(secs(30), async || {
        let info = client.inspect("k0").await.unwrap().unwrap();
        info.waiters.len() == 50
    })
    .await;
    // The watchdog opens its connection at the first renewal.
    assert!(connections(&fixture.server).await <= 3);
    drop(guards);
    while let Some(end) = waiters.join_next().await {
        end.unwrap();
    }
    let held = format!(
        "SELECT count(*) FROM {} WHERE owner IS NOT NULL",
        fixture.table("lock")
    );
    until(secs(30), async || {
        fixture.server.value::<i64>(&held).await == 0
    })
    .await;
    client.shutdown().await;
}

#[tokio::test]
async fn too_many_connections_error_is_transient() {
    let fixture = Fixture::on(Arc::new(PostgresServer::with(&[
        "max_connections=6",
        "superuser_reserved_connections=2",
    ])));
    fixture.store().await.close().await.unwrap();
    fixture.server.sql("CREATE ROLE app LOGIN").await;
    fixture
        .server
        .sql(&format!(
            "GRANT USAGE ON SCHEMA \"{0}\" TO app;
             GRANT SELECT, INSERT, UPDATE, DELETE ON ALL TABLES IN SCHEMA \"{0}\" TO app",
            fixture.schema
        ))
        .await;
    let url = fixture.server.url_of("app", "postgres");
    let pool = PgPoolOptions::new().min_connections(4).max_connections(4);
    let pool = pool.connect(&url).await.unwrap();
    until(secs(20), async || pool.size() == 4).await;
    match fixture.builder_at(&url).connect().await {
        Err(lock_core::Error::Store { source, .. }) => {
            assert!(source.is_transient(), "{source}");
            assert!(source.to_string().contains("too many"), "{source}");
        }
        other => panic!("{other:?}"),
    }
    pool.close().await;
    until(secs(20), async || {
        fixture.builder_at(&url).connect().await.is_ok()
    })
    .await;
}

/// Another runtime takes over when the one that drives the connection shuts down.
#[test]
fn store_survives_shutdown_of_its_runtime() {
    let runtime = || {
        tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .build()
            .unwrap()
    };
    let fixture = Fixture::shared();
    let first = runtime();
    let store = first.block_on(fixture.store());
    let a = claim_for("k", 30_000);
    first.block_on(async {
        grant_of(store.try_acquire(&a).await.unwrap());
        // Queue a waiter to start the listener as well.
        let _ = store
            .try_acquire(&crate::support::queuing_for("k", 1_000))
            .await
            .unwrap();
        tokio::time::sleep(secs(1)).await;
    });
    // Leave a request in flight when the runtime shuts down.
    let (asked, a2) = (store.clone(), a.clone());
    first.spawn(async move { asked.renew(&a2).await });
    first.shutdown_background();
    let second = runtime();
    second.block_on(async {
        until(secs(20), async || store.renew(&a).await.is_ok()).await;
        store.release(&a).await.unwrap();
    });
    drop(second);
    // Dropped outside of any runtime.
    drop(store);
}

/// The closed handle returns `Closed`, while a dedicated handle keeps working.
#[tokio::test]
async fn close_affects_only_its_handle() {
    let fixture = Fixture::on(Arc::new(PostgresServer::start()));
    let store = fixture.store().await;
    let other = store.dedicated().await.unwrap();
    let a = claim_for("k", 30_000);
    grant_of(store.try_acquire(&a).await.unwrap());
    store.close().await.unwrap();
    let error = store.try_acquire(&a).await.unwrap_err();
    assert_eq!(error.kind(), lock_core::StoreErrorKind::Closed);
    assert!(other.inspect(&key("k")).await.unwrap().is_some());
    other.close().await.unwrap();
    until(secs(20), async || connections(&fixture.server).await == 0).await;
}

/// Returns the keep-alive timers of the server's connections, in hundredths of a second. The columns of `/proc/net/tcp`
/// are `slot local remote state queues timer:when …`.
fn keep_alive_timers(port: u16) -> Vec<u64> {
    let table = std::fs::read_to_string("/proc/net/tcp").unwrap();
    let port = format!(":{port:04X}");
    let lines = table
        .lines()
        .map(|line| line.split_whitespace().collect::<Vec<_>>());
    lines
        .filter(|line| line[1].ends_with(&port) && line[3] == "01")
        .filter_map(|line| line[5].strip_prefix("02:"))
        .map(|when| u64::from_str_radix(when, 16).unwrap())
        .collect()
}

/// The server must detect a vanished client within minutes, but keep idle sessions.
#[tokio::test]
async fn sessions_use_tcp_keepalive_and_ignore_idle_session_timeout() {
    let settings = ["idle_session_timeout=300ms"];
    let fixture = Fixture::on(Arc::new(PostgresServer::with(&settings)));
    let store = fixture.store().await;
    let second = store.dedicated().await.unwrap();
    let holder = claim_for("k", 60_000);
    grant_of(store.try_acquire(&holder).await.unwrap());
    refusal_of(store.try_acquire(&queuing_for("k", 60_000)).await.unwrap());
    let _ = second.renew(&holder).await.unwrap();
    let pids = "SELECT coalesce(string_agg(pid::text, ' ' ORDER BY pid), '') FROM pg_stat_activity
                WHERE application_name = 'distlock'";
    let mut before = String::new();
    until(secs(20), async || {
        before = fixture.server.value(pids).await;
        before.split(' ').count() == 3
    })
    .await;
    tokio::time::sleep(ms(900)).await;
    assert_eq!(fixture.server.value::<String>(pids).await, before);
    let timers = keep_alive_timers(fixture.server.port());
    assert!(timers.len() >= 3, "{timers:?}");
    assert!(
        timers.iter().filter(|when| **when <= 6_000).count() >= 3,
        "{timers:?}"
    );
}

/// A slow commit on a connection that was idle does not mean that the connection is dead.
#[tokio::test]
async fn slow_commit_on_idle_connection_is_not_resent() {
    let fixture = Fixture::shared();
    let store = fixture.store().await;
    let holder = claim_for("k", 60_000);
    grant_of(store.try_acquire(&holder).await.unwrap());
    let (slow, locks) = (fixture.table("slow"), fixture.table("lock"));
    let sql = format!(
        "CREATE TABLE {slow} (calls integer GENERATED ALWAYS AS IDENTITY);
         CREATE FUNCTION {slow}() RETURNS trigger LANGUAGE plpgsql AS $$
            BEGIN INSERT INTO {slow} DEFAULT VALUES; PERFORM pg_sleep(1.2); RETURN NULL; END $$;
         CREATE CONSTRAINT TRIGGER slow AFTER UPDATE ON {locks} INITIALLY DEFERRED
            FOR EACH ROW EXECUTE FUNCTION {slow}()"
    );
    fixture.server.sql(&sql).await;
    tokio::time::sleep(ms(5_100)).await;
    let released = store.release(&holder).await.unwrap();
    assert_eq!(released, Release::Released { holds: 0 });
    // A sequence also counts transactions that were rolled back.
    let calls = format!("SELECT max(calls) FROM {slow}");
    assert_eq!(fixture.server.value::<i32>(&calls).await, 1);
}

#[tokio::test]
async fn allow_connections_false_is_transient_error() {
    let server = PostgresServer::shared();
    let create = "CREATE DATABASE closed ALLOW_CONNECTIONS false";
    server.sql(create).await;
    let url = server.url_of("postgres", "closed");
    let error = PostgresLock::connect(&url).await.unwrap_err();
    assert!(error.is_retryable(), "{error}");
}

/// Each `inspect` takes a round trip on the heartbeat's connection. In total they exceed both the heartbeat timeout (2
/// s) and the grace period after a server start (4 s).
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn inspect_burst_does_not_starve_waiter_heartbeat() {
    let fixture = Fixture::shared();
    let holder = fixture.client().await;
    let guard = holder.acquire("k").await.unwrap();
    let proxy = Proxy::start(fixture.server.address()).await.unwrap();
    let url = format!("postgres://postgres@{}/postgres", proxy.address());
    let store = Arc::new(fixture.builder_at(&url).connect().await.unwrap());
    let lock = LockClient::new(store.clone()).lock("k").wait(Wait::Forever);
    let waiter = tokio::spawn(lock.acquire());
    integration_tests::claims::queued(&*store, "k", 1).await;

    proxy.faults().delay_replies(ms(60));
    let key = key("k");
    let seen = try_join_all((0..100).map(|_| store.inspect(&key))).await;
    let seen = seen.unwrap().into_iter().flatten();
    assert_eq!(seen.filter(|info| info.waiters.len() == 1).count(), 100);
    guard.release().await.unwrap();
    waiter.await.unwrap().unwrap().release().await.unwrap();
}
