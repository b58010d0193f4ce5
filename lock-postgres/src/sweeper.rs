//! The sweeper deletes the rows of idle locks. Only the size of the table depends on it.

use std::time::Duration;

use lock_core::LockKey;
use sqlx::Row;

use crate::{
    connection::{Query, Session, metrics, request::Request},
    schema::Names,
};

/// How many rows one step examines.
const STEP: i64 = 1000;

/// Goes through the table in the order of the keys, in small steps.
#[derive(Clone, Debug)]
pub(crate) struct Sweeper {
    interval: Duration,
    keep_idle: Duration,
    /// The last key that it has examined; `None` at the start of a round.
    after: Option<String>,
    swept: u64,
}

/// Examines the next rows after key `$1`, deletes those that were free for `$2` seconds, and raises the floor
/// of the tokens in the same transaction. The DELETE repeats the test after locking the row. A locked row is
/// in use, and is skipped.
const SWEEP: &str = "
    WITH page AS (
        SELECT key FROM public.distlock_lock WHERE key > $1 ORDER BY key LIMIT $3
    ), idle AS (
        SELECT l.key FROM public.distlock_lock l JOIN page USING (key)
        WHERE l.waiters = 0 AND l.expires < clock_timestamp() - $2 * interval '1 s'
        FOR UPDATE OF l SKIP LOCKED
    ), swept AS (
        DELETE FROM public.distlock_lock l USING idle
        WHERE l.key = idle.key AND l.waiters = 0
            AND l.expires < clock_timestamp() - $2 * interval '1 s'
        RETURNING l.token
    ), floor AS (
        UPDATE public.distlock_floor f SET token = greatest(f.token, swept.token)
        FROM (SELECT max(token) AS token FROM swept) swept WHERE swept.token IS NOT NULL
    ), silent AS (
        DELETE FROM public.distlock_process WHERE id IN (
            SELECT p.id FROM public.distlock_process p
            WHERE p.alive < clock_timestamp() - greatest($2, 60) * interval '1 s'
                AND NOT EXISTS (SELECT FROM public.distlock_queue q WHERE q.process = p.id)
            FOR UPDATE SKIP LOCKED)
    )
    SELECT (SELECT count(*) FROM swept) AS swept, (SELECT count(*) FROM page) AS seen,
        (SELECT max(key) FROM page) AS last,
        ARRAY(SELECT l.key FROM public.distlock_lock l JOIN page USING (key)
            WHERE l.waiters > 0 AND l.expires < clock_timestamp() - $2 * interval '1 s' LIMIT 100) AS stuck";

impl Sweeper {
    pub(crate) fn new(interval: Duration, keep_idle: Duration) -> Self {
        Self {
            interval,
            keep_idle,
            after: None,
            swept: 0,
        }
    }

    /// The time until the next step: short within a round, and the interval with jitter between rounds.
    pub(crate) fn pause(&self) -> Duration {
        let pause = match self.after {
            None => self.interval,
            Some(_) => self.interval.min(Duration::from_millis(20)),
        };
        pause.mul_f64(0.75 + fastrand::f64() / 2.0)
    }

    /// Runs one step. Returns requests that clean up locks whose waiters have all died.
    pub(crate) async fn step(
        &mut self,
        session: &mut Session,
        names: &Names,
    ) -> Result<Vec<Request>, sqlx::Error> {
        let query = Query::new(names.sql(SWEEP))
            .bind(self.after.clone().unwrap_or_default())
            .bind(self.keep_idle.as_secs_f64())
            .bind(STEP);
        let rows = session.rows(query).await?;
        let Some(row) = rows.first() else {
            return Ok(Vec::new());
        };
        let (swept, seen): (i64, i64) = (row.try_get("swept")?, row.try_get("seen")?);
        self.swept += swept as u64;
        metrics::swept(swept as u64);
        self.after = if seen < STEP {
            None
        } else {
            row.try_get("last")?
        };
        if self.after.is_none() && self.swept > 0 {
            tracing::info!(rows = self.swept, "swept locks that were idle");
            self.swept = 0;
        }
        let stuck: Vec<String> = row.try_get("stuck")?;
        let keys = stuck.into_iter().filter_map(|key| LockKey::new(key).ok());
        Ok(keys.map(Request::Prune).collect())
    }
}
