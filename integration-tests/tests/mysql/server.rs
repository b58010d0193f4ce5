//! Server settings that break other MySQL locks.

use std::sync::Arc;

use futures_util::future::join_all;
use integration_tests::{
    claims::{PATIENCE, busy, claim, granted, queuing, with_ttl},
    clock::ShiftedClock,
    proxy::Proxy,
    servers::mysql::MySqlServer,
};
use lock_core::{DistributedLock, Page, Release, Renewal, Severity, StoreErrorKind::Transient};
use tokio::time::timeout;

use crate::support::{Fixture, assert_connect_fails, builder};

#[tokio::test]
async fn works_with_unusual_sql_modes_and_session_defaults() {
    let modes: &[_] = if MySqlServer::is_mariadb() {
        &[
            "ANSI,TRADITIONAL,NO_BACKSLASH_ESCAPES,ONLY_FULL_GROUP_BY,SIMULTANEOUS_ASSIGNMENT",
            "ORACLE",
            "EMPTY_STRING_IS_NULL",
        ]
    } else {
        &["ANSI,TRADITIONAL,NO_BACKSLASH_ESCAPES"]
    };
    let server = MySqlServer::with(&[
        "--autocommit=0",
        "--transaction-isolation=SERIALIZABLE",
        "--character-set-server=latin1",
        "--group-concat-max-len=4",
        "--innodb-flush-log-at-trx-commit=2",
    ]);
    for mode in modes {
        let reset = "DROP TABLE IF EXISTS distlock_lock, distlock_waiter";
        server
            .sql(&format!("{reset}; SET GLOBAL sql_mode = '{mode}'"))
            .await;
        use_locks(&server).await;
    }
}

#[tokio::test]
async fn list_ignores_global_limits_on_results() {
    let server = MySqlServer::start();
    let mut admin = server.admin().await;
    let store = builder(&server.url()).connect().await.unwrap();
    // The keys differ only after `max_sort_length`.
    let keys = Vec::from_iter((0..6).map(|number| format!("{number:0200}")));
    for key in &keys {
        granted(&store, &with_ttl(claim(key), 600_000)).await;
    }
    for setting in [
        "max_sort_length = 64",
        "max_join_size = 1",
        "sql_select_limit = 2",
        "sql_select_limit = 0",
        "sql_auto_is_null = 1, GLOBAL completion_type = 2, GLOBAL div_precision_increment = 0",
    ] {
        let set = sqlx::raw_sql(sqlx::AssertSqlSafe(format!("SET GLOBAL {setting}")));
        set.execute(&mut admin).await.unwrap();
        let other = builder(&server.url()).connect().await.expect(setting);
        let listed = other.list("", Page::default()).await.expect(setting).locks;
        let listed = Vec::from_iter(listed.iter().map(|lock| lock.key.as_str()));
        assert_eq!(listed, keys, "{setting}");
    }
}

async fn use_locks(server: &MySqlServer) {
    let connect = async || builder(&server.url()).connect().await.unwrap();
    let (store, other) = (connect().await, connect().await);
    let (first, second) = (claim("ключ"), queuing("ключ"));
    let mut last = None;
    // In the second round, the row already exists.
    for _ in 0..2 {
        assert!(Some(granted(&store, &first).await.token) > last);
        assert_eq!(busy(&other, &second).await.position, Some(1));
        store.release(&first).await.unwrap();
        last = Some(granted(&other, &second).await.token);
        assert_eq!(
            other.release(&second).await.unwrap(),
            Release::Released { holds: 0 }
        );
    }
    let batch = ["a", "b", "c"].map(claim);
    join_all(batch[1..].iter().map(|claim| granted(&store, claim))).await;
    let releases = join_all(batch.iter().map(|claim| store.release(claim))).await;
    let releases: Vec<_> = releases.into_iter().map(Result::unwrap).collect();
    let done = Release::Released { holds: 0 };
    assert_eq!(releases, [Release::NotHeld, done, done]);
    granted(&store, &first).await;
    store.close().await.unwrap();
    busy(&other, &claim("ключ")).await;

    let findings = other.examine().await.unwrap();
    let warnings = findings
        .iter()
        .filter(|it| it.severity >= Severity::Warning);
    assert_eq!(
        warnings.map(|it| it.subject).collect::<Vec<_>>(),
        ["persistence"]
    );
}

/// Freezes each session's clock at one of the two occurrences of 02:30 when Central European Summer Time ends.
#[tokio::test]
async fn dst_transition_does_not_affect_leases_or_tokens() {
    const SUMMER: u64 = 1_792_888_200;
    let zone = vec![("TZ", "CET-1CEST,M3.5.0,M10.5.0/3".into())];
    let server = MySqlServer::with_environment(&[], zone);
    // `init_connect` does not apply to administrators.
    server
        .sql("CREATE USER app; GRANT ALL ON test.* TO app")
        .await;
    for time in [SUMMER, SUMMER + 3600] {
        let set = format!("SET timestamp = {time}");
        assert_eq!(
            server
                .sql(&format!("{set}, time_zone = SYSTEM; SELECT TIME(NOW())"))
                .await,
            ["02:30:00"]
        );
        server
            .sql(&format!("SET GLOBAL init_connect = '{set}'"))
            .await;
        let store = builder(&server.url().replace("admin", "app"))
            .connect()
            .await
            .unwrap();
        let token = granted(&store, &claim("k")).await.token;
        assert_eq!(token.as_u64(), time * 1_000_000);
        busy(&store, &claim("k")).await;
    }
}

