//! The settings of a move, of admission, of Redlock and of MySQL.

use std::time::Duration;

use distlock::{Both, LockConfig, RedisConfig, Result, StoreUrl};

use crate::settings::assert_read_from_every_source;

#[test]
fn every_setting_is_read_from_every_format_and_from_variables() {
    let url = "redlock://a,b,c";
    let (mut config, mut section) = (LockConfig::new(url), RedisConfig::default());
    section.max_ttl = Duration::from_secs(90);
    config.redis = Some(section);
    config.also = Some(StoreUrl::new("etcd://h"));
    config.also_prefix = Some(String::from("shop"));
    config.move_name = Some(String::from("to-redlock"));
    config.token_offset = 7_u64;
    config.max_waiters = Some(9_u32);
    config.strict_fifo = true;
    let settings = [
        ("also", "etcd://h"),
        ("also_prefix", "shop"),
        ("move", "to-redlock"),
        ("token_offset", "7"),
        ("max_waiters", "9"),
        ("strict_fifo", "true"),
        ("redis.max_ttl", "90s"),
    ];
    assert_read_from_every_source(url, &settings, &config);
}

#[cfg(feature = "mysql")]
#[test]
fn mysql_has_its_section() {
    use distlock::{MySqlConfig, mysql::SchemaMode};

    let url = "mysql://me@h/shop";
    let (mut config, mut section) = (LockConfig::new(url), MySqlConfig::default());
    assert_eq!(section.schema_mode, SchemaMode::Ensure);
    section.schema = Some(String::from("locks"));
    section.schema_mode = SchemaMode::Check;
    section.operation_timeout = Duration::from_secs(2);
    section.poll_interval = Duration::from_millis(20);
    section.sweep_interval = None;
    section.keep_idle = Duration::from_secs(60);
    config.mysql = Some(section);
    let settings = [
        ("mysql.schema", "locks"),
        ("mysql.schema_mode", "check"),
        ("mysql.operation_timeout", "2s"),
        ("mysql.poll_interval", "20ms"),
        ("mysql.sweep_interval", "never"),
        ("mysql.keep_idle", "1m"),
    ];
    assert_read_from_every_source(url, &settings, &config);
}

#[tokio::test]
async fn defaults_stay() {
    let config = LockConfig::new("memory:");
    assert_eq!(
        (config.token_offset, config.max_waiters, config.strict_fifo),
        (0, None, false)
    );
    assert_eq!(RedisConfig::default().max_ttl, Duration::from_secs(60));
    let both: Result<Option<Both>> = config.open_both().await;
    assert!(both.unwrap().is_none());
}
