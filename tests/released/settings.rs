//! Every setting, as a field, in each format and as a variable.

use std::{path::PathBuf, sync::Arc, time::Duration};

use distlock::{
    Both, DistributedLock, EtcdConfig, LockClient, LockConfig, LockConfigLoader, MemoryLock,
    PoolerConfig, PostgresConfig, RedisConfig, Result, SchemaConfig, SettingInForce, SqliteConfig,
    StoreSettings, StoreUrl, SynchronousCommitConfig, TlsConfig, Wait, ZooKeeperConfig,
    postgres::{Pooler, SchemaMode, SynchronousCommit},
};
use serde_json::{Value, json};

use crate::SECOND;

#[test]
fn common_settings_are_read() {
    let mut config = LockConfig::new("memory:");
    config.url = StoreUrl::from("memory:");
    config.ttl = 20 * SECOND;
    config.wait = Wait::Forever;
    config.max_hold = Some(600 * SECOND);
    config.renewal = Some(5 * SECOND);
    config.operation_timeout = 4 * SECOND;
    config.max_holds = 7_u32;
    config.label = Some(String::from("shop"));
    config.metrics_by_key = true;
    let settings = "ttl=20s wait=forever max_hold=10m renewal=5s operation_timeout=4s max_holds=7 label=shop \
        metrics_by_key=true";
    assert_read_from_every_source(settings, &config);
}

#[test]
fn settings_of_redlock_admission_and_a_move_are_read() {
    let (mut config, mut section) = (LockConfig::new("redlock://a,b,c"), RedisConfig::default());
    section.max_ttl = 90 * SECOND;
    config.redis = Some(section);
    config.also = Some(StoreUrl::new("etcd://h"));
    config.also_prefix = Some(String::from("shop"));
    config.move_name = Some(String::from("to-redlock"));
    config.token_offset = 7_u64;
    config.max_waiters = Some(9_u32);
    config.strict_fifo = true;
    let settings = "also=etcd://h also_prefix=shop move=to-redlock token_offset=7 max_waiters=9 strict_fifo=true \
        redis.max_ttl=90s";
    assert_read_from_every_source(settings, &config);
}

#[test]
fn max_in_flight_is_read_from_every_source() {
    let mut config = LockConfig::new("redis://h");
    assert_eq!(config.max_in_flight, None);
    config.max_in_flight = Some(4_u32);
    assert_read_from_every_source("max_in_flight=4", &config);
}

#[test]
fn redis_settings_are_read() {
    let (mut config, mut section) = (LockConfig::new("rediss://h"), RedisConfig::default());
    let mut tls = TlsConfig::default();
    tls.ca = Some(PathBuf::from("ca.pem"));
    tls.certificate = Some(PathBuf::from("own.pem"));
    tls.key = Some(PathBuf::from("key.pem"));
    section.operation_timeout = 2 * SECOND;
    section.claim_window = SECOND;
    section.token_retention = 3600 * SECOND;
    config.prefix = Some(String::from("shop"));
    (config.tls, config.redis) = (Some(tls), Some(section));
    let settings = "prefix=shop tls.ca=ca.pem tls.certificate=own.pem tls.key=key.pem redis.operation_timeout=2s \
        redis.claim_window=1s redis.token_retention=1h";
    assert_read_from_every_source(settings, &config);

    let mut config = LockConfig::new("redis+sentinel://a,b,c/main");
    config.redis.insert(RedisConfig::default()).acks = 1_u32;
    assert_read_from_every_source("redis.acks=1", &config);
}

#[test]
fn postgres_settings_are_read() {
    let mut config = LockConfig::new("postgres://u@h/d");
    let section = config.postgres.insert(PostgresConfig::default());
    section.schema = String::from("locks");
    section.schema_mode = SchemaConfig::Check;
    section.listen_url = Some(StoreUrl::new("postgres://u@server/d"));
    section.listen = true;
    section.pooler = PoolerConfig::Transaction;
    section.synchronous_commit = SynchronousCommitConfig::RemoteApply;
    section.request_timeout = 2 * SECOND;
    section.batch_limit = 10_u32;
    section.sweep_interval = None;
    section.keep_idle = 60 * SECOND;
    section.poll_interval = Duration::from_millis(20);
    let settings = "postgres.schema=locks postgres.schema_mode=check postgres.listen_url=postgres://u@server/d \
        postgres.listen=true postgres.pooler=transaction postgres.synchronous_commit=remote_apply \
        postgres.request_timeout=2s postgres.batch_limit=10 postgres.sweep_interval=never postgres.keep_idle=1m \
        postgres.poll_interval=20ms";
    assert_read_from_every_source(settings, &config);
}

