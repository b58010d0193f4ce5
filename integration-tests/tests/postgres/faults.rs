//! Lost replies, broken connections and server outages.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use integration_tests::{proxy::Proxy, servers::postgres::PostgresServer};
use lock_core::{DistributedLock, LockClient, Release, StoreErrorKind};
use lock_postgres::{PostgresLock, SynchronousCommit};
use sqlx::Connection;

use crate::support::{Fixture, claim_for, grant_of, key, ms, queuing_for, refusal_of, secs, until};

async fn proxied(fixture: &Fixture, proxy: &Proxy, timeout: Duration) -> Arc<PostgresLock> {
    let url = format!("postgres://postgres@{}/postgres", proxy.address());
    let builder = fixture.builder_at(&url).operation_timeout(timeout);
    Arc::new(builder.connect().await.unwrap())
}

/// The server is paused with an acquire in flight, and resumes after the client has timed out.
#[tokio::test]
async fn timed_out_acquire_is_not_applied_after_its_release() {
    let fixture = Fixture::on(Arc::new(PostgresServer::start()));
    let builder = fixture.builder().operation_timeout(secs(1));
    let store = Arc::new(builder.connect().await.unwrap());
    for _ in 0..3 {
        let a = claim_for("k", 60_000);
        fixture.server.pause();
        let error = store.try_acquire(&a).await.unwrap_err();
        assert!(error.is_transient(), "{error}");
        let resume = async {
            tokio::time::sleep(ms(100)).await;
            fixture.server.resume();
        };
        let release = async {
            loop {
                if let Ok(answer) = store.release(&a).await {
                    break answer;
                }
            }
        };
        let (_, ()) = tokio::join!(release, resume);
        tokio::time::sleep(ms(300)).await;
        assert!(store.inspect(&key("k")).await.unwrap().is_none());
    }
}

#[tokio::test]
async fn lock_survives_terminated_sessions() {
    let fixture = Fixture::on(Arc::new(PostgresServer::start()));
    let client = fixture.client().await;
    let guard = client.lock("k").ttl(secs(6)).acquire().await.unwrap();
    assert!(
        client.try_acquire("k").await.is_err(),
        "sharing a connection must not make the lock reentrant"
    );
    let end = Instant::now() + secs(7);
    let mut cut = 0;
    while Instant::now() < end || cut <= 5 {
        cut += fixture
            .server
            .value::<i64>(
                "SELECT count(pg_terminate_backend(pid)) FROM pg_stat_activity
                 WHERE application_name = 'distlock'",
            )
            .await;
        tokio::time::sleep(ms(300)).await;
        assert!(guard.is_held());
    }
    until(secs(20), async || client.inspect("k").await.is_ok()).await;
    guard.release().await.unwrap();
}

#[tokio::test]
async fn connect_fails_fast_for_closed_port_or_unknown_user() {
    let server = PostgresServer::start();
    let not_listening = tokio::net::TcpSocket::new_v4().unwrap();
    not_listening.bind(([127, 0, 0, 1], 0).into()).unwrap();
    let address = not_listening.local_addr().unwrap();
    let begin = Instant::now();
    let closed = PostgresLock::connect(&format!("postgres://postgres@{address}/postgres")).await;
    assert!(closed.is_err());
    match PostgresLock::connect(&server.url_of("nobody_there", "postgres")).await {
        Err(lock_core::Error::Store { source, .. }) => {
            assert_eq!(source.kind(), StoreErrorKind::Permanent, "{source}");
        }
        other => panic!("{other:?}"),
    }
    assert!(begin.elapsed() < secs(5), "{:?}", begin.elapsed());
}

