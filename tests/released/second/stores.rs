//! The options of the stores, ZooKeeper, and a lock in a majority of stores.
//!
//! What needs a server is compiled here and run by the tests of its store.

use std::{path::Path, sync::Arc, time::Duration};

use distlock::{
    DistributedLock, LockClient, Majority, MemoryLock, Result, StoreError,
    etcd::{EtcdLock, EtcdLockBuilder},
    postgres::{PostgresLock, PostgresLockBuilder},
    redis::{RedisLock, RedisLockBuilder},
    sqlite::SqliteLockBuilder,
    zookeeper::{ZooKeeperLock, ZooKeeperLockBuilder},
};

use crate::stores::{is_builder, is_sent, is_store};

const SECOND: Duration = Duration::from_secs(1);

async fn credentials() -> Result<(String, String), StoreError> {
    Ok(("me".to_owned(), "secret".to_owned()))
}

#[test]
fn builders_have_their_options() {
    async fn open(builder: RedisLockBuilder) -> Result<Arc<dyn DistributedLock>> {
        is_sent(builder.open()).await
    }
    let redis = RedisLock::builder("redlock://a,b,c").unwrap();
    drop(open(
        redis.acks(1_u32).max_ttl(SECOND).credentials(credentials),
    ));
    let _: EtcdLockBuilder = EtcdLock::builder("etcd://h")
        .unwrap()
        .credentials(credentials);
    let postgres = PostgresLock::builder("postgres://h").unwrap();
    let _: PostgresLockBuilder = postgres
        .prefix("shop")
        .prefix(String::from("shop"))
        .operation_timeout(SECOND);
    let sqlite = SqliteLockBuilder::from_url("sqlite:///locks.db").unwrap();
    assert_eq!(sqlite.path(), Path::new("/locks.db"));
}

#[test]
fn zookeeper_has_its_options() {
    async fn connect(builder: ZooKeeperLockBuilder, pem: String) -> Result<[ZooKeeperLock; 2]> {
        let builder = builder.ca_certificate(&pem)?.identity(&*pem, pem.clone())?;
        Ok([
            is_sent(builder.connect()).await?,
            is_sent(ZooKeeperLock::connect("zk://h")).await?,
        ])
    }
    is_store::<ZooKeeperLock>();
    is_builder::<ZooKeeperLockBuilder>();
    let builder: Result<ZooKeeperLockBuilder> = ZooKeeperLock::builder("zk://h");
    let builder = builder
        .unwrap()
        .prefix("shop")
        .prefix(String::from("shop"))
        .operation_timeout(SECOND);
    assert!(builder.ca_certificate("").is_err(), "the URL has no TLS");
    let _ = connect;
}

#[tokio::test]
async fn a_majority_of_stores_is_a_store() {
    let stores = [(); 3].map(|()| Arc::new(MemoryLock::new()) as Arc<dyn DistributedLock>);
    let majority: Result<Majority> = Majority::new(stores);
    let client = LockClient::new(Arc::new(majority.unwrap()));
    let guard = client.acquire("k").await.unwrap();
    assert!(client.try_acquire("k").await.is_err());
    guard.release().await.unwrap();
}
