//! Maintenance of the independent servers of a Redlock.

use std::{thread::sleep, time::Duration};

use super::{Checkpoint, Maintenance, restart, unsupported};
use crate::servers::redis::RedisServer;

/// The default `max_ttl`, in seconds.
const MAX_TTL: u64 = 60;

/// With the default, a rolling restart without persistence would take four minutes.
pub(super) const SHORT_MAX_TTL: u64 = 10;

pub(super) fn without_persistence() -> [RedisServer; 3] {
    let servers = [(); 3].map(|()| RedisServer::start());
    wait_for_vote(&servers[2], SHORT_MAX_TTL);
    servers
}

pub(super) fn maintain(
    servers: &mut [RedisServer],
    maintenance: Maintenance,
    round: usize,
    checkpoint: Checkpoint<'_>,
) {
    match maintenance {
        Maintenance::RollingRestart => {
            for server in servers {
                restart(server, checkpoint);
            }
        }
        Maintenance::EmptyRestart => {
            for server in servers {
                // Without downtime, a rival's request can be the first to reach the new process.
                server.restart();
                checkpoint();
                wait_for_vote(server, SHORT_MAX_TTL);
            }
        }
        Maintenance::SilentServer => {
            servers[0].pause();
            checkpoint();
            checkpoint();
            servers[0].resume();
        }
        Maintenance::ReplaceNode => {
            if let Some(previous) = round.checked_sub(1) {
                wait_for_vote(&servers[previous % servers.len()], MAX_TTL);
            }
            let server = &mut servers[round % servers.len()];
            server.terminate();
            checkpoint();
            server.restart_empty();
        }
        _ => unsupported(maintenance),
    }
}

/// Waits until a server that started without data takes part in new grants.
fn wait_for_vote(server: &RedisServer, max_ttl: u64) {
    let uptime = || server.info("uptime_in_seconds").parse::<u64>();
    // INFO reports whole seconds.
    while uptime().expect("INFO has the uptime") < max_ttl + 2 {
        sleep(Duration::from_millis(500));
    }
}
