//! Passwords never appear in errors, `Debug` output or logs.

use std::{fs, time::Duration};

use distlock::{Error, LockConfig};

use crate::{ConfigDir, error_of, load, variables};

/// This includes the logs of other crates, at every level.
#[cfg(all(
    feature = "redis",
    feature = "postgres",
    feature = "etcd",
    feature = "sqlite"
))]
#[tokio::test]
async fn connect_does_not_log_passwords() {
    let directory = ConfigDir::new();
    let log = directory.write("log", "");
    tracing_subscriber::fmt()
        .with_max_level(tracing_subscriber::filter::LevelFilter::TRACE)
        .with_writer(fs::File::create(&log).unwrap())
        .init();
    // A server that closes every connection.
    let server = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = server.local_addr().unwrap();
    tokio::spawn(async move { while server.accept().await.is_ok() {} });
    for url in [
        format!("redis://me:hunter2@{address}/0?sslpassword=hunter2"),
        format!("postgres://me:hunter2@{address}/d?sslpassword=hunter2&pasword=hunter2"),
        format!("postgres://{address}/d?user=me&password=hunter2"),
        format!("etcd://me:hunter2@{address}"),
    ] {
        let mut config = LockConfig::new(url.as_str());
        if url.starts_with("postgres:") {
            let mut section = distlock::PostgresConfig::default();
            section.listen_url = Some(format!("{url}&sslpassword=hunter2").as_str().into());
            config.postgres = Some(section);
        }
        let connected = tokio::time::timeout(Duration::from_secs(2), config.connect()).await;
        assert!(
            !format!("{connected:?}").contains("hunter2"),
            "{connected:?}"
        );
    }
    let log = fs::read_to_string(log).unwrap();
    assert!(log.contains("sslpassword"), "nothing was logged: {log}");
    let secret = log.lines().find(|line| line.contains("hunter2"));
    assert_eq!(secret, None);
}

#[tokio::test]
async fn debug_and_errors_omit_passwords() {
    let url = "redis://me:hunter2@127.0.0.1:1/0";
    let loader = variables(&[("DISTLOCK_URL", url)]);
    assert!(!format!("{loader:?}").contains("hunter2"));
    let config = LockConfig::new(url);
    assert!(!format!("{config:?}").contains("hunter2"), "{config:?}");
    assert_eq!(config.url.expose(), url);
    for text in [
        "url = 'redis://me:hunter2@h\nttl = 1",
        "url = \"redis://me:hunter2@h\"\nttl = '0s'",
        "url = ['redis://me:hunter2@h']",
        "url = 'redis://me:hunter2@h'\nurl = 'redis://me:hunter2@h'",
        "url = 'redis://me:hunter2@h'\nprefix = '{'",
        "url = 'postgres://me:hunter2@h/d'\n[postgres]\nlisten = false\nlisten_url = 'postgres://me:hunter2@h/d'\nx = 1",
    ] {
        let message = error_of(load("locks.toml", text));
        assert!(!message.contains("hunter2"), "{message}");
    }
    for (name, text) in [
        ("l.yaml", "url = 'redis://me:hunter2@h'"),
        ("l.yaml", "url: 'redis://me:hunter2@h\nttl: 1s"),
        (
            "l.yaml",
            "url: redis://me:hunter2@h\nurl: redis://me:hunter2@h",
        ),
        ("l.yaml", "url: redis://me:hunter2@h\n  ttl: 1s"),
        ("l.yaml", "redis: redis://me:hunter2@h"),
        ("l.json", r#""redis://me:hunter2@h""#),
        ("l.json", r#"{"url": {"url": "redis://me:hunter2@h"}}"#),
    ] {
        let message = error_of(load(name, text));
        assert!(!message.contains("hunter2"), "{message}");
    }
    for wrong in [
        "redis://me:hunter2@h:x",
        "hunter2",
        "mongodb://hunter2",
        "etcd://me:hunter2@",
    ] {
        let error = LockConfig::new(wrong).connect().await.unwrap_err();
        assert!(matches!(error, Error::InvalidConfig { .. }), "{error}");
        assert!(!format!("{error} {error:?}").contains("hunter2"), "{error}");
    }
}
