//! Routine maintenance, done with the commands that operators use.

mod cluster;
mod etcd;
mod mysql_pair;
mod pair;
mod redlock;
mod sentinel;
mod zookeeper;

use clap::ValueEnum;
use serde::{Deserialize, Serialize};
use sqlx::Connection;

pub use self::redlock::LostVotes;
use super::{Deployment, Servers};
use crate::servers::redis::RedisServer;

/// A kind of maintenance.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Maintenance {
    /// SENTINEL FAILOVER, CLUSTER FAILOVER, a Postgres switchover, a killed MySQL primary, or etcd's move-leader
    Failover,
    /// The primary becomes read-only and keeps running while its replica is promoted
    BlueGreen,
    /// Each server in turn shuts down and starts again with its data
    RollingRestart,
    /// Each server of a Redlock without persistence restarts in turn, `max_ttl` apart
    EmptyRestart,
    /// The first server of a Redlock stops answering for a while
    SilentServer,
    /// One node is removed and an empty one is added
    ReplaceNode,
    /// A shard joins the cluster, receives locks, returns them and leaves
    AddShard,
    /// A slot migration stops halfway and is completed later
    InterruptedReshard,
    /// All nodes restart at new addresses, as pods do
    NewAddresses,
    /// etcd's compaction and defragmentation, VACUUM, or OPTIMIZE TABLE
    Defragment,
    /// A dump of the database with --single-transaction
    Dump,
}

impl Maintenance {
    /// The URL query that clients need during this maintenance, if any.
    pub fn query(self, servers: &Servers) -> Option<String> {
        match (servers, self) {
            (Servers::Pair(_), Self::BlueGreen) => {
                Some("target_session_attrs=read-write".to_owned())
            }
            (_, Self::EmptyRestart) => Some(format!("max_ttl={}", redlock::SHORT_MAX_TTL)),
            _ => None,
        }
    }
}

impl Deployment {
    /// Starts the servers for a kind of maintenance.
    pub fn start_for(self, maintenance: Maintenance) -> Servers {
        match maintenance {
            Maintenance::EmptyRestart => Servers::Redlock(redlock::without_persistence()),
            _ => self.start(),
        }
    }

    /// The kinds of maintenance that apply to this deployment.
    pub fn maintenance(self) -> &'static [Maintenance] {
        use Maintenance::{
            AddShard, BlueGreen, Defragment, Dump, EmptyRestart, Failover, InterruptedReshard,
            NewAddresses, ReplaceNode, RollingRestart, SilentServer,
        };
        match self {
            Self::Redis => &[RollingRestart],
            Self::Redlock => &[RollingRestart, EmptyRestart, SilentServer, ReplaceNode],
            Self::Zookeeper => &[RollingRestart, ReplaceNode],
            Self::Sentinel => &[Failover, RollingRestart, ReplaceNode],
            Self::Cluster => &[
                Failover,
                RollingRestart,
                ReplaceNode,
                AddShard,
                InterruptedReshard,
                NewAddresses,
            ],
            Self::Postgres | Self::Mysql | Self::Etcd => &[RollingRestart, Defragment],
            Self::Pair => &[Failover, BlueGreen, RollingRestart, ReplaceNode, Defragment],
            Self::MysqlPair => &[Failover, BlueGreen, RollingRestart, Dump],
            Self::Etcd3 => &[Failover, RollingRestart, ReplaceNode, Defragment],
            Self::Sqlite => &[Defragment],
        }
    }
}

/// Called at each intermediate state in which the store has to work, such as with one member down.
type Checkpoint<'a> = &'a mut dyn FnMut();

impl Servers {
    /// Restarts every server in turn, keeping its data. Call it outside a runtime.
    pub fn restart(&mut self) {
        self.maintain(Maintenance::RollingRestart, 0, &mut || {});
    }

    /// Does one round of maintenance and returns when the deployment is healthy again. `round` selects the shard or
    /// member. Call it outside a runtime. Returns the restarts in which a Redlock server has lost its votes.
    ///
    /// # Panics
    ///
    /// When a step fails, or the maintenance does not apply.
    pub fn maintain(
        &mut self,
        maintenance: Maintenance,
        round: usize,
        checkpoint: Checkpoint<'_>,
    ) -> Vec<LostVotes> {
        use Maintenance::{Defragment, RollingRestart};
        match (&mut *self, maintenance) {
            (Self::Sentinel(deployment), _) => {
                sentinel::maintain(deployment, maintenance, checkpoint)
            }
            (Self::Cluster(nodes), _) => cluster::maintain(nodes, maintenance, round, checkpoint),
            (Self::Pair(pair), _) => pair::maintain(pair, maintenance, checkpoint),
            (Self::MysqlPair(pair), _) => mysql_pair::maintain(pair, maintenance, checkpoint),
            (Self::Etcd(members), _) => {
                block_on(etcd::maintain(members, maintenance, round, checkpoint));
            }
            (Self::Redis(server), RollingRestart) => restart(server, &mut || {}),
            (Self::Redlock(servers), _) => {
                return redlock::maintain(servers, maintenance, round, checkpoint);
            }
            (Self::Zookeeper(members), _) => {
                zookeeper::maintain(members, maintenance, round, checkpoint)
            }
            (Self::Postgres(server), RollingRestart) => {
                server.stop();
                server.launch();
            }
            (Self::Postgres(server), Defragment) => pair::vacuum(server),
            (Self::Mysql(server), RollingRestart) => {
                server.stop();
                server.launch();
            }
            (Self::Mysql(server), Defragment) => block_on(async {
                server
                    .sql("OPTIMIZE TABLE distlock_lock, distlock_waiter")
                    .await;
            }),
            (Self::Sqlite(_), Defragment) => block_on(async {
                let mut file = self.connect().await;
                let done = sqlx::raw_sql("VACUUM").execute(&mut file).await;
                done.expect("VACUUM runs");
                file.close().await.expect("the file closes");
            }),
            _ => unsupported(maintenance),
        }
        Vec::new()
    }
}

fn restart(server: &mut RedisServer, while_down: Checkpoint<'_>) {
    server.terminate();
    while_down();
    server.launch();
}

fn unsupported(maintenance: Maintenance) -> ! {
    panic!("{maintenance:?} does not apply to this deployment")
}

fn block_on(job: impl Future<Output = ()>) {
    let mut runtime = tokio::runtime::Builder::new_multi_thread();
    let runtime = runtime.worker_threads(1).enable_all().build();
    runtime.expect("a runtime").block_on(job);
}
