//! A private server of each kind.

use std::{
    io::{self, Write},
    time::{Duration, Instant},
};

use integration_tests::servers::{
    etcd::EtcdCluster,
    mysql::MySqlServer,
    postgres::PostgresServer,
    redis::RedisServer,
    zookeeper::{NO_LIMITS, ZooKeeper},
};
use lock_bench::{Args, Kind};

/// The servers, configured as for production: Postgres, MariaDB, etcd and Redlock sync commits to disk. ZooKeeper syncs
/// its log too, but to an in-memory file system.
pub(crate) struct Servers {
    redis: Option<RedisServer>,
    postgres: Option<PostgresServer>,
    mysql: Option<MySqlServer>,
    etcd: Option<EtcdCluster>,
    redlock: Option<[RedisServer; 3]>,
    zookeeper: Option<ZooKeeper>,
}

impl Servers {
    /// Starts the servers that `args` selects.
    pub(crate) fn start(args: &Args) -> Self {
        let redlock = || [(); 3].map(|()| RedisServer::durable());
        let mysql = || MySqlServer::with(&["--max-connections=2500"]);
        let zookeeper = || ZooKeeper::with(1, &[NO_LIMITS]);
        Self {
            redis: args.selects(Kind::Redis).then(RedisServer::start),
            postgres: args.selects(Kind::Postgres).then(postgres),
            mysql: args.selects(Kind::MySql).then(mysql),
            etcd: args.selects(Kind::Etcd).then(|| EtcdCluster::durable(1)),
            redlock: args.selects(Kind::Redlock).then(redlock),
            zookeeper: args.selects(Kind::ZooKeeper).then(zookeeper),
        }
    }

    pub(crate) fn urls(&self) -> Vec<String> {
        let redlock = |servers: &[RedisServer; 3]| {
            let addresses = servers.each_ref().map(RedisServer::address);
            format!("redlock://{}", addresses.join(","))
        };
        let urls = [
            self.redis.as_ref().map(RedisServer::url),
            self.postgres.as_ref().map(PostgresServer::url),
            self.mysql.as_ref().map(MySqlServer::url),
            self.etcd.as_ref().map(EtcdCluster::url),
            self.redlock.as_ref().map(redlock),
            self.zookeeper.as_ref().map(ZooKeeper::url),
        ];
        urls.into_iter().flatten().collect()
    }
}

/// Returns the median time to append a page and sync it, on the file system of the servers' data.
pub(crate) fn sync_time() -> io::Result<Duration> {
    let (mut file, mut times) = (tempfile::tempfile()?, [Duration::ZERO; 201]);
    for time in &mut times {
        let begin = Instant::now();
        file.write_all(&[1; 4096])?;
        file.sync_data()?;
        *time = begin.elapsed();
    }
    times.sort();
    Ok(times[times.len() / 2])
}

fn postgres() -> PostgresServer {
    let server = PostgresServer::with(&[
        "fsync=on",
        "max_connections=2500",
        "shared_preload_libraries=pg_stat_statements",
        "pg_stat_statements.track=top",
    ]);
    enable_pg_stat_statements(&server);
    server
}

fn enable_pg_stat_statements(server: &PostgresServer) {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .expect("a runtime");
    runtime.block_on(server.sql("CREATE EXTENSION pg_stat_statements"));
}
