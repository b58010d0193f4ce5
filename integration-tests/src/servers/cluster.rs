//! A Redis cluster of three shards.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use super::{Shared, redis::RedisServer, until};

/// A node timeout long enough that a busy machine causes no failover.
const LONG_NODE_TIMEOUT_MS: u32 = 20_000;

/// Three masters, optionally with one replica each.
#[derive(Debug)]
pub struct RedisCluster {
    /// The masters, each of which starts with a third of the slots.
    pub masters: Vec<RedisServer>,
    /// The replicas, in the order of their masters.
    pub replicas: Vec<RedisServer>,
}

impl RedisCluster {
    /// A cluster without replicas.
    pub fn start() -> Self {
        Self::form(0, LONG_NODE_TIMEOUT_MS, &[])
    }

    /// Starts a cluster with replicas and a long node timeout, for manual failovers.
    pub fn with_replicas() -> Self {
        Self::form(3, LONG_NODE_TIMEOUT_MS, &[])
    }

    /// Starts a cluster with replicas and a node timeout of 1 s, for automatic failovers.
    pub fn auto_failover() -> Self {
        Self::auto_failover_with(&[])
    }

    /// Like [`RedisCluster::auto_failover`], with more options for all nodes.
    pub fn auto_failover_with(options: &[&str]) -> Self {
        Self::form(3, 1000, options)
    }

    /// A cluster with a replica of each master and Redis' default node timeout.
    pub fn stock(options: &[&str]) -> Self {
        Self::form(3, 15_000, options)
    }

    /// Returns a cluster without replicas that concurrent tests of this process share.
    pub fn shared() -> Arc<Self> {
        static SHARED: Shared<RedisCluster> = Shared::new();
        SHARED.get_or_start(Self::start)
    }

    fn form(replicas: usize, node_timeout_ms: u32, options: &[&str]) -> Self {
        let node_timeout_ms = node_timeout_ms.to_string();
        let node = |_| {
            let enabled = ["--cluster-enabled", "yes"];
            let timeout = ["--cluster-node-timeout", &node_timeout_ms];
            RedisServer::with(&[&enabled[..], &timeout, options].concat())
        };
        let mut nodes: Vec<_> = (0..3 + replicas).map(node).collect();
        for (n, node) in nodes.iter().enumerate() {
            node.command(&["CLUSTER", "SET-CONFIG-EPOCH", &(n + 1).to_string()]);
            if let Some(slots) = [0..=5460, 5461..=10922, 10923..=16383].get(n) {
                node.add_slots(slots.clone());
            }
            let port = node.port().to_string();
            let met = nodes[0].command(&["CLUSTER", "MEET", "127.0.0.1", &port]);
            assert_eq!(met, "OK");
        }
        let known = format!("cluster_known_nodes:{}", nodes.len());
        until("all nodes know each other", || {
            nodes.iter().all(|node| {
                let info = node.command(&["CLUSTER", "INFO"]);
                let is_complete = ["cluster_state:ok", "cluster_slots_ok:16384", &known];
                is_complete.iter().all(|field| info.contains(field))
            })
        });
        let (replicas, masters) = (nodes.split_off(3), nodes);
        for (replica, master) in replicas.iter().zip(&masters) {
            assert_eq!(
                replica.command(&["CLUSTER", "REPLICATE", &id(master)]),
                "OK"
            );
        }
        until("the replicas are connected", || {
            let mut replicas = replicas.iter();
            replicas.all(|replica| replica.info("master_link_status") == "up")
        });
        // A master votes only for a node that it knows as a replica, and a lost election is repeated after
        // four node timeouts (Redis cluster specification, "Replica election and promotion").
        until("the masters know the replicas", || {
            masters.iter().all(|master| {
                let nodes = master.command(&["CLUSTER", "NODES"]);
                nodes.matches("slave").count() == replicas.len()
            })
        });
        Self { masters, replicas }
    }

    /// Promotes the shard's replica while its master keeps running.
    ///
    /// # Panics
    ///
    /// When the failover times out.
    pub fn fail_over(&self, shard: usize) {
        let replica = &self.replicas[shard];
        let mut requested_at: Option<Instant> = None;
        until("the replica is master", || {
            // A manual failover is aborted after 5 s, and rejected while the replica considers its master down.
            if requested_at
                .is_none_or(|requested_at| requested_at.elapsed() > Duration::from_secs(6))
                && replica.command(&["CLUSTER", "FAILOVER"]) == "OK"
            {
                requested_at = Some(Instant::now());
            }
            replica.command(&["ROLE"]).starts_with("master")
        });
    }

