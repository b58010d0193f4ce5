//! Registers instruments with every enabled version of `metrics`, and counts the events that stores have in common.
//!
//! Read this file first; `fanout.rs` only forwards to both versions.

#[cfg(feature = "metrics-0_25")]
mod fanout;

use metrics::counter;

use crate::host::contain;

/// Runs `create`, which describes and creates instruments. Any that are created elsewhere reach only `metrics` 0.24.
pub(crate) fn register<T>(create: impl FnOnce() -> T) -> T {
    #[cfg(feature = "metrics-0_25")]
    return metrics::with_recorder(|old| {
        metrics_0_25::with_recorder(|new| {
            metrics::with_local_recorder(&fanout::Fanout(old, new), create)
        })
    });
    #[cfg(not(feature = "metrics-0_25"))]
    create()
}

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
