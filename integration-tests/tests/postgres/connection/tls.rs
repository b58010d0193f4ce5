//! Encrypted connections.

use std::sync::Arc;

use integration_tests::servers::{authority::Authority, postgres::PostgresServer};
use lock_core::{DistributedLock, Error, Severity, StoreErrorKind};
use lock_postgres::PostgresLock;

use crate::support::{claim_for, grant_of, queuing_for, refusal_of, secs, until};

/// Returns the number of the store's encrypted connections, and the total.
async fn connection_counts(server: &PostgresServer) -> (i64, i64) {
    let sql = "SELECT count(*) FILTER (WHERE ssl), count(*)
               FROM pg_stat_ssl JOIN pg_stat_activity USING (pid)
               WHERE application_name = 'distlock'";
    let rows = server.sql(sql).await;
    let at = |column| sqlx::Row::get::<i64, usize>(&rows[0], column);
    (at(0), at(1))
}

async fn tls_severity(store: &PostgresLock) -> Option<Severity> {
    let mut findings = store.examine().await.unwrap().into_iter();
    findings
        .find(|it| it.subject == "tls")
        .map(|it| it.severity)
}

/// A private CA works for all connections. Another CA, another host name or no TLS is a permanent error.
#[tokio::test]
async fn sslrootcert_and_sslmode_verify_server() {
    let server = PostgresServer::start();
    let (authority, other) = (Authority::new(), Authority::new());
    let (certificate, key) = authority.sign();
    server.write("server.crt", &certificate);
    server.write("server.key", &key);
    server.write(
        "pg_hba.conf",
        b"hostssl all all 127.0.0.1/32 trust\nhost all postgres 127.0.0.1/32 trust\n",
    );
    server.sql("CREATE ROLE app LOGIN SUPERUSER").await;
    server.sql("ALTER SYSTEM SET ssl = on").await;
    server.sql("SELECT pg_reload_conf()").await;
    until(secs(20), async || {
        server.value::<String>("SHOW ssl").await == "on"
    })
    .await;

    let url = |host: &str, mode: &str, authority: &Authority| {
        let port = server.port();
        format!(
            "postgres://app@{host}:{port}/postgres?sslmode={mode}&sslrootcert={}",
            authority.certificate()
        )
    };
    let full = url("127.0.0.1", "verify-full", &authority);
    let store = Arc::new(PostgresLock::connect(&full).await.unwrap());
    let held = claim_for("k", 30_000);
    grant_of(store.try_acquire(&held).await.unwrap());
    refusal_of(store.try_acquire(&queuing_for("k", 1_000)).await.unwrap());
    let second = store.dedicated().await.unwrap();
    let _ = second.renew(&held).await.unwrap();
    until(secs(20), async || {
        connection_counts(&server).await == (3, 3)
    })
    .await;
    assert_eq!(tls_severity(&store).await, Some(Severity::Note));
    store.close().await.unwrap();
    second.close().await.unwrap();

    for (host, mode, severity) in [
        ("127.0.0.1", "require", Severity::Note),
        ("localhost", "verify-ca", Severity::Warning),
    ] {
        let store = PostgresLock::connect(&url(host, mode, &authority)).await;
        let store = store.unwrap();
        assert_eq!(tls_severity(&store).await, Some(severity), "{mode}");
        store.close().await.unwrap();
    }
    for (host, mode, authority) in [
        ("127.0.0.1", "verify-full", &other),
        ("127.0.0.1", "verify-ca", &other),
        ("127.0.0.1", "require", &other),
        ("127.0.0.1", "prefer", &other),
        ("localhost", "verify-full", &authority),
        ("localhost", "require", &authority),
        ("127.0.0.1", "disable", &authority),
    ] {
        match PostgresLock::connect(&url(host, mode, authority)).await {
            Err(Error::Store { source, .. }) => {
                let is_permanent = source.kind() == StoreErrorKind::Permanent;
                assert!(is_permanent, "{host} {mode}: {source}");
            }
            other => panic!("{host} {mode}: {other:?}"),
        }
    }
    let missing = format!(
        "{}&sslrootcert=/nowhere/ca.pem",
        url("127.0.0.1", "verify-ca", &authority)
    );
    match PostgresLock::connect(&missing).await {
        Err(Error::Store { source, .. }) => {
            assert_eq!(source.kind(), StoreErrorKind::Permanent, "{source}");
            assert!(source.to_string().contains("sslrootcert"), "{source}");
        }
        other => panic!("{other:?}"),
    }
}
