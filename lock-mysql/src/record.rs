//! The stored format. docs/storage.md defines the values that all stores share.
//!
//! `sql/schema.sql` creates two tables. IDs are 16 bytes each, and times are milliseconds since 1970 in UTC. A mode is
//! empty if it is exclusive, and otherwise permits and limit as two big-endian 32-bit integers. `distlock_lock` has a
//! row per recently used key:
//!
//! | Column | Content |
//! | --- | --- |
//! | `name` | The key, as the primary key |
//! | `version` | A random number that every write replaces; a renewal of shared holds adds 1 instead |
//! | `token` | The last token, or 0 |
//! | `since`, `expires` | The grant's start and the end of its last lease, or the time of release |
//! | `permit_limit` | The `set_limit` override, or 0 |
//! | `holder` | Owner, hold and mode of a lock with a single hold and no release request; otherwise empty |
//! | `state` | JSON: with a `holder`, its requester; otherwise `revocation` and `group`, in the JSON format that `lock-sqlite/src/record.rs` describes. Empty after a release. |
//!
//! A lock with a `holder` is granted, renewed and released by one conditional statement. Another statement renews a
//! shared hold in a group, by replacing the digits of its member's `expires`; for that, `state` must have no
//! whitespace, and a member's `owner` must come first. For any other change, the client reads the row and the queue,
//! decides, and writes the row if the server, `version` and `expires` are unchanged. If a group's `version` has grown by at
//! most 2^16, only renewals intervened, and the write keeps their leases.
//!
//! `distlock_waiter` has a row per waiter: `name`, `id` (owner and hold), `mode`, `place` (order), `since`, `asker`
//! (the requester as JSON) and `alive_until`. Every 0.6 s, a client sets `alive_until` of its waiters 1.9 s ahead. Rows
//! past that time, or more than 3.8 s ahead, are ignored.
//!
//! # Cleanup
//!
//! By default, after an acquisition and at most about once a minute, a process deletes waiters that expired ten minutes
//! ago, and locks without a limit whose `expires` and `token` are that old.

use std::{
    collections::BTreeMap,
    num::NonZeroU32,
    str::{self, FromStr},
    sync::{Arc, LazyLock},
};

use lock_core::{
    Asker, FencingToken, HoldId, Mode, OwnerId, StoreError,
    backend::{
        Group, GroupMember, GroupRecord, LockState, Permits, Queued, millis, moment, permits,
    },
};
use serde::{Deserialize, Serialize};

use crate::error::invalid_value;

pub(crate) use lock_core::backend::{RequestId as Id, request_id as id};

/// A row of a result, as the text protocol delivers it. NULL is empty.
#[derive(Debug)]
pub(crate) struct Row(pub(crate) Vec<Vec<u8>>);

impl Row {
    pub(crate) fn bytes(&self, column: usize) -> &[u8] {
        self.0.get(column).map_or(&[], Vec::as_slice)
    }

    pub(crate) fn text(&self, column: usize) -> String {
        String::from_utf8_lossy(self.bytes(column)).into_owned()
    }

    pub(crate) fn number<T: FromStr>(&self, column: usize) -> Result<T, StoreError> {
        let text = str::from_utf8(self.bytes(column)).ok();
        let number = text.and_then(|text| text.parse().ok());
        number.ok_or_else(|| invalid_value("a number"))
    }

    pub(crate) fn token(&self, column: usize) -> Result<FencingToken, StoreError> {
        FencingToken::new(self.number(column)?).ok_or_else(|| invalid_value("a token"))
    }
}

/// The columns of a lock, besides its name and version.
#[derive(Debug, Default)]
pub(crate) struct LockRecord {
    /// The token of the last grant, or 0.
    pub(crate) token: u64,
    pub(crate) since: i64,
    /// When the last lease ends, or ended.
    pub(crate) expires: i64,
    /// The limit override, or 0.
    pub(crate) permit_limit: u32,
    pub(crate) holder: Vec<u8>,
    pub(crate) state: Vec<u8>,
}

/// The `state` of a lock that has more than a single hold.
#[derive(Serialize, Deserialize)]
struct GroupState {
    revocation: Option<Arc<str>>,
    group: GroupRecord,
}

