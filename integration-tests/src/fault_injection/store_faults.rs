//! Store-specific faults.

use std::time::Duration;

use sqlx::Connection;
use tokio::time::{Instant, sleep, sleep_until};

use super::{
    Harness,
    faults::{Kind, PATIENCE},
    schedule::PlannedFault,
};
use crate::{
    deployment::Servers,
    servers::{
        cluster::RedisCluster, etcd::EtcdCluster, mysql::MySqlServer, mysql_pair::MySqlPair,
        pair::PostgresPair, postgres::PostgresServer, redis::RedisServer,
        sentinel::SentinelDeployment,
    },
};

impl Harness {
    /// Injects a store-specific fault and counts its effects.
    pub(super) async fn inject_store_fault(&mut self, fault: &PlannedFault) -> u64 {
        let is_failover = fault.kind == Kind::FailOver;
        match &mut self.server {
            Servers::Redis(server) => redis_fault(server, fault, self.caught_up).await,
            Servers::Sentinel(deployment) if is_failover => {
                sentinel_failover(deployment, fault.duration()).await
            }
            Servers::Cluster(cluster) => cluster_fault(cluster, fault),
            Servers::Postgres(server) => postgres_fault(server, fault).await,
            Servers::Pair(pair) if is_failover => postgres_failover(pair, fault.duration()).await,
            Servers::Mysql(server) => mysql_fault(server, fault).await,
            Servers::MysqlPair(pair) if is_failover => mysql_failover(pair, fault.duration()),
            Servers::Etcd(cluster) => etcd_fault(cluster, fault).await,
            Servers::Sqlite(_) => sqlite_fault(&self.server, fault).await,
            _ => 0,
        }
    }
}

async fn redis_fault(server: &RedisServer, fault: &PlannedFault, caught_up: Instant) -> u64 {
    let time = fault.duration();
    match fault.kind {
        Kind::EndSessions => {
            let ended = send(
                server,
                &["CLIENT", "KILL", "TYPE", "normal", "SKIPME", "yes"],
            );
            let listening = send(server, &["CLIENT", "KILL", "TYPE", "pubsub"]);
            number(&ended) + number(&listening)
        }
        Kind::LoseData => {
            // After a data loss, tokens restart from the clock, so wait until it has made up for any backward step
            // (see docs/stores/redis.md).
            sleep_until(caught_up).await;
            let had = number(&send(server, &["DBSIZE"]));
            let lost = send(server, &["FLUSHALL", "SYNC"]) == "OK";
            if lost { had } else { 0 }
        }
        Kind::ForgetScripts => u64::from(send(server, &["SCRIPT", "FLUSH"]) == "OK"),
        Kind::RefuseWrites => {
            let millis = time.as_millis().to_string();
            let done = send(server, &["CLIENT", "PAUSE", &millis, "WRITE"]);
            sleep(time).await;
            u64::from(done == "OK")
        }
        Kind::ReadOnly => {
            // A replica of an unreachable master is read-only and keeps its data.
            send(server, &["REPLICAOF", "127.0.0.1", "1"]);
            let refuses = send(server, &["SET", "other", "data"]).contains("READONLY");
            sleep(time).await;
            send(server, &["REPLICAOF", "NO", "ONE"]);
            u64::from(refuses)
        }
        Kind::NoSpace => {
            send(server, &["CONFIG", "SET", "maxmemory", "1"]);
            let refuses = send(server, &["SET", "other", "data"]).contains("OOM");
            sleep(time).await;
            send(server, &["CONFIG", "SET", "maxmemory", "0"]);
            u64::from(refuses)
        }
        Kind::BusyScript => {
            let millis = time.as_millis().to_string();
            // Count iterations, because the server's clock is frozen during a script.
            let script = "local n = 0 while n < ARGV[1] * 1000 do n = n + 1 end return 1";
            number(&send(server, &["EVAL", script, "0", &millis]))
        }
        _ => 0,
    }
}

async fn sentinel_failover(deployment: &mut SentinelDeployment, time: Duration) -> u64 {
    let before = deployment.master();
    tokio::task::block_in_place(|| deployment.fail_over());
    sleep(time).await;
    tokio::task::block_in_place(|| deployment.rejoin_former_master());
    u64::from(before != deployment.master())
}

fn cluster_fault(cluster: &mut RedisCluster, fault: &PlannedFault) -> u64 {
    let time = fault.duration();
    match fault.kind {
        Kind::FailOver => tokio::task::block_in_place(|| {
            let shard = fault.dice as usize % cluster.masters.len();
            // A replica may have taken over late, after the last fault.
            cluster.settle(shard);
            let before = cluster.masters[shard].port();
            cluster.fail_over(shard);
            cluster.settle(shard);
            u64::from(before != cluster.masters[shard].port())
        }),
        Kind::MoveSlots => tokio::task::block_in_place(|| {
            // A replica may take over late, after the last fault.
            cluster.settle_all();
            let mut moved = 0;
            for _ in 0..5 {
                if let Some((from, slot)) = cluster.used_slot() {
                    let to = (from + 1 + fault.dice as usize % 2) % cluster.masters.len();
                    cluster.begin_move(&slot, from, to);
                    std::thread::sleep(time / 5);
                    cluster.end_move(&slot, from, to);
                    moved += 1;
                }
            }
            moved
        }),
        _ => 0,
    }
}

