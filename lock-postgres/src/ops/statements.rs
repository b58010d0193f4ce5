//! The statements for shared locks.

use crate::{
    connection::{Query, Session, latch, session::Statement},
    error::sqlstate,
    ops::shortcut,
    record::{self, Write, uuid, uuids},
    schema::Names,
};
use async_trait::async_trait;
use lock_core::{
    HoldId, LockKey, Mode,
    backend::{Change, FRONT, Focus, Update, permits},
};
use sqlx::postgres::PgRow;
use std::num::NonZeroU32;
use uuid::Uuid;

/// Reads locks, with the same waiters as [`View`](crate::ops::admin::View). There is a row for each, in this order.
pub(crate) struct Load {
    pub(crate) process: Uuid,
    pub(crate) reads: Vec<Read>,
}

pub(crate) struct Read {
    pub(crate) key: LockKey,
    pub(crate) focus: Option<Focus>,
    /// What to write if the lock is as expected; see [`shortcut`].
    pub(crate) shortcut: Option<serde_json::Value>,
}

/// `$1` keys, `$2` how many waiters to read from the front of each queue (NULL: all), `$3` the holds and `$4` the
/// owners of further waiters to read, `$5` the shortcuts.
const LOAD: &str = "
    SELECT asked.n, asked.key, asked.shortcut,
        (extract(epoch FROM c.t) * 1000000)::bigint AS now, greatest(l.token, f.token) AS last_token,
        l.version, l.token, l.owner, l.holds, l.label, l.host, l.pid,
        (extract(epoch FROM l.since) * 1000000)::bigint AS since,
        (extract(epoch FROM l.expires) * 1000000)::bigint AS expires, l.revocation, l.members,
        (SELECT permits FROM public.distlock_limit WHERE key = asked.key) AS permit_limit,
        CASE WHEN l.waiters > 0 THEN (
            WITH front AS (
                SELECT q.* FROM public.distlock_queue q
                WHERE q.key = l.key AND (
                    (SELECT p.alive FROM public.distlock_process p WHERE p.id = q.process)
                        > c.t - interval '2 s'
                    OR c.t - interval '4 s' < greatest(
                        pg_postmaster_start_time(), (SELECT alive FROM public.distlock_process
                            WHERE id = '00000000-0000-0000-0000-000000000000')))
                ORDER BY q.place LIMIT asked.front),
            far AS (
                SELECT q.* FROM public.distlock_queue q
                WHERE l.waiters > asked.front AND q.key = l.key AND q.hold = ANY ($3)
                UNION
                SELECT q.* FROM public.distlock_queue q
                WHERE l.waiters > asked.front AND cardinality($4::uuid[]) > 0
                    AND q.key = l.key AND q.owner = ANY ($4))
            SELECT coalesce(json_agg(json_build_object('seq', q.place, 'owner', q.owner,
                'hold', q.hold, 'label', q.label, 'host', q.host, 'pid', q.pid,
                'since', (extract(epoch FROM q.since) * 1000)::bigint,
                'alive_until', (extract(epoch FROM c.t) * 1000)::bigint + 2000,
                'position', q.position,
                'permits', CASE WHEN q.permits IS NOT NULL
                    THEN json_build_array(q.permits, q.permit_limit) END) ORDER BY q.place), '[]')::text
            FROM (SELECT *, NULL::bigint AS position FROM front
                UNION ALL
                SELECT *, l.waiters - (SELECT count(*) FROM public.distlock_queue behind
                    WHERE behind.key = l.key AND behind.place > far.place)
                FROM far WHERE far.place > (SELECT max(place) FROM front)) q) ELSE '[]' END AS waiters,
        coalesce(l.waiters, 0) AS queued
    FROM (SELECT clock_timestamp() AS t OFFSET 0) c
    CROSS JOIN public.distlock_floor f
    CROSS JOIN unnest($1::text[], $2::bigint[], $5::text[]) WITH ORDINALITY asked (key, front, shortcut, n)
    LEFT JOIN LATERAL (SELECT *, ctid::text || xmin::text AS version FROM public.distlock_lock
        WHERE key >= asked.key AND key <= asked.key ORDER BY key DESC LIMIT 1) l ON true
    WHERE f.id";

