//! Decides which commits may be asynchronous.
//!
//! A grant or a renewal must survive a crash. A release does not have to, if losing it leaves a lease that expires
//! soon. Neither does a queue change, because waiters rejoin. The WAL is written in order, so the next durable commit
//! also flushes these, and Postgres does so by itself within three times `wal_writer_delay`.
//! <https://www.postgresql.org/docs/current/wal-async-commit.html>
//!
//! Nothing is deferred if the application sets `synchronous_commit`, or with synchronous standbys: there, a commit
//! that blocks is how a client notices a former primary.
//!
//! A commit keeps its [latches](super::latch) until it is durable, so on a slow disk a popular lock would allow one
//! statement per flush. A contended session therefore *splits* its durable commits:
//! the statement commits asynchronously, and its replies wait for a [second statement](flush), which has no latch.
//! Other sessions can then see a grant before it is durable, but its owner cannot.

use std::time::Duration;

use uuid::Uuid;

use crate::connection::{latch, request::Request};

/// The longest lease whose release may be lost. That is how long it would delay the next holder.
const MAX_LEASE: Duration = Duration::from_secs(60);

/// An expression that makes this transaction's commit asynchronous.
pub(crate) const DEFER: &str = "set_config('synchronous_commit', 'off', true)";

/// Whether a request allows a deferred commit, as far as the client can tell.
#[expect(
    clippy::disallowed_methods,
    reason = "`MAY_BE_LOST` checks for other holds"
)]
pub(super) fn may_defer(request: &Request) -> bool {
    match request {
        Request::Acquire(_) | Request::Probe(_) | Request::Heartbeat | Request::Prune(_) => true,
        // A named owner is likely to acquire the lock again, and would keep a restored hold alive. A renewal with the TTL
        // may be in flight.
        Request::Release(claim) => claim.is_only_hold() && claim.ttl.as_duration() <= MAX_LEASE,
        Request::Renew(_) | Request::ForceRelease(..) | Request::AskToRelease(..) => false,
    }
}

/// A condition on a reply of `distlock_run`: whether a crash may undo it. The owner's remaining holds would keep a restored
/// one alive.
pub(super) const MAY_BE_LOST: &str =
    "answer <> 'granted' AND (answer <> 'released' OR r_holds = 0)";

/// A condition: whether the server allows a deferred commit.
pub(crate) const HAS_NO_STANDBY: &str = "current_setting('synchronous_standby_names') = ''";

/// A condition: whether losing the release of the lock `l` would leave a long lease.
pub(super) fn is_long_lease() -> String {
    format!(
        "l.expires > clock_timestamp() + interval '{} s'",
        MAX_LEASE.as_secs()
    )
}

/// A condition: whether `owner` has a long lease of the lock `key`. It is NULL if the lock has no row.
///
/// The subquery has the statement's snapshot, so it sees the lease as it was before the function released it.
/// <https://www.postgresql.org/docs/current/transaction-iso.html#XACT-READ-COMMITTED>
pub(super) fn has_long_lease(key: &str, owner: &str) -> String {
    format!(
        "(SELECT l.owner = {owner} AND {} FROM public.distlock_lock l
            WHERE l.key >= {key} AND l.key <= {key} ORDER BY l.key DESC LIMIT 1)",
        is_long_lease()
    )
}

/// The columns that [`Session::write`](super::Session::write) reads. The commit is deferred if the condition `defers`
/// holds, and otherwise split if `splits` holds.
pub(crate) fn columns(defers: &str, splits: &str) -> String {
    format!(
        "CASE WHEN {defers} THEN {DEFER} IS NULL WHEN {splits} THEN {DEFER} IS NOT NULL ELSE false END AS needs_flush,
        {} AS waited",
        latch::WAITED
    )
}

/// A statement without result rows that makes the session's earlier commits durable.
///
/// A commit waits only if its transaction has an ID and has written WAL (`RecordTransactionCommit` in Postgres's
/// source). So this writes a heartbeat that no other session uses, and that the sweeper deletes.
pub(super) fn flush() -> String {
    let id = Uuid::new_v4();
    format!(
        "SELECT FROM public.distlock_touch_v4('{id}', NULL) previous WHERE previous > 'infinity'"
    )
}
