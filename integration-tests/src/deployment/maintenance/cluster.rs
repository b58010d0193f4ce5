//! Maintenance of a Redis cluster with a replica of each master.

use std::{collections::BTreeSet, process::Command};

use super::{Checkpoint, Maintenance, restart, unsupported};
use crate::{
    deployment::STOCK_REDIS,
    servers::{
        cluster::{RedisCluster, id},
        redis::RedisServer,
        until,
    },
};

pub(super) fn maintain(
    cluster: &mut RedisCluster,
    maintenance: Maintenance,
    round: usize,
    checkpoint: Checkpoint<'_>,
) {
    let shard = round % cluster.masters.len();
    match maintenance {
        Maintenance::Failover => fail_over(cluster, shard),
        Maintenance::RollingRestart => {
            restart_replicas(cluster, checkpoint);
            for shard in 0..cluster.masters.len() {
                fail_over(cluster, shard);
            }
            restart_replicas(cluster, checkpoint);
        }
        Maintenance::ReplaceNode => {
            fail_over(cluster, shard);
            // The node is reset and keeps running, and the clients' URL may name it.
            remove_node(cluster, &cluster.replicas[shard]);
            checkpoint();
            cluster.replicas[shard] = add_node(cluster);
            let master = id(&cluster.masters[shard]);
            until("the new node follows its master", || {
                cluster.replicas[shard].command(&["CLUSTER", "REPLICATE", &master]) == "OK"
            });
        }
        Maintenance::AddShard => add_and_remove_shard(cluster, checkpoint),
        Maintenance::InterruptedReshard => {
            let (from, slots) = busiest(cluster);
            let to = (from + 1) % cluster.masters.len();
            for slot in &slots {
                cluster.begin_move(slot, from, to);
                // In every other round, a lock's keys are on both nodes.
                if round.is_multiple_of(2) {
                    cluster.move_keys(slot, from, to, 1);
                }
            }
            checkpoint();
            for slot in &slots {
                cluster.end_move(slot, from, to);
            }
        }
        Maintenance::NewAddresses => {
            // Masters first, so that they wait for their replicas. The nodes find each other at their bus ports.
            nodes_mut(cluster).for_each(RedisServer::terminate);
            nodes_mut(cluster).for_each(RedisServer::launch_on_new_port);
        }
        _ => unsupported(maintenance),
    }
    wait_until_healthy(cluster);
}

fn fail_over(cluster: &mut RedisCluster, shard: usize) {
    cluster.fail_over(shard);
    wait_until_healthy(cluster);
}

fn restart_replicas(cluster: &mut RedisCluster, checkpoint: Checkpoint<'_>) {
    for replica in &mut cluster.replicas {
        restart(replica, checkpoint);
    }
    wait_until_healthy(cluster);
}

fn add_and_remove_shard(cluster: &mut RedisCluster, checkpoint: Checkpoint<'_>) {
    let (from, slots) = busiest(cluster);
    let new = cluster.masters.len();
    cluster.masters.push(add_node(cluster));
    wait_until_healthy(cluster);
    for (from, to) in [(from, new), (new, from)] {
        for slot in &slots {
            cluster.move_slot(slot, from, to);
        }
        checkpoint();
    }
    let node = cluster.masters.remove(new);
    remove_node(cluster, &node);
    checkpoint();
}

/// Returns the master with the most keys, and half of its non-empty slots.
fn busiest(cluster: &RedisCluster) -> (usize, BTreeSet<String>) {
    let keys = cluster.masters.iter().map(|master| master.keys("*"));
    let busiest = keys.enumerate().max_by_key(|(_, keys)| keys.len());
    let (shard, keys) = busiest.expect("a master");
    assert!(!keys.is_empty(), "there are no locks to move");
    let slot = |key: &String| cluster.masters[shard].command(&["CLUSTER", "KEYSLOT", key]);
    let slots: BTreeSet<_> = keys.iter().map(slot).collect();
    (shard, slots.into_iter().step_by(2).collect())
}

fn add_node(cluster: &RedisCluster) -> RedisServer {
    let node = RedisServer::with(&[&["--cluster-enabled", "yes"][..], &STOCK_REDIS].concat());
    redis_cli(&["add-node", &node.address(), &cluster.masters[0].address()]);
    node
}

fn remove_node(cluster: &RedisCluster, node: &RedisServer) {
    redis_cli(&["del-node", &cluster.masters[0].address(), &id(node)]);
}

fn redis_cli(arguments: &[&str]) {
    let mut command = Command::new("redis-cli");
    let output = command.arg("--cluster").args(arguments).output();
    let output = output.expect("redis-cli runs");
    assert!(output.status.success(), "{arguments:?}: {output:?}");
}

/// Waits until each replica follows its master and all nodes agree on the topology.
fn wait_until_healthy(cluster: &mut RedisCluster) {
    for shard in 0..cluster.replicas.len() {
        cluster.settle(shard);
    }
    let nodes: Vec<_> = cluster.masters.iter().chain(&cluster.replicas).collect();
    until("all nodes agree on the topology", || {
        let expected = topology(nodes[0]);
        let replicas = expected.iter().filter(|node| node.contains(" slave "));
        expected.len() == nodes.len()
            && replicas.count() == cluster.replicas.len()
            && nodes.iter().all(|node| {
                node.command(&["CLUSTER", "INFO"])
                    .contains("cluster_state:ok")
                    && topology(node) == expected
            })
    });
}

/// The ID, address, role, master, link state and slots of each node, as one node sees them.
///
/// A master drops its vote for a restarted replica until it has reconnected (`clusterSendFailoverAuth` in Redis' source),
/// and a lost election is repeated only after four node timeouts.
fn topology(node: &RedisServer) -> BTreeSet<String> {
    let nodes = node.command(&["CLUSTER", "NODES"]).replace("myself,", "");
    let describe = |line: &str| {
        let fields: Vec<_> = line.split(' ').collect();
        [&fields[..4], &fields[7..]].concat().join(" ")
    };
    nodes.lines().map(describe).collect()
}

fn nodes_mut(cluster: &mut RedisCluster) -> impl Iterator<Item = &mut RedisServer> {
    cluster.masters.iter_mut().chain(&mut cluster.replicas)
}
