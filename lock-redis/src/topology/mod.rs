//! Deployments of several servers: Sentinel, Cluster and Redlock.

pub(crate) mod cluster;
pub(crate) mod quorum;
pub(crate) mod redlock;
pub(crate) mod sentinel;
pub(crate) mod slots;
pub(crate) mod uptime;
