//! The row of a lock, and the values in its columns. docs/storage.md defines the values that all stores share.
//!
//! `sql/schema.sql` creates five tables and their functions. `distlock_lock` has a row per recently used key:
//!
//! | Column | Content |
//! | --- | --- |
//! | `key` | Primary key, `COLLATE "C"` |
//! | `token` | The last token |
//! | `owner`, `holds` | NULL and empty when free |
//! | `since`, `expires` | The grant's start and lease end, or the time of release |
//! | `label`, `host`, `pid`, `revocation` | The requester and any release request |
//! | `waiters` | The queue length |
//! | `turn`, `turn_until` | The hold that a free lock is reserved for, and until when |
//! | `members` | Group members, in the JSON format that `lock-sqlite/src/record.rs` describes; valid only with the group owner |
//!
//! A lease has expired once `expires` has passed, regardless of the other columns.
//!
//! | Table | Rows |
//! | --- | --- |
//! | `distlock_queue` | One per waiter: `key`, `hold`, `place` (order), `owner`, `process`, `since`, the requester, and `permits` and `permit_limit` (NULL if exclusive) |
//! | `distlock_process` | One per process with waiters: `id` and `alive`, its last heartbeat. Also one per observed WAL timeline, alive until infinity, and ID 0 with the time of the last promotion, before which missed heartbeats are ignored |
//! | `distlock_floor` | A single `token` that all later grants exceed; without the row, 0 |
//! | `distlock_limit` | `set_limit` overrides |
//!
//! | Function | Purpose |
//! | --- | --- |
//! | `distlock_run_v4` | Executes a batch in key order. It reports rows locked by other sessions instead of waiting, and the client retries. |
//! | `distlock_tell_v1` | Notifies the channel `distlock_` plus the process ID in 32 hex digits, with the hold as payload. |
//! | `distlock_share_v4` | Replaces a group if its row has a given version. |
//!
//! Member renewals, and writes to a row that changed after it was loaded, lock the row and compute the new `members` in
//! the statement that calls `distlock_share_v4`.
//!
//! # Advisory locks
//!
//! New grants take the transaction-level advisory lock `hashtextextended(key, oid of distlock_lock)`.
//! `lock_in_transaction` holds it in exclusive mode and `verify_in` in shared mode. Before a statement writes a lock's
//! row, it waits for a second advisory lock, `hashtextextended('"SCHEMA".PREFIX_lock ' || key, 0)`, which orders
//! concurrent requests and protects no data.
//!
//! # Cleanup
//!
//! By default, after an acquisition and at most about once a minute, a process deletes rows that have been free for ten
//! minutes, 1,000 at a time. It raises the floor to their largest token in the same transaction.
//! This affects only table size. The tables are
//! vacuumed after 5,000 changed rows.
//!
//! # Row versions
//!
//! No index covers a changing column and the fill factor is 30%, so updates are HOT. Because any open transaction keeps
//! old row versions alive, statements scan the primary key from the newest version, which requires `deduplicate_items =
//! off`, and then address the locked row by `ctid`. Without that option, long transactions slow locking down.
//! Queues are read from their end, for `waiters` rows, so that no statement visits the waiters that were served.
//!
//! # Schema versions
//!
//! A function's name ends with the schema version that added it, and its body never changes. Version 3 added `members`,
//! `permits`, `permit_limit` and `distlock_limit`. A migration adds what is missing in one transaction, and rewrites no row.

use std::{collections::BTreeMap, num::NonZeroU32, sync::Arc, time::Duration};

use lock_core::{
    Asker, FencingToken, HoldId, LockKey, Mode, Moment, OwnerId, StoreError,
    backend::{
        FRONT, Group, GroupMember, GroupRecord, LockState, Queued, Update, Written, shared_asker,
    },
};
use serde::Deserialize;
use serde_json::json;
use sqlx::{Row, postgres::PgRow};
use uuid::Uuid;

/// The row of a lock as it was loaded.
pub(crate) struct Version {
    /// Its `ctid` and `xmin`; `None` if the lock had no row.
    pub(crate) row: Option<String>,
    /// A hash of the columns that describe the holders, and of the server that they were loaded from.
    pub(crate) holders: Option<i64>,
    pub(crate) revocation: Option<String>,
    /// The live waiters at the front of the queue.
    pub(crate) front: Vec<HoldId>,
    /// How many rows of the queue were read for `front`, including those of dead waiters.
    pub(crate) front_rows: i64,
    pub(crate) queue_length: u32,
}

