//! The deployments that every suite runs on. [`test_deployments!`](crate::test_deployments) makes a test for each.

mod maintenance;
mod network;
mod servers;

use std::{array, sync::Arc};

use clap::ValueEnum;
use lock_core::{Durability, Sharing, TokenSource};
use serde::{Deserialize, Serialize};

pub use self::{
    maintenance::{LostVotes, Maintenance},
    network::Network,
    servers::Servers,
};
use crate::servers::{
    Shared,
    cluster::RedisCluster,
    etcd::EtcdCluster,
    mysql::MySqlServer,
    mysql_pair::MySqlPair,
    pair::PostgresPair,
    postgres::PostgresServer,
    redis::RedisServer,
    sentinel::SentinelDeployment,
    zookeeper::{ZooKeeper, election_workaround},
};

/// A store in one of the topologies that it supports.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Deployment {
    /// One Redis server
    Redis,
    /// A Redis master with a replica and three Sentinels
    Sentinel,
    /// A Redis cluster of three masters with a replica each
    Cluster,
    /// Three independent Redis servers
    Redlock,
    /// One Postgres server
    Postgres,
    /// A Postgres primary with a synchronous standby
    Pair,
    /// One MariaDB or MySQL server
    Mysql,
    /// A MariaDB or MySQL primary with a semisynchronous replica
    #[value(name = "mysqlpair")]
    MysqlPair,
    /// One etcd member
    Etcd,
    /// Three etcd members
    Etcd3,
    /// Three ZooKeeper members
    Zookeeper,
    /// An SQLite database file
    Sqlite,
}

// These restore the defaults that `crate::servers` overrides. Only the delay before a Redis replica's first sync
// stays at zero, which saves five seconds per start.
const STOCK_REDIS: [&str; 4] = ["--save", "3600 1 300 100 60 10000", "--maxclients", "10000"];
const STOCK_POSTGRES: &str = "fsync=on";
const STOCK_ETCD: [&str; 4] = ["--heartbeat-interval", "100", "--election-timeout", "1000"];

/// Lets a standby catch up after a restart, in place of a replication slot.
const KEEP_WAL: &str = "wal_keep_size=16MB";

impl Deployment {
    /// Starts the deployment's servers with stock settings.
    ///
    /// # Panics
    ///
    /// When a server does not start.
    pub fn start(self) -> Servers {
        match self {
            Self::Redis => Servers::Redis(RedisServer::with(&STOCK_REDIS)),
            Self::Sentinel => Servers::Sentinel(Box::new(SentinelDeployment::stock(&STOCK_REDIS))),
            Self::Cluster => Servers::Cluster(RedisCluster::stock(&STOCK_REDIS)),
            // A server without `appendfsync always` has no vote in its first minute.
            Self::Redlock => Servers::Redlock(array::from_fn(|_| RedisServer::durable())),
            Self::Postgres => Servers::Postgres(PostgresServer::with(&[STOCK_POSTGRES])),
            Self::Pair => {
                let pair = PostgresPair::with(&[STOCK_POSTGRES, KEEP_WAL]);
                pair.make_synchronous();
                Servers::Pair(pair)
            }
            Self::Mysql => Servers::Mysql(MySqlServer::start()),
            Self::MysqlPair => Servers::MysqlPair(Box::new(MySqlPair::start())),
            Self::Etcd => Servers::Etcd(EtcdCluster::with(1, &STOCK_ETCD)),
            Self::Etcd3 => Servers::Etcd(EtcdCluster::with(3, &STOCK_ETCD)),
            Self::Zookeeper => Servers::Zookeeper(ZooKeeper::with(3, &[election_workaround()])),
            Self::Sqlite => Servers::Sqlite(tempfile::tempdir().expect("a temporary directory")),
        }
    }

    /// Like [`Deployment::start`], but concurrent tests of one program share the servers. They must use different keys.
    pub fn shared(self) -> Arc<Servers> {
        const COUNT: usize = Deployment::Sqlite as usize + 1;
        static SHARED: [Shared<Servers>; COUNT] = [const { Shared::new() }; COUNT];
        SHARED[self as usize].get_or_start(|| self.start())
    }

    /// The capabilities that the store must report. The conformance suite skips the checks for unreported capabilities.
    pub fn capabilities(self) -> (Sharing, TokenSource, Durability) {
        use Durability::{Disk, Replicated, Volatile};
        use TokenSource::{Revision, ServerClock};
        match self {
            Self::Redis | Self::Sentinel | Self::Cluster => (Sharing::Full, ServerClock, Volatile),
            Self::Redlock => (Sharing::Readers, ServerClock, Replicated),
            Self::Postgres | Self::Mysql | Self::MysqlPair | Self::Sqlite => {
                (Sharing::Full, ServerClock, Disk)
            }
            Self::Pair => (Sharing::Full, ServerClock, Replicated),
            Self::Etcd => (Sharing::Full, Revision, Disk),
            Self::Etcd3 | Self::Zookeeper => (Sharing::Full, Revision, Replicated),
        }
    }
}

/// Makes a test for each [`Deployment`] from functions that take one. An exception must state its reason.
///
/// Tests are named like `redis_cluster::FUNCTION`, so a store's name selects all of its deployments.
///
/// ```
/// use integration_tests::{deployment::Deployment, test_deployments};
///
/// test_deployments! {
///     acquire_grants_free_lock;
///     #[ignore = "slow"]
///     reconnects_after_reset, except Sqlite: "it has no connections";
/// }
///
/// fn acquire_grants_free_lock(deployment: Deployment) {}
/// fn reconnects_after_reset(deployment: Deployment) {}
/// # fn main() {}
/// ```
#[macro_export]
macro_rules! test_deployments {
    ($($(#[$attribute:meta])* $test:ident $(, except $($exception:ident)|+ : $reason:literal)*;)+) => {
        $($crate::test_deployments!(@filter ($) $test $($($exception)+)*);)+
        $crate::test_deployments!(@modules [$($(#[$attribute])* $test)+]
            redis Redis, redis_sentinel Sentinel, redis_cluster Cluster, redis_redlock Redlock,
            postgres Postgres, postgres_pair Pair, mysql Mysql, mysql_pair MysqlPair,
            etcd Etcd, etcd3 Etcd3, zookeeper Zookeeper, sqlite Sqlite
        );
    };
    // Defines a macro with the test's name that drops its item for an excepted deployment.
    (@filter ($dollar:tt) $test:ident $($exception:ident)*) => {
        macro_rules! $test {
            $(($exception $dollar item:item) => {};)*
            ($dollar deployment:ident $dollar item:item) => { $dollar item };
        }
    };
    (@modules $tests:tt $($module:ident $deployment:ident),+) => {
        $($crate::test_deployments!(@module $module $deployment $tests);)+
        // Fails to compile if a deployment is missing above.
        const _: fn($crate::deployment::Deployment) = |deployment| match deployment {
            $($crate::deployment::Deployment::$deployment => {})+
        };
    };
    (@module $module:ident $deployment:ident [$($(#[$attribute:meta])* $test:ident)+]) => {
        mod $module {
            $($test! {
                $deployment
                #[test]
                $(#[$attribute])*
                fn $test() {
                    super::$test($crate::deployment::Deployment::$deployment);
                }
            })+
        }
    };
}
