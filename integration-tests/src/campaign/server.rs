//! The server, or the file, that the clients' locks are in.

use std::{array, path::PathBuf, time::Duration};

use clap::ValueEnum;
use serde::{Deserialize, Serialize};
use sqlx::{Connection, SqliteConnection, sqlite::SqliteConnectOptions};
use tempfile::TempDir;

use super::TTLS;
use crate::{
    clock::ShiftedClock,
    history::wall_millis,
    process::Process,
    servers::{
        cluster::RedisCluster,
        etcd::EtcdCluster,
        pair::PostgresPair,
        postgres::PostgresServer,
        redis::RedisServer,
        sentinel::Watched,
        zookeeper::{NO_LIMITS, SHORT_TICKS, ZooKeeper},
    },
};

/// Which store a campaign is about.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum StoreKind {
    /// A Redis that writes every change to its log before it answers
    Redis,
    /// A Redis master with a replica and Sentinels
    Sentinel,
    /// A Redis cluster of three masters with a replica each
    Cluster,
    /// A Postgres
    Postgres,
    /// A Postgres primary with a synchronous standby
    Pair,
    /// An etcd of one member
    Etcd,
    /// An etcd of three members, which can be cut off from each other
    Etcd3,
    /// A ZooKeeper of three members
    Zookeeper,
    /// Three independent Redis servers
    Redlock,
    /// A file
    Sqlite,
}

impl StoreKind {
    /// The longest lease that is granted.
    pub(super) fn longest_lease(self) -> Duration {
        match self {
            // Whole seconds.
            Self::Etcd | Self::Etcd3 | Self::Zookeeper => Duration::from_secs(1),
            _ => TTLS[TTLS.len() - 1],
        }
    }

    /// How long nobody may get a lock when all faults are over: the longest lease, 2 s for a waiter
    /// that died, up to 2 s of back-off after failures, and a second.
    ///
    /// A waiter in etcd costs its lease; leases begin anew with a new leader, for whose election
    /// there is a second, and are looked at twice a second.
    pub(super) fn recovery(self) -> Duration {
        let patience = Duration::from_secs(2 + 1);
        match self {
            Self::Etcd | Self::Etcd3 => {
                let lease = self.longest_lease() + Duration::from_millis(500);
                2 * lease + Duration::from_secs(1) + patience
            }
            // Another server takes over first, and gets a replica.
            Self::Sentinel | Self::Cluster | Self::Pair => Duration::from_secs(10) + patience,
            // What a dead process had ends with its session, of four seconds at least.
            Self::Zookeeper => Duration::from_secs(10) + patience,
            _ => self.longest_lease() + Duration::from_secs(2) + patience,
        }
    }
}

/// Redis writes changes to its log before it answers, but not to the disk: the process is killed, not the
/// machine, and a busy disk would be another test. A short log is soon read.
#[rustfmt::skip]
const LOGGED: [&str; 6] = [
    "--appendonly", "yes", "--appendfsync", "no", "--auto-aof-rewrite-min-size", "1mb",
];

/// The store itself, on a clock of its own where it has one.
#[derive(Debug)]
pub(super) enum Server {
    Redis(RedisServer),
    Sentinel(Box<Watched>),
    Cluster(RedisCluster),
    Postgres(PostgresServer),
    Pair(PostgresPair),
    Etcd(EtcdCluster),
    Zookeeper(ZooKeeper),
    Redlock([RedisServer; 3]),
    Sqlite(TempDir),
}

impl Server {
    pub(super) async fn start(kind: StoreKind, clock: &ShiftedClock) -> Self {
        match kind {
            StoreKind::Redis => {
                let mut server = RedisServer::with(&LOGGED);
                server.move_to(clock);
                Self::Redis(server)
            }
            // A master that comes back before it is replaced still has its data.
            StoreKind::Sentinel => Self::Sentinel(Box::new(Watched::with(&LOGGED))),
            StoreKind::Cluster => Self::Cluster(RedisCluster::watchful_with(&LOGGED)),
            StoreKind::Postgres => {
                let mut server = PostgresServer::with(&["max_connections=200"]);
                server.move_to(clock);
                Self::Postgres(server)
            }
            StoreKind::Pair => {
                let pair = PostgresPair::start();
                pair.synchronise().await;
                Self::Pair(pair)
            }
            StoreKind::Etcd => Self::Etcd(EtcdCluster::one()),
            StoreKind::Etcd3 => Self::Etcd(EtcdCluster::divisible()),
            StoreKind::Zookeeper => Self::Zookeeper(ZooKeeper::with(3, &[SHORT_TICKS, NO_LIMITS])),
            // One that does not write each change to its disk has no vote for a minute after it was away.
            StoreKind::Redlock => Self::Redlock(array::from_fn(|_| RedisServer::durable())),
            StoreKind::Sqlite => Self::Sqlite(tempfile::tempdir().expect("a temporary folder")),
        }
    }

