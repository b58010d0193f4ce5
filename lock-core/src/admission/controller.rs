//! Sets the [limiter](super::limiter)'s limit on the attempts in flight.
//!
//! There is no limit until the store is saturated. The sign of that is the *delay gradient*: behind a growing queue,
//! replies keep getting slower. On a slower link the latency rises only once, and after a stall it falls. The limit then
//! follows AIMD, as in TCP congestion control.
//!
//! Latency is measured in *rounds*: the fastest reply to a first attempt within a [`ROUND`]. A queue delays them all,
//! whereas batching or a busy lock delays only some.
//!
//! | Rule | What it does |
//! | --- | --- |
//! | Gradient | A limit begins if the latency has risen [`RISES`] times, and calls fail or soon will. |
//! | Abandonment | Abandoned attempts halve the limit while no reply is timely. That begins one only if it persists. |
//! | Decrease | A round above the [target](Base::target) divides the limit by two to four. |
//! | Increase | Any other round raises it, unless the latency is falling: twofold if there is no queue, or else slowly. |
//! | Slower link | The target follows the lowest latency seen, or one that has been steady above it for a [`SILENCE`]. |
//! | End | The limit ends once no call has waited for it [recently](RECENT). It [lingers](LINGER) while rounds show a queue. |
//!
//! Each rule has a test in the simulator's `admission/limiter.rs`.

use std::{mem, time::Duration};

use crate::Moment;

/// The latency that is always acceptable. It leaves room for large batches and for a slow disk.
const TOLERANCE: Duration = Duration::from_millis(50);

/// A queue beyond this is too long for any wait, since the caller may have a deadline that the client does not know.
const MAX_LATENCY: Duration = Duration::from_millis(500);

/// How long a round lasts, from its first reply.
const ROUND: Duration = Duration::from_millis(20);

/// A slower link causes up to two rises, one for each direction.
const RISES: u32 = 4;

/// Attempts abandoned sooner than this reflect the caller's deadline, not the store's latency.
const MIN_ABANDONED_LATENCY: Duration = Duration::from_millis(250);

/// Longer than a stall that a store gets over by itself, and than a queue lasts once all clients limit their attempts.
const SILENCE: Duration = Duration::from_secs(2);

/// In a large fleet, a client has few rounds, and several in a row can meet a queue by chance.
const STEADY_ROUNDS: u32 = 7;

/// A client with at most this many attempts in flight is not the cause of saturation.
const LIGHT_LOAD: usize = 2;

const MIN_LIMIT: f64 = 1.0 / 8.0;

/// The longest that a limit lasts without a waiting call, if there is a queue. Otherwise one client after another would lose
/// its limit during an overload, until those saturate the store. It has to end, because a slower link looks like a queue.
const LINGER: Duration = Duration::from_secs(5);

/// How long a reply or a waiting call counts as recent.
pub(super) const RECENT: Duration = Duration::from_secs(1);

/// A first attempt that has ended.
#[derive(Clone, Copy, Debug)]
pub(super) struct Sample {
    pub(super) sent: Moment,
    /// Without a reply, this is a lower bound.
    pub(super) latency: Duration,
    pub(super) time_limit: Duration,
    /// The attempts in flight when it was sent.
    pub(super) in_flight: usize,
}

/// The latest run of rising latencies.
#[derive(Clone, Copy, Debug, Default)]
struct Gradient {
    rises: u32,
    /// The latency of the last rise, and its time.
    latency: Duration,
    at: Moment,
}

impl Gradient {
    fn observe(&mut self, latency: Duration, now: Moment) {
        let is_over =
            latency < self.latency * 3 / 4 || now > self.at + 3 * self.latency.max(TOLERANCE);
        if is_over || latency > self.latency * 9 / 8 {
            let rises = if is_over || latency < TOLERANCE {
                0
            } else {
                self.rises + 1
            };
            *self = Self {
                rises,
                latency,
                at: now,
            };
        }
    }
}

/// The latency of the link without a queue.
#[derive(Clone, Copy, Debug, Default)]
struct Base {
    latency: Option<Duration>,
    /// The first of the latest rounds that were above the target and steady, with its time, and their number.
    candidate: Option<(Duration, Moment, u32)>,
}

impl Base {
    /// On an idle link, a reply can take three round trips if its request has to wait for other batches.
    fn target(self) -> Duration {
        TOLERANCE.max(3 * self.latency.unwrap_or_default())
    }

    /// Whether a latency is a quarter of the way to the target, or more. Clients that limit their attempts keep it there.
    fn is_queued(self, latency: Duration) -> bool {
        latency > (3 * self.latency.unwrap_or_default() + self.target()) / 4
    }

    /// The factor by which the latency may grow, or has to shrink.
    fn headroom(self, sample: Sample) -> f64 {
        self.target().div_duration_f64(sample.latency)
    }

    /// Under a limit, any latency that does not fall is steady: the limit would otherwise stay on a link with much jitter.
    fn observe(&mut self, latency: Duration, is_limited: bool, now: Moment) -> Duration {
        let mut base = self.latency.map_or(latency, |it| it.min(latency));
        let is_steady =
            |first: Duration| latency > first * 3 / 4 && (is_limited || latency < first * 3 / 2);
        self.candidate = match self.candidate {
            _ if latency <= self.target() => None,
            Some((first, since, rounds)) if is_steady(first) => {
                if rounds >= STEADY_ROUNDS && now > since + SILENCE {
                    base = first.min(latency);
                }
                Some((first, since, rounds + 1))
            }
            _ => Some((latency, now, 1)),
        };
        *self.latency.insert(base)
    }
}

