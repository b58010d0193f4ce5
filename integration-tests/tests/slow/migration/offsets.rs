//! Every way to open a store applies the token offset that a move has recorded.

use std::sync::Arc;

use distlock::{DistributedLock, LockClient, LockConfig, MemoryLock, TokenOffset, switching::Both};
use integration_tests::{deployment::Deployment, test_deployments};

test_deployments! {
    recorded_offset_applies_however_store_is_opened,
        except Redlock: "it has no limit overrides, in which a move records the offset",
        except Sentinel | Pair | MysqlPair | Etcd3: "one deployment of each store is enough";
}

const OFFSET: u64 = 1 << 51;

#[tokio::main]
async fn recorded_offset_applies_however_store_is_opened(deployment: Deployment) {
    let servers = deployment.start();
    let (url, offset) = (servers.url(), TokenOffset::new(OFFSET).unwrap());
    let new = offset.apply(distlock::open(&url).await.unwrap());
    let both = Both::open(new, Arc::new(MemoryLock::new())).await.unwrap();
    let both = both.with_move("move").unwrap();
    both.switch_tokens().await.unwrap();

    let built: Arc<dyn DistributedLock> = match deployment {
        Deployment::Postgres => Arc::new(lock_postgres::PostgresLock::connect(&url).await.unwrap()),
        Deployment::Mysql => Arc::new(lock_mysql::MySqlLock::connect(&url).await.unwrap()),
        Deployment::Etcd => Arc::new(lock_etcd::EtcdLock::connect(&url).await.unwrap()),
        Deployment::Sqlite => Arc::new(lock_sqlite::SqliteLock::connect(&url).await.unwrap()),
        Deployment::Zookeeper => {
            Arc::new(lock_zookeeper::ZooKeeperLock::connect(&url).await.unwrap())
        }
        _ => Arc::new(lock_redis::RedisLock::connect(&url).await.unwrap()),
    };
    let opened = distlock::open(&url).await.unwrap();
    let configured = LockConfig::new(&*url).connect().await.unwrap();
    let guard = configured.acquire("k").await.unwrap();
    assert!(guard.token().as_u64() > OFFSET);
    let holder = opened.inspect(guard.key()).await.unwrap().unwrap().holder;
    assert_eq!(holder.unwrap().token, guard.token());
    for (way, client) in [
        ("connect", distlock::connect(&url).await.unwrap()),
        ("a builder", LockClient::new(built.clone())),
        ("a builder and apply", LockClient::new(offset.apply(built))),
        ("open and apply", LockClient::new(offset.apply(opened))),
    ] {
        let holder = client.inspect("k").await.unwrap().unwrap().holder;
        assert_eq!(holder.unwrap().token, guard.token(), "{way}");
    }
}
