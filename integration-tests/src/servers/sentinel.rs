//! A Redis master with a replica, watched by three Sentinels.

use std::sync::Arc;

use super::{Shared, redis::RedisServer, until};

/// A master called `main`, its replica, and three Sentinels.
#[derive(Debug)]
pub struct SentinelDeployment {
    /// The data servers. The first is the master until a failover.
    pub servers: [RedisServer; 2],
    /// The Sentinels, with a quorum of two.
    pub sentinels: [RedisServer; 3],
}

impl SentinelDeployment {
    /// Starts a deployment that replaces a failed master after about a second.
    ///
    /// # Panics
    ///
    /// When a server does not start.
    pub fn start() -> Self {
        Self::with(&[])
    }

    /// Like [`SentinelDeployment::start`], with more options for both servers.
    ///
    /// # Panics
    ///
    /// When a server does not start.
    pub fn with(options: &[&str]) -> Self {
        Self::form(Some(500), options)
    }

    /// Like [`SentinelDeployment::start`], with this `down-after-milliseconds`.
    ///
    /// # Panics
    ///
    /// When a server does not start.
    pub fn down_after(millis: u32) -> Self {
        Self::form(Some(millis), &[])
    }

    /// Returns a deployment that concurrent tests of this process share. A slow master causes no failover.
    pub fn shared() -> Arc<Self> {
        static SHARED: Shared<SentinelDeployment> = Shared::new();
        SHARED.get_or_start(|| Self::form(Some(30_000), &[]))
    }

    /// Like [`SentinelDeployment::with`], with the Sentinels' default timeouts.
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
        let deployment = Self { servers, sentinels };
        until("the Sentinels know the replica and each other", || {
            deployment.sentinels.iter().all(|sentinel| {
                let known = sentinel.command(&["SENTINEL", "MASTER", "main"]);
                ["num-slaves\n1", "num-other-sentinels\n2"]
                    .iter()
                    .all(|field| known.contains(field))
            })
        });
        until("the replica is connected", || {
            deployment.servers[1].info("master_link_status") == "up"
        });
        deployment
    }

    /// The URL with all Sentinels.
    pub fn url(&self) -> String {
        let sentinels = self.sentinels.each_ref().map(RedisServer::address);
        format!("redis+sentinel://{}/main", sentinels.join(","))
    }

    /// Promotes the replica while the master keeps running, as in a planned failover.
    ///
    /// # Panics
    ///
    /// When the failover times out.
    pub fn fail_over(&self) {
        let before = self.master();
        until("the replica is master", || {
            // A Sentinel refuses this during a failover. It aborts one if the replica is slow, and does not begin it again
            // while the master is up (`sentinelFailoverWaitPromotion` in Redis' `sentinel.c`).
            if self.master() == before {
                self.sentinels[0].command(&["SENTINEL", "FAILOVER", "main"]);
            }
            self.master() != before && self.is_master(1 - before)
        });
    }

    /// The index of the master, according to the first Sentinel.
    ///
    /// # Panics
    ///
    /// When the Sentinel reports an unknown address.
    pub fn master(&self) -> usize {
        let address = self.sentinels[0].command(&["SENTINEL", "GET-MASTER-ADDR-BY-NAME", "main"]);
        let ports = self
            .servers
            .each_ref()
            .map(|server| server.port().to_string());
        let master = ports.iter().position(|port| address.ends_with(port));
        master.expect("the master is one of the servers")
    }

    /// Makes a former master replicate the new one immediately. The Sentinels would wait for eight seconds first
    /// (`sentinelRefreshInstanceInfo` in Redis' `sentinel.c`).
    ///
    /// # Panics
    ///
    /// When replication does not resume in time.
    pub fn rejoin_former_master(&self) {
        until("one server follows the other", || {
            let master = self.master();
            // Do not interfere with a failover in progress.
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

    /// Whether a server's `INFO replication` contains `line`. A Sentinel that changes a server's role closes its client
    /// connections (`sentinelSendSlaveOf` in Redis' `sentinel.c`), so there may be no reply.
    fn reports(&self, server: usize, line: &str) -> bool {
        let info = self.servers[server].try_command(&["INFO", "replication"]);
        info.is_ok_and(|info| info.contains(line))
    }

    /// Waits until the second server is the master.
    ///
    /// # Panics
    ///
    /// When the failover times out.
    pub fn wait_for_failover(&self) {
        until("the replica is master", || self.is_master(1));
    }
}