/// `statement_timeout` does not cover the wait for a missing synchronous standby. The outcome is unknown to the client.
#[tokio::test]
async fn operation_timeout_covers_wait_for_standby() {
    let fixture = Fixture::on(Arc::new(PostgresServer::start()));
    let store = fixture
        .builder()
        .operation_timeout(secs(2))
        .connect()
        .await
        .unwrap();
    let server = &fixture.server;
    // Now that the tables exist, make every commit wait.
    server.set_synchronous_standbys("*");
    let a = claim_for("k", 60_000);
    let begin = Instant::now();
    let error = store.try_acquire(&a).await.unwrap_err();
    assert!(error.is_transient(), "{error}");
    assert!(begin.elapsed() < secs(10), "{:?}", begin.elapsed());
    server.set_synchronous_standbys("");
    // Retrying the request reveals its outcome without adding a hold.
    let mut grant = None;
    until(secs(20), async || match store.try_acquire(&a).await {
        Ok(attempt) => {
            grant = Some(grant_of(attempt));
            true
        }
        Err(_) => false,
    })
    .await;
    assert_eq!(grant.unwrap().holds, 1);
    store.release(&a).await.unwrap();
}

#[tokio::test]
async fn tolerates_server_timeouts_and_canceled_statements() {
    let fixture = Fixture::on(Arc::new(PostgresServer::with(&[
        "statement_timeout=100ms",
        "lock_timeout=100ms",
        "idle_in_transaction_session_timeout=100ms",
        "idle_session_timeout=100ms",
    ])));
    let (one, two) = (fixture.client().await, fixture.client().await);
    for _ in 0..3 {
        let guard = one.lock("k").ttl(secs(2)).acquire().await.unwrap();
        let waiter = tokio::spawn({
            let two = two.clone();
            async move { two.lock("k").wait(secs(30)).acquire().await.unwrap() }
        });
        tokio::time::sleep(ms(1_200)).await;
        assert!(guard.is_held());
        guard.release().await.unwrap();
        waiter.await.unwrap().release().await.unwrap();
    }
    // A canceled statement is a transient error. A table lock blocks the statement until it is canceled.
    let store = fixture.store().await;
    let mut other = fixture.server.admin().await;
    let mut transaction = other.begin().await.unwrap();
    let a = claim_for("cancelled", 1_000);
    grant_of(store.try_acquire(&a).await.unwrap());
    let sql = format!("LOCK TABLE {}", fixture.table("lock"));
    sqlx::query(sqlx::AssertSqlSafe(sql))
        .execute(&mut *transaction)
        .await
        .unwrap();
    let asking = tokio::spawn(async move {
        loop {
            let error = store.renew(&a).await.unwrap_err();
            assert!(error.is_transient(), "{error}");
            if error.to_string().contains("canceled") {
                break;
            }
        }
    });
    until(secs(20), async || {
        let sql = "SELECT count(pg_cancel_backend(pid)) FROM pg_stat_activity
                   WHERE application_name = 'distlock' AND wait_event_type = 'Lock'";
        fixture.server.value::<i64>(sql).await;
        asking.is_finished()
    })
    .await;
    asking.await.unwrap();
}

#[tokio::test]
async fn server_in_recovery_is_transient_error() {
    let mut server = PostgresServer::start();
    PostgresLock::connect(&server.url()).await.unwrap();
    server.stop();
    std::fs::write(server.data().join("standby.signal"), "").unwrap();
    server.launch_without_waiting();
    server.wait_until_ready();
    match PostgresLock::connect(&server.url()).await {
        Err(lock_core::Error::Store { source, .. }) => {
            assert_eq!(source.kind(), StoreErrorKind::Transient, "{source}");
            assert!(source.to_string().contains("standby"), "{source}");
        }
        other => panic!("{other:?}"),
    }
    server.sql("SELECT pg_promote()").await;
    until(secs(20), async || {
        PostgresLock::connect(&server.url()).await.is_ok()
    })
    .await;
}

/// Encodes a fatal `ErrorResponse`, which a pooler sends before it disconnects.
fn fatal_error(code: &str, message: &str) -> Vec<u8> {
    let fields = format!("SFATAL\0VFATAL\0C{code}\0M{message}\0\0");
    let length = u32::try_from(fields.len() + 4).unwrap().to_be_bytes();
    [b"E", &length[..], fields.as_bytes()].concat()
}