#[async_trait]
impl Statement for Load {
    async fn send(&self, session: &mut Session, names: &Names) -> Result<Vec<PgRow>, sqlx::Error> {
        session.rows(self.query(names)).await
    }
}

impl Load {
    fn query(&self, names: &Names) -> Query<'_> {
        let keys = self.reads.iter().map(|read| read.key.as_str());
        let focus = || self.reads.iter().map(|read| read.focus.as_ref());
        let fronts = focus().map(|focus| focus.map(|_| FRONT as i64));
        let holds = focus().flatten().flat_map(|focus| uuids(&focus.holds));
        let owners = focus().flatten().flat_map(|focus| &focus.owners);
        let owners = owners.map(|owner| Uuid::from_u128(owner.as_u128()));
        let shortcuts = self.reads.iter().map(|read| read.shortcut.as_ref());
        let shortcuts = shortcuts.map(|it| it.map_or_else(|| "{}".to_owned(), ToString::to_string));
        // In the order of the keys, as in `WRITE`.
        let sql = format!(
            r#"SELECT * FROM (
                SELECT loaded.*, {} AS is_written
                FROM ({LOAD} OFFSET 0) loaded CROSS JOIN json_to_record(loaded.shortcut::json) s ({})
                ORDER BY loaded.key COLLATE "C" OFFSET 0) done
            ORDER BY done.n"#,
            shortcut::WRITE.replace("LATCHED", &latch::after_one("loaded.key", "$6")),
            shortcut::FIELDS
        );
        Query::new(names.sql(&sql))
            .bind(keys.collect::<Vec<_>>())
            .bind(fronts.collect::<Vec<_>>())
            .bind(holds.collect::<Vec<_>>())
            .bind(owners.collect::<Vec<_>>())
            .bind(shortcuts.collect::<Vec<_>>())
            .bind(self.process)
    }
}

/// Writes locks. There is a row for each, in this order.
pub(crate) struct WriteAll {
    pub(crate) process: Uuid,
    pub(crate) writes: Vec<Write>,
}

/// Rows are written in the order of their keys, as in all batches, so that batches do not deadlock. A volatile
/// function in the select list runs after the sort ("SELECT List" in Postgres' reference for `SELECT`).
/// `LATCHED` stands for the process, once the statement has the lock's latch.
const WRITE: &str = r#"
    SELECT (done.result).answer, (done.result).wake FROM (
        SELECT w.n, public.distlock_share_v3(LATCHED, $2, w.key, w.was, w.token, w.owner, w.holds, w.members,
            w.label, w.host, w.pid, w.since, w.expires, w.revocation, w.entered, w.notified) AS result
        FROM json_to_recordset($3::text::json) AS w (n integer, key text, was text, token bigint, owner uuid,
            holds uuid[], members text, label text, host text, pid bigint, since bigint, expires bigint,
            revocation text, entered uuid[], notified uuid[])
        ORDER BY w.key COLLATE "C" OFFSET 0) done
    ORDER BY done.n"#;

#[async_trait]
impl Statement for WriteAll {
    async fn send(&self, session: &mut Session, names: &Names) -> Result<Vec<PgRow>, sqlx::Error> {
        match session.rows(self.query(names, true)?).await {
            Err(error) if cannot_notify(&error) => session.rows(self.query(names, false)?).await,
            sent => sent,
        }
    }
}

/// Whether the server's queue of notifications is full. Without them, waiters poll.
fn cannot_notify(error: &sqlx::Error) -> bool {
    sqlstate(error).as_deref() == Some("54000")
}

