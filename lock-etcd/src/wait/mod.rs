//! Waiting for a lock: the queue and its notifications.

pub(crate) mod mirror;
pub(crate) mod watch;
