//! Waiting for a lock: the queue and its notifications.

pub(crate) mod claims;
#[cfg_attr(not(target_os = "linux"), path = "no_inotify.rs")]
pub(crate) mod inotify;
pub(crate) mod poller;
pub(crate) mod waiters;