    /// `HOST:PORT` of each member that clients reach by its address alone.
    pub(super) fn addresses(&self) -> Vec<String> {
        match self {
            Self::Redis(server) => vec![server.address()],
            Self::Postgres(server) => vec![server.address()],
            Self::Etcd(cluster) => cluster.addresses(),
            Self::Zookeeper(ensemble) => ensemble.addresses(),
            Self::Redlock(servers) => servers.iter().map(RedisServer::address).collect(),
            // The servers of Redis say where they are themselves.
            Self::Sentinel(_) | Self::Cluster(_) | Self::Pair(_) | Self::Sqlite(_) => Vec::new(),
        }
    }

    /// The URL of the store for clients that reach its members at `addresses`. With replicas of Redis,
    /// a lock counts when `acks` of them have it.
    pub(super) fn url(&self, addresses: &[String], acks: u8) -> String {
        let addresses = addresses.join(",");
        match self {
            Self::Redis(_) => format!("redis://{addresses}"),
            Self::Sentinel(watched) => format!("{}?acks={acks}", watched.url()),
            Self::Cluster(cluster) => format!("{}?acks={acks}", cluster.url()),
            Self::Postgres(_) => format!("postgres://postgres@{addresses}/postgres"),
            Self::Pair(pair) => pair.url(),
            Self::Etcd(_) => format!("etcd://{addresses}"),
            Self::Zookeeper(_) => format!("zk://{addresses}"),
            Self::Redlock(_) => format!("redlock://{addresses}"),
            Self::Sqlite(_) => format!("sqlite://{}", self.file().display()),
        }
    }

    /// The file of the locks, of a store in a file.
    pub(super) fn file(&self) -> PathBuf {
        match self {
            Self::Sqlite(folder) => folder.path().join("locks.db"),
            _ => PathBuf::new(),
        }
    }

    pub(super) async fn version(&self) -> String {
        match self {
            Self::Redis(server) => format!("Redis {}", server.info("redis_version")),
            Self::Sentinel(watched) => {
                let version = watched.servers[0].info("redis_version");
                format!("Redis {version} with Sentinels")
            }
            Self::Cluster(cluster) => {
                let version = cluster.masters[0].info("redis_version");
                format!("Redis {version}, three masters with a replica each")
            }
            Self::Postgres(server) => {
                let version: String = server.value("SHOW server_version").await;
                format!("Postgres {version}")
            }
            Self::Pair(pair) => {
                let version: String = pair.primary.value("SHOW server_version").await;
                format!("Postgres {version} with a synchronous standby")
            }
            Self::Etcd(cluster) => {
                let status = cluster.admin().await.status().await;
                let version = status.expect("a status").version().to_owned();
                format!("etcd {version}, {} member(s)", cluster.size())
            }
            Self::Zookeeper(_) => "ZooKeeper, three members".to_owned(),
            Self::Redlock(servers) => {
                let version = servers[0].info("redis_version");
                format!("Redis {version}, three independent servers")
            }
            Self::Sqlite(_) => {
                let mut memory = SqliteConnection::connect("sqlite::memory:")
                    .await
                    .expect("SQLite opens");
                let version: String = sqlx::query_scalar("SELECT sqlite_version()")
                    .fetch_one(&mut memory)
                    .await
                    .expect("a version");
                format!("SQLite {version}")
            }
        }
    }

    /// By how many milliseconds the server's clock is ahead of this process'.
    pub(super) async fn is_ahead(&self) -> Option<i64> {
        let micros = match self {
            Self::Redis(server) => {
                let time = server.command(&["TIME"]);
                let (seconds, micros) = time.split_once('\n')?;
                1_000_000 * seconds.parse::<i64>().ok()? + micros.parse::<i64>().ok()?
            }
            Self::Postgres(server) => {
                let now = "SELECT (extract(epoch FROM clock_timestamp()) * 1e6)::bigint";
                server.value::<i64>(now).await
            }
            _ => return None,
        };
        Some(micros / 1000 - wall_millis())
    }

