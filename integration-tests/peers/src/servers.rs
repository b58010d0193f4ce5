//! A private server of each kind.

use integration_tests::servers::{
    etcd::EtcdCluster,
    postgres::PostgresServer,
    redis::RedisServer,
    zookeeper::{NO_LIMITS, ZooKeeper},
};

/// Set up as one would for locks: what is committed is on disk, in Postgres, etcd and Redlock.
/// ZooKeeper syncs its log too, but to a file system in memory.
pub(crate) struct Servers {
    redis: RedisServer,
    postgres: PostgresServer,
    etcd: EtcdCluster,
    redlock: [RedisServer; 3],
    zookeeper: ZooKeeper,
}

impl Servers {
    pub(crate) fn start() -> Self {
        let postgres = PostgresServer::with(&[
            "fsync=on",
            "max_connections=2500",
            "shared_preload_libraries=pg_stat_statements",
            "pg_stat_statements.track=top",
        ]);
        count_statements(&postgres);
        Self {
            redis: RedisServer::start(),
            postgres,
            etcd: EtcdCluster::durable(1),
            redlock: [(); 3].map(|()| RedisServer::durable()),
            zookeeper: ZooKeeper::with(1, &[NO_LIMITS]),
        }
    }

    pub(crate) fn urls(&self) -> Vec<String> {
        let redlock = self.redlock.each_ref().map(RedisServer::address);
        vec![
            self.redis.url(),
            self.postgres.url(),
            self.etcd.url(),
            format!("redlock://{}", redlock.join(",")),
            self.zookeeper.url(),
        ]
    }
}

fn count_statements(server: &PostgresServer) {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .expect("a runtime");
    runtime.block_on(server.sql("CREATE EXTENSION pg_stat_statements"));
}