/// Derives the limit from the latency. Callers pass the time.
#[derive(Debug, Default)]
pub(super) struct Controller {
    limit: Option<f64>,
    /// Attempts that were sent earlier do not show the effect of the limit.
    changed_at: Moment,
    /// The latency with which the limit began.
    onset_latency: Duration,
    base: Base,
    gradient: Gradient,
    /// The fastest reply of the current round, and when that ends.
    round: Option<(Sample, Moment)>,
    last_latency: Duration,
    /// When a round was last timely, or the load was light. Without a limit, every round is timely.
    timely_at: Moment,
    /// When the latest series of abandoned attempts began, and its last one.
    abandoned: (Moment, Moment),
    /// When a call last waited for a slot.
    needed_at: Moment,
    /// When a round under a limit last showed a queue.
    queued_at: Moment,
    /// The first timely round under the current limit.
    first_timely_at: Option<Moment>,
}

impl Controller {
    pub(super) fn limit(&self) -> Option<f64> {
        self.limit
    }

    pub(super) fn onset_latency(&self) -> Duration {
        self.onset_latency
    }

    pub(super) fn remove_limit(&mut self) {
        self.limit = None;
    }

    pub(super) fn end_pacing(&mut self, now: Moment) {
        if self.limit.is_some_and(|limit| limit < 1.0) {
            self.set(1.0, now);
        }
    }

    pub(super) fn answered(&mut self, sample: Sample, now: Moment) {
        if sample.sent >= self.changed_at {
            let (fastest, _) = self.round.get_or_insert((sample, now + ROUND));
            if sample.latency < fastest.latency {
                *fastest = sample;
            }
        }
    }

    pub(super) fn abandoned(&mut self, sample: Sample, now: Moment) {
        if sample.latency < MIN_ABANDONED_LATENCY.max(self.base.target())
            || sample.sent < self.changed_at
        {
            return;
        }
        self.base.candidate = None;
        let (first, last) = self.abandoned;
        self.abandoned = (if now > last + RECENT { now } else { first }, now);
        let silence = now.since(self.timely_at);
        // Where requests also wait for the server's own locks, the latency can be too noisy to show a gradient.
        let keeps_failing =
            now > self.abandoned.0 + RECENT && self.last_latency > self.base.target();
        match self.limit {
            None if self.gradient.rises >= RISES || keeps_failing => {
                self.begin(sample, self.base.headroom(sample), now)
            }
            None if silence > SILENCE => self.begin(sample, 0.5, now),
            // If a later attempt was answered in time, only this one's lock or shard is stuck.
            Some(limit) if silence > sample.latency / 2 => self.set(limit / 2.0, now),
            _ => {}
        }
    }

    pub(super) fn update(&mut self, in_flight: usize, has_waiters: bool, now: Moment) {
        if let Some((fastest, _)) = self.round.take_if(|(_, end)| now >= *end) {
            self.finish_round(fastest, now);
        }
        if has_waiters {
            self.needed_at = now;
        } else if now >= self.needed_at + self.linger(now) {
            self.limit = None;
        }
        if self.limit.is_none() && in_flight <= LIGHT_LOAD {
            self.timely_at = now;
        }
    }

    /// Jitter looks like a queue too. So a limit lingers only for as long as calls have waited for it while the store was
    /// answering: that is long in an overload, and short after a stall.
    fn linger(&self, now: Moment) -> Duration {
        match self.first_timely_at {
            Some(first) if now < self.queued_at + RECENT => {
                self.needed_at.since(first).clamp(RECENT, LINGER)
            }
            _ => RECENT,
        }
    }

    fn finish_round(&mut self, fastest: Sample, now: Moment) {
        let (latency, base) = (
            fastest.latency,
            self.base
                .observe(fastest.latency, self.limit.is_some(), now),
        );
        let headroom = self.base.headroom(fastest);
        let is_falling = latency < mem::replace(&mut self.last_latency, latency) * 3 / 4;
        let Some(limit) = self.limit else {
            self.timely_at = now;
            self.gradient.observe(latency, now);
            // A waiter needs three round trips to get a lock, and the queue is longer by now.
            let is_critical = latency > MAX_LATENCY.min(fastest.time_limit / 5);
            if self.gradient.rises >= RISES && is_critical && headroom < 1.0 {
                self.begin(fastest, headroom, now);
            }
            return;
        };
        if self.base.is_queued(latency) {
            // An idle client finishes its last round only with its next call.
            self.queued_at = fastest.sent + latency;
        }
        if headroom < 1.0 {
            return self.set(limit * headroom.clamp(0.25, 0.5), now);
        }
        self.timely_at = now;
        self.first_timely_at.get_or_insert(now);
        // A queue has to drain completely, or clients that have only ever seen it would take it for their link.
        if fastest.in_flight as f64 >= limit / 2.0 && !is_falling {
            // The slow step is less than proportional, so that the clients converge on equal shares.
            let step = if latency < base * 5 / 4 {
                limit
            } else {
                limit.sqrt() / 4.0
            };
            self.set(limit + step, now);
        }
    }

    fn begin(&mut self, sample: Sample, share: f64, now: Moment) {
        if sample.in_flight > LIGHT_LOAD {
            self.set(sample.in_flight as f64 * share.min(0.5), now);
            (self.needed_at, self.gradient) = (now, Gradient::default());
            (self.first_timely_at, self.onset_latency) = (None, sample.latency);
        }
    }

    fn set(&mut self, limit: f64, now: Moment) {
        (self.limit, self.changed_at, self.round) = (Some(limit.max(MIN_LIMIT)), now, None);
    }
}
