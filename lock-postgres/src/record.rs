//! Reads and writes the row of a lock that several owners may hold.

use std::{collections::BTreeMap, num::NonZeroU32, sync::Arc};

use async_trait::async_trait;
use lock_core::{
    HoldId, LockKey, Mode, Moment, OwnerId,
    backend::{
        FRONT, Focus, Group, GroupMember, GroupRecord, LockState, Written, permits, shared_asker,
    },
};
use serde::Deserialize;
use serde_json::json;
use sqlx::{AssertSqlSafe, Row, postgres::PgRow};
use uuid::Uuid;

use crate::{
    connection::Session,
    error::sqlstate,
    ops::{
        batcher::Statement,
        request::{asker, foreign_value, hold_id, token},
    },
    schema::Names,
};

/// Reads locks, with the same waiters as [`View`](crate::ops::admin::View). There is a row for each, in this order.
pub(crate) struct Load(pub(crate) Vec<(LockKey, Option<Focus>)>);

/// `$1` keys, `$2` how many waiters to read from the front of each queue (NULL: all), `$3` the holds and `$4` the
/// owners of further waiters to read.
const LOAD: &str = "
    SELECT (extract(epoch FROM c.t) * 1000000)::bigint, greatest(l.token, f.token), l.version,
        l.token, l.owner, l.holds, l.label, l.host, l.pid,
        (extract(epoch FROM l.since) * 1000000)::bigint,
        (extract(epoch FROM l.expires) * 1000000)::bigint, l.revocation, l.members,
        (SELECT permits FROM public.distlock_limit WHERE key = asked.key),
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
                FROM far WHERE far.place > (SELECT max(place) FROM front)) q) ELSE '[]' END,
        coalesce(l.waiters, 0)
    FROM (SELECT clock_timestamp() AS t OFFSET 0) c
    CROSS JOIN public.distlock_floor f
    CROSS JOIN unnest($1::text[], $2::bigint[]) WITH ORDINALITY asked (key, front, n)
    LEFT JOIN LATERAL (SELECT *, ctid::text || xmin::text AS version FROM public.distlock_lock
        WHERE key >= asked.key AND key <= asked.key ORDER BY key DESC LIMIT 1) l ON true
    WHERE f.id
    ORDER BY asked.n";

#[async_trait]
impl Statement for Load {
    async fn send(&self, session: &mut Session, names: &Names) -> Result<Vec<PgRow>, sqlx::Error> {
        let keys = self.0.iter().map(|(key, _)| key.as_str());
        let focus = || self.0.iter().map(|(_, focus)| focus.as_ref());
        let fronts = focus().map(|focus| focus.map(|_| FRONT as i64));
        let holds = focus().flatten().flat_map(|focus| uuids(&focus.holds));
        let owners = focus().flatten().flat_map(|focus| &focus.owners);
        let owners = owners.map(|owner| Uuid::from_u128(owner.as_u128()));
        let query = sqlx::query(AssertSqlSafe(names.sql(LOAD)))
            .bind(keys.collect::<Vec<_>>())
            .bind(fronts.collect::<Vec<_>>())
            .bind(holds.collect::<Vec<_>>())
            .bind(owners.collect::<Vec<_>>());
        session.rows(query).await
    }
}

/// Identifies the version of a lock's row; `None` if it had none.
pub(crate) type Version = Option<String>;

pub(crate) fn read(row: &PgRow) -> Result<(LockState, Version), sqlx::Error> {
    let now: i64 = row.try_get(0)?;
    let last: i64 = row.try_get(1)?;
    let group = match row.try_get::<Option<Uuid>, _>(4)? {
        Some(owner) => Some(group(row, OwnerId::from_u128(owner.as_u128()))?),
        None => None,
    };
    let limit: Option<i64> = row.try_get(13)?;
    let limit = limit.and_then(|limit| u32::try_from(limit).ok());
    let state = LockState::new(
        moment(now),
        token(Some(now.max(last + 1)))?,
        group,
        json(row.try_get(14)?)?,
        row.try_get::<i32, _>(15)?.max(0) as u32,
        limit.and_then(NonZeroU32::new),
    );
    Ok((state, row.try_get(2)?))
}

/// Reads the members. A single holder is a group of one with exclusive holds.
fn group(row: &PgRow, owner: OwnerId) -> Result<Group, sqlx::Error> {
    let since = moment(row.try_get(9)?);
    let mut group = Group::new(token(row.try_get(3)?)?, owner, since);
    group.revocation = row.try_get::<Option<&str>, _>(11)?.map(Arc::from);
    if owner == OwnerId::GROUP {
        json::<GroupRecord>(row.try_get(12)?)?.restore(&mut group);
        return Ok(group);
    }
    let holds: Vec<Uuid> = row.try_get(5)?;
    group.members.push(GroupMember {
        owner,
        holds: holds
            .iter()
            .map(|hold| (hold_id(hold), Mode::Exclusive))
            .collect(),
        asker: asker(row.try_get(6)?, row.try_get(7)?, row.try_get(8)?)?,
        since,
        expires: moment(row.try_get(10)?),
        write_leases: BTreeMap::new(),
        revocation: group.revocation.clone(),
    });
    Ok(group)
}

fn json<'a, T: Deserialize<'a>>(text: &'a str) -> Result<T, sqlx::Error> {
    serde_json::from_str(text).map_err(|why| foreign_value(format!("a group: {why}")))
}

fn moment(micros: i64) -> Moment {
    Moment::from_nanos(u64::try_from(micros).unwrap_or(0).saturating_mul(1000))
}

