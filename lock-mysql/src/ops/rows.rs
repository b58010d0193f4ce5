//! Row storage for the row engine, which implements the locking rules.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use async_trait::async_trait;
use lock_core::{
    Claim, FencingToken, LockKey, StoreError, Ttl,
    backend::{
        Change, Focus, GroupMember, LockState, Outcome, Queue, Rows, Sent, Tried, Update, Written,
        millis, request_id,
    },
};

use crate::{
    connection::{Connection, Execution, Shortcut},
    record::{LockRecord, OldRow},
    statements::{Detail, QueueChange, WAITER_LEASE},
    wait::{HEARTBEAT, Waiters},
};

/// The maximum time between a read and its write. A much later write could recreate a swept row with an old token.
const MAX_WRITE_DELAY: Duration = Duration::from_secs(5);

/// A handle's access to the lock and waiter tables.
#[derive(Debug)]
pub(crate) struct Tables {
    pub(crate) connection: Arc<Connection>,
    pub(crate) waiters: Arc<Waiters>,
}

/// The row and the queue of a lock as they were loaded.
pub(crate) struct LoadedRow {
    /// `None` if the lock has no row.
    row: Option<OldRow>,
    server: u64,
    next_token: FencingToken,
    queue: Queue,
    read_at: Instant,
}

#[async_trait]
impl Rows for Tables {
    type Version = LoadedRow;

    const MAY_READ_STALE: bool = true;

    async fn try_at_once(&self, key: &LockKey, change: &Change) -> Result<Tried, StoreError> {
        let (shortcut, claim) = match change {
            Change::Renew(claim, ttl) if claim.mode.is_exclusive() => {
                (Shortcut::Renew(*ttl), claim)
            }
            Change::Leave(claim) if self.waiters.is_next_elsewhere(key, request_id(claim)) => {
                (Shortcut::Release, claim)
            }
            // With local waiters, a direct grant cannot succeed, and a release must find the next waiter.
            _ if self.waiters.has_key(key) => return Ok(Tried::Missed),
            Change::Enter(claim, ttl) => (Shortcut::Grant(*ttl), claim),
            Change::Leave(claim) => (Shortcut::Release, claim),
            _ => return Ok(Tried::Missed),
        };
        self.connection.try_shortcut(shortcut, claim).await
    }

    async fn extend(&self, claim: &Claim, ttl: Ttl) -> Result<Option<Outcome>, StoreError> {
        match self
            .connection
            .try_shortcut(Shortcut::Extend(ttl), claim)
            .await?
        {
            Tried::Done(outcome) => Ok(Some(outcome)),
            Tried::Missed | Tried::Unknown => Ok(None),
        }
    }

    async fn load(
        &self,
        key: &LockKey,
        _: Option<Focus>,
    ) -> Result<(LockState, LoadedRow), StoreError> {
        let read_at = Instant::now();
        let snapshot = self.connection.load(vec![key.clone()], Detail::Waiters);
        let snapshot = snapshot.await?;
        let loaded = snapshot.lock(key)?;
        let old = LoadedRow {
            row: loaded.row,
            server: snapshot.server,
            next_token: loaded.state.next_token,
            queue: Queue {
                live: loaded.queued,
                own: Vec::new(),
                next_seq: loaded.next_place,
                lease: WAITER_LEASE,
                // The heartbeats of a waiter pause while it is notified.
                refresh_at: 2 * HEARTBEAT,
            },
            read_at,
        };
        Ok((loaded.state, old))
    }

    async fn load_for(
        &self,
        key: &LockKey,
        changes: &[Change],
    ) -> Result<Sent<(LockState, LoadedRow)>, StoreError> {
        let mut own = Vec::new();
        for change in changes {
            match change {
                // The waiter's heartbeats must stop even if the server cannot be reached.
                Change::Leave(claim) => own.extend(self.waiters.remove(key, [request_id(claim)])),
                Change::Enter(claim, ..) if self.waiters.contains(key, request_id(claim)) => {
                    own.push(request_id(claim));
                }
                _ => {}
            }
        }
        let (state, mut old) = self.load(key, None).await?;
        old.queue.own = own;
        Ok(Sent::once((state, old)))
    }

    fn queue(old: &mut LoadedRow) -> Option<&mut Queue> {
        Some(&mut old.queue)
    }

    /// Sends the row and the queue in one round trip.
    async fn store_if_unchanged(
        &self,
        key: &LockKey,
        old: LoadedRow,
        update: Update<'_>,
    ) -> Result<Sent<Written>, StoreError> {
        let Update { before, state, .. } = update;
        // A lease that has ended must not be written back.
        let members = before.iter().flat_map(|group| &group.members);
        let ends = members.map(GroupMember::next_expiry);
        let deadline = millis(ends.fold(state.now + MAX_WRITE_DELAY, Ord::min));
        // A grant may have begun and ended within the batch.
        let last_token = if state.next_token == old.next_token {
            old.row.as_ref().map_or(0, |row| row.record.token)
        } else {
            state.next_token.as_u64() - 1
        };
        let sql = &self.connection.connector.statements;
        let record = LockRecord::of(state, last_token);
        let mut statements = vec![sql.store(key, old.row.as_ref(), &record, old.server, deadline)];
        statements.extend(sql.change_queues(&[&queue_change(key, &update)], true));
        let executed = self.connection.execute(Some(key), statements).await?;
        let is_written = match &executed.result {
            Execution::Done(outputs) => outputs.first().is_some_and(|row| row.count == 1),
            Execution::Conflict => false,
        };
        let written = self.finish_write(key, &old, &update, is_written);
        Ok(Sent {
            reply: written,
            is_repeated: executed.is_repeated,
        })
    }

    async fn store_queue(
        &self,
        key: &LockKey,
        old: LoadedRow,
        update: Update<'_>,
    ) -> Result<Written, StoreError> {
        let change = queue_change(key, &update);
        let is_written = if change.leaving.is_empty() && change.joining.is_empty() {
            true
        } else {
            let executed = self.connection.change_queue(change).await?;
            matches!(executed.result, Execution::Done(_))
        };
        Ok(self.finish_write(key, &old, &update, is_written))
    }

    fn timeout(&self) -> Duration {
        self.connection.connector.options.settings.operation_timeout
    }
}

impl Tables {
    /// Returns the outcome of a write, and updates the local waiters if it succeeded.
    fn finish_write(
        &self,
        key: &LockKey,
        old: &LoadedRow,
        update: &Update<'_>,
        is_written: bool,
    ) -> Written {
        if !is_written {
            return Written::Changed;
        }
        let Update { queue, state, .. } = update;
        self.waiters
            .update(key, &queue.waiting, &queue.leaving, state, old.read_at);
        Written::Done
    }
}

fn queue_change(key: &LockKey, update: &Update<'_>) -> QueueChange {
    QueueChange {
        key: key.clone(),
        leaving: update.queue.leaving.clone(),
        joining: update.queue.joining.clone(),
    }
}