#[tokio::test]
async fn read_only_blocks_writes_even_for_admin() {
    let server = MySqlServer::start();
    let store = Arc::new(builder(&server.url()).connect().await.unwrap());
    let held = claim("held");
    granted(&*store, &held).await;
    let mut changed = Box::pin(store.server_changed());
    assert!(futures_util::poll!(&mut changed).is_pending());
    let rows = async || server.sql("SELECT version FROM distlock_lock").await;
    let before = rows().await;

    // Connect each handle while the server still accepts writes.
    let mut handles = Vec::new();
    for _ in 0..3 {
        handles.push(store.dedicated().await.unwrap());
        handles.last().unwrap().inspect(&held.key).await.unwrap();
    }
    server.sql("SET GLOBAL read_only = ON").await;
    for error in [
        handles[0].try_acquire(&claim("free")).await.unwrap_err(),
        handles[1].renew(&held).await.unwrap_err(),
        handles[2].release(&held).await.unwrap_err(),
    ] {
        assert!(
            error.is_transient() && error.to_string().contains("read-only"),
            "{error}"
        );
    }
    assert_connect_fails(builder(&server.url()), Transient, "primary").await;
    assert_eq!(rows().await, before);

    server.sql("SET GLOBAL read_only = OFF").await;
    assert!(matches!(
        handles[1].renew(&held).await,
        Ok(Renewal::Renewed { .. })
    ));
    timeout(PATIENCE, changed).await.unwrap();
}

/// Aurora's readers have `innodb_read_only`, but not `read_only`.
#[tokio::test]
async fn connect_rejects_transaction_and_innodb_read_only() {
    let mut server = MySqlServer::start();
    let flag = if MySqlServer::is_mariadb() {
        "tx_read_only"
    } else {
        "transaction_read_only"
    };
    builder(&server.url()).connect().await.unwrap();
    server.sql(&format!("SET GLOBAL {flag} = ON")).await;
    assert_connect_fails(builder(&server.url()), Transient, "primary").await;
    server.restart_read_only();
    assert_connect_fails(builder(&server.url()), Transient, "primary").await;
}

/// `server_changed` would make the watchdog renew immediately, bypassing its backoff.
#[tokio::test]
async fn rejected_write_reconnects_without_signaling_server_changed() {
    let fixture = Fixture::shared();
    let proxy = Proxy::start(fixture.server.address()).await.unwrap();
    let url = format!("mysql://admin@{}/test", proxy.address());
    let store = fixture.builder_at(&url).connect().await.unwrap();
    let held = with_ttl(claim("k"), 600_000);
    granted(&store, &held).await;
    let mut changed = Box::pin(store.server_changed());
    assert!(futures_util::poll!(&mut changed).is_pending());
    // Error numbers of read-only servers, offline mode, group replication, MySQL Router and ProxySQL.
    for number in [1036, 1290, 1836, 1874, 3032, 3100, 2003, 9001] {
        let refuse = format!(
            "DROP TRIGGER IF EXISTS PREFIX_refuse; CREATE TRIGGER PREFIX_refuse BEFORE UPDATE ON PREFIX_lock \
             FOR EACH ROW SIGNAL SQLSTATE 'HY000' SET MYSQL_ERRNO = {number}"
        );
        fixture.sql(&refuse).await;
        let before = proxy.opened();
        for _ in 0..3 {
            let error = store.renew(&held).await.unwrap_err();
            assert!(error.is_transient(), "{number}: {error}");
        }
        assert!((2..=3).contains(&(proxy.opened() - before)), "{number}");
        assert!(futures_util::poll!(&mut changed).is_pending(), "{number}");
    }
    fixture.sql("DROP TRIGGER PREFIX_refuse").await;
    let _ = store.renew(&held).await.unwrap();
    timeout(PATIENCE, changed).await.unwrap();
}

#[tokio::test]
async fn backward_clock_step_does_not_revive_dead_waiter() {
    let clock = ShiftedClock::new();
    let server = MySqlServer::on(&clock);
    let connect = async || builder(&server.url()).connect().await.unwrap();
    let (store, dying) = (connect().await, connect().await);
    let held = claim("k");
    granted(&store, &held).await;
    busy(&dying, &queuing("k")).await;
    dying.close().await.unwrap();
    store.release(&held).await.unwrap();
    clock.advance(-600_000);
    assert_eq!(store.inspect(&held.key).await.unwrap(), None);
    granted(&store, &claim("k")).await;
}
