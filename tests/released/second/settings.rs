//! The settings of ZooKeeper and of replicated Redis, and the loader's functions for tools.

use std::time::Duration;

use distlock::{
    LockConfig, PoolerConfig, RedisConfig, Result, SchemaConfig, SettingInForce, StoreSettings,
    SynchronousCommitConfig, Wait, ZooKeeperConfig,
    postgres::{Pooler, SchemaMode, SynchronousCommit},
};

use crate::settings::assert_read_from_every_source;

#[test]
fn every_setting_is_read_from_every_format_and_from_variables() {
    let url = "redis+sentinel://a,b,c/main";
    let (mut config, mut section) = (LockConfig::new(url), RedisConfig::default());
    section.acks = 1_u32;
    config.redis = Some(section);
    assert_read_from_every_source(url, &[("redis.acks", "1")], &config);

    let url = "zk://a,b,c/apps";
    let (mut config, mut section) = (LockConfig::new(url), ZooKeeperConfig::default());
    section.operation_timeout = Duration::from_secs(2);
    config.prefix = Some(String::from("shop"));
    config.zookeeper = Some(section);
    let settings = [("prefix", "shop"), ("zookeeper.operation_timeout", "2s")];
    assert_read_from_every_source(url, &settings, &config);
}

#[test]
fn defaults_stay() {
    assert_eq!(
        LockConfig::default().wait,
        Wait::AtMost(Duration::from_secs(35))
    );
    assert_eq!(RedisConfig::default().acks, 0);
    assert_eq!(
        ZooKeeperConfig::default().operation_timeout,
        Duration::from_secs(3)
    );
}

#[test]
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
