//! Metrics of the store. No label contains the name of a lock.

use metrics::counter;

/// Counts a new connection, for `requests` or to `listen`. A store needs one of each, so higher numbers
/// show how often one was replaced.
pub(crate) fn connected(purpose: &'static str) {
    counter!("distlock_connections_total", "store" => "redis", "for" => purpose).increment(1);
}