impl LockRecord {
    /// Encodes a lock's state. A free lock keeps `last_token`.
    pub(crate) fn of(lock: &LockState, last_token: u64) -> Self {
        let permit_limit = lock.limit.map_or(0, NonZeroU32::get);
        let Some(group) = &lock.group else {
            return Self {
                token: last_token,
                expires: millis(lock.now),
                permit_limit,
                ..Self::default()
            };
        };
        let (holder, state) = match single_hold(group) {
            Some((member, hold, mode)) => (holder((member.owner, hold), mode), json(&member.asker)),
            None => {
                let (revocation, group) = (group.revocation.clone(), GroupRecord::new(group));
                (Vec::new(), json(&GroupState { revocation, group }))
            }
        };
        Self {
            token: group.token.as_u64(),
            since: millis(group.since),
            expires: millis(group.expires()),
            permit_limit,
            holder,
            state,
        }
    }

    /// Parses the columns that [`Statements::rows`](crate::statements::Statements::rows) returns.
    pub(crate) fn parse(row: &Row) -> Result<Self, StoreError> {
        Ok(Self {
            token: row.number(2)?,
            since: row.number(3)?,
            expires: row.number(4)?,
            permit_limit: row.number(5)?,
            holder: row.bytes(6).to_vec(),
            state: row.bytes(7).to_vec(),
        })
    }

    /// The owner in `holder`.
    pub(crate) fn sole_owner(&self) -> Option<OwnerId> {
        let owner = self.holder.first_chunk()?;
        Some(OwnerId::from_u128(u128::from_be_bytes(*owner)))
    }

    /// The holders, including those whose lease has ended.
    pub(crate) fn group(&self) -> Option<Group> {
        let (token, since) = (FencingToken::new(self.token)?, moment(self.since));
        if self.holder.is_empty() {
            let state: GroupState = serde_json::from_slice(&self.state).ok()?;
            let mut group = Group::new(token, OwnerId::GROUP, since);
            group.revocation = state.revocation;
            state.group.restore(&mut group);
            return Some(group);
        }
        let owner = self.sole_owner()?;
        let (hold, mode) = self.holder[size_of::<u128>()..].split_first_chunk()?;
        let mode = match mode {
            [] => None,
            mode => permits_of(u64::from_be_bytes(mode.try_into().ok()?))?,
        };
        let mode = mode.map_or(Mode::Exclusive, |(permits, limit)| {
            Mode::shared(permits, limit)
        });
        let mut group = Group::new(token, owner, since);
        group.members.push(GroupMember {
            owner,
            holds: vec![(HoldId::from_u128(u128::from_be_bytes(*hold)), mode)],
            asker: serde_json::from_slice(&self.state).ok()?,
            since,
            expires: moment(self.expires),
            write_leases: BTreeMap::new(),
            revocation: None,
        });
        Some(group)
    }
}

/// Returns the only hold of a group, if the columns can represent the group without its JSON record.
fn single_hold(group: &Group) -> Option<(&GroupMember, HoldId, Mode)> {
    let [member] = &group.members[..] else {
        return None;
    };
    let [(hold, mode)] = member.holds[..] else {
        return None;
    };
    let is_founder = (member.owner, member.since) == (group.founder, group.since);
    (is_founder && group.revocation.is_none()).then_some((member, hold, mode))
}

/// The row of a lock as it was read.
#[derive(Debug)]
pub(crate) struct OldRow {
    pub(crate) version: i64,
    pub(crate) record: LockRecord,
    pub(crate) loaded_at: i64,
}

/// A lock as it was read.
#[derive(Debug)]
pub(crate) struct LoadedLock {
    pub(crate) state: LockState,
    /// `None` if the lock has no row.
    pub(crate) row: Option<OldRow>,
    /// All live rows of the queue, including any whose request holds the lock already.
    pub(crate) queued: Vec<Id>,
    /// The `place` for the next waiter.
    pub(crate) next_place: i64,
}

