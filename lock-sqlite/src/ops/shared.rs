//! Shared locks.
//!
//! A group is stored in its lock's row under a reserved owner, so the statements for exclusive locks see an ordinary
//! holder. The row is updated by compare-and-swap.

use std::{
    collections::BTreeMap,
    num::NonZeroU32,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use async_trait::async_trait;
use lock_core::{
    Asker, Attempt, Busy, Claim, FencingToken, GroupInfo, GroupWaiter, HoldId, LockInfo, LockKey,
    Mode, OwnerId, Release, Renewal, StoreError,
    backend::{
        Change, FRONT, Focus, Group, GroupMember, GroupRecord, LockState, Modes, Outcome, Rows,
        Sent, Update, Written, millis, moment, shared_asker, sole_member,
    },
};
use serde::Deserialize;
use sqlx::{query, sqlite::SqliteRow};

use crate::{
    SqliteLock,
    connection::Connection,
    error::invalid_value_error,
    record::{self, InvalidValue, get},
    statements::{CLEAR_LIMIT, HAS_SHARING, IN_GROUP, LEAVE_QUEUE, LOAD, SET_LIMIT, STORE},
    wait::waiters::Waiters,
};

/// Reads and writes the rows of shared locks.
#[derive(Debug)]
pub(crate) struct GroupRows {
    pub(crate) writer: Connection,
    pub(crate) waiters: Arc<Waiters>,
}

/// The columns of a row that must be unchanged when it is written.
pub(crate) struct OldRow {
    token: i64,
    owner: Option<String>,
    holds: String,
    expires: i64,
    revocation: Option<String>,
}

fn read_state(row: &SqliteRow) -> Result<(LockState, OldRow), InvalidValue> {
    let now: i64 = get(row, "now")?;
    let old = OldRow {
        // A missing row gets values that cannot match a row inserted later.
        token: get::<Option<i64>>(row, "token")?.unwrap_or(-1),
        owner: get(row, "owner")?,
        holds: get::<Option<String>>(row, "holds")?.unwrap_or_default(),
        expires: get::<Option<i64>>(row, "expires")?.unwrap_or(-1),
        revocation: get(row, "revocation")?,
    };
    let last: i64 = get(row, "last_token")?;
    let next = last.checked_add(1).map(|next| next.max(now * 1000) as u64);
    let next_token = next.and_then(FencingToken::new);
    let next_token = next_token.ok_or_else(|| InvalidValue(format!("the token {last}")))?;
    let group = match &old.owner {
        Some(owner) => Some(read_group(row, owner, &old.holds)?),
        None => None,
    };
    let waiters = json(&get::<String>(row, "waiters")?)?;
    let limit = NonZeroU32::new(get::<Option<u32>>(row, "permit_limit")?.unwrap_or(0));
    let queued = get(row, "queued")?;
    let state = LockState::new(moment(now), next_token, group, waiters, queued, limit);
    Ok((state, old))
}

/// The group of a row. An exclusive lock is a group with one member.
fn read_group(row: &SqliteRow, owner: &str, holds: &str) -> Result<Group, InvalidValue> {
    let owner = record::id(owner)?;
    let since = moment(get(row, "since")?);
    let mut group = Group::new(record::token(row)?, owner, since);
    group.revocation = record::revocation(row)?;
    if owner == OwnerId::GROUP {
        json::<GroupRecord>(holds)?.restore(&mut group);
        return Ok(group);
    }
    let holds = holds.split_whitespace().map(str::parse);
    let holds: Result<Vec<HoldId>, _> = holds.collect();
    let holds = holds.map_err(|_| InvalidValue("the holds of a lock".to_owned()))?;
    group.members.push(GroupMember {
        owner,
        holds: holds
            .into_iter()
            .map(|hold| (hold, Mode::Exclusive))
            .collect(),
        asker: record::asker(row, "label", "host", "pid")?,
        since,
        expires: moment(get(row, "expires")?),
        write_leases: BTreeMap::new(),
        revocation: group.revocation.clone(),
    });
    Ok(group)
}

/// Encodes a group's owner, holds and requester. A sole exclusive member is stored as an ordinary holder.
fn columns(group: &Group) -> Result<(OwnerId, String, Arc<Asker>), InvalidValue> {
    let first = group.members.first();
    let first = first.ok_or_else(|| InvalidValue("a group without members".to_owned()))?;
    let Some(record) = GroupRecord::of(group) else {
        let holds = first.holds.iter().map(|(hold, _)| format!("{hold} "));
        return Ok((first.owner, holds.collect(), first.asker.clone()));
    };
    let mut text =
        serde_json::to_string(&record).map_err(|error| InvalidValue(error.to_string()))?;
    // A CHECK constraint requires a multiple of 33 characters, as in a list of hold IDs.
    let rest = text.chars().count() % 33;
    text.extend(std::iter::repeat_n(' ', (33 - rest) % 33));
    Ok((OwnerId::GROUP, text, shared_asker(&first.asker)))
}

fn json<'a, T: Deserialize<'a>>(text: &'a str) -> Result<T, InvalidValue> {
    serde_json::from_str(text)
        .map_err(|error| InvalidValue(format!("the record of a group ({error})")))
}

/// Describes a lock whose holder and waiters are all exclusive as a group.
fn exclusive_group_info(info: LockInfo) -> GroupInfo {
    let members = info.holder.into_iter().map(sole_member);
    let waiters = info.waiters.into_iter();
    let waiters = waiters.map(|waiter| GroupWaiter::new(waiter, Mode::Exclusive));
    GroupInfo::new(members.collect(), waiters.collect(), None)
}

/// Loads a lock. `focus.owners` is not needed: each process notifies its own waiters.
async fn load(
    connection: &Connection,
    key: &LockKey,
    focus: Option<Focus>,
) -> Result<(LockState, OldRow), StoreError> {
    let front = if focus.is_some() { FRONT as i64 } else { -1 };
    let holds = serde_json::json!(focus.unwrap_or_default().holds).to_string();
    let statement = query(LOAD).bind(key.as_str().to_owned());
    let row = connection.row(statement.bind(front).bind(holds)).await?;
    let row = row.ok_or_else(|| StoreError::transient("the clock view returned no row"))?;
    read_state(&row).map_err(|error| invalid_value_error(&connection.file().path, &error.0))
}

#[async_trait]
impl Rows for GroupRows {
    type Version = OldRow;

    async fn load(
        &self,
        key: &LockKey,
        focus: Option<Focus>,
    ) -> Result<(LockState, OldRow), StoreError> {
        load(&self.writer, key, focus).await
    }

    async fn store_if_unchanged(
        &self,
        key: &LockKey,
        old: OldRow,
        Update { state, entered, .. }: Update<'_>,
    ) -> Result<Sent<Written>, StoreError> {
        let invalid_value =
            |error: InvalidValue| invalid_value_error(&self.writer.file().path, &error.0);
        let statement = query(STORE).bind(key.as_str().to_owned());
        let statement = match &state.group {
            Some(group) => {
                let (owner, holds, asker) = columns(group).map_err(invalid_value)?;
                statement
                    .bind(group.token.as_u64() as i64)
                    .bind(Some(owner.to_string()))
                    .bind(holds)
                    .bind(asker.label().map(str::to_owned))
                    .bind(asker.host().to_owned())
                    .bind(asker.pid())
                    .bind(millis(group.since))
                    .bind(millis(group.expires()))
                    .bind(group.revocation.as_deref().map(str::to_owned))
            }
            None => statement
                .bind(old.token)
                .bind(None::<String>)
                .bind(String::new())
                .bind(None::<String>)
                .bind(String::new())
                .bind(0)
                .bind(millis(state.now))
                .bind(millis(state.now))
                .bind(None::<String>),
        };
        let statement = statement
            .bind(old.token)
            .bind(old.owner)
            .bind(old.holds)
            .bind(old.expires)
            .bind(old.revocation);
        if self.writer.row(statement).await?.is_none() {
            return Ok(Sent::once(Written::Changed));
        }
        if self.waiters.has_key(key) {
            self.leave_queue(key, &entered).await;
            self.waiters.notify_turns(key, state);
        }
        Ok(Sent::once(Written::Done))
    }

    fn timeout(&self) -> Duration {
        self.writer.file().busy_timeout
    }
}

impl GroupRows {
    /// Removes granted requests from the queue. If that fails, they are skipped later, like dead waiters.
    async fn leave_queue(&self, key: &LockKey, holds: &[HoldId]) {
        if holds.is_empty() {
            return;
        }
        let holds = serde_json::json!(holds).to_string();
        let statement = query(LEAVE_QUEUE).bind(key.as_str().to_owned()).bind(holds);
        if let Err(error) = self.writer.rows(statement).await {
            tracing::warn!(%error, %key, "cannot remove granted requests from the queue");
        }
    }
}

impl Modes for SqliteLock {
    type Error = StoreError;

    async fn acquire_exclusive(&self, claim: &Claim) -> Result<Attempt, StoreError> {
        self.attempt(claim).await
    }

    async fn release_exclusive(&self, claim: &Claim) -> Result<Option<Release>, StoreError> {
        let release = self.release_or_withdraw(claim).await?;
        // A granted request leaves the queue in a second statement, which may have failed or been canceled.
        if release == Release::Withdrawn
            && self.may_be_member(claim).await?
            && let released @ Release::Released { .. } =
                Box::pin(self.release_member(claim)).await?
        {
            return Ok(Some(released));
        }
        Ok((release != Release::NotHeld).then_some(release))
    }

    async fn acquire_member(&self, claim: &Claim) -> Result<Attempt, StoreError> {
        let mut queues = claim.queue && self.waiters.has_waiters_ahead(claim);
        loop {
            if queues {
                self.enqueue(claim).await?;
            }
            let enter = Change::Enter(claim.clone(), self.ttl(claim));
            let busy = match self.groups.change(&claim.key, enter).await? {
                Outcome::Member(membership) => {
                    self.waiters.unregister(claim);
                    return Ok(membership.granted(claim));
                }
                Outcome::Busy { busy, .. } => busy,
                _ => Busy::default(),
            };
            // Queue the request and retry before reporting `Busy`, or a release in between would be missed.
            if queues || !claim.queue {
                return Ok(Attempt::Busy(busy));
            }
            queues = true;
        }
    }

    async fn upgrade_member(&self, claim: &Claim, _: Busy) -> Result<Attempt, StoreError> {
        self.acquire_member(claim).await
    }

    async fn renew_member(&self, claim: &Claim) -> Result<Renewal, StoreError> {
        self.groups.renew(claim, self.ttl(claim)).await
    }

    async fn release_member(&self, claim: &Claim) -> Result<Release, StoreError> {
        let release = self.groups.leave(claim).await?;
        self.sweep_if_due(claim).await;
        Ok(release)
    }

    async fn may_be_member(&self, claim: &Claim) -> Result<bool, StoreError> {
        let statement = query(IN_GROUP)
            .bind(claim.key.as_str().to_owned())
            .bind(claim.hold.to_string())
            .bind(claim.owner.to_string());
        Ok(self.reader.row(statement).await?.is_some())
    }
}

impl SqliteLock {
    pub(crate) async fn group(&self, key: &LockKey) -> Result<GroupInfo, StoreError> {
        // An inspection changes nothing, so it does not add the tables for shared locks.
        let can_share = self.file.files.has_sharing.load(Ordering::Acquire);
        if !can_share && self.reader.row(query(HAS_SHARING)).await?.is_none() {
            return Ok(self
                .read_lock(key)
                .await?
                .map(exclusive_group_info)
                .unwrap_or_default());
        }
        Ok(load(&self.reader, key, None).await?.0.info())
    }

    pub(crate) async fn limit(
        &self,
        key: &LockKey,
        limit: Option<NonZeroU32>,
    ) -> Result<(), StoreError> {
        let key = key.as_str().to_owned();
        let statement = match limit {
            Some(limit) => query(SET_LIMIT).bind(key).bind(limit.get()),
            None => query(CLEAR_LIMIT).bind(key),
        };
        self.writer.rows(statement).await?;
        self.waiters.request_check();
        Ok(())
    }

    /// Notifies the local waiters that can acquire the lock, and returns the time until that may change.
    pub(crate) async fn notify_next(&self, key: &LockKey) -> Result<Option<Duration>, StoreError> {
        let (state, _) = load(&self.reader, key, Some(Focus::default())).await?;
        self.waiters.notify_turns(key, &state);
        Ok(state.next_change())
    }
}
