//! Waiting for a lock: the queue and its notifications.

pub(crate) mod former;
pub(crate) mod heartbeat;
pub(crate) mod listener;
