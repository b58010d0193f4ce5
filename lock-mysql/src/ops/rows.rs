//! Reads and writes rows for the row engine, which decides.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use async_trait::async_trait;
use lock_core::{
    Claim, FencingToken, LockKey, Mode, StoreError, Ttl,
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

/// How long after its read a write may be applied. A much later one could recreate a swept row with an old token.
const MAX_WRITE_DELAY: Duration = Duration::from_secs(5);

/// The two tables, as one handle uses them.
#[derive(Debug)]
pub(crate) struct Tables {
    pub(crate) connection: Arc<Connection>,
    pub(crate) waiters: Arc<Waiters>,
}

/// The row and the queue of a lock as they were loaded.
pub(crate) struct Seen {
    /// `None` if the lock has no row.
    row: Option<OldRow>,
    next_token: FencingToken,
    queue: Queue,
    read_at: Instant,
}

#[async_trait]
impl Rows for Tables {
    type Version = Seen;

    const MAY_READ_STALE: bool = true;

    async fn try_at_once(&self, key: &LockKey, change: &Change) -> Result<Tried, StoreError> {
        let (shortcut, claim, mode) = match change {
            Change::Renew(claim, Mode::Exclusive, ttl) => {
                (Shortcut::Renew(*ttl), claim, Mode::Exclusive)
            }
            Change::Leave(claim) if self.waiters.is_next_elsewhere(key, request_id(claim)) => {
                (Shortcut::Release, claim, Mode::Exclusive)
            }
            // With local waiters a grant cannot succeed, and after a release the next of them has to be found.
            _ if self.waiters.has(key) => return Ok(Tried::Missed),
            Change::Enter(claim, mode, ttl) => (Shortcut::Grant(*ttl), claim, *mode),
            Change::Leave(claim) => (Shortcut::Release, claim, Mode::Exclusive),
            _ => return Ok(Tried::Missed),
        };
        self.connection.try_shortcut(shortcut, claim, mode).await
    }

    async fn extend(
        &self,
        claim: &Claim,
        mode: Mode,
        ttl: Ttl,
    ) -> Result<Option<Outcome>, StoreError> {
        match self
            .connection
            .try_shortcut(Shortcut::Extend(ttl), claim, mode)
            .await?
        {
            Tried::Done(outcome) => Ok(Some(outcome)),
            Tried::Missed | Tried::Unknown => Ok(None),
        }
    }

    async fn load(&self, key: &LockKey, _: Option<Focus>) -> Result<(LockState, Seen), StoreError> {
        let read_at = Instant::now();
        let loaded = self
            .connection
            .load(vec![key.clone()], Detail::Waiters)
            .await?
            .lock(key)?;
        let seen = Seen {
            row: loaded.row,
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
        Ok((loaded.state, seen))
    }

    async fn load_for(
        &self,
        key: &LockKey,
        changes: &[Change],
    ) -> Result<Sent<(LockState, Seen)>, StoreError> {
        let mut own = Vec::new();
        for change in changes {
            match change {
                // Its heartbeats must stop even if the server cannot be reached.
                Change::Leave(claim) => own.extend(self.waiters.remove(key, [request_id(claim)])),
                Change::Enter(claim, ..) if self.waiters.contains(key, request_id(claim)) => {
                    own.push(request_id(claim));
                }
                _ => {}
            }
        }
        let (state, mut seen) = self.load(key, None).await?;
        seen.queue.own = own;
        Ok(Sent::once((state, seen)))
    }

    fn queue(seen: &mut Seen) -> Option<&mut Queue> {
        Some(&mut seen.queue)
    }

    /// Sends the row and the queue in one round trip.
    async fn store_if_unchanged(
        &self,
        key: &LockKey,
        seen: Seen,
        update: Update<'_>,
    ) -> Result<Sent<Written>, StoreError> {
        let Update { before, state, .. } = update;
        // A lease that has ended must not be written back.
        let members = before.iter().flat_map(|group| &group.members);
        let ends = members.map(GroupMember::next_expiry);
        let deadline = millis(ends.fold(state.now + MAX_WRITE_DELAY, Ord::min));
        // A grant may have begun and ended within the batch.
        let last_token = if state.next_token == seen.next_token {
            seen.row.as_ref().map_or(0, |row| row.record.token)
        } else {
            state.next_token.as_u64() - 1
        };
        let sql = &self.connection.connector.statements;
        let record = LockRecord::of(state, last_token);
        let mut statements = vec![sql.store(key, seen.row.as_ref(), &record, deadline)];
        statements.extend(sql.change_queues(&[&queue_change(key, &update)], true));
        let executed = self.connection.execute(Some(key), statements).await?;
        let is_written = match &executed.result {
            Execution::Done(outputs) => outputs.first().is_some_and(|row| row.count == 1),
            Execution::Conflict => false,
        };
        let written = self.conclude(key, &seen, &update, is_written);
        Ok(Sent {
            reply: written,
            is_repeated: executed.is_repeated,
        })
    }

    async fn store_queue(
        &self,
        key: &LockKey,
        seen: Seen,
        update: Update<'_>,
    ) -> Result<Written, StoreError> {
        let change = queue_change(key, &update);
        let is_written = if change.leaving.is_empty() && change.joining.is_empty() {
            true
        } else {
            let executed = self.connection.change_queue(change).await?;
            matches!(executed.result, Execution::Done(_))
        };
        Ok(self.conclude(key, &seen, &update, is_written))
    }

    fn timeout(&self) -> Duration {
        self.connection.connector.options.operation_timeout
    }
}

impl Tables {
    /// Tells this handle's waiters about a write that has succeeded.
    fn conclude(
        &self,
        key: &LockKey,
        seen: &Seen,
        update: &Update<'_>,
        is_written: bool,
    ) -> Written {
        if !is_written {
            return Written::Changed;
        }
        let Update { queue, state, .. } = update;
        self.waiters
            .update(key, &queue.waiting, &queue.leaving, state, seen.read_at);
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
