//! What is usual for a client: its rate of calls, and the latency without a queue.

use std::time::Duration;

use crate::Moment;

/// The usual rate is a moving average over this many seconds.
const RATE_HORIZON: f64 = 0.25;

/// A latency that creeps beyond this is more likely a queue than the link.
const MAX_CREEP: Duration = Duration::from_millis(125);

const MILLISECOND: Duration = Duration::from_millis(1);

#[derive(Debug, Default)]
pub(super) struct Baseline {
    /// The replies per second while the latency does not rise, and when that was updated.
    rate: (f64, Moment),
    /// The median latency while no call waits.
    pub(super) usual_latency: Duration,
    /// The latency of a link that has slowed down under a limit. Any faster round lowers it.
    pub(super) link_latency: Duration,
}

impl Baseline {
    /// The latency without a queue.
    pub(super) fn latency(&self) -> Duration {
        self.usual_latency.max(self.link_latency)
    }

    /// The attempts in flight at the usual rate, if replies take `delay`.
    pub(super) fn in_flight(&self, delay: Duration) -> f64 {
        self.rate.0 * delay.as_secs_f64()
    }

    /// Records that `replies` have arrived since the last call.
    pub(super) fn count(&mut self, replies: f64, now: Moment) {
        let decay = (-now.since(self.rate.1).as_secs_f64() / RATE_HORIZON).exp();
        self.rate = (self.rate.0 * decay + replies / RATE_HORIZON, now);
    }

    /// Records a reply, and the latency of the round before it. While that rises, the rate may be too high, and is ignored.
    pub(super) fn answered(&mut self, latency: Duration, previous: Duration, now: Moment) {
        if latency > previous * 9 / 8 + MILLISECOND {
            self.rate.1 = now;
        } else {
            self.count(1.0, now);
        }
    }

    /// Lowers the latencies that a round refutes. Jitter alone does not refute the usual one.
    pub(super) fn lower(&mut self, latency: Duration) {
        self.link_latency = self.link_latency.min(latency);
        self.usual_latency = self.usual_latency.min(10 * latency);
    }

    /// Moves toward a calm round's `latency`, so slowly that the start of a rush does not become usual.
    pub(super) fn follow(&mut self, latency: Duration, elapsed: Duration) {
        let (usual, step) = (self.usual_latency, elapsed.as_secs_f64().min(0.5));
        let highest = (usual + (usual + MILLISECOND).mul_f64(2.0 * step)).min(usual.max(MAX_CREEP));
        self.usual_latency = latency.clamp(usual.mul_f64(1.0 - step), highest.max(usual));
    }
}
