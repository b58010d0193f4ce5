//! The latency that a client accepts even from a store that has been faster.
//!
//! Slow and irregular commits can look like a queue that never drains, and a limit would then throttle the client for nothing.
//! A queue does little harm, though, unless it delays the handovers of popular locks. So only refusals justify a low tolerance.

use std::time::Duration;

use super::controller::Sample;

/// The tolerance in a rush on popular locks.
pub(super) const MIN_TOLERANCE: Duration = Duration::from_millis(15);

/// The longest commit of a slow disk.
pub(super) const NOISE: Duration = Duration::from_millis(100);

/// In a fleet, other clients keep the locks busy, so a client seldom gets this many slow grants in a row.
const STREAK: u32 = 20;

#[derive(Debug, Default)]
pub(super) struct Tolerance {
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
        self.refused_share < 0.05
    }

    /// Whether a few more replies may raise the tolerance.
    pub(super) fn may_rise(&self) -> bool {
        self.streak >= STREAK * 2 / 5
    }

    pub(super) fn answered(&mut self, sample: Sample, limit: Option<f64>) {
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