pub(crate) fn read(row: &PgRow) -> Result<(LockState, Version), sqlx::Error> {
    let now: i64 = row.try_get("now")?;
    let last: i64 = row.try_get("last_token")?;
    let group = match row.try_get::<Option<Uuid>, _>("owner")? {
        Some(owner) if row.try_get::<i64, _>("expires")? > now => {
            Some(group(row, OwnerId::from_u128(owner.as_u128()))?)
        }
        _ => None,
    };
    let limit: Option<i64> = row.try_get("permit_limit")?;
    let limit = limit.and_then(|limit| u32::try_from(limit).ok());
    let queue_length = row.try_get::<i32, _>("queued")?.max(0) as u32;
    let waiters: Vec<Queued> = json(row.try_get("waiters")?)?;
    let front_rows = waiters
        .get(FRONT - 1)
        .map_or(queue_length.into(), |last| last.seq);
    let state = LockState::new(
        moment(now),
        next_token(now, last)?,
        group,
        waiters,
        queue_length,
        limit.and_then(NonZeroU32::new),
    );
    let version = Version {
        row: row.try_get("version")?,
        holders: row.try_get("holders")?,
        revocation: row.try_get("revocation")?,
        queue_length,
        front_rows,
        front: state.waiters().iter().map(|waiter| waiter.hold).collect(),
    };
    Ok((state, version))
}

/// Returns the token for a new grant: the time in microseconds, but above the last token.
fn next_token(now: i64, last: i64) -> Result<FencingToken, sqlx::Error> {
    token(last.checked_add(1).map(|next| next.max(now)))
}

/// Reads the members. A single holder is a group of one with exclusive holds.
pub(crate) fn group(row: &PgRow, owner: OwnerId) -> Result<Group, sqlx::Error> {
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
    serde_json::from_str(text).map_err(|error| invalid_value(format!("a group: {error}")))
}

pub(crate) fn moment(micros: i64) -> Moment {
    Moment::from_nanos(u64::try_from(micros).unwrap_or(0).saturating_mul(1000))
}

fn micros(moment: Moment) -> i64 {
    (moment.as_nanos() / 1000) as i64
}

/// A write that replaces a lock's members and notifies waiters.
pub(crate) struct Write {
    pub(crate) key: LockKey,
    /// The [`Version::row`] that it replaces.
    pub(crate) was: Option<String>,
    /// `None` for a free lock.
    pub(crate) group: Option<Group>,
    /// The lock requests that leave the queue.
    pub(crate) entered: Vec<HoldId>,
    /// The waiters to notify.
    pub(crate) notified: Vec<HoldId>,
}

/// Parses the reply: the result, and the waiters of this process that can now acquire.
pub(crate) fn written(row: &PgRow) -> Result<(Written, Vec<HoldId>), sqlx::Error> {
    let written = match row.try_get::<&str, _>("answer")? {
        "done" => Written::Done,
        "changed" => Written::Changed,
        "pinned" => Written::Pinned,
        other => return Err(invalid_value(format!("the answer {other:?}"))),
    };
    let wake: Option<Vec<Uuid>> = row.try_get("wake")?;
    Ok((written, wake.iter().flatten().map(hold_id).collect()))
}

impl Write {
    pub(crate) fn new(key: &LockKey, was: Option<String>, update: Update<'_>) -> Self {
        let notified = update.state.next().take(FRONT);
        Self {
            key: key.clone(),
            was,
            group: update.state.group.clone(),
            entered: update.entered,
            notified: notified.map(|next| next.hold).collect(),
        }
    }

