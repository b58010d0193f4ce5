//! Waiting for a lock: the queue and its notifications.

pub(crate) mod place;
pub(crate) mod probe;
pub(crate) mod subscription;
pub(crate) mod waiters;
