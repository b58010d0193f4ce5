//! Deployments of several servers: Cluster and Redlock.

pub(crate) mod cluster;
pub(crate) mod redlock;
pub(crate) mod slots;
