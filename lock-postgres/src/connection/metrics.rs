//! Metrics of the store. No label contains the name of a lock.

use metrics::counter;

/// Counts a new connection, for `requests` or to `listen`. Higher numbers show how often one was replaced.
pub(crate) fn connected(purpose: &'static str) {
    counter!("distlock_connections_total", "store" => "postgres", "for" => purpose).increment(1);
}

/// Counts a statement that was repeated after a deadlock or a serialization failure.
pub(crate) fn repeated() {
    counter!("distlock_conflicts_total", "store" => "postgres").increment(1);
}

/// Counts the rows of idle locks that the sweeper has deleted.
pub(crate) fn swept(rows: u64) {
    counter!("distlock_swept_rows_total", "store" => "postgres").increment(rows);
}
