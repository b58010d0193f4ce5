//! Locks that several owners hold together.
//!
//! A group is in the row of its lock, with a reserved owner. So for clients that know no groups, such as those
//! of version 0.1, the lock has a holder. This module decides who may enter; the row is written only if it has
//! not changed since it was read. A free lock with waiters is first acquired exclusively, which keeps the
//! order of the queue, and then becomes a group.

use std::{num::NonZeroU32, sync::Arc, time::Duration};

use async_trait::async_trait;
use lock_core::{
    Attempt, Busy, Claim, GroupInfo, LockKey, Mode, OwnerId, Release, SharedAttempt, SharedRenewal,
    StoreError, Ttl,
    backend::{
        Change, Focus, KeyBatcher, LockState, Modes, Outcome, RowEngine, Rows, Update, Written,
    },
};
use sqlx::{Row, postgres::PgRow};

use crate::{
    PostgresLock,
    error::store_error,
    ops::{
        shortcut::shortcut,
        statements::{Apply, Load, Read, SetLimit, SetMode, WriteAll},
        task::ConnectionTask,
    },
    record::{self, Version, Write},
};

/// How often a notification is tried while other sessions change the row. After that, waiters rely on their timers.
const NOTIFY_TRIES: usize = 3;

type Answer<T> = Result<T, StoreError>;
/// A lock, and whether the statement was sent before.
type Loaded = Answer<(LockState, Seen, bool)>;

/// The row of a lock as it was loaded.
pub(crate) struct Seen {
    version: Version,
    /// Whether the same request has written the result; see [`shortcut`] and [`Apply`].
    is_written: bool,
}

/// Reads and writes the rows of shared locks. Concurrent reads share a statement, and so do writes.
#[derive(Debug)]
pub(crate) struct GroupRows {
    task: Arc<ConnectionTask>,
    loads: KeyBatcher<(), Read, Loaded>,
    writes: KeyBatcher<(), Write, Answer<(Written, bool)>>,
}

impl GroupRows {
    pub(crate) fn engine(task: Arc<ConnectionTask>) -> RowEngine<Self> {
        RowEngine::new(Self {
            task,
            loads: KeyBatcher::default(),
            writes: KeyBatcher::default(),
        })
    }

    async fn read(&self, read: Read) -> Loaded {
        let task = self.task.clone();
        let serve = move |reads| load_all(task.clone(), reads);
        self.loads.send((), read, serve).await?
    }

    /// Applies changes under the lock's latch, and returns the lock as it was before.
    async fn apply(&self, key: &LockKey, changes: &[Change]) -> Loaded {
        let statement = Apply {
            process: self.task.connector.process,
            key: key.clone(),
            changes: changes.to_vec(),
        };
        let found = self.task.send(statement).await?;
        let loaded = found.rows.first().ok_or_else(no_floor)?;
        let (state, version) = record::read(loaded).map_err(store_error)?;
        let written = found.rows.get(1).map(|row| written(&self.task, row));
        let is_written = written.transpose()? == Some(Written::Done);
        Ok((
            state,
            Seen {
                version,
                is_written,
            },
            found.repeated,
        ))
    }
}

#[async_trait]
impl Rows for GroupRows {
    type Version = Seen;

    async fn load(&self, key: &LockKey, focus: Option<Focus>) -> Answer<(LockState, Seen)> {
        let read = Read {
            key: key.clone(),
            focus,
            shortcut: None,
        };
        let (state, seen, _) = self.read(read).await?;
        Ok((state, seen))
    }

    async fn load_for(&self, key: &LockKey, changes: &[Change], is_starving: bool) -> Loaded {
        if is_starving {
            return self.apply(key, changes).await;
        }
        let shortcut = shortcut(key, changes);
        let may_write = shortcut.is_some();
        let read = Read {
            key: key.clone(),
            focus: Some(Focus::of(changes)),
            shortcut,
        };
        let (state, seen, repeated) = self.read(read).await?;
        Ok((state, seen, repeated && may_write))
    }

    async fn store_if_unchanged(
        &self,
        key: &LockKey,
        seen: Seen,
        update: Update<'_>,
    ) -> Answer<(Written, bool)> {
        if seen.is_written {
            return Ok((Written::Done, false));
        }
        let write = Write::new(key, seen.version, update);
        let task = self.task.clone();
        let serve = move |writes| write_all(task.clone(), writes);
        self.writes.send((), write, serve).await?
    }

    fn timeout(&self) -> Duration {
        self.task.connector.request_timeout
    }
}

async fn load_all(task: Arc<ConnectionTask>, mut reads: Vec<Read>) -> Answer<Vec<Loaded>> {
    let mut answers = Vec::with_capacity(reads.len());
    while !reads.is_empty() {
        let count = reads.len().min(task.batch_limit);
        let statement = Load {
            process: task.connector.process,
            reads: reads.drain(..count).collect(),
        };
        let found = task.send(statement).await?;
        if found.rows.len() != count {
            return Err(no_floor());
        }
        let read = |row: &PgRow| {
            let (state, version) = record::read(row)?;
            let is_written = row.try_get::<Option<bool>, _>("is_written")? == Some(true);
            Ok((
                state,
                Seen {
                    version,
                    is_written,
                },
                found.repeated,
            ))
        };
        answers.extend(found.rows.iter().map(|row| read(row).map_err(store_error)));
    }
    Ok(answers)
}