impl LoadedLock {
    /// Parses the rows that [`Statements::load`](crate::statements::Statements::load) returns for one lock.
    pub(crate) fn parse(now_micros: i64, rows: &[Row]) -> Result<Self, StoreError> {
        let (mut record, mut version, mut waiters) = (LockRecord::default(), None, Vec::new());
        for row in rows {
            if row.bytes(1).is_empty() {
                let entries = str::from_utf8(row.bytes(7)).unwrap_or_default().split(' ');
                let entries: Option<_> = entries.map(waiter).collect();
                waiters = entries.ok_or_else(|| invalid_value("a waiter of the lock"))?;
                continue;
            }
            version = Some(row.number(1)?);
            record = LockRecord::parse(row)?;
        }
        let group = match record.state[..] {
            [] => None,
            _ => Some(
                record
                    .group()
                    .ok_or_else(|| invalid_value("the state of the lock"))?,
            ),
        };
        waiters.sort_unstable_by_key(|it: &Queued| (it.seq, it.hold));
        let next_place = now_micros.max(waiters.last().map_or(0, |it| it.seq.saturating_add(1)));
        let queued = waiters.iter().map(|it| (it.owner, it.hold)).collect();
        let next_token = FencingToken::new((record.token + 1).max(now_micros as u64));
        let next_token = next_token.ok_or_else(|| invalid_value("the token of the lock"))?;
        let (now, limit) = (
            moment(now_micros / 1000),
            NonZeroU32::new(record.permit_limit),
        );
        Ok(Self {
            state: LockState::new(now, next_token, group, waiters, 0, limit),
            row: version.map(|version| OldRow {
                version,
                record,
                loaded_at: millis(now),
            }),
            queued,
            next_place,
        })
    }
}

/// Parses `ID,MODE,place,alive_until`, followed by `,since,ASKER` for operators. Capitals are hexadecimal.
fn waiter(entry: &str) -> Option<Queued> {
    /// A placeholder for a requester that was not loaded.
    static PLACEHOLDER: LazyLock<Option<Arc<Asker>>> =
        LazyLock::new(|| Asker::new(None, "?".to_owned(), 0).ok().map(Arc::new));
    let mut fields = entry.split(',');
    let (owner, hold) = fields.next()?.split_at_checked(32)?;
    Some(Queued {
        owner: OwnerId::from_u128(u128::from_str_radix(owner, 16).ok()?),
        hold: HoldId::from_u128(u128::from_str_radix(hold, 16).ok()?),
        permits: match fields.next()? {
            "" => None,
            mode => permits_of(u64::from_str_radix(mode, 16).ok()?)?,
        },
        seq: fields.next()?.parse().ok()?,
        alive_until: fields.next()?.parse().ok()?,
        since: fields.next().map_or(Ok(0), str::parse).ok()?,
        asker: match fields.next() {
            Some(asker) => serde_json::from_slice(&unhex(asker)?).ok()?,
            None => PLACEHOLDER.clone()?,
        },
        position: None,
    })
}

fn unhex(text: &str) -> Option<Vec<u8>> {
    let byte = |at| u8::from_str_radix(text.get(at..at + 2)?, 16).ok();
    (0..text.len()).step_by(2).map(byte).collect()
}

/// Encodes the `holder` column: a request ID followed by a mode.
pub(crate) fn holder(id: Id, mode: Mode) -> Vec<u8> {
    [id_bytes(id), mode_bytes(permits(mode))].concat()
}

pub(crate) fn id_bytes((owner, hold): Id) -> Vec<u8> {
    [owner.as_u128().to_be_bytes(), hold.as_u128().to_be_bytes()].concat()
}

/// Permits and limit, or nothing for the exclusive mode.
pub(crate) fn mode_bytes(permits: Permits) -> Vec<u8> {
    let numbers = permits.into_iter().flat_map(<[NonZeroU32; 2]>::from);
    numbers.flat_map(|it| it.get().to_be_bytes()).collect()
}

fn permits_of(mode: u64) -> Option<Permits> {
    let (permits, limit) = ((mode >> 32) as u32, mode as u32);
    Some(Some((NonZeroU32::new(permits)?, NonZeroU32::new(limit)?)))
}

pub(crate) fn json(value: &impl Serialize) -> Vec<u8> {
    serde_json::to_vec(value).unwrap_or_else(|_| unreachable!("all keys of records are strings"))
}