impl WriteAll {
    fn query(&self, names: &Names, may_notify: bool) -> Result<Query<'static>, sqlx::Error> {
        let writes = self.writes.iter().enumerate();
        let writes = writes.map(|(n, write)| write.to_json(n));
        let writes: Result<serde_json::Value, _> = writes.collect();
        let writes = writes.map_err(|error| sqlx::Error::Encode(error.into()))?;
        let sql = WRITE.replace("LATCHED", &latch::after_one("w.key", "$1"));
        let query = Query::new(names.sql(&sql)).bind(self.process);
        Ok(query.bind(may_notify).bind(writes.to_string()))
    }
}

/// Loads a lock, applies changes and writes the result, all under its latch. A compare-and-swap could lose forever
/// to clients with shorter round trips. There is the row of [`Load`], and that of [`WriteAll`] if the lock changed.
pub(crate) struct Apply {
    pub(crate) process: Uuid,
    pub(crate) key: LockKey,
    pub(crate) changes: Vec<Change>,
}

#[async_trait]
impl Statement for Apply {
    async fn send(&self, session: &mut Session, names: &Names) -> Result<Vec<PgRow>, sqlx::Error> {
        match self.send_once(session, names, true).await {
            Err(error) if cannot_notify(&error) => self.send_once(session, names, false).await,
            sent => sent,
        }
    }
}

impl Apply {
    async fn send_once(
        &self,
        session: &mut Session,
        names: &Names,
        may_notify: bool,
    ) -> Result<Vec<PgRow>, sqlx::Error> {
        let (process, key, changes) = (self.process, &self.key, &self.changes);
        let latch = format!("SELECT {}", latch::after_one("$1", "true"));
        let latch = Query::new(names.sql(&latch)).bind(key.as_str());
        let reads = vec![Read {
            key: key.clone(),
            focus: Some(Focus::of(changes)),
            shortcut: None,
        }];
        let decide = |rows: &[PgRow]| {
            let Some(row) = rows.first() else {
                return Ok(None);
            };
            let (mut state, version) = record::read(row)?;
            let before = state.group.clone();
            let outcomes: Vec<_> = changes.iter().map(|change| state.change(change)).collect();
            let update = Update::new(before.as_ref(), &state, changes, &outcomes);
            let writes = vec![Write::new(key, version, update)];
            let write = || WriteAll { process, writes }.query(names, may_notify);
            (state.group != before).then(write).transpose()
        };
        let load = Load { process, reads };
        session
            .read_and_write(latch, load.query(names), decide)
            .await
    }
}

/// Sets the mode of a claim in the queue.
pub(crate) struct SetMode {
    pub(crate) key: LockKey,
    pub(crate) hold: HoldId,
    pub(crate) mode: Mode,
}

#[async_trait]
impl Statement for SetMode {
    async fn send(&self, session: &mut Session, names: &Names) -> Result<Vec<PgRow>, sqlx::Error> {
        let sql = "UPDATE public.distlock_queue SET permits = $3, permit_limit = $4
            WHERE key = $1 AND hold = $2";
        let permits = permits(self.mode);
        let query = Query::new(names.sql(sql))
            .bind(self.key.as_str())
            .bind(uuid(self.hold))
            .bind(permits.map(|(permits, _)| i64::from(permits.get())))
            .bind(permits.map(|(_, limit)| i64::from(limit.get())));
        session.rows(query).await
    }
}

/// Sets a limit that replaces those of the claims, or removes it.
pub(crate) struct SetLimit(pub(crate) LockKey, pub(crate) Option<NonZeroU32>);

#[async_trait]
impl Statement for SetLimit {
    async fn send(&self, session: &mut Session, names: &Names) -> Result<Vec<PgRow>, sqlx::Error> {
        let Self(key, limit) = self;
        let sql = match limit {
            Some(_) => {
                "INSERT INTO public.distlock_limit VALUES ($1, $2)
                 ON CONFLICT (key) DO UPDATE SET permits = $2"
            }
            None => "DELETE FROM public.distlock_limit WHERE key = $1",
        };
        let query = Query::new(names.sql(sql)).bind(key.as_str());
        let query = match limit {
            Some(limit) => query.bind(i64::from(limit.get())),
            None => query,
        };
        session.rows(query).await
    }
}