/// Firewalls, poolers and servers close idle connections.
#[tokio::test]
async fn request_on_closed_connection_is_retried() {
    let fixture = Fixture::shared();
    let proxy = Proxy::start(fixture.server.address()).await.unwrap();
    let store = proxied(&fixture, &proxy, secs(5)).await;
    let client = LockClient::new(store.clone());
    for reset in [false, true] {
        let cut = || {
            if !reset {
                proxy.close_all()
            } else {
                proxy.reset_all()
            }
        };
        let guard = client.acquire("k").await.unwrap();
        cut();
        guard.renew(secs(30)).await.unwrap();
        cut();
        assert!(client.inspect("k").await.unwrap().is_some());
        cut();
        guard.release().await.unwrap();
        cut();
        client.acquire("k").await.unwrap().release().await.unwrap();
    }
    // A pooler may also send an unknown fatal error before it closes the connection.
    let held = claim_for("k", 30_000);
    grant_of(store.try_acquire(&held).await.unwrap());
    let reply = fatal_error("XX000", "no connection to check out");
    proxy.faults().replace_replies(reply, 1);
    let _ = store.renew(&held).await.unwrap();
    assert_eq!(proxy.faults().replaced(), 1);
    store.release(&held).await.unwrap();
}

/// Commits with NOTIFY are serialized across all databases, and one of them may be waiting for its standby.
#[tokio::test]
async fn release_is_not_blocked_by_foreign_notify() {
    let fixture = Fixture::on(Arc::new(PostgresServer::start()));
    let builder = || {
        fixture
            .builder()
            .synchronous_commit(SynchronousCommit::Local)
    };
    let one = builder().connect().await.unwrap();
    let two = builder().connect().await.unwrap();
    let (holder, waiter) = (claim_for("k", 60_000), queuing_for("k", 60_000));
    grant_of(one.try_acquire(&holder).await.unwrap());
    refusal_of(two.try_acquire(&waiter).await.unwrap());
    let server = &fixture.server;
    server.sql("CREATE DATABASE other").await;
    let mut application = server.connect("other").await;
    server.set_synchronous_standbys("missing");
    let commit = tokio::spawn(async move {
        let sql = "BEGIN; CREATE TABLE t (); NOTIFY news; COMMIT";
        sqlx::raw_sql(sql).execute(&mut application).await
    });
    until(secs(20), async || {
        let waits = "SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'SyncRep'";
        server.value::<i64>(waits).await > 0
    })
    .await;
    let released = one.release(&holder).await.unwrap();
    assert_eq!(released, Release::Released { holds: 0 });
    grant_of(two.try_acquire(&waiter).await.unwrap());
    assert!(!commit.is_finished());
}

#[tokio::test]
async fn connect_error_omits_password() {
    let error = PostgresLock::connect("postgres://u:hunter2@127.0.0.1:1/d")
        .await
        .unwrap_err();
    assert!(!format!("{error} {error:?}").contains("hunter2"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn watchdog_falls_back_to_client_connection() {
    let fixture = Fixture::shared();
    let proxy = Proxy::start(fixture.server.address()).await.unwrap();
    let client = LockClient::new(proxied(&fixture, &proxy, secs(10)).await);
    let direct = fixture.store().await;
    proxy.faults().refuse(true);
    let guard = client.lock("k").ttl(secs(6)).await.unwrap();
    until(secs(60), async || {
        assert!(guard.is_held());
        let holder = direct.inspect(&key("k")).await.unwrap().unwrap().holder;
        holder.unwrap().held_for > secs(6)
    })
    .await;
    drop(client.lock("dropped").ttl(secs(600)).await.unwrap());
    until(secs(20), async || {
        direct.inspect(&key("dropped")).await.unwrap().is_none()
    })
    .await;
}

/// A login takes several round trips, so it can exceed the timeout for one request.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn first_lock_survives_slow_watchdog_login() {
    let fixture = Fixture::shared();
    let proxy = Proxy::start(fixture.server.address()).await.unwrap();
    let client = LockClient::new(proxied(&fixture, &proxy, secs(3)).await);
    let direct = fixture.store().await;
    proxy.faults().delay_replies(ms(200));
    let guard = client.lock("k").ttl(secs(4)).wait(secs(20)).await.unwrap();
    until(secs(60), async || {
        assert!(guard.is_held());
        let holder = direct.inspect(&key("k")).await.unwrap().unwrap().holder;
        holder.unwrap().held_for > secs(10)
    })
    .await;
}
