//! Opening the store and the client that settings describe.

use std::time::Duration;

use distlock::{Error, LockConfig};

use crate::{ConfigDir, error_of, load};

#[cfg(all(
    feature = "redis",
    feature = "postgres",
    feature = "etcd",
    feature = "sqlite"
))]
#[test]
fn invalid_url_error_has_source_and_hint() {
    for (url, part) in [
        ("\"redis://h\"", "quotes"),
        ("${REDIS_URL}", "variable"),
        ("h:6379", "`redis:`"),
        ("sqlite://locks.db", "three slashes"),
        ("redis://h # prod", "comment"),
        ("postgres://h/d # prod", "comment"),
        ("redis://me:hun/ter2@h", "`%2F`"),
        ("postgres://me:12#hunter2@h/d", "`%23`"),
        ("etcd://h/path", "etcd"),
        ("memory:x", "just `memory:`"),
    ] {
        let refused = LockConfig::loader().variables("D", [("D_URL", url)]).load();
        let message = error_of(refused);
        assert!(
            message.contains("`url`") && message.contains("D_URL"),
            "{url}: {message}"
        );
        assert!(
            message.contains(part) && !message.contains("ter2"),
            "{url}: {message}"
        );
    }
    let listen = "url = 'postgres://h/d'\n[postgres]\nlisten_url = 'redis://h'";
    assert!(error_of(load("l.toml", listen)).contains("`postgres.listen_url`"));
}

#[tokio::test]
async fn connect_applies_client_options() {
    let config = load(
        "locks.toml",
        "url = 'memory:'\nttl = '20s'\nwait = 'none'\nlabel = 'shop'\nrenewal = '5s'\nmax_hold = '1m'",
    );
    let locks = config.unwrap().connect().await.unwrap();
    let guard = locks.acquire("k").await.unwrap();
    assert_eq!(guard.ttl(), Duration::from_secs(20));
    let busy = locks.acquire("k").await.unwrap_err();
    assert!(matches!(busy, Error::Busy { .. }), "{busy}");
    assert!(busy.to_string().contains("shop"), "{busy}");
    guard.release().await.unwrap();
}

#[test]
fn section_of_disabled_store_names_feature() {
    for (store, is_enabled) in [
        ("redis", cfg!(feature = "redis")),
        ("postgres", cfg!(feature = "postgres")),
        ("etcd", cfg!(feature = "etcd")),
        ("sqlite", cfg!(feature = "sqlite")),
    ] {
        let section = load("locks.toml", &format!("url = 'memory:'\n[{store}]"));
        let message = error_of(section);
        let part = if is_enabled {
            "another store".to_owned()
        } else {
            format!("feature `{store}`")
        };
        assert!(message.contains(&part), "{message}");
    }
}

#[cfg(feature = "sqlite")]
#[tokio::test]
async fn store_section_must_match_url() {
    let directory = ConfigDir::new();
    let url = format!("sqlite://{}", directory.0.path().join("locks.db").display());
    let mut config = LockConfig::new(url.as_str());
    config.sqlite = Some(Default::default());
    let locks = config.connect().await.unwrap();
    assert_eq!(locks.capabilities().store, "sqlite");
    locks
        .try_acquire("k")
        .await
        .unwrap()
        .release()
        .await
        .unwrap();
    config.url = distlock::StoreUrl::new(format!("{url}?busy_timeout_ms=1"));
    let message = config.check().unwrap_err().to_string();
    assert!(
        message.contains("`sqlite`") && message.contains("parameters"),
        "{message}"
    );
    config.url = "memory:".into();
    let message = config.check().unwrap_err().to_string();
    assert!(
        message.contains("`sqlite`") && message.contains("another store"),
        "{message}"
    );
}

