//! Sets the [limiter](super::limiter)'s limit on the attempts in flight.
//!
//! The algorithm is delay-based AIMD with slow start, as in TCP congestion control. Its signal is the median latency of
//! a *round* of first attempts. A round is *late* if that exceeds a target, which follows the lowest latency seen.
//!
//! | Rule | What it does |
//! | --- | --- |
//! | No limit | There is none until the store is late, and none once no call has waited for it [recently](RECENT). |
//! | Slow start | A late store freezes the attempts in flight, at [`INITIAL_LIMIT`] or more. Each reply then adds one. |
//! | Saturation | AIMD begins if the latency is [critical](Controller::is_critical) and rising, on more than [`FEW_LOCKS`]. |
//! | Failures | While many calls give up, a much lower latency is critical. That also covers deadlines outside the client. |
//! | Decrease | A late round divides the limit by two to four. |
//! | Increase | Any other round raises it: slowly, or twofold if the store has no queue. |
//! | Usual latency | A round near the [floor](Aimd::floor) is not late unless it is critical, and has no queue unless many calls fail. |
//! | Probe | Slow start restarts after a [`PROBE_INTERVAL`], so a wrong limit cannot persist. |
//! | Trial | If the latency has barely changed by then, it is attributed to the link and is no longer critical. |
//! | Steady latency | The trial ends at once if [`STEADY_ROUNDS`] have the same latency although the limit keeps falling. |
//!
//! Each rule has a test in the simulator's `admission/limiter.rs`.

use std::{mem, time::Duration};

use crate::Moment;

/// The queueing delay that is always acceptable. It leaves room for large batches and for a slow disk.
const TOLERANCE: Duration = Duration::from_millis(50);

/// How long a round lasts, from its first sample.
const ROUND: Duration = Duration::from_millis(20);

/// How many samples of a round are kept: the latest ones.
const SAMPLES: usize = 64;

/// Attempts abandoned sooner than this are not sampled: they reflect the caller's deadline, not the store's latency.
const MIN_ABANDONED_LATENCY: Duration = Duration::from_millis(250);

/// How long AIMD lasts. [`SHORT_TRIAL`] applies instead if the link is evidently slow.
const PROBE_INTERVAL: Duration = Duration::from_secs(10);
const SHORT_TRIAL: Duration = Duration::from_secs(2);

/// Two rounds can have the same latency by chance, on either side of a queue's peak.
const STEADY_ROUNDS: u32 = 3;

/// The weight of one call in the share of failures.
const SMOOTHING: f64 = 1.0 / 32.0;

/// A client with at most this many attempts in flight is not the cause of saturation.
const LIGHT_LOAD: usize = 2;

/// If only this many locks are slow, the cause may be contention, which must not delay other locks.
const FEW_LOCKS: u32 = 4;

/// The lowest limit while a late store is not known to be saturated.
const INITIAL_LIMIT: usize = 24;

const MIN_LIMIT: f64 = 1.0 / 8.0;

/// How long a reply or a waiting call counts as recent.
pub(super) const RECENT: Duration = Duration::from_secs(1);

/// The latency of an attempt. Without a reply, it is a lower bound.
#[derive(Clone, Copy, Debug)]
pub(super) struct Sample {
    pub(super) latency: Duration,
    pub(super) is_answered: bool,
    pub(super) time_limit: Duration,
    pub(super) in_flight: usize,
}

/// The samples of one [`ROUND`].
#[derive(Debug, Default)]
struct Round {
    samples: Vec<Sample>,
    /// Includes the samples that were overwritten.
    count: usize,
    end: Moment,
}

impl Round {
    fn add(&mut self, sample: Sample, now: Moment) {
        if self.count == 0 {
            self.end = now + ROUND;
        }
        match self.samples.get_mut(self.count % SAMPLES) {
            Some(oldest) => *oldest = sample,
            None => self.samples.push(sample),
        }
        self.count += 1;
    }

    /// Ends the round if that is due, and returns its median.
    fn finish(&mut self, now: Moment) -> Option<Sample> {
        if now < self.end || mem::take(&mut self.count) == 0 {
            return None;
        }
        self.samples.sort_unstable_by_key(|it| it.latency);
        let median = self.samples[(self.samples.len() - 1) / 2];
        self.samples.clear();
        Some(median)
    }
}

#[derive(Clone, Copy, Debug, Default)]
enum Phase {
    #[default]
    Unlimited,
    SlowStart(f64),
    Aimd(Aimd),
}

