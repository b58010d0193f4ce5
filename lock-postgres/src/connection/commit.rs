//! Which commits may return before they are durable.
//!
//! A grant or a renewal must survive a crash. A release need not: losing it leaves a lease that expires by itself.
//! Nor must a change of the queue, since waiters rejoin it. The log is written in order, so the next durable commit
//! also flushes these, and Postgres does so by itself within three times `wal_writer_delay`.
//! <https://www.postgresql.org/docs/current/wal-async-commit.html>
//!
//! Nothing is deferred if the application sets `synchronous_commit`, or with synchronous standbys: there, a commit
//! that blocks is how a client notices a former primary.

use std::time::Duration;

use crate::connection::{latch, request::Request};

/// The longest TTL whose release may be lost. That is how long it would delay the next holder.
const MAX_TTL: Duration = Duration::from_secs(60);

/// An expression that defers the commit of its transaction if the parameter `$12` is true.
pub(super) const DEFER: &str =
    "CASE WHEN $12 THEN set_config('synchronous_commit', 'off', true) END";

/// Whether a request allows a deferred commit, unless it is granted.
pub(super) fn may_defer(request: &Request) -> bool {
    match request {
        Request::Acquire(_) | Request::Heartbeat | Request::Prune(_) => true,
        Request::Release(claim) => claim.ttl.as_duration() <= MAX_TTL,
        Request::Renew(_) | Request::ForceRelease(..) | Request::AskToRelease(..) => false,
    }
}

/// The statement that sends a batch to `function`, and defers the commit if `$12` allows it and nothing was granted.
pub(super) fn batch_statement(function: &str) -> String {
    let process = latch::after_all("$4", "$1");
    format!(
        "SELECT run.*, CASE WHEN bool_and(answer <> 'granted') OVER () THEN {DEFER} END AS deferred
            FROM {function}({process}, $2, $3, $4, $5, $6, $7, $8, $9, $10, $11) run"
    )
}
