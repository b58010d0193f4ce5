//! A Redis master with a replica, watched by three Sentinels.

use std::sync::Arc;

use super::{Shared, redis::RedisServer, until};

/// Two servers, one of which is master, and their Sentinels; the name of the master is `main`.
#[derive(Debug)]
pub struct Watched {
    /// The first one is master until a failover.
    pub servers: [RedisServer; 2],
    /// Two of them have to agree on a failover.
    pub sentinels: [RedisServer; 3],
}

impl Watched {
    /// Starts them; a master that is gone is replaced after about a second.
    ///
    /// # Panics
    ///
    /// When they do not come up.
    pub fn start() -> Self {
        Self::with(&[])
    }

    /// As [`Watched::start`], with more options for both servers.
    ///
    /// # Panics
    ///
    /// When they do not come up.
    pub fn with(options: &[&str]) -> Self {
        Self::form(Some(500), options)
    }

    /// As [`Watched::start`], with this `down-after-milliseconds`.
    ///
    /// # Panics
    ///
    /// When they do not come up.
    pub fn down_after(millis: u32) -> Self {
        Self::form(Some(millis), &[])
    }

    /// Servers that tests of one program share while any of them has them. A master that is slow to answer stays.
    pub fn shared() -> Arc<Self> {
        static SHARED: Shared<Watched> = Shared::new();
        SHARED.get_or_start(|| Self::form(Some(30_000), &[]))
    }

    /// As [`Watched::with`], with the Sentinels' default timeouts.
    pub fn stock(options: &[&str]) -> Self {
        Self::form(None, options)
    }

    fn form(down_after_ms: Option<u32>, options: &[&str]) -> Self {
        let servers = [(); 2].map(|()| RedisServer::with(options));
        let port = servers[0].port();
        assert_eq!(
            servers[1].command(&["REPLICAOF", "127.0.0.1", &port.to_string()]),
            "OK"
        );
        let mut config = format!("sentinel monitor main 127.0.0.1 {port} 2\n");
        if let Some(down_after_ms) = down_after_ms {
            config += &format!(
                "sentinel down-after-milliseconds main {down_after_ms}\n\
                 sentinel failover-timeout main 2000\n"
            );
        }
        let sentinels = [(); 3].map(|()| RedisServer::sentinel(&config));
        let watched = Self { servers, sentinels };
        until("the Sentinels know the replica and each other", || {
            watched.sentinels.iter().all(|sentinel| {
                let known = sentinel.command(&["SENTINEL", "MASTER", "main"]);
                ["num-slaves\n1", "num-other-sentinels\n2"]
                    .iter()
                    .all(|field| known.contains(field))
            })
        });
        until("the replica follows", || {
            watched.servers[1].info("master_link_status") == "up"
        });
        watched
    }

    /// The URL with all Sentinels.
    pub fn url(&self) -> String {
        let sentinels = self.sentinels.each_ref().map(RedisServer::address);
        format!("redis+sentinel://{}/main", sentinels.join(","))
    }

    /// Has the other server take over while the master goes on running, as for maintenance.
    ///
    /// # Panics
    ///
    /// When it does not.
    pub fn fail_over(&self) {
        let before = self.master();
        until("the fail-over begins", || {
            self.sentinels[0].command(&["SENTINEL", "FAILOVER", "main"]) == "OK"
        });
        until("the replica is master", || {
            self.master() != before && self.is_master(1 - before)
        });
    }

    /// Which of the servers is master, by the first Sentinel.
    ///
    /// # Panics
    ///
    /// When it is none of them.
    pub fn master(&self) -> usize {
        let address = self.sentinels[0].command(&["SENTINEL", "GET-MASTER-ADDR-BY-NAME", "main"]);
        let ports = self
            .servers
            .each_ref()
            .map(|server| server.port().to_string());
        let master = ports.iter().position(|port| address.ends_with(port));
        master.expect("the master is one of the servers")
    }

    /// Has a former master that is back follow the new one at once. The Sentinels wait for eight seconds
    /// before they do that (`sentinelRefreshInstanceInfo` in Redis' `sentinel.c`).
    ///
    /// # Panics
    ///
    /// When it does not follow.
    pub fn reunite(&self) {
        until("one server follows the other", || {
            let master = self.master();
            // Nobody interferes with a failover that is under way.
            let is_quiet = self.sentinels.iter().all(|sentinel| {
                let seen = sentinel.command(&["SENTINEL", "MASTER", "main"]);
                let port = self.servers[master].port();
                seen.contains("\nflags\nmaster\n") && seen.contains(&format!("\nport\n{port}\n"))
            });
            let replica = &self.servers[1 - master];
            if is_quiet && self.is_master(master) && self.is_master(1 - master) {
                let port = self.servers[master].port().to_string();
                let _ = replica.try_command(&["REPLICAOF", "127.0.0.1", &port]);
            }
            is_quiet && self.reports(1 - master, "master_link_status:up")
        });
    }

    fn is_master(&self, server: usize) -> bool {
        self.reports(server, "role:master")
    }

    /// Whether a server reports this about its replication. A Sentinel that changes the role of a server closes the
    /// connections of its clients (`sentinelSendSlaveOf` in Redis' `sentinel.c`), so there may be no reply.
    fn reports(&self, server: usize, line: &str) -> bool {
        let info = self.servers[server].try_command(&["INFO", "replication"]);
        info.is_ok_and(|info| info.contains(line))
    }

    /// Returns when the second server is master.
    ///
    /// # Panics
    ///
    /// When that takes too long.
    pub fn taken_over(&self) {
        until("the replica is master", || self.is_master(1));
    }
}
