//! The row of a lock, and the values in its columns.

use std::{collections::BTreeMap, num::NonZeroU32, sync::Arc, time::Duration};

use lock_core::{
    Asker, FencingToken, HoldId, LockKey, Mode, Moment, OwnerId, StoreError,
    backend::{Group, GroupMember, GroupRecord, LockState, Written, shared_asker},
};
use serde::Deserialize;
use serde_json::json;
use sqlx::{Row, postgres::PgRow};
use uuid::Uuid;

/// Identifies the version of a lock's row; `None` if it had none.
pub(crate) type Version = Option<String>;

pub(crate) fn read(row: &PgRow) -> Result<(LockState, Version), sqlx::Error> {
    let now: i64 = row.try_get("now")?;
    let last: i64 = row.try_get("last_token")?;
    let group = match row.try_get::<Option<Uuid>, _>("owner")? {
        Some(owner) => Some(group(row, OwnerId::from_u128(owner.as_u128()))?),
        None => None,
    };
    let limit: Option<i64> = row.try_get("permit_limit")?;
    let limit = limit.and_then(|limit| u32::try_from(limit).ok());
    let state = LockState::new(
        moment(now),
        token(Some(now.max(last + 1)))?,
        group,
        json(row.try_get("waiters")?)?,
        row.try_get::<i32, _>("queued")?.max(0) as u32,
        limit.and_then(NonZeroU32::new),
    );
    Ok((state, row.try_get("version")?))
}

/// Reads the members. A single holder is a group of one with exclusive holds.
fn group(row: &PgRow, owner: OwnerId) -> Result<Group, sqlx::Error> {
    let since = moment(row.try_get("since")?);
    let mut group = Group::new(token(row.try_get("token")?)?, owner, since);
    group.revocation = row.try_get::<Option<&str>, _>("revocation")?.map(Arc::from);
    if owner == OwnerId::GROUP {
        json::<GroupRecord>(row.try_get("members")?)?.restore(&mut group);
        return Ok(group);
    }
    let holds: Vec<Uuid> = row.try_get("holds")?;
    group.members.push(GroupMember {
        owner,
        holds: holds
            .iter()
            .map(|hold| (hold_id(hold), Mode::Exclusive))
            .collect(),
        asker: asker(
            row.try_get("label")?,
            row.try_get("host")?,
            row.try_get("pid")?,
        )?,
        since,
        expires: moment(row.try_get("expires")?),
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
    let written = match row.try_get::<&str, _>("answer")? {
        "done" => Written::Done,
        "changed" => Written::Changed,
        "pinned" => Written::Pinned,
        other => return Err(foreign_value(format!("the answer {other:?}"))),
    };
    let wake: Option<Vec<Uuid>> = row.try_get("wake")?;
    Ok((written, wake.iter().flatten().map(hold_id).collect()))
}

impl Write {
    /// The `n`-th record for a batch of writes.
    pub(crate) fn to_json(&self, n: usize) -> serde_json::Result<serde_json::Value> {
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

pub(crate) fn uuids(holds: &[HoldId]) -> Vec<Uuid> {
    holds.iter().copied().map(uuid).collect()
}

pub(crate) fn uuid(hold: HoldId) -> Uuid {
    Uuid::from_u128(hold.as_u128())
}

pub(crate) fn hold_id(id: &Uuid) -> HoldId {
    HoldId::from_u128(id.as_u128())
}

pub(crate) fn duration(micros: Option<i64>) -> Duration {
    Duration::from_micros(micros.unwrap_or(0).max(0) as u64)
}

pub(crate) fn token(token: Option<i64>) -> Result<FencingToken, sqlx::Error> {
    token
        .and_then(|token| u64::try_from(token).ok())
        .and_then(FencingToken::new)
        .ok_or_else(|| foreign_value(format!("the token {token:?}")))
}

pub(crate) fn asker(
    label: Option<String>,
    host: Option<String>,
    pid: Option<i64>,
) -> Result<Arc<Asker>, sqlx::Error> {
    let pid = pid.and_then(|pid| u32::try_from(pid).ok()).unwrap_or(0);
    match Asker::new(label, host.unwrap_or_default(), pid) {
        Ok(asker) => Ok(Arc::new(asker)),
        Err(why) => Err(foreign_value(format!("an asker: {why}"))),
    }
}

/// The tables contain something that distlock cannot have written.
pub(crate) fn foreign_value(what: String) -> sqlx::Error {
    sqlx::Error::Decode(
        StoreError::permanent(format!(
            "the tables contain a value that distlock has not written: {what}"
        ))
        .into(),
    )
}