#[derive(Clone, Copy, Debug)]
struct Aimd {
    limit: f64,
    /// When the store was last found saturated, and its latency then.
    since: Moment,
    peak: Duration,
    /// The plateau before the peak, or any lower latency since. Unlike the base, it follows a link that has slowed down.
    floor: Duration,
    /// Whether the last round was near both the peak and the plateau. A queue builds up gradually, so its plateau is low.
    is_link_slow: bool,
    /// The latency of the last round, and how many rounds in a row have had about the same.
    latency: Duration,
    steady_rounds: u32,
    /// The limit to restore if the trial fails; `None` once it is clear that the latency depends on the load.
    trial: Option<f64>,
}

impl Aimd {
    fn duration(self) -> Duration {
        match self.trial {
            Some(_) if self.steady_rounds >= STEADY_ROUNDS => Duration::ZERO,
            Some(_) if self.is_link_slow => SHORT_TRIAL,
            _ => PROBE_INTERVAL,
        }
    }
}

/// Derives the limit from the latency. Callers pass the time.
#[derive(Debug, Default)]
pub(super) struct Controller {
    phase: Phase,
    round: Round,
    /// When a round last set the limit. Earlier attempts do not show the effect.
    changed_at: Moment,
    /// When a call last waited for a slot.
    pub(super) needed_at: Moment,
    /// When a round was last timely, or the load was light.
    timely_at: Moment,
    /// The lowest latency of any round.
    base: Option<Duration>,
    /// The lowest latency since the last timely round.
    plateau: Option<Duration>,
    /// The peak latency of a trial that has failed since the last timely round.
    link_latency: Duration,
    /// A moving average of the fraction of calls that give up instead of getting a reply.
    failure_share: f64,
    /// A lower bound on the number of locks that the recent samples are from.
    pub(super) recent_locks: u32,
}

impl Controller {
    pub(super) fn limit(&self) -> Option<f64> {
        match self.phase {
            Phase::Unlimited => None,
            Phase::SlowStart(limit) | Phase::Aimd(Aimd { limit, .. }) => Some(limit),
        }
    }

    pub(super) fn remove_limit(&mut self) {
        self.phase = Phase::Unlimited;
    }

    pub(super) fn call_failed(&mut self) {
        self.failure_share += (1.0 - self.failure_share) * SMOOTHING;
    }

    /// Whether the last answered round was late, or only the limit keeps the rounds timely.
    pub(super) fn is_late(&self) -> bool {
        self.plateau.is_some() || self.is_aimd()
    }

    fn is_aimd(&self) -> bool {
        matches!(self.phase, Phase::Aimd(_))
    }

    fn target(&self) -> Duration {
        TOLERANCE.max(self.base.unwrap_or_default() * 3 / 2)
    }

    pub(super) fn record(&mut self, sent: Moment, sample: Sample, now: Moment) {
        if let Phase::SlowStart(limit) = &mut self.phase
            && sample.is_answered
            && self.needed_at >= sent
        {
            *limit += 1.0;
        }
        if sample.is_answered {
            self.failure_share *= 1.0 - SMOOTHING;
        }
        // If later attempts were answered in time, only this one's lock or shard is stuck.
        let is_lost = sample.latency > MIN_ABANDONED_LATENCY.max(self.target())
            && (self.is_aimd() || self.timely_at < sent + MIN_ABANDONED_LATENCY);
        if sent >= self.changed_at && (sample.is_answered || is_lost) {
            self.round.add(sample, now);
        }
    }

    /// `at_store` is the part of `in_flight` that waits for the store.
    pub(super) fn update(&mut self, in_flight: usize, at_store: usize, now: Moment) {
        if now >= self.needed_at + RECENT {
            self.phase = Phase::Unlimited;
        }
        if let Some(median) = self.round.finish(now) {
            self.observe(median, now);
            if let Some(mut aimd) = self.next_aimd(median, in_flight, now) {
                aimd.limit = aimd.limit.max(MIN_LIMIT);
                (self.phase, self.changed_at) = (Phase::Aimd(aimd), now);
            }
        }
        match self.phase {
            Phase::Unlimited if at_store <= LIGHT_LOAD => self.timely_at = now,
            Phase::Unlimited
                if at_store >= INITIAL_LIMIT
                    && now.since(self.timely_at) > self.target() + ROUND =>
            {
                // The spare slot lets other calls pass if only these attempts are stuck.
                (self.phase, self.needed_at) = (Phase::SlowStart(in_flight as f64 + 1.0), now);
            }
            Phase::Aimd(aimd) if now >= aimd.since + aimd.duration() => {
                if aimd.trial.is_some() {
                    self.link_latency = aimd.peak;
                }
                self.phase = Phase::SlowStart(aimd.trial.unwrap_or(aimd.limit.max(1.0)));
            }
            _ => {}
        }
    }