/// At both bounds of each range, connecting may fail only because there is no server.
#[cfg(all(
    feature = "redis",
    feature = "postgres",
    feature = "etcd",
    feature = "mysql",
    feature = "sqlite",
    feature = "zookeeper",
    feature = "tls"
))]
#[tokio::test]
async fn connect_accepts_bounds_of_every_range() {
    let directory = ConfigDir::new();
    let file = format!("sqlite://{}", directory.0.path().join("locks.db").display());
    let sections = [
        (
            "redis://127.0.0.1:1",
            "operation_timeout = '1ms'\nclaim_window = '1ms'\ntoken_retention = '1s'",
        ),
        (
            "redis://127.0.0.1:1",
            "claim_window = '366 days'\ntoken_retention = '366 days'",
        ),
        (
            "postgres://u@127.0.0.1:1/d",
            "request_timeout = '100ms'\nbatch_limit = 1\nsweep_interval = '1ms'\nkeep_idle = '0s'\npoll_interval = '10ms'",
        ),
        (
            "postgres://u@127.0.0.1:1/d",
            "batch_limit = 1000\nsweep_interval = 'never'\npoll_interval = '1s'\nlisten = false\nschema_mode = 'check'\npooler = 'transaction'\nsynchronous_commit = 'remote_apply'",
        ),
        (
            "etcd://127.0.0.1:1",
            "operation_timeout = '1ms'\nlease_pool = 0",
        ),
        (
            "mysql://u@127.0.0.1:1/d",
            "operation_timeout = '100ms'\npoll_interval = '2ms'\nsweep_interval = '1ms'\nkeep_idle = '1m'",
        ),
        (
            "mariadb://u@127.0.0.1:1",
            "schema = 'd'\nschema_mode = 'check'\npoll_interval = '1s'\nsweep_interval = 'never'",
        ),
        ("zk://127.0.0.1:1", "operation_timeout = '1ms'"),
        (
            file.as_str(),
            "busy_timeout = '0s'\npoll_interval = '1ms'\nclaim_window = '100ms'\nforget_after = '0s'",
        ),
        (
            file.as_str(),
            "busy_timeout = '1m'\npoll_interval = '1s'\nclaim_window = '10s'\nforget_after = '3660 days'",
        ),
    ];
    for (url, section) in sections {
        let store = distlock::store_of(url).unwrap();
        let config = load(
            "locks.toml",
            &format!("url = '{url}'\n[{store}]\n{section}"),
        )
        .unwrap();
        match config.connect().await {
            Ok(locks) => assert_eq!(locks.capabilities().store, "sqlite"),
            Err(error) => assert!(matches!(error, Error::Store { .. }), "{url}: {error}"),
        }
    }
    // The longest valid prefix, and invalid ones.
    for (url, good, bad) in [
        (
            "redis://127.0.0.1:1",
            "x".repeat(100),
            vec!["{x}".to_owned(), String::new(), "x".repeat(101)],
        ),
        (
            "etcd://127.0.0.1:1",
            "x".repeat(100),
            vec!["a:b".to_owned(), String::new(), "x".repeat(101)],
        ),
        (
            "zk://127.0.0.1:1",
            "x".repeat(100),
            vec!["a/b".to_owned(), String::new(), "x".repeat(101)],
        ),
        (
            "postgres://u@127.0.0.1:1/d",
            "x".repeat(40),
            vec!["A".to_owned(), "1a".to_owned(), "x".repeat(41)],
        ),
    ] {
        let mut config = LockConfig::new(url);
        config.prefix = Some(good);
        let error = config.connect().await.unwrap_err();
        assert!(matches!(error, Error::Store { .. }), "{url}: {error}");
        for bad in bad {
            config.prefix = Some(bad);
            let message = config.check().unwrap_err().to_string();
            assert!(message.contains("`prefix`"), "{message}");
        }
    }
    for bad in ["", "1a", "a\"b", &"x".repeat(64)] {
        let text = format!("url = 'postgres://h/d'\n[postgres]\nschema = '{bad}'");
        assert!(error_of(load("locks.toml", &text)).contains("`postgres.schema`"));
    }
    let message = load("locks.toml", "url = 'sqlite:x'\nprefix = 'a'");
    assert!(message.unwrap_err().to_string().contains("`prefix`"));
}