async fn postgres_fault(server: &PostgresServer, fault: &PlannedFault) -> u64 {
    let time = fault.duration();
    match fault.kind {
        Kind::EndSessions => {
            let ended: i64 = server
                .value(
                    "SELECT count(pg_terminate_backend(pid)) FROM pg_stat_activity \
                         WHERE backend_type = 'client backend' AND pid <> pg_backend_pid()",
                )
                .await;
            ended.unsigned_abs()
        }
        Kind::ReadOnly => {
            // Managed services do this when the disk is full.
            server
                .sql("ALTER SYSTEM SET default_transaction_read_only = on")
                .await;
            server.sql("SELECT pg_reload_conf()").await;
            sleep(time).await;
            let is: String = server.value("SHOW default_transaction_read_only").await;
            server
                .sql("ALTER SYSTEM RESET default_transaction_read_only")
                .await;
            server.sql("SELECT pg_reload_conf()").await;
            u64::from(is == "on")
        }
        Kind::LockTable => {
            let sql = format!(
                "BEGIN; LOCK TABLE distlock_lock IN SHARE MODE; \
                     SELECT pg_sleep({}); COMMIT",
                time.as_secs_f64()
            );
            server.sql(&sql).await.len() as u64
        }
        Kind::VacuumTable => {
            server.sql("VACUUM FULL distlock_lock").await;
            1
        }
        _ => 0,
    }
}

async fn postgres_failover(pair: &mut PostgresPair, time: Duration) -> u64 {
    let before = pair.primary.port();
    pair.fail_over(time).await;
    u64::from(before != pair.primary.port())
}

async fn mysql_fault(server: &MySqlServer, fault: &PlannedFault) -> u64 {
    let time = fault.duration();
    match fault.kind {
        Kind::EndSessions => server.end_sessions().await,
        Kind::ReadOnly => {
            server.sql("SET GLOBAL read_only = ON").await;
            sleep(time).await;
            server.sql("SET GLOBAL read_only = OFF").await;
            1
        }
        Kind::LockTable => {
            let sql = format!(
                "LOCK TABLES distlock_lock READ; SELECT SLEEP({}); UNLOCK TABLES",
                time.as_secs_f64()
            );
            server.sql(&sql).await.len() as u64
        }
        Kind::VacuumTable => {
            server.sql("OPTIMIZE TABLE distlock_lock").await;
            1
        }
        _ => 0,
    }
}

fn mysql_failover(pair: &mut MySqlPair, time: Duration) -> u64 {
    tokio::task::block_in_place(|| {
        let before = pair.primary.port();
        // The replica misses the last changes, and is promoted before the leases of that time expire.
        pair.cut_off_replica();
        std::thread::sleep(time / 10);
        pair.primary.kill();
        pair.promote();
        pair.rebuild_replica();
        u64::from(before != pair.primary.port())
    })
}

async fn etcd_fault(cluster: &EtcdCluster, fault: &PlannedFault) -> u64 {
    let time = fault.duration();
    match fault.kind {
        Kind::Compact => retry_until_effective(|| cluster.compact()).await,
        Kind::Defragment => {
            let member = fault.dice as usize % cluster.size();
            retry_until_effective(|| cluster.defragment(member)).await
        }
        Kind::RevokeLeases => retry_until_effective(|| cluster.revoke_leases()).await,
        Kind::NoSpace => {
            let full = retry_until_effective(|| cluster.set_full(true)).await;
            sleep(time).await;
            retry_until_effective(|| cluster.set_full(false))
                .await
                .min(full)
        }
        Kind::MoveLeader => retry_until_effective(|| cluster.move_leader()).await,
        Kind::IsolateMember => {
            let before = cluster.cuts();
            cluster.isolate(fault.dice as usize % cluster.size());
            sleep(time).await;
            cluster.heal();
            cluster.cuts() - before
        }
        _ => 0,
    }
}

async fn sqlite_fault(servers: &Servers, fault: &PlannedFault) -> u64 {
    let time = fault.duration();
    match fault.kind {
        Kind::LockFile | Kind::ReadFile => {
            let mut file = servers.connect().await;
            let begin = match fault.kind {
                Kind::LockFile => "BEGIN IMMEDIATE",
                _ => "BEGIN; SELECT count(*) FROM sqlite_schema",
            };
            let done = sqlx::raw_sql(begin).execute(&mut file).await.is_ok();
            sleep(time).await;
            let _ = file.close().await;
            u64::from(done)
        }
        Kind::Checkpoint | Kind::VacuumFile => {
            let mut file = servers.connect().await;
            let command = match fault.kind {
                Kind::Checkpoint => "PRAGMA wal_checkpoint(TRUNCATE)",
                _ => "VACUUM",
            };
            let begin = Instant::now();
            let mut done = false;
            while !done && begin.elapsed() < PATIENCE {
                done = sqlx::raw_sql(command).execute(&mut file).await.is_ok();
            }
            let _ = file.close().await;
            u64::from(done)
        }
        _ => 0,
    }
}

/// Retries `job` until it returns a positive count. Returns that count, or 0 after a timeout.
async fn retry_until_effective<E>(mut job: impl AsyncFnMut() -> Result<u64, E>) -> u64 {
    let begin = Instant::now();
    while begin.elapsed() < PATIENCE {
        match job().await {
            Ok(done) if done > 0 => return done,
            _ => sleep(Duration::from_millis(20)).await,
        }
    }
    0
}

/// Sends a command, and returns an empty string if the server does not reply.
fn send(server: &RedisServer, parts: &[&str]) -> String {
    tokio::task::block_in_place(|| server.try_command(parts)).unwrap_or_default()
}

fn number(reply: &str) -> u64 {
    reply.trim().parse().unwrap_or_default()
}
