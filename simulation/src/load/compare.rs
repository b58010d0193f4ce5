//! Detects workloads that admission control, the default, serves worse than strict FIFO.

use std::time::Duration;

use super::{Load, Tally};
use crate::SECOND;

/// With fewer grants than this, a difference of 10% is noise.
const MIN_GRANTS: u32 = 100;

/// The queue lengths in "Joining the queue" of docs/overload.md.
const SHORT_QUEUE: u32 = 64;
const LONG_QUEUE: u32 = 1024;

/// A store whose requests queue for longer than this is saturated.
const SATURATION_DELAY: Duration = Duration::from_millis(250);

/// A workload that the default serves worse than strict FIFO.
#[derive(Debug)]
#[allow(missing_docs)]
pub struct Regression {
    pub kind: RegressionKind,
    pub default: Tally,
    pub strict: Tally,
}

/// How the default is worse.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum RegressionKind {
    /// Calls time out, although none does with strict FIFO.
    Timeouts,
    /// Nothing is overloaded, but a call overtakes one that should have been in the store's queue.
    Order,
    /// Calls return after their deadline, although none does with strict FIFO.
    Late,
    /// The total number of grants is below 90% of that with strict FIFO.
    Throughput,
    /// One client gets less than 90% of the grants that it gets with strict FIFO.
    Share,
    /// Like `Share`, but even strict FIFO has at least one timeout per ten grants.
    ShareInOverload,
}

impl Load {
    /// Returns how the default does worse than strict FIFO, if it does.
    pub fn compare(&self, seed: u64) -> Option<Regression> {
        let (default, strict) = (self.run(seed, false), self.run(seed, true));
        let is_less = |default: u32, strict: u32| strict >= MIN_GRANTS && default * 10 < strict * 9;
        let mut clients = default.grants.iter().zip(&strict.grants);
        let kind = if strict.timeouts + strict.errors == 0 && default.timeouts + default.errors > 0
        {
            RegressionKind::Timeouts
        } else if default.overtaken_by > self.allowed_overtaking(&strict) {
            RegressionKind::Order
        } else if strict.late == 0 && default.late > 0 {
            RegressionKind::Late
        } else if is_less(default.total(), strict.total()) {
            RegressionKind::Throughput
        } else if clients.any(|(default, strict)| is_less(*default, *strict)) {
            if strict.timeouts * 10 < strict.total() {
                RegressionKind::Share
            } else {
                RegressionKind::ShareInOverload
            }
        } else {
            return None;
        };
        Some(Regression {
            kind,
            default,
            strict,
        })
    }

    /// Without overload, a call can be overtaken only until it has joined the store's queue.
    fn allowed_overtaking(&self, strict: &Tally) -> Duration {
        if strict.has_failures
            || strict.max_store_delay > SATURATION_DELAY
            || strict.max_waiting >= LONG_QUEUE
        {
            return Duration::MAX;
        }
        // At least four calls of a client join the queue per round trip.
        let round_trips = strict.max_waiting.div_ceil(4);
        let latency = self.latency_jump.map_or(self.latency, |jump| jump.to);
        let joining = (2 * latency + 4 * self.cost) * round_trips + strict.max_store_delay;
        // No call joins during a stall.
        let joining = joining + (self.stall.end - self.stall.start);
        strict.overtaken_by + joining + SECOND * u32::from(strict.max_waiting >= SHORT_QUEUE)
    }
}
