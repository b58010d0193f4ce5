//! Statements for a batch of one request. In plain SQL, acquiring a free lock and releasing one without waiters
//! take the server a fifth less time than in the function. Everything else is left to the function, which the same
//! statement calls.

use std::sync::Arc;

use crate::{
    connection::{commit::DEFER, latch, request::Request},
    schema::Names,
};

pub(crate) struct FastPath {
    acquire: Arc<str>,
    release: Arc<str>,
    /// How many requests could have used them on this connection.
    requests: u32,
}

/// The number of requests before these statements are prepared: that takes a millisecond and a round trip for each
/// of them, which a program that needs one lock would not get back.
const WARM_UP: u32 = 32;

/// The clock is read after the row is locked. Only a lock that is free may take the advisory lock, and only
/// CASE has an order. The conditions are those for simple requests in the function.
const ACQUIRE: &str = "
    token = greatest(l.token + 1, (SELECT f.token + 1 FROM public.distlock_floor f WHERE f.id),
        (extract(epoch FROM clock_timestamp()) * 1000000)::bigint),
    owner = $5[1], holds = $6, since = clock_timestamp(),
    expires = clock_timestamp() + $7[1] * interval '1 ms',
    label = $8[1], host = $9[1], pid = $10[1], revocation = NULL
    WHERE CASE WHEN l.waiters = 0 AND (l.owner IS NULL OR l.expires <= clock_timestamp())
        THEN pg_try_advisory_xact_lock(hashtextextended(
            l.key, 'public.distlock_lock'::regclass::oid::bigint))
        ELSE false END";

const RELEASE: &str = "
    owner = NULL, holds = '{}', expires = clock_timestamp(),
    label = NULL, host = NULL, pid = NULL, revocation = NULL
    WHERE l.owner = $5[1] AND l.holds = $6 AND l.expires > clock_timestamp() AND l.waiters = 0";

impl FastPath {
    /// `run` calls the function for batches.
    pub(crate) fn new(names: &Names, run: &str) -> Self {
        // The row is looked up from its newest version backwards, as in the function. If another session has just
        // changed it, this statement does not see the new version, but the function does: each statement in a
        // volatile function has its own snapshot. https://www.postgresql.org/docs/current/xfunc-volatility.html
        let has_latch = latch::if_free("$4[1]");
        let statement = |change: &str, answer: &str, holds: u8, defer: &str| {
            names.sql(&format!(
                "WITH done AS (
                    UPDATE public.distlock_lock l SET {change}
                        AND l.ctid = (SELECT ctid FROM public.distlock_lock
                            WHERE key >= $4[1] AND key <= $4[1] AND {has_latch}
                            ORDER BY key DESC LIMIT 1 FOR UPDATE SKIP LOCKED)
                    RETURNING l.token
                )
                SELECT '{answer}' AS answer, token AS r_token, {holds} AS r_holds, NULL AS r_owner,
                    NULL AS r_label, NULL AS r_host, NULL AS r_pid, NULL AS held_us, NULL AS remaining_us,
                    NULL AS place, NULL AS queued, NULL AS wake, NULL AS r_revocation,
                    {defer} AS deferred
                    FROM done
                UNION ALL
                SELECT run.* FROM ({run}) run WHERE NOT EXISTS (SELECT FROM done)"
            ))
        };
        Self {
            acquire: statement(ACQUIRE, "granted", 1, "NULL"),
            release: statement(RELEASE, "released", 0, DEFER),
            requests: 0,
        }
    }

    /// The statement for this request, if there is one. It has the parameters and the reply of the function.
    pub(crate) fn statement(&mut self, request: &Request) -> Option<Arc<str>> {
        let statement = match request {
            Request::Acquire(_) => &self.acquire,
            Request::Release(_) => &self.release,
            _ => return None,
        };
        self.requests = self.requests.saturating_add(1);
        (self.requests > WARM_UP).then(|| statement.clone())
    }
}