async fn write_all(
    task: Arc<ConnectionTask>,
    mut writes: Vec<Write>,
) -> Answer<Vec<Answer<(Written, bool)>>> {
    let mut answers = Vec::with_capacity(writes.len());
    while !writes.is_empty() {
        let count = writes.len().min(task.batch_limit);
        let statement = WriteAll {
            process: task.connector.process,
            writes: writes.drain(..count).collect(),
        };
        match task.send(statement).await {
            Ok(found) => {
                let answer = |row| Ok((written(&task, row)?, found.repeated));
                answers.extend(found.rows.iter().map(answer));
            }
            Err(error) => answers.extend(vec![Err(error); count]),
        }
    }
    Ok(answers)
}

/// Reads the reply to a write, and wakes the waiters that it names.
fn written(task: &ConnectionTask, row: &PgRow) -> Answer<Written> {
    let (written, wake) = record::written(row).map_err(store_error)?;
    wake.into_iter().for_each(|hold| task.waiters.notify(hold));
    Ok(written)
}

fn no_floor() -> StoreError {
    StoreError::permanent("distlock_floor has no row")
}

impl Modes for PostgresLock {
    type Error = StoreError;

    async fn acquire_exclusive(&self, claim: &Claim) -> Answer<Attempt> {
        self.acquire(claim).await
    }

    async fn release_exclusive(&self, claim: &Claim) -> Answer<Release> {
        self.release_or_withdraw(claim).await
    }

    async fn acquire_member(&self, claim: &Claim, mode: Mode) -> Result<SharedAttempt, StoreError> {
        loop {
            let enter = Change::Enter(claim.clone(), mode, self.ttl(claim));
            let has_queued = match self.groups.change(&claim.key, enter).await? {
                Outcome::Member(membership) => {
                    self.waiters.remove(claim.hold);
                    return Ok(SharedAttempt::Admitted(membership));
                }
                Outcome::Busy { busy, has_queued }
                    if busy.holder.is_some() && (has_queued || !claim.queue) =>
                {
                    if let Some(position) = busy.position.filter(|_| !mode.is_exclusive()) {
                        self.waiters.shares(claim.hold, position);
                    }
                    return Ok(SharedAttempt::Busy(busy));
                }
                outcome => matches!(
                    outcome,
                    Outcome::Busy {
                        has_queued: true,
                        ..
                    }
                ),
            };
            match self.acquire(claim).await? {
                // The next round turns it into a group.
                Attempt::Granted(_) => {}
                Attempt::Busy(busy) if has_queued || !claim.queue => {
                    return Ok(SharedAttempt::Busy(busy));
                }
                Attempt::Busy(_) if mode.is_exclusive() => {}
                Attempt::Busy(_) => {
                    let (key, hold) = (claim.key.clone(), claim.hold);
                    self.task.send(SetMode { key, hold, mode }).await?;
                }
            }
        }
    }

    async fn upgrade_member(&self, claim: &Claim, busy: Busy) -> Answer<SharedAttempt> {
        if !self.shares() {
            return Ok(SharedAttempt::Busy(busy));
        }
        self.acquire_member(claim, Mode::Exclusive).await
    }

    async fn renew_member(&self, claim: &Claim, mode: Mode) -> Answer<SharedRenewal> {
        self.groups.renew(claim, mode, self.ttl(claim)).await
    }

    async fn release_member(&self, claim: &Claim) -> Answer<Release> {
        self.groups.leave(claim).await
    }

    async fn possible_holder(&self, _: &Claim) -> Answer<Option<OwnerId>> {
        // The engine finds the hold even if its group has just ended.
        Ok(self.shares().then_some(OwnerId::GROUP))
    }
}

impl PostgresLock {
    fn ttl(&self, claim: &Claim) -> Ttl {
        claim.ttl.max(self.connector.min_ttl)
    }

    pub(crate) async fn group(&self, key: &LockKey) -> Result<GroupInfo, StoreError> {
        Ok(self.groups.rows().load(key, None).await?.0.info())
    }

    pub(crate) async fn limit(
        &self,
        key: &LockKey,
        limit: Option<NonZeroU32>,
    ) -> Result<(), StoreError> {
        self.task.send(SetLimit(key.clone(), limit)).await?;
        self.notify_next(key).await
    }

    /// Notifies the waiters that may join the group of a lock, if it has one.
    pub(crate) async fn notify_next(&self, key: &LockKey) -> Result<(), StoreError> {
        let rows = self.groups.rows();
        for _ in 0..NOTIFY_TRIES {
            let (state, was) = rows.load(key, Some(Focus::default())).await?;
            let before = state.group.as_ref();
            if !before.is_some_and(|group| group.is_shared()) || state.next().next().is_none() {
                break;
            }
            // Writing the same row again notifies them.
            let update = Update::new(before, &state, &[], &[]);
            if rows.store_if_unchanged(key, was, update).await?.0 == Written::Done {
                break;
            }
        }
        Ok(())
    }
}