#[cfg(feature = "mysql")]
#[test]
fn mysql_settings_are_read() {
    use distlock::{MySqlConfig, mysql::SchemaMode};

    let mut config = LockConfig::new("mysql://me@h/shop");
    let section = config.mysql.insert(MySqlConfig::default());
    assert_eq!(section.schema_mode, SchemaMode::Ensure);
    section.schema = Some(String::from("locks"));
    section.schema_mode = SchemaMode::Check;
    section.operation_timeout = 2 * SECOND;
    section.poll_interval = Duration::from_millis(20);
    section.sweep_interval = None;
    section.keep_idle = 60 * SECOND;
    let settings = "mysql.schema=locks mysql.schema_mode=check mysql.operation_timeout=2s mysql.poll_interval=20ms \
        mysql.sweep_interval=never mysql.keep_idle=1m";
    assert_read_from_every_source(settings, &config);
}

#[test]
fn etcd_settings_are_read() {
    let mut config = LockConfig::new("etcd://h");
    let section = config.etcd.insert(EtcdConfig::default());
    (section.operation_timeout, section.lease_pool) = (2 * SECOND, 10_u32);
    assert_read_from_every_source("etcd.operation_timeout=2s etcd.lease_pool=10", &config);
}

#[test]
fn zookeeper_settings_are_read() {
    let mut config = LockConfig::new("zk://a,b,c/apps");
    config.prefix = Some(String::from("shop"));
    let section = config.zookeeper.insert(ZooKeeperConfig::default());
    section.operation_timeout = 2 * SECOND;
    assert_read_from_every_source("prefix=shop zookeeper.operation_timeout=2s", &config);
}

#[test]
fn sqlite_settings_are_read() {
    let mut config = LockConfig::new("sqlite:locks.db");
    let section = config.sqlite.insert(SqliteConfig::default());
    section.busy_timeout = 2 * SECOND;
    section.poll_interval = Duration::from_millis(20);
    section.claim_window = SECOND;
    section.forget_after = 3600 * SECOND;
    let settings = "sqlite.busy_timeout=2s sqlite.poll_interval=20ms sqlite.claim_window=1s sqlite.forget_after=1h";
    assert_read_from_every_source(settings, &config);
}

/// Asserts that the `KEY=VALUE` pairs in `settings` yield `fields`, in every file format and as variables.
fn assert_read_from_every_source(settings: &str, fields: &LockConfig) {
    let (mut tree, mut toml, mut variables) = (json!({}), String::new(), Vec::new());
    let settings = settings.split(' ').map(|it| it.split_once('=').unwrap());
    for (key, value) in settings.chain([("url", fields.url.expose())]) {
        // A number, `true`, or text in quotes.
        let written: Value = value.parse().unwrap_or_else(|_| json!(value));
        toml += &format!("{key} = {written}\n");
        *key.split('.').fold(&mut tree, |tree, part| &mut tree[part]) = written;
        let name = key.to_uppercase().replace('.', "__");
        variables.push((format!("SHOP_{name}"), value.to_owned()));
    }
    let (folder, text) = (tempfile::tempdir().unwrap(), tree.to_string());
    let of_json: LockConfig = serde_json::from_str(&text).unwrap();
    assert_eq!(&of_json, fields, "{text}");

    // JSON is YAML too.
    for name in ["locks.json", "locks.yaml", "locks.yml"] {
        let path = folder.path().join(name);
        std::fs::write(&path, &text).unwrap();
        let read: Result<LockConfig> = LockConfig::loader().file(path).load();
        assert_eq!(&read.unwrap(), fields, "{name}: {text}");
    }

    let path = folder.path().join("locks.toml");
    std::fs::write(&path, toml).unwrap();
    let loader: LockConfigLoader = LockConfig::loader().optional_file(path);
    assert_eq!(&loader.load().unwrap(), fields);

    let read = LockConfig::loader().variables("SHOP", variables).load();
    assert_eq!(&read.unwrap(), fields);
}

#[test]
fn words_of_settings_have_a_type() {
    let _ = [SchemaConfig::Ensure, SchemaConfig::Check];
    let _ = [
        PoolerConfig::Detect,
        PoolerConfig::None,
        PoolerConfig::Transaction,
    ];
    let _ = [
        SynchronousCommitConfig::ServerDefault,
        SynchronousCommitConfig::On,
        SynchronousCommitConfig::RemoteApply,
        SynchronousCommitConfig::Local,
        SynchronousCommitConfig::Off,
    ];
    for (word, wait) in [
        ("none", Wait::No),
        ("forever", Wait::Forever),
        ("5s", Wait::AtMost(Duration::from_secs(5))),
    ] {
        let read = LockConfig::loader().variables("D", [("D_URL", "memory:"), ("D_WAIT", word)]);
        assert_eq!(read.load().unwrap().wait, wait);
    }
}