    /// The record for a batch of writes.
    pub(crate) fn to_json(&self) -> serde_json::Result<serde_json::Value> {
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
        .ok_or_else(|| invalid_value(format!("the token {token:?}")))
}

pub(crate) fn asker(
    label: Option<String>,
    host: Option<String>,
    pid: Option<i64>,
) -> Result<Arc<Asker>, sqlx::Error> {
    let pid = pid.and_then(|pid| u32::try_from(pid).ok()).unwrap_or(0);
    match Asker::new(label, host.unwrap_or_default(), pid) {
        Ok(asker) => Ok(Arc::new(asker)),
        Err(error) => Err(invalid_value(format!("a requester: {error}"))),
    }
}

/// The error for a stored value that distlock cannot have written.
pub(crate) fn invalid_value(what: String) -> sqlx::Error {
    sqlx::Error::Decode(
        StoreError::permanent(format!(
            "the tables contain a value that distlock has not written: {what}"
        ))
        .into(),
    )
}

#[cfg(test)]
mod tests {
    use proptest::{prelude::*, sample::Index, test_runner::RngSeed};

    use super::*;

    proptest! {
        #![proptest_config(ProptestConfig {
            rng_seed: RngSeed::Fixed(1),
            failure_persistence: None,
            ..ProptestConfig::default()
        })]

        #[test]
        fn to_json_round_trips_and_corrupt_json_never_panics(
            (owner, hold, permits) in any::<(u128, u128, (NonZeroU32, NonZeroU32))>(),
            (number, millis) in (1..=i64::MAX, 0..1_i64 << 42),
            label in prop::option::of("\\PC{1,20}"),
            cut in any::<Index>(),
            junk in "[\",:0-9a\u{e9}{}\\[\\]-]{0,4}",
        ) {
            let (owner, since) = (OwnerId::from_u128(owner), moment(millis * 1000));
            let mut group = Group::new(token(Some(number)).unwrap(), owner, since);
            group.members.push(GroupMember {
                owner,
                holds: vec![(HoldId::from_u128(hold), Mode::shared(permits.0, permits.1))],
                asker: Arc::new(Asker::new(label, "host".to_owned(), 7).unwrap()),
                since,
                expires: moment(millis * 2000),
                write_leases: BTreeMap::new(),
                revocation: None,
            });
            let write = Write {
                key: LockKey::new("k").unwrap(),
                was: None,
                group: Some(group.clone()),
                entered: Vec::new(),
                notified: Vec::new(),
            };
            let row = write.to_json().unwrap();
            let since = moment(row["since"].as_i64().unwrap());
            let mut read = Group::new(token(row["token"].as_i64()).unwrap(), OwnerId::GROUP, since);
            let members = row["members"].as_str().unwrap();
            json::<GroupRecord>(members).unwrap().restore(&mut read);
            prop_assert_eq!(&read, &group);

            let (head, tail) = members.split_at(members.floor_char_boundary(cut.index(members.len())));
            prop_assert!(json::<GroupRecord>(head).is_err());
            if let Ok(record) = json::<GroupRecord>(&format!("{head}{junk}{tail}")) {
                record.restore(&mut read);
            }
        }

        #[test]
        fn waiter_json_rejects_only_zero_permits_or_limit(
            (seq, since, alive_until) in any::<(i64, i64, i64)>(),
            (position, permits) in any::<(Option<u32>, Option<(u8, u8)>)>(),
        ) {
            let id = Uuid::from_u128(1);
            let waiters = json!([{
                "seq": seq, "owner": id, "hold": id, "label": null, "host": "h", "pid": 7,
                "since": since, "alive_until": alive_until, "position": position, "permits": permits,
            }]);
            let waiters = json::<Vec<Queued>>(&waiters.to_string());
            let has_zero = permits.is_some_and(|(permits, limit)| permits == 0 || limit == 0);
            prop_assert_eq!(waiters.is_err(), has_zero);
            let next = FencingToken::new(1).unwrap();
            LockState::new(moment(since), next, None, waiters.unwrap_or_default(), 1, None);
        }

        #[test]
        fn next_token_and_asker_handle_arbitrary_values(
            now in any::<i64>(),
            last in prop_oneof![any::<i64>(), Just(i64::MAX)],
            (label, host, pid) in any::<(Option<String>, Option<String>, Option<i64>)>(),
        ) {
            let next = next_token(now, last).ok().map(|token| token.as_u64() as i64);
            prop_assert_eq!(next.is_some(), last < i64::MAX && (last >= 0 || now > 0));
            prop_assert!(next.is_none_or(|next| next > last && next >= now));
            drop(asker(label, host, pid));
        }
    }
}
