//! Connections, poolers and replicated servers.

pub(crate) mod closed;
pub(crate) mod hosts;
pub(crate) mod pooler;
pub(crate) mod read_only;
pub(crate) mod reconnect;
pub(crate) mod replication;
pub(crate) mod tls;
pub(crate) mod warm_up;