#[test]
#[expect(clippy::useless_conversion, reason = "programs have these conversions")]
fn postgres_settings_convert_to_builder_options() {
    assert!(matches!(SchemaConfig::Check.into(), SchemaMode::Check));
    assert!(matches!(
        PoolerConfig::Transaction.into(),
        Pooler::Transaction
    ));
    assert!(matches!(
        SynchronousCommitConfig::Off.into(),
        SynchronousCommit::Off
    ));
}

/// They decide how long a lock of a crashed process stays taken, and which keys and tables are
/// used.
#[test]
fn defaults_stay() {
    let config = LockConfig::default();
    assert_eq!(config.url.expose(), "");
    assert_eq!(config.ttl, Duration::from_secs(30));
    assert_eq!((config.prefix, config.label), (None, None));
    assert_eq!((config.max_hold, config.renewal), (None, None));
    assert_eq!((config.max_holds, config.metrics_by_key), (1000, false));
    assert_eq!((config.tls, config.wait), (None, Wait::AtMost(35 * SECOND)));
    assert_eq!((config.token_offset, config.max_waiters), (0, None));
    assert!(!config.strict_fifo);
    let redis = RedisConfig::default();
    assert_eq!((redis.acks, redis.max_ttl), (0, 60 * SECOND));
    assert_eq!(ZooKeeperConfig::default().operation_timeout, 3 * SECOND);
    let postgres = PostgresConfig::default();
    assert_eq!(
        (&*postgres.schema, postgres.schema_mode),
        ("public", SchemaConfig::Ensure)
    );
}

#[tokio::test]
async fn settings_make_a_client() {
    let config = LockConfig::new(String::from("memory:"));
    let checked: Result<()> = config.check();
    checked.unwrap();
    let client: Result<LockClient> = config.connect().await;
    client.unwrap();
    let store: Arc<dyn DistributedLock> = Arc::new(MemoryLock::new());
    let client: Result<LockClient> = config.client(store);
    client.unwrap();
    let both: Result<Option<Both>> = config.open_both().await;
    assert!(both.unwrap().is_none());
    let _: fn() -> Result<LockConfig> = LockConfig::from_env;
    let _: fn(&'static str) -> Result<LockConfig> = LockConfig::load;
    let _: LockConfigLoader = LockConfig::loader().environment("SHOP").clone();
    assert_eq!(config.url.to_string(), "memory:…");
}

#[test]
fn tools_load_the_settings_of_the_store() {
    let loader = LockConfig::loader()
        .variables("SHOP", [("SHOP_REDIS__ACKS", "1")])
        .set("url", String::from("etcd://h"), "--store");
    let loaded: Result<StoreSettings> = loader.load_store();
    let loaded = loaded.unwrap();
    let (config, ignored): (LockConfig, Vec<String>) = (loaded.config, loaded.passed_over);
    assert_eq!((config.url.expose(), ignored.len()), ("etcd://h", 1));
    let in_force: Vec<SettingInForce> = loaded.in_force;
    let url = in_force.into_iter().find(|it| it.key == "url").unwrap();
    let (_, value, origin): (&'static str, String, Option<String>) =
        (url.key, url.value, url.origin);
    assert!(value.starts_with("etcd://h") && origin.unwrap().contains("--store"));
}

#[test]
fn the_timeout_of_a_store_may_exceed_that_of_the_client() {
    for (url, key) in [
        ("redis://h", "redis.operation_timeout"),
        ("postgres://h/d", "postgres.request_timeout"),
        ("etcd://h", "etcd.operation_timeout"),
        ("zk://h", "zookeeper.operation_timeout"),
    ] {
        let loader = LockConfig::loader().set("url", url, "the test");
        let loader = loader.set("operation_timeout", "1s", "the test");
        loader.set(key, "10s", "the test").load().expect(key);
    }
}

#[test]
fn postgres_operation_timeout_sets_request_timeout() {
    let loader = LockConfig::loader().set("url", "postgres://h/d", "the test");
    let loader = loader.set("postgres.operation_timeout", "7s", "the test");
    let section = loader.load().unwrap().postgres.unwrap();
    assert_eq!(section.request_timeout, Duration::from_secs(7));
}

#[test]
fn load_accepts_an_unknown_scheme_and_check_refuses_it() {
    let loader = LockConfig::loader().set("url", "nats://h", "the test");
    assert!(loader.load().unwrap().check().is_err());
}
