//! Waiting for a lock: the queue and its notifications.
//!
//! Postgres serializes commits that notify, and through version 18 each wakes every listener in the database. A release that
//! stalls there for a second is retried without notifying.

pub(crate) mod heartbeat;
pub(crate) mod listener;
pub(crate) mod stale_waiters;
