//! Every setting, as a field, in each format and as a variable.

use std::{path::PathBuf, sync::Arc, time::Duration};

use distlock::{
    DistributedLock, EtcdConfig, LockClient, LockConfig, LockConfigLoader, MemoryLock,
    PoolerConfig, PostgresConfig, RedisConfig, Result, SchemaConfig, SqliteConfig, StoreUrl,
    SynchronousCommitConfig, TlsConfig, Wait,
};
use serde_json::{Value, json};

/// Every setting with a value that is not its default: those of all stores, then each store's.
const SETTINGS: [(&str, &[(&str, &str)]); 5] = [
    (
        "memory:",
        &[
            ("ttl", "20s"),
            ("wait", "forever"),
            ("max_hold", "10m"),
            ("renewal", "5s"),
            ("operation_timeout", "4s"),
            ("max_holds", "7"),
            ("label", "shop"),
            ("metrics_by_key", "true"),
        ],
    ),
    (
        "rediss://h",
        &[
            ("prefix", "shop"),
            ("tls.ca", "ca.pem"),
            ("tls.certificate", "own.pem"),
            ("tls.key", "key.pem"),
            ("redis.operation_timeout", "2s"),
            ("redis.claim_window", "1s"),
            ("redis.token_retention", "1h"),
        ],
    ),
    (
        "postgres://u@h/d",
        &[
            ("postgres.schema", "locks"),
            ("postgres.schema_mode", "check"),
            ("postgres.listen_url", "postgres://u@server/d"),
            ("postgres.listen", "true"),
            ("postgres.pooler", "transaction"),
            ("postgres.synchronous_commit", "remote_apply"),
            ("postgres.request_timeout", "2s"),
            ("postgres.batch_limit", "10"),
            ("postgres.sweep_interval", "never"),
            ("postgres.keep_idle", "1m"),
            ("postgres.poll_interval", "20ms"),
        ],
    ),
    (
        "etcd://h",
        &[("etcd.operation_timeout", "2s"), ("etcd.lease_pool", "10")],
    ),
    (
        "sqlite:locks.db",
        &[
            ("sqlite.busy_timeout", "2s"),
            ("sqlite.poll_interval", "20ms"),
            ("sqlite.claim_window", "1s"),
            ("sqlite.forget_after", "1h"),
        ],
    ),
];

/// The same settings as fields.
fn fields() -> [LockConfig; 5] {
    let seconds = Duration::from_secs;
    let configs = SETTINGS.map(|(url, _)| LockConfig::new(url));
    let [mut common, mut redis, mut postgres, mut etcd, mut sqlite] = configs;

    common.url = StoreUrl::from("memory:");
    common.ttl = seconds(20);
    common.wait = Wait::Forever;
    common.max_hold = Some(seconds(600));
    common.renewal = Some(seconds(5));
    common.operation_timeout = seconds(4);
    common.max_holds = 7_u32;
    common.label = Some(String::from("shop"));
    common.metrics_by_key = true;

    let mut tls = TlsConfig::default();
    tls.ca = Some(PathBuf::from("ca.pem"));
    tls.certificate = Some(PathBuf::from("own.pem"));
    tls.key = Some(PathBuf::from("key.pem"));
    let mut section = RedisConfig::default();
    section.operation_timeout = seconds(2);
    section.claim_window = seconds(1);
    section.token_retention = seconds(3600);
    redis.prefix = Some(String::from("shop"));
    redis.tls = Some(tls);
    redis.redis = Some(section);

    let mut section = PostgresConfig::default();
    section.schema = String::from("locks");
    section.schema_mode = SchemaConfig::Check;
    section.listen_url = Some(StoreUrl::new("postgres://u@server/d"));
    section.listen = true;
    section.pooler = PoolerConfig::Transaction;
    section.synchronous_commit = SynchronousCommitConfig::RemoteApply;
    section.request_timeout = seconds(2);
    section.batch_limit = 10_u32;
    section.sweep_interval = None;
    section.keep_idle = seconds(60);
    section.poll_interval = Duration::from_millis(20);
    postgres.postgres = Some(section);

    let mut section = EtcdConfig::default();
    section.operation_timeout = seconds(2);
    section.lease_pool = 10_u32;
    etcd.etcd = Some(section);

    let mut section = SqliteConfig::default();
    section.busy_timeout = seconds(2);
    section.poll_interval = Duration::from_millis(20);
    section.claim_window = seconds(1);
    section.forget_after = seconds(3600);
    sqlite.sqlite = Some(section);

    [common, redis, postgres, etcd, sqlite]
}

#[test]
fn every_setting_is_read_from_every_format_and_from_variables() {
    for ((url, settings), fields) in SETTINGS.iter().zip(fields()) {
        assert_read_from_every_source(url, settings, &fields);
    }
}

/// Asserts that `settings` yield `fields` in every file format and as variables.
pub(crate) fn assert_read_from_every_source(
    url: &str,
    settings: &[(&str, &str)],
    fields: &LockConfig,
) {
    let folder = tempfile::tempdir().unwrap();
    let text = tree(url, settings).to_string();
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
    std::fs::write(&path, toml(url, settings)).unwrap();
    let loader: LockConfigLoader = LockConfig::loader().optional_file(path);
    assert_eq!(&loader.load().unwrap(), fields);

    let mut variables = vec![("SHOP_URL".to_owned(), url.to_owned())];
    variables.extend(settings.iter().map(|(key, value)| {
        let name = key.to_uppercase().replace('.', "__");
        (format!("SHOP_{name}"), (*value).to_owned())
    }));
    let read = LockConfig::loader().variables("SHOP", variables).load();
    assert_eq!(&read.unwrap(), fields);
}

/// As one writes it in JSON and in TOML: a number, `true`, or text in quotes.
fn written(value: &str) -> Value {
    value.parse().unwrap_or_else(|_| json!(value))
}

fn tree(url: &str, settings: &[(&str, &str)]) -> Value {
    let mut tree = json!({ "url": url });
    for (key, value) in settings {
        match key.split_once('.') {
            Some((section, key)) => tree[section][key] = written(value),
            None => tree[key] = written(value),
        }
    }
    tree
}

fn toml(url: &str, settings: &[(&str, &str)]) -> String {
    let settings = settings.iter().copied();
    let lines = [("url", url)].into_iter().chain(settings);
    lines
        .map(|(key, value)| format!("{key} = {}\n", written(value)))
        .collect()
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
    assert_eq!(config.tls, None);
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
    let _: fn() -> Result<LockConfig> = LockConfig::from_env;
    let _: fn(&'static str) -> Result<LockConfig> = LockConfig::load;
    let _: LockConfigLoader = LockConfig::loader().environment("SHOP").clone();
    assert_eq!(config.url.to_string(), "memory:…");
}
