//! Maintenance of a Redis master, its replica and their Sentinels.

use super::{Checkpoint, Maintenance, restart, unsupported};
use crate::{
    deployment::STOCK_REDIS,
    servers::{redis::RedisServer, sentinel::Watched, until},
};

pub(super) fn maintain(
    watched: &mut Watched,
    maintenance: Maintenance,
    checkpoint: Checkpoint<'_>,
) {
    match maintenance {
        // The former master accepts writes until the Sentinels demote it, which takes about ten seconds.
        Maintenance::Failover => watched.fail_over(),
        Maintenance::RollingRestart => {
            for sentinel in &mut watched.sentinels {
                restart(sentinel, checkpoint);
            }
            restart_replica(watched, follow);
            wait_for_replica(watched);
            watched.fail_over();
            restart_replica(watched, follow);
        }
        // The former master is retired, and its replacement has a new address.
        Maintenance::ReplaceNode => {
            watched.fail_over();
            restart_replica(watched, |replica, master| {
                *replica = RedisServer::with(&STOCK_REDIS);
                replica.command(&["REPLICAOF", "127.0.0.1", master]);
            });
            wait_for_replica(watched);
            // Sentinels never forget a replica by themselves.
            for sentinel in &watched.sentinels {
                sentinel.command(&["SENTINEL", "RESET", "main"]);
            }
        }
        _ => unsupported(maintenance),
    }
    wait_for_replica(watched);
}

/// Stops the server that is not master, and calls `start` with it and the master's port.
fn restart_replica(watched: &mut Watched, start: impl FnOnce(&mut RedisServer, &str)) {
    let master = watched.master();
    let port = watched.servers[master].port().to_string();
    let replica = &mut watched.servers[1 - master];
    replica.terminate();
    start(replica, &port);
}

fn follow(replica: &mut RedisServer, master: &str) {
    replica.launch_with(&["--replicaof", "127.0.0.1", master]);
}

/// Waits until every Sentinel has finished the failover and the other server follows the master.
fn wait_for_replica(watched: &Watched) {
    until("the replica follows the master", || {
        let master = watched.master();
        let port = format!("\nport\n{}\n", watched.servers[master].port());
        let agree = watched.sentinels.iter().all(|sentinel| {
            let seen = sentinel.command(&["SENTINEL", "MASTER", "main"]);
            seen.contains("\nflags\nmaster\n") && seen.contains(&port)
        });
        // Sentinel closes a server's connections when it changes the role.
        let info = watched.servers[1 - master].try_command(&["INFO", "replication"]);
        agree && info.is_ok_and(|info| info.contains("master_link_status:up"))
    });
    // The link is up before the replica has the writes that were made during its sync.
    let master = watched.master();
    let offset = |server: usize| {
        let info = watched.servers[server]
            .try_command(&["INFO", "replication"])
            .ok()?;
        let offset = info
            .lines()
            .find_map(|it| it.strip_prefix("master_repl_offset:"));
        offset?.parse::<u64>().ok()
    };
    let written = offset(master);
    until("the replica has caught up", || {
        offset(1 - master) >= written
    });
}
