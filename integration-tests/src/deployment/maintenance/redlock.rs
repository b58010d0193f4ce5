//! Maintenance of the independent servers of a Redlock.

use std::{thread::sleep, time::Duration};

use super::{Checkpoint, Maintenance, restart, unsupported};
use crate::servers::redis::RedisServer;

/// The default `max_ttl`, and a margin because INFO reports whole seconds.
const WITHOUT_VOTE_SECONDS: u64 = 60 + 2;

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
        Maintenance::ReplaceNode => {
            if let Some(previous) = round.checked_sub(1) {
                wait_for_vote(&servers[previous % servers.len()]);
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
fn wait_for_vote(server: &RedisServer) {
    let uptime = || server.info("uptime_in_seconds").parse::<u64>();
    while uptime().expect("INFO has the uptime") < WITHOUT_VOTE_SECONDS {
        sleep(Duration::from_millis(500));
    }
}
