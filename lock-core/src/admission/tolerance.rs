//! The latency that a client accepts even from a store that has been faster.
//!
//! Slow and irregular commits can look like a queue that never drains, and a limit would then throttle the client for nothing.
//! A queue does little harm, though, unless it delays the handovers of popular locks. So only those justify a low tolerance.
//! Refusals alone do not show them, since an ordinary service's calls collide too. There must also be long queues of waiters.

use std::time::Duration;

use super::controller::Sample;
use crate::{LockKey, Moment};

/// The tolerance in a rush on popular locks.
pub(super) const MIN_TOLERANCE: Duration = Duration::from_millis(15);

/// The longest commit of a slow disk.
pub(super) const NOISE: Duration = Duration::from_millis(100);

/// In a fleet, other clients keep the locks busy, so a client seldom gets this many slow grants in a row.
const STREAK: u32 = 20;

/// More waiters than a lock gets by chance, even when a client sends the calls that it has held back.
const POPULAR_QUEUE: usize = 8;

/// How long a long queue is remembered.
const MEMORY: Duration = Duration::from_secs(3);

#[derive(Debug, Default)]
pub(super) struct Tolerance {
    /// The last lock that had a long queue, and until when that is remembered.
    long_queue: Option<(LockKey, Moment)>,
    /// Set while long queues show that locks are popular.
    popular_until: Option<Moment>,
    /// A moving average of whether attempts are refused.
    refused_share: f64,
    /// The slow grants in a row while the client pauses between its attempts, up to [`STREAK`].
    streak: u32,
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

    /// The latency from which a single reply is a sign of a queue, if it was sent beside `in_flight` attempts.
    pub(super) fn noise(&self, in_flight: usize) -> Duration {
        let is_rush = !self.has_free_locks() && in_flight >= 32;
        self.get()
            .max(if is_rush { 2 * MIN_TOLERANCE } else { NOISE })
    }

    pub(super) fn has_free_locks(&self) -> bool {
        self.popular_until.is_none() || self.refused_share < 0.05
    }

    /// Whether a few more replies may raise the tolerance.
    pub(super) fn may_rise(&self) -> bool {
        self.streak >= STREAK * 2 / 5
    }

    /// Records a queue of this `length` in the store, which includes this client's `own` waiters.
    pub(super) fn observe_queue(&mut self, key: &LockKey, length: usize, own: usize, now: Moment) {
        if length < POPULAR_QUEUE {
            return;
        }
        let last = self.long_queue.replace((key.clone(), now + MEMORY));
        // One client of a large fleet would take too long to meet a second queue.
        let is_large_fleet = length > POPULAR_QUEUE * own;
        if is_large_fleet || last.is_some_and(|(last, until)| last != *key && now < until) {
            self.popular_until = Some(now + MEMORY);
        }
    }

    pub(super) fn answered(&mut self, sample: Sample, limit: Option<f64>, now: Moment) {
        // Under a limit, a client can go long without joining such a queue.
        (self.popular_until).take_if(|until| now >= *until && limit.is_none());
        self.refused_share += (f64::from(sample.is_refused) - self.refused_share) / 32.0;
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
