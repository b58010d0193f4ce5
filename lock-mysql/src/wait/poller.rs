//! The task that reads the awaited locks and sends the heartbeats. MySQL has no notifications.
//!
//! One query reads all awaited locks. The pause between two is an eighth of the time since the lock last changed hands,
//! multiplied by the waiter's queue position, and normally at most the poll interval.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use lock_core::{LockKey, StoreError, backend::timeout};

use super::{AwaitedLock, HEARTBEAT, SETTLED_AFTER, Waiters};
use crate::statements::Detail;

/// The maximum number of locks per statement.
const MAX_LOCKS: usize = 500;

/// Runs until the handle has no waiters.
pub(super) async fn run(waiters: Arc<Waiters>) {
    let mut next_heartbeat = Instant::now() + HEARTBEAT;
    let mut rest_until = Instant::now();
    while let Some(due) = waiters.next_due() {
        let now = Instant::now();
        let (due, interval) = (due.max(rest_until), waiters.poll_interval());
        if now >= next_heartbeat {
            next_heartbeat = now + HEARTBEAT;
            if let Err(error) = waiters.send_heartbeats().await {
                tracing::debug!(%error, "cannot send waiter heartbeats");
            }
            // A slow heartbeat must leave room for a read.
            next_heartbeat = next_heartbeat.max(Instant::now() + HEARTBEAT / 4);
        } else if now >= due {
            let rest = match waiters.poll().await {
                // Reads take at most half of the connection's time, however many locks there are.
                Ok(()) => now.elapsed().min(HEARTBEAT / 2),
                Err(error) => {
                    tracing::debug!(%error, "cannot read the awaited locks");
                    interval.max(Duration::from_millis(100))
                }
            };
            rest_until = Instant::now() + rest;
        } else {
            let _ = timeout(
                due.min(next_heartbeat) - now,
                waiters.rescheduled.notified(),
            )
            .await;
        }
    }
}

impl Waiters {
    /// Returns the time of the next poll. If no lock is awaited, marks the poller as stopped.
    fn next_due(&self) -> Option<Instant> {
        let mut state = self.state.lock();
        let due = state.locks.values().map(|lock| lock.due).min();
        if due.is_none() {
            state.poller = None;
        }
        due
    }

    async fn poll(&self) -> Result<(), StoreError> {
        let (mut due, settled) = self.take_due();
        // Parsing a lock that has not changed would cost far more than this check.
        for keys in settled.chunks(MAX_LOCKS) {
            let statement = self
                .connection
                .connector
                .statements
                .unsettled(keys, SETTLED_AFTER);
            let rows = self.connection.query(statement).await?.rows;
            due.extend(
                rows.iter()
                    .filter_map(|row| row.text(0).parse::<LockKey>().ok()),
            );
        }
        for keys in due.chunks(MAX_LOCKS) {
            let read_at = Instant::now();
            let sample = |key: &LockKey| {
                let sample = self.state.lock().locks.get(key).map(AwaitedLock::sample);
                (key.clone(), sample.unwrap_or_default())
            };
            let samples = Vec::from_iter(keys.iter().map(sample));
            let snapshot = self
                .connection
                .load(keys.to_vec(), Detail::Sample(samples.clone()))
                .await?;
            for (key, sample) in &samples {
                // The waiters of a row that cannot be parsed get that error from their next attempt.
                if let Ok(loaded) = snapshot.lock(key)
                    && let Some(awaited) = self.state.lock().locks.get_mut(key)
                {
                    awaited.apply_poll(sample, loaded.state, read_at, self.poll_interval());
                }
            }
        }
        Ok(())
    }

    /// Returns the locks to poll as `(changing, settled)`. Includes those that are due soon, so that they share a read.
    fn take_due(&self) -> (Vec<LockKey>, Vec<LockKey>) {
        let (now, interval) = (Instant::now(), self.poll_interval());
        let (mut changing, mut settled) = (Vec::new(), Vec::new());
        for (key, lock) in &mut self.state.lock().locks {
            if lock.due <= now + interval / 4 {
                lock.due = now + lock.max_pause;
                let list = if lock.is_settled {
                    &mut settled
                } else {
                    &mut changing
                };
                list.push(key.clone());
            }
        }
        (changing, settled)
    }

    async fn send_heartbeats(&self) -> Result<(), StoreError> {
        let mut waiting = Vec::new();
        self.state.lock().locks.retain(|key, lock| {
            let ids = lock.expire();
            if !ids.is_empty() {
                waiting.push((key.clone(), ids));
            }
            !lock.waiters.is_empty()
        });
        for waiting in waiting.chunks(MAX_LOCKS) {
            let statement = self.connection.connector.statements.heartbeat(waiting);
            self.connection.query(statement).await?;
        }
        Ok(())
    }
}
