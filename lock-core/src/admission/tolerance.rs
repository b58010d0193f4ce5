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

/// The tolerance without popular locks.
const MAX_TOLERANCE: Duration = Duration::from_millis(200);

/// The attempts in flight that a small fleet keeps, over all its clients.
const FLEET_FLOOR: f64 = 64.0;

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
    /// Moving sums over the long queues: the waiters beside one of this client's that are its own, and all of them.
    beside: (f64, f64),
}

impl Tolerance {
    pub(super) fn get(&self) -> Duration {
        if self.has_free_locks() {
            MAX_TOLERANCE
        } else {
            MIN_TOLERANCE
        }
    }

    pub(super) fn has_free_locks(&self) -> bool {
        !self.has_popular_locks || self.refused_share < 0.05
    }

    /// Returns the client's share of the [`FLEET_FLOOR`], if that serves its `waiters` within a second at this `latency`.
    pub(super) fn floor(&self, latency: Duration, waiters: usize) -> Option<f64> {
        // The addend keeps the first few queues from showing a small fleet by chance.
        let share = self.beside.0 / (self.beside.1 + f64::from(HORIZON));
        let is_small = self.has_popular_locks && share >= 1.0 / SMALL_FLEET;
        let floor = (is_small && latency <= MAX_TOLERANCE).then_some(share * FLEET_FLOOR);
        floor.filter(|floor| waiters as f64 * latency.as_secs_f64() <= *floor)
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
    }
}
