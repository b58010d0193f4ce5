//! Deployments of several servers.

pub(crate) mod cluster;
pub(crate) mod failover;
pub(crate) mod redlock;
mod restarts;
pub(crate) mod sentinel;
pub(crate) mod shards;