    /// Stops it, or one of its members, where it is for so long; whether it stood still.
    pub(super) async fn pause(&mut self, time: Duration, dice: u64) -> bool {
        let member = self.member(dice);
        match self {
            Self::Redis(server) => server.pause(),
            Self::Sentinel(watched) => watched.servers[member].pause(),
            Self::Cluster(cluster) => cluster.masters[member].pause(),
            Self::Postgres(server) => server.pause(),
            Self::Pair(pair) => pair.primary.pause(),
            Self::Etcd(cluster) => cluster.pause(member),
            Self::Zookeeper(ensemble) => ensemble.pause(member),
            Self::Redlock(servers) => servers[member].pause(),
            Self::Sqlite(_) => {}
        }
        tokio::time::sleep(time).await;
        let stood = self.process(member).is_some_and(Process::is_stopped);
        match self {
            Self::Redis(server) => server.resume(),
            Self::Sentinel(watched) => {
                watched.servers[member].resume();
                tokio::task::block_in_place(|| watched.reunite());
            }
            Self::Cluster(cluster) => {
                cluster.masters[member].resume();
                tokio::task::block_in_place(|| cluster.settle(member));
            }
            Self::Postgres(server) => server.resume(),
            Self::Pair(pair) => pair.primary.resume(),
            Self::Etcd(cluster) => cluster.resume(member),
            Self::Zookeeper(ensemble) => ensemble.resume(member),
            Self::Redlock(servers) => servers[member].resume(),
            Self::Sqlite(_) => {}
        }
        stood
    }

    /// Kills it, or one of its members, and starts it again with its data after so long; whether
    /// it is another process.
    pub(super) async fn restart(&mut self, down: Duration, dice: u64) -> bool {
        let member = self.member(dice);
        let pid = |server: &Self| server.process(member).map(Process::pid);
        let before = pid(self);
        match self {
            Self::Redis(server) => server.kill(),
            Self::Sentinel(watched) => watched.servers[member].kill(),
            Self::Cluster(cluster) => cluster.masters[member].kill(),
            Self::Postgres(server) => server.kill(),
            Self::Pair(pair) => pair.primary.kill(),
            Self::Etcd(cluster) => cluster.kill(member),
            Self::Zookeeper(ensemble) => ensemble.kill(member),
            Self::Redlock(servers) => servers[member].kill(),
            Self::Sqlite(_) => {}
        }
        tokio::time::sleep(down).await;
        tokio::task::block_in_place(|| match self {
            Self::Redis(server) => server.launch(),
            Self::Sentinel(watched) => {
                watched.servers[member].launch();
                watched.reunite();
            }
            Self::Cluster(cluster) => {
                cluster.masters[member].launch();
                cluster.settle(member);
            }
            Self::Postgres(server) => server.launch(),
            Self::Pair(pair) => pair.primary.launch(),
            Self::Etcd(cluster) => cluster.restart(member),
            Self::Zookeeper(ensemble) => ensemble.launch(member),
            Self::Redlock(servers) => servers[member].launch(),
            Self::Sqlite(_) => {}
        });
        before.is_some() && before != pid(self)
    }

    fn process(&self, member: usize) -> Option<&Process> {
        match self {
            Self::Redis(server) => server.process(),
            Self::Sentinel(watched) => watched.servers[member].process(),
            Self::Cluster(cluster) => cluster.masters[member].process(),
            Self::Postgres(server) => server.process(),
            Self::Pair(pair) => pair.primary.process(),
            Self::Etcd(cluster) => cluster.process(member),
            Self::Zookeeper(ensemble) => ensemble.process(member),
            Self::Redlock(servers) => servers[member].process(),
            Self::Sqlite(_) => None,
        }
    }

    fn member(&self, dice: u64) -> usize {
        match self {
            Self::Sentinel(watched) => watched.master(),
            Self::Cluster(cluster) => dice as usize % cluster.masters.len(),
            Self::Etcd(cluster) => dice as usize % cluster.size(),
            Self::Zookeeper(_) | Self::Redlock(_) => dice as usize % 3,
            _ => 0,
        }
    }

    /// A connection to the file, past the library.
    pub(super) async fn connect(&self) -> SqliteConnection {
        let options = SqliteConnectOptions::new()
            .filename(self.file())
            .busy_timeout(Duration::from_secs(20));
        SqliteConnection::connect_with(&options)
            .await
            .expect("the file opens")
    }
}
