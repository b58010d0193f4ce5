//! A primary with a semisynchronous replica.

use std::{fs, num::NonZeroU32, time::Duration};

use integration_tests::{
    claims::{PATIENCE, again, claim, eventually, granted, ms, with_ttl},
    proxy::Proxy,
    servers::{mysql::MySqlServer, mysql_pair::MySqlPair},
};
use lock_core::{Claim, DistributedLock, Finding, Renewal, Severity};
use tokio::{
    net::TcpListener,
    time::{sleep, timeout},
};

use crate::support::builder;

/// Each write is committed and visible, but still waiting for the replica, when its connection is reset.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn resent_write_waits_for_replica() {
    let pair = MySqlPair::start();
    pair.on_primary("SET GLOBAL rpl_semi_sync_master_wait_point = AFTER_COMMIT");
    let observer = builder(&pair.url()).connect().await.unwrap();
    let lasting = |key| with_ttl(claim(key), 600_000);
    let (renewed, reentered) = (lasting("renewed"), lasting("reentered"));
    granted(&observer, &renewed).await;
    granted(&observer, &reentered).await;
    // Create a row in advance, because updates and inserts use different statements.
    observer
        .set_limit(&lasting("known").key, NonZeroU32::new(1))
        .await
        .unwrap();
    pair.cut_off_replica();

    let check = async |claim: Claim| {
        let proxy = Proxy::start(pair.address()).await.unwrap();
        let url = format!("mysql://admin@{}/test", proxy.address());
        let store = builder(&url).connect().await.unwrap();
        let key = claim.key.as_str();
        let read = format!("SELECT version FROM distlock_lock WHERE name = '{key}'");
        let version = async || pair.primary.sql(&read).await;
        let call = async {
            if claim.hold == renewed.hold {
                format!("{:?}", store.renew(&claim).await)
            } else {
                format!("{:?}", store.try_acquire(&claim).await)
            }
        };
        let before = version().await;
        let disturb = async {
            eventually("the original write is visible", async || {
                version().await != before
            })
            .await;
            let first = version().await;
            proxy.reset_all();
            eventually("the resent write is visible", async || {
                version().await != first
            })
            .await;
        };
        tokio::select! {
            biased;
            () = disturb => {}
            reply = call => panic!("{key}: {reply}, although the write was not replicated"),
        }
    };
    tokio::join!(
        check(lasting("new")),
        check(lasting("known")),
        check(renewed.clone()),
        check(again(&reentered)),
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn slow_commit_on_idle_connection_is_not_resent() {
    let pair = MySqlPair::start();
    let store = builder(&pair.url()).connect().await.unwrap();
    let held = with_ttl(claim("k"), 600_000);
    granted(&store, &held).await;
    pair.cut_off_replica();
    // After five idle seconds, the store checks a connection with a timeout of one second.
    sleep(ms(5100)).await;
    let mut release = store.release(&held);
    let early = timeout(Duration::from_secs(2), &mut release).await;
    assert!(early.is_err(), "{early:?}");
    pair.on_replica("START REPLICA IO_THREAD");
    let released = timeout(PATIENCE, release).await.unwrap().unwrap();
    assert_eq!(released, lock_core::Release::Released { holds: 0 });
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn examine_reports_replication_mode() {
    let pair = MySqlPair::start();
    builder(&pair.url()).connect().await.unwrap();
    let finding = async |url: &str| -> Finding {
        let store = builder(url).connect().await.unwrap();
        let findings = store.examine().await.unwrap();
        let finding = findings.into_iter().find(|it| it.subject == "replication");
        let finding = finding.unwrap();
        let is_logged = store.capabilities().warnings.contains(&finding.to_string());
        assert_eq!(
            is_logged,
            finding.severity == Severity::Warning,
            "{finding}"
        );
        finding
    };
    let check = async |url: &str, severity, text| {
        let finding = finding(url).await;
        assert!(
            finding.severity == severity && finding.to_string().contains(text),
            "{finding:?}"
        );
    };
    pair.on_primary("CREATE USER app; GRANT SELECT, INSERT, UPDATE, DELETE ON test.* TO app");
    let as_app = pair.url().replace("admin", "app");
    check(&as_app, Severity::Note, "semisynchronous").await;

    pair.on_replica("SET GLOBAL read_only = OFF");
    eventually("the replica has the tables", async || {
        pair.replica.sql("SHOW TABLES").await.len() == 2
    })
    .await;
    check(&pair.replica.url(), Severity::Warning, "is a replica").await;

    pair.on_primary("SET GLOBAL rpl_semi_sync_master_enabled = OFF");
    check(&pair.url(), Severity::Warning, "asynchronous").await;
    if MySqlServer::is_mariadb() {
        check(&as_app, Severity::Warning, "asynchronous").await;
    } else {
        check(&as_app, Severity::Note, "GRANT PROCESS").await;
    }

    pair.cut_off_replica();
    pair.on_primary(
        "SET GLOBAL rpl_semi_sync_master_timeout = 1, rpl_semi_sync_master_enabled = ON; DROP USER app",
    );
    check(&pair.url(), Severity::Warning, "fallen back").await;
}

/// Fault injection relies on this: a kill can interrupt a write to the binary log.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pair_recovers_from_partial_binlog_event() {
    let mut pair = MySqlPair::start();
    pair.cut_off_replica();
    pair.on_primary(
        "SET GLOBAL rpl_semi_sync_master_enabled = OFF; CREATE TABLE t (n INT PRIMARY KEY)",
    );
    let name = pair.primary.sql("SELECT @@log_bin_basename").await;
    let path = format!("{}.000001", name[0]);
    pair.primary.kill();
    // Append the first 30 bytes of the first event, which follows the four-byte magic number.
    let log = fs::read(&path).unwrap();
    fs::write(&path, [&log[..], &log[4..34]].concat()).unwrap();
    pair.on_replica("START REPLICA IO_THREAD");

    pair.restart_primary();
    pair.on_primary("INSERT INTO t VALUES (1)");
    pair.promote();
    assert_eq!(pair.primary.number("SELECT COUNT(*) FROM t").await, 1);
}

/// A replica reconnects immediately, so it can reach a dying primary that neither sends a handshake nor resets the
/// connection. The restarted primary commits nothing until that replica is back.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lock_survives_restart_with_half_open_replica_connection() {
    let mut pair = MySqlPair::start();
    let store = builder(&pair.url()).connect().await.unwrap();
    let held = with_ttl(claim("k"), 600_000);
    granted(&store, &held).await;

    pair.primary.kill();
    let listener = TcpListener::bind(pair.primary.address()).await.unwrap();
    let _silent = listener.accept().await.unwrap();
    drop(listener);
    pair.restart_primary();

    let renewal = store.renew(&held).await.unwrap();
    assert!(matches!(renewal, Renewal::Renewed { .. }), "{renewal:?}");
}
