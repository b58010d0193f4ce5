//! Disconnects, restarts and TLS.

use std::fs;

use futures_util::poll;
use integration_tests::{
    claims::{PATIENCE, busy, claim, eventually, granted},
    proxy::Proxy,
    servers::{authority::Authority, mysql::MySqlServer},
};
use lock_core::{DistributedLock, Release, Severity, StoreErrorKind::Permanent};
use lock_mysql::MySqlLock;
use sqlx::{MySqlPool, mysql::MySqlConnectOptions};
use tokio::time::timeout;

use crate::support::{Fixture, assert_connect_fails, builder};

#[tokio::test]
async fn reconnects_after_wait_timeout() {
    let server = MySqlServer::start();
    // Connect first, because a session copies the global value when it starts.
    let mut admin = server.admin().await;
    server.sql("SET GLOBAL wait_timeout = 2").await;
    let store = builder(&server.url()).connect().await.unwrap();
    let held = claim("k");
    granted(&store, &held).await;
    eventually("the server closes the connection", async || {
        let count = "SELECT COUNT(*) FROM information_schema.PROCESSLIST WHERE DB = 'test'";
        let count: i64 = sqlx::query_scalar(count)
            .fetch_one(&mut admin)
            .await
            .unwrap();
        count == 1
    })
    .await;
    assert_eq!(
        store.release(&held).await.unwrap(),
        Release::Released { holds: 0 }
    );
}

#[tokio::test]
async fn reconnects_if_connection_breaks_during_request() {
    let fixture = Fixture::shared();
    let proxy = Proxy::start(fixture.server.address()).await.unwrap();
    let url = format!("mysql://admin@{}/test", proxy.address());
    let store = fixture.builder_at(&url).connect().await.unwrap();
    proxy.faults().lose_reply(1);
    assert_eq!(granted(&store, &claim("k")).await.holds, 1);
    assert_eq!(proxy.opened(), 2);
}

#[tokio::test]
async fn server_changed_reports_closed_idle_connection_of_dedicated_handle() {
    let mut server = MySqlServer::start();
    let store = builder(&server.url()).connect().await.unwrap();
    let dedicated = store.dedicated().await.unwrap();
    let held = claim("k");
    granted(&store, &held).await;
    for crashes in [false, true] {
        let _ = dedicated.renew(&held).await.unwrap();
        let mut waits = [(); 3].map(|()| store.server_changed());
        for changed in &mut waits {
            assert!(poll!(changed).is_pending());
        }
        let [dropped, first, second] = waits;
        drop(dropped);
        if crashes {
            server.kill();
        } else {
            server.end_sessions().await;
        }
        timeout(PATIENCE, first).await.unwrap();
        assert!(poll!(second).is_ready());
    }
}

#[tokio::test]
async fn server_changed_reports_resent_request_but_not_own_close() {
    let fixture = Fixture::shared();
    let proxy = Proxy::start(fixture.server.address()).await.unwrap();
    let url = format!("mysql://admin@{}/test", proxy.address());
    let store = fixture.builder_at(&url).connect().await.unwrap();
    let mut changed = store.server_changed();
    assert!(poll!(&mut changed).is_pending());

    let (refused, closed) = (store.dedicated().await, store.dedicated().await);
    let (refused, closed) = (refused.unwrap(), closed.unwrap());
    let held = claim("k");
    granted(&*closed, &held).await;
    closed.close().await.unwrap();
    proxy.faults().refuse(true);
    refused.renew(&held).await.unwrap_err();
    proxy.faults().refuse(false);
    let _ = store.renew(&held).await.unwrap();
    assert!(poll!(&mut changed).is_pending());

    proxy.faults().lose_reply(1);
    granted(&store, &held).await;
    assert!(poll!(changed).is_ready());
}