fn micros(moment: Moment) -> i64 {
    (moment.as_nanos() / 1000) as i64
}

/// Writes locks. There is a row for each, in this order.
pub(crate) struct WriteAll {
    pub(crate) process: Uuid,
    pub(crate) writes: Vec<Write>,
}

/// Writes the members of a lock and notifies waiters, unless the row has changed since it was read.
pub(crate) struct Write {
    pub(crate) key: LockKey,
    pub(crate) was: Version,
    /// `None` for a free lock.
    pub(crate) group: Option<Group>,
    /// The claims that leave the queue.
    pub(crate) entered: Vec<HoldId>,
    /// The waiters to notify.
    pub(crate) notified: Vec<HoldId>,
}

/// Reads the answer: the result, and the waiters of this process that may enter.
pub(crate) fn written(row: &PgRow) -> Result<(Written, Vec<HoldId>), sqlx::Error> {
    let written = match row.try_get::<&str, _>(0)? {
        "done" => Written::Done,
        "changed" => Written::Changed,
        "pinned" => Written::Pinned,
        other => return Err(foreign_value(format!("the answer {other:?}"))),
    };
    let wake: Option<Vec<Uuid>> = row.try_get(1)?;
    Ok((written, wake.iter().flatten().map(hold_id).collect()))
}

/// Rows are written in the order of their keys, as in all batches, so that batches do not deadlock. A volatile
/// function in the select list runs after the sort ("SELECT List" in Postgres' reference for `SELECT`).
const WRITE: &str = r#"
    SELECT (done.result).answer, (done.result).wake FROM (
        SELECT w.n, public.distlock_share_v3($1, $2, w.key, w.was, w.token, w.owner, w.holds, w.members,
            w.label, w.host, w.pid, w.since, w.expires, w.revocation, w.entered, w.notified) AS result
        FROM json_to_recordset($3::text::json) AS w (n integer, key text, was text, token bigint, owner uuid,
            holds uuid[], members text, label text, host text, pid bigint, since bigint, expires bigint,
            revocation text, entered uuid[], notified uuid[])
        ORDER BY w.key COLLATE "C" OFFSET 0) done
    ORDER BY done.n"#;

#[async_trait]
impl Statement for WriteAll {
    async fn send(&self, session: &mut Session, names: &Names) -> Result<Vec<PgRow>, sqlx::Error> {
        let sent = self.send_once(session, names, true).await;
        match &sent {
            // The server's queue of notifications is full. Without them, waiters poll.
            Err(why) if sqlstate(why).as_deref() == Some("54000") => {
                self.send_once(session, names, false).await
            }
            _ => sent,
        }
    }
}

impl WriteAll {
    async fn send_once(
        &self,
        session: &mut Session,
        names: &Names,
        may_notify: bool,
    ) -> Result<Vec<PgRow>, sqlx::Error> {
        let writes = self.writes.iter().enumerate();
        let writes = writes.map(|(n, write)| write.to_json(n));
        let writes: Result<serde_json::Value, _> = writes.collect();
        let writes = writes.map_err(|why| sqlx::Error::Encode(why.into()))?;
        let query = sqlx::query(AssertSqlSafe(names.sql(WRITE)))
            .bind(self.process)
            .bind(may_notify)
            .bind(writes.to_string());
        session.rows(query).await
    }
}

impl Write {
    /// The `n`-th record for [`WRITE`].
    fn to_json(&self, n: usize) -> serde_json::Result<serde_json::Value> {
        let group = self.group.as_ref();
        let first = group.and_then(|group| group.members.first());
        let record = group.and_then(GroupRecord::of);
        let (owner, holds, asker) = match (first, &record) {
            (None, _) => (None, Vec::new(), None),
            (Some(first), None) => {
                let holds = first.holds.iter().map(|(hold, _)| uuid(*hold));
                let owner = Uuid::from_u128(first.owner.as_u128());
                (Some(owner), holds.collect(), Some(first.asker.clone()))
            }
            (Some(first), Some(_)) => {
                let asker = shared_asker(&first.asker);
                (Some(Uuid::max()), vec![Uuid::max()], Some(asker))
            }
        };
        let record = record.map(|record| serde_json::to_string(&record));
        Ok(json!({
            "n": n,
            "key": self.key,
            "was": self.was,
            "token": group.map(|group| group.token.as_u64() as i64),
            "owner": owner,
            "holds": holds,
            "members": record.transpose()?,
            "label": asker.as_ref().and_then(|asker| asker.label()),
            "host": asker.as_ref().map(|asker| asker.host()),
            "pid": asker.as_ref().map(|asker| asker.pid()),
            "since": group.map(|group| micros(group.since)),
            "expires": group.map(|group| micros(group.expires())),
            "revocation": group.and_then(|group| group.revocation.as_deref()),
            "entered": uuids(&self.entered),
            "notified": uuids(&self.notified),
        }))
    }
}

fn uuids(holds: &[HoldId]) -> Vec<Uuid> {
    holds.iter().copied().map(uuid).collect()
}

fn uuid(hold: HoldId) -> Uuid {
    Uuid::from_u128(hold.as_u128())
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
        let query = sqlx::query(AssertSqlSafe(names.sql(sql)))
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
        let query = sqlx::query(AssertSqlSafe(names.sql(sql))).bind(key.as_str());
        let query = match limit {
            Some(limit) => query.bind(i64::from(limit.get())),
            None => query,
        };
        session.rows(query).await
    }
}