    /// Waits until one node of the shard replicates the other, and updates `masters` and `replicas` if a failover has
    /// swapped their roles.
    ///
    /// # Panics
    ///
    /// When replication does not resume in time.
    pub fn settle(&mut self, shard: usize) {
        let [first, second] = [&self.masters[shard], &self.replicas[shard]];
        let follows = |replica: &RedisServer, master: &RedisServer| {
            replica.info("master_link_status") == "up"
                && replica.info("master_port") == master.port().to_string()
        };
        until("one node of the shard follows the other", || {
            follows(first, second) || follows(second, first)
        });
        if follows(first, second) {
            std::mem::swap(&mut self.masters[shard], &mut self.replicas[shard]);
        }
    }

    /// Waits until no failover can follow, and finds the masters. A replica seeks election for as long as its master is
    /// flagged as failed, even after that master has returned (`clusterHandleSlaveFailover` in Redis' source).
    pub fn settle_all(&mut self) {
        let sees_failure = |node: &RedisServer| {
            let nodes = node.command(&["CLUSTER", "NODES"]);
            nodes.contains(",fail")
        };
        until("no node is flagged as failed", || {
            !self.masters.iter().chain(&self.replicas).any(sees_failure)
        });
        for shard in 0..self.masters.len() {
            self.settle(shard);
        }
    }

    /// Returns the index of a master that has keys, and one of its non-empty slots.
    pub fn used_slot(&self) -> Option<(usize, String)> {
        let mut masters = self.masters.iter().enumerate();
        masters.find_map(|(number, master)| {
            let key = master.command(&["RANDOMKEY"]);
            let slot = (key != "(nil)").then(|| master.command(&["CLUSTER", "KEYSLOT", &key]));
            Some((number, slot?))
        })
    }

    /// The URL with the first two masters.
    pub fn url(&self) -> String {
        let [first, second, ..] = &self.masters[..] else {
            unreachable!("the cluster has three masters");
        };
        format!("redis-cluster://{},{}", first.address(), second.address())
    }

    /// Returns the initial master and the slot of a lock with the default prefix.
    ///
    /// # Panics
    ///
    /// When the server does not answer.
    pub fn locate(&self, lock: &str) -> (usize, String) {
        let slot = self.masters[0].command(&["CLUSTER", "KEYSLOT", &format!("{{{lock}}}")]);
        let number: usize = slot.parse().expect("a number");
        (
            usize::from(number > 5460) + usize::from(number > 10922),
            slot,
        )
    }

    /// Starts a slot migration. Until it ends, each key of the slot may be on either master.
    pub fn begin_move(&self, slot: &str, from: usize, to: usize) {
        let [from, to] = [from, to].map(|n| &self.masters[n]);
        let set = |node: &RedisServer, state: &str, other: &RedisServer| {
            let set = ["CLUSTER", "SETSLOT", slot, state, &id(other)];
            // The node may not know yet that its peer is a master.
            until("the node accepts the slot migration", || {
                node.command(&set) == "OK"
            });
        };
        set(to, "IMPORTING", from);
        set(from, "MIGRATING", to);
    }

    /// Migrates up to `most` keys of a slot.
    pub fn move_keys(&self, slot: &str, from: usize, to: usize, most: usize) {
        let [from, to] = [from, to].map(|n| &self.masters[n]);
        let keys = from.command(&["CLUSTER", "GETKEYSINSLOT", slot, &most.to_string()]);
        let port = to.port().to_string();
        for key in keys.lines() {
            from.command(&["MIGRATE", "127.0.0.1", &port, key, "0", "5000"]);
        }
    }

    /// Migrates the remaining keys, and assigns the slot to its new master.
    pub fn end_move(&self, slot: &str, from: usize, to: usize) {
        while self.masters[from].command(&["CLUSTER", "COUNTKEYSINSLOT", slot]) != "0" {
            self.move_keys(slot, from, to, 100);
        }
        let owner = id(&self.masters[to]);
        // Update the new owner first, so that the slot always has an owner.
        let others = (0..self.masters.len()).filter(|n| *n != to);
        for node in [to].into_iter().chain(others) {
            let set = ["CLUSTER", "SETSLOT", slot, "NODE", &owner];
            until("the node accepts the slot's new owner", || {
                let reply = self.masters[node].command(&set);
                // A master that has lost its last slot becomes a replica of the new owner.
                reply == "OK" || node == from && reply.contains("only with masters")
            });
        }
    }

    /// Moves a slot to another master.
    pub fn move_slot(&self, slot: &str, from: usize, to: usize) {
        self.begin_move(slot, from, to);
        self.end_move(slot, from, to);
    }
}

pub(crate) fn id(node: &RedisServer) -> String {
    node.command(&["CLUSTER", "MYID"])
}
