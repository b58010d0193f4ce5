//! Counts the events that stores have in common.

use metrics::counter;

use crate::{host::contain, instruments::register};

/// Counts a new connection, for `requests` or to `listen`.
pub fn connected(store: &'static str, purpose: &'static str) {
    let counter = || counter!("distlock_connections_total", "store" => store, "for" => purpose);
    // Renewals need their connection even if the recorder panics.
    contain(|| register(counter).increment(1));
}

/// Counts a statement that failed with a deadlock or a serialization failure.
pub fn conflict(store: &'static str) {
    register(|| counter!("distlock_conflicts_total", "store" => store)).increment(1);
}

/// Counts the rows of idle locks that a sweeper has deleted.
pub fn swept(store: &'static str, rows: u64) {
    register(|| counter!("distlock_swept_rows_total", "store" => store)).increment(rows);
}