#[cfg(all(
    feature = "redis",
    feature = "postgres",
    feature = "etcd",
    feature = "zookeeper",
    feature = "tls"
))]
#[tokio::test]
async fn tls_section_needs_tls_url_and_complete_files() {
    let directory = ConfigDir::new();
    let tls = |url: &str, rest: &str| load("locks.toml", &format!("url = '{url}'\n[tls]\n{rest}"));
    for url in ["redis://h", "etcd://h", "zk://h", "memory:", "sqlite:x"] {
        assert!(error_of(tls(url, "ca = 'x'")).contains("`tls`"));
    }
    assert!(error_of(tls("rediss://h", "key = 'x'")).contains("`tls.certificate`"));
    assert!(error_of(tls("rediss://h", "certificate = 'x'")).contains("`tls.key`"));
    let missing = directory.0.path().join("ca.pem");
    for url in [
        "rediss://127.0.0.1:1",
        "etcds://127.0.0.1:1",
        "zks://127.0.0.1:1",
    ] {
        let config = tls(url, &format!("ca = '{}'", missing.display())).unwrap();
        let error = config.connect().await.unwrap_err();
        assert!(matches!(error, Error::InvalidConfig { .. }), "{error}");
        assert!(error.to_string().contains("`tls.ca`"), "{error}");
    }
}

#[cfg(feature = "redis")]
#[test]
fn load_store_shows_settings_from_redis_url() {
    let url = "redis-cluster://h?acks=1&max_ttl=600";
    let loader = distlock::LockConfig::loader().variables("APP", [("APP_URL", url)]);
    let in_force = loader.load_store().unwrap().in_force;
    let value = |key| &in_force.iter().find(|it| it.key == key).unwrap().value;
    assert_eq!([value("redis.acks"), value("redis.max_ttl")], ["1", "10m"]);
}

#[cfg(feature = "redis")]
#[test]
fn redis_setting_overrides_url_unless_it_has_default_value() {
    let url = ("DISTLOCK_URL", "redlock://a,b,c?acks=1&max_ttl=600");
    for (variable, expected) in [
        (("DISTLOCK_REDIS__ACKS", "0"), ["1", "10m"]),
        (("DISTLOCK_REDIS__ACKS", "2"), ["2", "10m"]),
        (("DISTLOCK_REDIS__MAX_TTL", "1m"), ["1", "10m"]),
        (("DISTLOCK_REDIS__MAX_TTL", "2m"), ["1", "2m"]),
        (("DISTLOCK_REDIS__CLAIM_WINDOW", "1s"), ["1", "10m"]),
    ] {
        let in_force = crate::variables(&[url, variable])
            .load_store()
            .unwrap()
            .in_force;
        let value = |key| &in_force.iter().find(|it| it.key == key).unwrap().value;
        assert_eq!([value("redis.acks"), value("redis.max_ttl")], expected);
    }
    let ttl = ("DISTLOCK_TTL", "5m");
    crate::variables(&[url, ttl]).load().unwrap();
    let refused = crate::variables(&[url, ttl, ("DISTLOCK_REDIS__MAX_TTL", "2m")]).load();
    assert!(error_of(refused).contains("at most `redis.max_ttl`, 120s"));
}

#[tokio::test]
async fn load_accepts_unknown_scheme_for_custom_store() {
    let text = "url = 'nats://me:hunter2@h'\nprefix = 'shop'\nttl = '7s'";
    let config = crate::load("locks.toml", text).unwrap();
    assert!(!format!("{config:?}").contains("hunter2"));
    let locks = config
        .client(distlock::open("memory:").await.unwrap())
        .unwrap();
    assert_eq!(locks.acquire("k").await.unwrap().ttl().as_secs(), 7);

    let refused = config.connect().await.unwrap_err().to_string();
    assert!(
        refused.contains("`url`") && refused.contains("`memory:`"),
        "{refused}"
    );
    for (setting, key) in [("ttl = '0s'", "`ttl`"), ("also = 'memory:'", "`url`")] {
        let message = error_of(crate::load(
            "locks.toml",
            &format!("url = 'nats://h'\n{setting}"),
        ));
        assert!(message.contains(key), "{message}");
    }
}
