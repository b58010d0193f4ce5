//! The latch of a lock: an advisory lock that a statement takes before it writes the lock's row, and keeps until it
//! commits.
//!
//! The functions skip a row that is locked, so that another program's transaction cannot stall a connection. Among
//! distlock's own statements skipping could starve a request. They therefore wait for the latch, which Postgres grants
//! in FIFO order (`src/backend/storage/lmgr/README` in its source). All statements take their latches in the order of
//! the keys, so they do not deadlock.
//!
//! All batches with one popular lock thus run in turn, and each holds up its other requests. A session that has
//! [waited long](is_long_wait) is *contended*, and shortens its turns by [splitting its commits](super::commit).

use std::{
    sync::atomic::{AtomicU16, Ordering::Relaxed},
    time::Duration,
};

use crate::schema::LOCK_TIMEOUT;

/// How long a session is contended after a long wait.
pub(super) const CONTENDED_FOR: Duration = Duration::from_secs(5);

/// A session is near its server if a statement has taken less than this.
pub(super) const NEAR: Duration = Duration::from_millis(5);

/// An expression: for how many seconds the statement has waited for latches, or NULL.
pub(super) const WAITED: &str = "nullif(current_setting('distlock.waited', true), '')::float8";

/// Whether a wait for latches was long enough to justify split commits, which each add `cost`.
pub(super) fn is_long_wait(waited: Duration, cost: Duration) -> bool {
    const MIN_WAIT: Duration = Duration::from_millis(20);
    waited > MIN_WAIT.max(2 * cost)
}

/// A bit for each of a store's last statements, set if it waited so long for latches that calls with a short wait are at risk.
///
/// A disk that stalls during a commit causes such a wait too, but many prompt statements follow before the next.
#[derive(Debug, Default)]
pub(crate) struct Congestion(AtomicU16);

impl Congestion {
    /// Records a statement's longest wait.
    pub(super) fn record(&self, waited: Duration) {
        let is_long = u16::from(waited > Duration::from_millis(100));
        self.0.update(Relaxed, Relaxed, |bits| bits << 1 | is_long);
    }

    pub(crate) fn persists(&self) -> bool {
        self.0.load(Relaxed).count_ones() >= 2
    }
}

/// Like [`after_one`], for a sorted array of keys. The empty key of a heartbeat has no latch.
pub(super) fn after_all(keys: &str, then: &str) -> String {
    let one = after_one("key", "true");
    format!(
        "CASE WHEN (SELECT count({one}) FROM unnest({keys}) key WHERE key <> '') IS NOT NULL THEN {then} END"
    )
}

/// An expression that waits for the latch of `key`, and then has the value of `then`.
///
/// Only `statement_timeout` limits the wait, since `lock_timeout` would turn a long queue into errors. `CASE`
/// fixes the order of evaluation. <https://www.postgresql.org/docs/current/sql-expressions.html#SYNTAX-EXPRESS-EVAL>
pub(crate) fn after_one(key: &str, then: &str) -> String {
    format!(
        "CASE WHEN CASE WHEN {} THEN true
            WHEN set_config('lock_timeout', '0', true) IS NULL THEN NULL
            WHEN pg_advisory_xact_lock({}) IS NULL THEN NULL
            WHEN set_config('lock_timeout', '{LOCK_TIMEOUT}', true) IS NULL THEN NULL
            ELSE set_config('distlock.waited',
                extract(epoch FROM clock_timestamp() - statement_timestamp())::text, true) IS NOT NULL END
        THEN {then} END",
        try_one(key),
        id(key)
    )
}

/// A condition that takes the latch of `key` if it is free. It does not overtake a statement that waits.
pub(super) fn try_one(key: &str) -> String {
    format!("pg_try_advisory_xact_lock({})", id(key))
}

fn id(key: &str) -> String {
    format!("hashtextextended('public.distlock_lock ' || {key}, 0)")
}
