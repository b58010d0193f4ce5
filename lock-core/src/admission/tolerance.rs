//! The latency that a client accepts even from a store that has been faster.
//!
//! Slow and irregular commits can look like a queue that never drains, and a limit would then throttle the client for nothing.
//! A queue does little harm, though, unless it delays the handovers of popular locks. So only those justify a low tolerance.
//! Refusals alone do not show them, since an ordinary service's calls collide too. There must also be long queues of waiters.
//!
//! Those queues also show the size of the fleet. A small one keeps enough attempts in flight for a slow disk.

use std::time::Duration;

use super::controller::Sample;
use crate::{LockKey, Moment};

/// The tolerance in a rush on popular locks.
pub(super) const MIN_TOLERANCE: Duration = Duration::from_millis(15);

/// The longest commit of a slow disk.
pub(super) const NOISE: Duration = Duration::from_millis(100);

/// In a fleet, other clients keep the locks busy, so a client seldom gets this many slow grants in a row.
const STREAK: u32 = 20;

/// The attempts in flight that a small fleet keeps, over all its clients.
const FLEET_FLOOR: f64 = 32.0;

/// Beyond this latency, the floor itself may be filling the store's queue, and delaying renewals.
const MAX_FLOOR_LATENCY: Duration = Duration::from_millis(125);

/// The clients of a small fleet. A smaller share of the queues is too noisy an estimate.
const SMALL_FLEET: f64 = 16.0;

/// More waiters than a lock gets by chance, even when a client sends the calls that it has held back.
pub(super) const POPULAR_QUEUE: usize = 8;

/// How long a long queue is remembered.
const MEMORY: Duration = Duration::from_secs(3);

/// How many replies or queues count as recent.
const HORIZON: u32 = 32;

#[derive(Debug, Default)]
pub(super) struct Tolerance {
    /// The last lock that had a long queue, and until when that is remembered.
    long_queue: Option<(LockKey, Moment)>,
    /// The replies since that queue was seen.
    replies: u32,
    has_popular_locks: bool,
    /// A moving average of whether attempts are refused.
    refused_share: f64,
    /// The slow grants in a row while the client pauses between its attempts, up to [`STREAK`].
    streak: u32,
    /// Moving sums of the waiters that are in a long queue with one of this client's: its own, and all.
    beside: (f64, f64),
}

impl Tolerance {
    pub(super) fn get(&self) -> Duration {
        match (self.has_free_locks(), self.streak == STREAK) {
            (false, false) => MIN_TOLERANCE,
            (false, true) => Duration::from_millis(75),
            (true, false) => Duration::from_millis(200),
            (true, true) => Duration::from_millis(333),
        }
    }

    pub(super) fn has_free_locks(&self) -> bool {
        !self.has_popular_locks || self.refused_share < 0.05
    }

    /// Whether a few more replies may raise the tolerance.
    pub(super) fn may_rise(&self) -> bool {
        self.streak >= STREAK * 2 / 5
    }

    /// Returns the client's share of the [`FLEET_FLOOR`], if that serves its `waiters` within a second at this `latency`.
    pub(super) fn floor(&self, latency: Duration, waiters: usize) -> Option<f64> {
        // The addend keeps the first few queues from showing a small fleet by chance.
        let share = self.beside.0 / (self.beside.1 + f64::from(HORIZON));
        let is_small = self.has_popular_locks && share >= 1.0 / SMALL_FLEET;
        // More attempts help only the calls whose lock is free, so there have to be some.
        let helps = is_small && self.refused_share <= 0.85 && latency <= MAX_FLOOR_LATENCY;
        let needed = waiters as f64 * latency.as_secs_f64();
        Some(share * FLEET_FLOOR).filter(|floor| helps && needed <= *floor)
    }

    /// Records a queue of this `length` in the store, which includes this client's `own` waiters.
    pub(super) fn observe_queue(&mut self, key: &LockKey, length: usize, own: usize, now: Moment) {
        if length < POPULAR_QUEUE {
            return;
        }
        let add = |sum, waiters: usize| sum - sum / f64::from(HORIZON) + (waiters - 1) as f64;
        self.beside = (
            add(self.beside.0, own.clamp(1, length)),
            add(self.beside.1, length),
        );
        let last = self.long_queue.replace((key.clone(), now + MEMORY));
        let is_second = last.is_some_and(|(last, until)| last != *key && now < until);
        // If each client of a large fleet waited for a second queue, the store would delay renewals in the meantime.
        self.has_popular_locks |= is_second || length > POPULAR_QUEUE * own;
        self.replies = 0;
    }

    pub(super) fn answered(&mut self, sample: Sample, limit: Option<f64>, now: Moment) {
        self.replies = self.replies.saturating_add(1);
        // A client that pauses can go long without joining a queue.
        if limit.is_none() || self.replies >= HORIZON {
            self.long_queue.take_if(|(_, until)| now >= *until);
            self.has_popular_locks &= self.long_queue.is_some();
        }
        self.refused_share +=
            (f64::from(sample.is_refused) - self.refused_share) / f64::from(HORIZON);
        let is_slow_grant = !sample.is_refused && sample.latency > MIN_TOLERANCE * 3 / 5;
        self.streak = match limit {
            Some(_) if self.streak == STREAK => STREAK,
            Some(limit) if is_slow_grant && (limit < 1.0 || self.may_rise()) => self.streak + 1,
            _ => 0,
        };
    }

    /// Takes back a raised tolerance if a queue has outgrown it.
    pub(super) fn exceeded(&mut self) {
        self.streak %= STREAK;
    }
}