#[tokio::test]
async fn locks_survive_crash_and_caching_sha2_error_is_explained() {
    let mut server = MySqlServer::start();
    server
        .sql("CREATE USER app IDENTIFIED BY 'hunter2'; GRANT ALL ON test.* TO app")
        .await;
    let url = server.url().replace("admin", "app:hunter2");
    let store = builder(&url).connect().await.unwrap();
    let token = granted(&store, &claim("k")).await.token;
    server.launch();
    let plain = builder(&format!("{url}?ssl-mode=disabled"));
    if MySqlServer::is_mariadb() {
        plain.connect().await.unwrap();
    } else {
        assert_connect_fails(plain, Permanent, "`tls` feature").await;
        let local = format!("{url}?ssl-mode=disabled&socket={}", server.socket());
        assert_connect_fails(builder(&local), Permanent, "caching_sha2_password").await;
    }
    assert_eq!(busy(&store, &claim("k")).await.holder.unwrap().token, token);
}

#[tokio::test]
async fn tls_verifies_the_server() {
    let (authority, other_ca) = (Authority::new(), Authority::new());
    let directory = tempfile::tempdir().unwrap();
    let (certificate, key) = authority.sign();
    let options = [("cert", certificate), ("key", key)].map(|(name, contents)| {
        let path = directory.path().join(name);
        fs::write(&path, contents).unwrap();
        format!("--ssl-{name}={}", path.display())
    });
    let server = MySqlServer::with(&[&options[0], &options[1], "--require-secure-transport=ON"]);
    let at = |query: String| builder(&format!("{}?{query}", server.url()));

    let ca_param = format!("ssl-ca={}", authority.certificate());
    let verified = at(format!("{ca_param}&ssl-mode=verify_identity"));
    let verified = verified.connect().await.unwrap();
    granted(&verified, &claim("k")).await;
    let any_name = at(format!("{ca_param}&ssl-mode=verify_ca"));
    let any_name = any_name.connect().await.unwrap();
    // A CA without a mode verifies the name too.
    let ca_only = at(ca_param).connect().await.unwrap();
    busy(&ca_only, &claim("k")).await;
    for (store, severity) in [
        (verified, Severity::Note),
        (ca_only, Severity::Note),
        (any_name, Severity::Warning),
    ] {
        let findings = store.examine().await.unwrap();
        let tls = findings.iter().find(|it| it.subject == "tls").unwrap();
        assert!(
            tls.severity == severity && tls.to_string().contains("system roots"),
            "{tls:?}"
        );
    }
    assert_connect_fails(
        at("ssl-ca=/missing/ca.pem".into()),
        Permanent,
        "/missing/ca.pem",
    )
    .await;
    let identity = format!("ssl-cert={}&ssl-key=hunter2", authority.certificate());
    let message = assert_connect_fails(at(identity), Permanent, "ssl-key").await;
    assert!(!message.contains("hunter2"), "{message}");
    let wrong_ca = at(format!("ssl-ca={}", other_ca.certificate()));
    assert_connect_fails(wrong_ca, Permanent, "cannot be trusted").await;
    assert_connect_fails(at("ssl-mode=disabled".into()), Permanent, "").await;

    for (ca, is_trusted) in [(authority, true), (other_ca, false)] {
        let mut config = distlock::LockConfig::new(server.url());
        let mut tls = distlock::TlsConfig::default();
        tls.ca = Some(ca.certificate().into());
        config.tls = Some(tls);
        assert_eq!(config.connect().await.is_ok(), is_trusted);
    }
}

#[tokio::test]
async fn builder_for_picks_up_rotated_pool_password() {
    let server = MySqlServer::start();
    let create = "CREATE USER app IDENTIFIED BY 'first'; GRANT ALL ON test.* TO app";
    server.sql(create).await;
    let options: MySqlConnectOptions = server.url().parse().unwrap();
    let login = |password| options.clone().username("app").password(password);
    let pool = MySqlPool::connect_lazy_with(login("first"));
    let store = MySqlLock::builder_for(&pool).connect().await.unwrap();

    server.sql("ALTER USER app IDENTIFIED BY 'second'").await;
    server.end_sessions().await;
    let error = store.try_acquire(&claim("k")).await.unwrap_err();
    assert!(error.is_transient(), "{error}");
    pool.set_connect_options(login("second"));
    granted(&store, &claim("k")).await;
}