    fn observe(&mut self, median: Sample, now: Moment) {
        if !median.is_answered {
            return;
        }
        let lowest =
            |earlier: Option<Duration>| earlier.map_or(median.latency, |it| it.min(median.latency));
        self.base = Some(lowest(self.base));
        if median.latency > self.target() {
            self.plateau = Some(lowest(self.plateau));
        } else {
            (self.plateau, self.link_latency, self.timely_at) = (None, Duration::ZERO, now);
        }
    }

    pub(super) fn many_fail(&self) -> bool {
        self.failure_share > 1.0 / 3.0
    }

    /// Whether calls fail at this latency, or soon will: a waiter needs three round trips to get a lock.
    fn is_critical(&self, median: Sample) -> bool {
        !median.is_answered
            || median.latency > median.time_limit / 3
            || self.many_fail() && median.latency > 3 * self.target()
    }

    /// A reply on an idle link can take three round trips, if its request had to wait for the batches of a burst.
    fn is_saturated(&self, median: Sample) -> bool {
        let Some(plateau) = self.plateau else {
            return false;
        };
        let usual = plateau.max(self.link_latency);
        let mut highest = usual * 7 / 2;
        // A deadline hides how far the latency has risen. But a call for a hot lock may have had little time left.
        if !median.is_answered {
            highest = highest.min(3 * MIN_ABANDONED_LATENCY).max(usual);
        }
        self.recent_locks > FEW_LOCKS && self.is_critical(median) && median.latency > highest
    }

    fn next_aimd(&mut self, median: Sample, in_flight: usize, now: Moment) -> Option<Aimd> {
        // Callers that tolerate a high peak gain more from throughput than from a low latency.
        let target = self.target();
        let headroom = |peak: Duration| target.max(peak / 10).div_duration_f64(median.latency);
        let Phase::Aimd(mut aimd) = self.phase else {
            if in_flight <= LIGHT_LOAD || !self.is_saturated(median) {
                return None;
            }
            self.needed_at = now;
            return Some(Aimd {
                limit: median.in_flight as f64 * headroom(median.latency).min(0.5),
                since: now,
                peak: median.latency,
                floor: self.plateau?,
                is_link_slow: false,
                latency: median.latency,
                steady_rounds: 0,
                trial: Some(in_flight as f64),
            });
        };
        let headroom = headroom(aimd.peak);
        let is_like_peak = (aimd.peak / 4..aimd.peak * 3 / 2).contains(&median.latency);
        aimd.trial = aimd.trial.filter(|_| {
            if median.is_answered {
                is_like_peak
            } else {
                median.latency < aimd.peak
            }
        });
        let plateau = self.plateau.unwrap_or_default();
        aimd.is_link_slow =
            median.is_answered && (aimd.peak / 2..3 * plateau).contains(&median.latency);
        let change = median
            .latency
            .abs_diff(mem::replace(&mut aimd.latency, median.latency));
        let is_steady = median.is_answered && change < median.latency / 16;
        aimd.steady_rounds = if is_steady { aimd.steady_rounds + 1 } else { 1 };
        // A stall looks like saturation. Afterwards the link may be above the target at any limit, with up to three
        // round trips per reply.
        aimd.floor = aimd.floor.min(median.latency);
        let is_usual = median.latency < 3 * aimd.floor && !self.is_critical(median);
        if headroom < 1.0 && !is_usual || !median.is_answered {
            aimd.limit *= headroom.clamp(0.25, 0.5);
        } else if median.in_flight as f64 >= aimd.limit / 2.0 {
            let has_no_queue = self.base.is_some_and(|base| median.latency < base * 5 / 4)
                || is_usual && !self.many_fail();
            // The step is less than proportional, so that the clients converge on equal shares.
            aimd.limit += if has_no_queue {
                aimd.limit
            } else {
                aimd.limit.sqrt() / 4.0
            };
        }
        Some(aimd)
    }
}
