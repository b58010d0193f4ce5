//! Maintenance of the independent servers of a Redlock.

use std::{thread::sleep, time::Duration};

use super::{Checkpoint, Maintenance, restart, unsupported};
use crate::{history::now, servers::redis::RedisServer};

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
) -> Vec<LostVotes> {
    let mut losses = Vec::new();
    match maintenance {
        Maintenance::RollingRestart => {
            for server in servers {
                restart(server, checkpoint);
            }
        }
        Maintenance::EmptyRestart => {
            for index in 0..servers.len() {
                losses.push(LostVotes::by(servers, index, RedisServer::kill));
                // Without downtime, a rival's request can be the first to reach the new process.
                servers[index].launch();
                checkpoint();
                wait_for_vote(&servers[index], SHORT_MAX_TTL);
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
            let index = round % servers.len();
            losses.push(LostVotes::by(servers, index, RedisServer::terminate));
            checkpoint();
            servers[index].restart_empty();
        }
        _ => unsupported(maintenance),
    }
    losses
}

/// The end of a Redlock server that comes back without its votes.
#[derive(Debug)]
pub struct LostVotes {
    /// The times before and after it was stopped.
    during: [u64; 2],
    /// For each other server, its holders right afterward: the values of the claims, and the members of the groups.
    holders: Vec<String>,
}

impl LostVotes {
    fn by(servers: &mut [RedisServer], index: usize, stop: fn(&mut RedisServer)) -> Self {
        const HOLDERS: &str = "local all = {}
            for _, key in ipairs(redis.call('KEYS', '*:claim')) do
                all[#all + 1] = string.sub(redis.call('GET', key) or '', 2, 33)
                all[#all + 1] = table.concat(redis.call('HKEYS', string.sub(key, 1, -6) .. 'members'), ' ')
            end
            return table.concat(all, ' ')";
        let before = now();
        stop(&mut servers[index]);
        let during = [before, now()];
        let others = servers
            .iter()
            .enumerate()
            .filter(|(other, _)| *other != index);
        let holders = others.map(|(_, server)| server.command(&["EVAL", HOLDERS, "0"]));
        Self {
            during,
            holders: holders.collect(),
        }
    }

    /// Whether this explains the loss of a lock that `owner` requested and lost at these times: it had no majority without
    /// that server. "A holder that has only a bare majority loses its lock if one of those servers fails"
    /// (docs/stores/redlock.md).
    pub fn explains(&self, owner: &str, [asked, lost]: [u64; 2]) -> bool {
        let ([before, after], servers) = (self.during, self.holders.len() + 1);
        let votes = self.holders.iter().filter(|it| it.contains(owner)).count();
        asked <= after && before <= lost && votes * 2 < servers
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

#[cfg(test)]
mod tests {
    use lock_core::{DistributedLock, Mode};
    use lock_redis::RedisLock;

    use super::*;
    use crate::claims::claim;

    #[tokio::test]
    async fn lost_votes_explain_only_a_bare_majority_during_the_restart() {
        let mut servers = [(); 3].map(|()| RedisServer::start());
        let [bare, full, bare_reader, full_reader] = ["a", "b", "c", "c"].map(claim);
        for (index, server) in servers.iter().enumerate() {
            let store = RedisLock::connect(&server.url()).await.unwrap();
            for (writer, reader) in [(&full, &full_reader), (&bare, &bare_reader)] {
                if index < 2 || writer == &full {
                    drop(store.try_acquire(writer).await.unwrap());
                    drop(
                        store
                            .try_acquire(&reader.with_mode(Mode::READ))
                            .await
                            .unwrap(),
                    );
                }
            }
        }
        let asked = now();
        let loss = LostVotes::by(&mut servers, 0, RedisServer::kill);
        let explained = [&bare, &full, &bare_reader, &full_reader]
            .map(|claim| loss.explains(&claim.owner.to_string(), [asked, now()]));
        assert_eq!(explained, [true, false, true, false]);
        for times in [[asked, asked], [now(), now()]] {
            assert!(!loss.explains(&bare.owner.to_string(), times));
        }
    }
}
