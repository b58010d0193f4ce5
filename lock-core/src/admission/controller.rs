//! Sets the [limiter](super::limiter)'s window: how many first attempts a client may have in flight.
//!
//! As in TCP, the window starts small and grows with the replies. Once they show a queue at the store, it becomes a *limit*
//! that follows AIMD. To one client of a fleet, a queue looks like a slow link, so the rules also consider whether the client
//! is being called more than usual, and how the latency responds to the limit.
//!
//! | Rule | What it does |
//! | --- | --- |
//! | Usual rate | The window has room for twice the usual rate of calls, however slow the replies are. |
//! | Slow start | Beyond that, it doubles with each round trip that shows no queue, or grows faster if those are long. |
//! | Surge | A limit begins if calls exceed the usual rate, and a [nearby](NEARBY) store shows a queue. |
//! | Gradient | It also begins if the latency keeps rising, and calls fail or soon will. |
//! | Abandonment | Abandoned attempts lower the limit while no reply is timely. That begins one only if it persists. |
//! | Decrease | A [round](ROUND) above the [target](Controller::target) divides the limit by two to four. |
//! | Increase | Any other round raises it: twofold if there is no queue, or else slowly. |
//! | Tolerance | The target is higher unless the client's locks are popular; see [`Tolerance`]. |
//! | Floor | Outside a rush, a small fleet keeps [enough attempts](Tolerance::floor) for a disk that misses the target. |
//! | Pacing | Below a limit of one, the client pauses between attempts, so that a large fleet can drain the queue. |
//! | Recovery | Pacing ends at once if a store that was slow or silent for seconds answers as if idle. |
//! | Slower link | A new limit ends if the latency stays level. Later, the target rises if no round is timely for [`LINGER`]. |
//! | Busy lock | Slow attempts on a contended lock do not count while other locks get timely replies. |
//! | End | The limit ends once it has been unneeded for as long as it was needed, within [`RECENT`] and [`LINGER`]. |
//!
//! Each rule has a test in the simulator's `admission/`.

use std::{mem, time::Duration};

use super::{
    baseline::Baseline,
    latency::{Gradient, SlowTrips, TRIAL},
    tolerance::{MIN_TOLERANCE, NOISE, Tolerance},
};
use crate::{Moment, host::random_fraction};

/// Small enough for 100 clients that begin at once.
const MIN_WINDOW: f64 = 4.0;
const MIN_LIMIT: f64 = 1.0 / 16.0;

/// The calls per second that count as usual even for an idle client, so that a burst to a distant store takes few round trips.
const IDLE_RATE: f64 = 250.0;

/// Further away, batching and jitter vary the latency by more than a short queue does.
const NEARBY: Duration = Duration::from_millis(12);

/// A queue beyond this is too long for any wait, since the caller may have a deadline that the client does not know.
const MAX_LATENCY: Duration = Duration::from_millis(500);

/// How long a round lasts, from its first reply. Its latency is the median on a nearby store, and otherwise the lowest.
const ROUND: Duration = Duration::from_millis(20);
const MAX_SAMPLES: usize = 256;

/// The rises that show a growing queue. Half as many do if calls exceed the usual rate.
const RISES: u32 = 4;

/// A client with at most this many attempts in flight is not the cause of saturation.
const LIGHT_LOAD: usize = 2;

/// Longer than a stall that a store gets over by itself.
pub(super) const SILENCE: Duration = Duration::from_secs(2);

/// Longer than one client of an overloaded fleet goes without a timely reply, or without needing its limit.
const LINGER: Duration = Duration::from_secs(5);

/// How long a reply or a waiting call counts as recent.
pub(super) const RECENT: Duration = Duration::from_secs(1);

/// A first attempt.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Sample {
    /// When its call began.
    pub(crate) started: Moment,
    pub(crate) time_limit: Duration,
    pub(crate) has_long_wait: bool,
    /// Whether the client already has a waiter in the store's queue for this lock.
    pub(crate) is_contended: bool,
    pub(crate) sent: Moment,
    /// The attempts in flight when it was sent.
    pub(crate) in_flight: usize,
    /// Without a reply, this is a lower bound.
    pub(crate) latency: Duration,
    pub(crate) is_refused: bool,
}

/// Derives the window from the replies. Callers pass the time.
#[derive(Debug, Default)]
pub(super) struct Controller {
    pub(super) limit: Option<f64>,
    limited_since: Moment,
    /// Attempts that were sent earlier do not show the effect of the limit.
    changed_at: Moment,
    /// When a call last waited for a slot or abandoned its attempt, or the limit was lowered.
    needed_at: Moment,
    waiters: usize,
    pub(super) baseline: Baseline,
    /// The store has answered an attempt that was sent at this time, or had none to answer.
    served_until: Moment,
    /// The attempts in flight with which the last reply without a queue was sent.
    proven: usize,
    gradient: Gradient,
    slow_trips: SlowTrips,
    pub(super) tolerance: Tolerance,
    round: Vec<Sample>,
    /// The latency of the last round, and its time.
    pub(super) last_round: (Duration, Moment),
    /// When a round was last timely, or the load was light. Without a limit, every round is timely.
    timely_at: Moment,
    /// Until when the last reply for an uncontended lock shows that the store is not slow.
    prompt_until: Moment,
    /// When the latest series of abandoned attempts began, and its last one.
    abandoned: (Moment, Moment),
}

impl Controller {
    pub(super) fn window(&self, now: Moment) -> f64 {
        let usual = self.baseline.in_flight(now.since(self.served_until));
        let idle = IDLE_RATE * self.baseline.latency().as_secs_f64();
        // The longer a round trip takes, the fewer of them a call can wait for.
        let distance = self.baseline.usual_latency.div_duration_f64(ROUND);
        let growth = distance.clamp(
            2.0,
            if self.tolerance.has_free_locks() {
                8.0
            } else {
                2.0
            },
        );
        match self.limit {
            Some(limit) => limit.round().max(1.0),
            None => MIN_WINDOW + (2.0 * usual).max(growth * idle.max(self.proven as f64)),
        }
    }

    /// The pause after an attempt with this `latency`. Without jitter, clients would keep queuing behind each other.
    pub(super) fn pause(&self, latency: Duration) -> Option<Duration> {
        let idle_share = 1.0 / self.limit.filter(|limit| *limit < 1.0)? - 1.0;
        let mean = latency.min(self.last_round.0).mul_f64(idle_share);
        Some(mean.min(MAX_LATENCY).mul_f64(0.5 + random_fraction()))
    }

    /// Records an attempt that is sent while no other is in flight.
    pub(super) fn resumed(&mut self, now: Moment) {
        self.proven *= usize::from(now < self.served_until + RECENT);
        self.baseline.count(0.0, now);
        self.served_until = now;
    }

    pub(super) fn answered(&mut self, sample: Sample, now: Moment) {
        self.tolerance.answered(sample, self.limit, now);
        (self.baseline).answered(sample.latency, self.last_round.0, now);
        if sample.sent >= self.served_until && !self.is_queued(sample) {
            self.proven = sample.in_flight;
        }
        self.served_until = self.served_until.max(sample.sent);
        let is_timely = sample.latency <= self.timely();
        if !sample.is_contended {
            self.prompt_until = now + RECENT * u32::from(is_timely);
        }
        if self.round.len() < MAX_SAMPLES && (is_timely || now >= self.prompt_until) {
            self.round.push(sample);
        }
    }

    pub(super) fn abandoned(&mut self, sample: Sample, now: Moment) {
        // An earlier end reflects the caller's deadline, not the store's latency.
        let slow = (3 * self.baseline.usual_latency).max(MAX_LATENCY / 2);
        if sample.latency < slow || self.limit.is_some() && sample.sent < self.changed_at {
            return;
        }
        (self.slow_trips, self.needed_at) = (SlowTrips::default(), now);
        let (first, last) = self.abandoned;
        self.abandoned = (if now > last + RECENT { now } else { first }, now);
        let persists = now > self.abandoned.0 + RECENT;
        self.baseline.link_latency *= u32::from(!persists);
        // Where requests also wait for the server's own locks, the latency can be too noisy to show a gradient.
        let keeps_failing = persists && self.last_round.0 > self.timely().max(MAX_LATENCY / 10);
        let silence = now.since(self.timely_at);
        let is_saturated = self.gradient.rises >= RISES || keeps_failing || silence > SILENCE;
        match self.limit {
            None if is_saturated && sample.in_flight > LIGHT_LOAD => self.decrease(sample, now),
            // If a later attempt was answered in time, only this one's lock or shard is stuck.
            Some(_) if silence > sample.latency / 2 => self.decrease(sample, now),
            _ => {}
        }
    }

    pub(super) fn update(&mut self, in_flight: usize, waiters: usize, now: Moment) {
        self.waiters = waiters;
        if (self.round.first()).is_some_and(|it| now >= it.sent + it.latency + ROUND) {
            let mut round = mem::take(&mut self.round);
            self.finish_round(&mut round, now);
            round.clear();
            self.round = round;
        }
        let needed_for = self.needed_at.since(self.limited_since);
        if waiters > 0 {
            self.needed_at = now;
        } else if now >= self.needed_at + needed_for.clamp(RECENT, LINGER) {
            self.limit = None;
        }
        if self.limit.is_none() && in_flight <= LIGHT_LOAD {
            self.timely_at = now;
        }
    }

    fn is_nearby(&self) -> bool {
        self.baseline.latency() < NEARBY
    }

    /// The latency of a timely reply. Even on an idle link, a request may have to wait for two other batches.
    fn timely(&self) -> Duration {
        MIN_TOLERANCE.max(3 * self.baseline.latency())
    }

    fn target(&self) -> Duration {
        self.timely().max(self.tolerance.get())
    }

    /// Whether a reply shows a queue. A long wait can afford one that has room for all calls, and so keeps its FIFO order.
    fn is_queued(&self, sample: Sample) -> bool {
        let noise = match self.baseline.latency() {
            base if self.is_nearby() => (10 * base).max(self.tolerance.get().max(NOISE)),
            base => (5 * base).max(MAX_LATENCY * 2 / 3),
        };
        let affordable = MAX_LATENCY.min(sample.time_limit.saturating_sub(RECENT) / 8);
        let has_room = self.waiters <= 2 * sample.in_flight.max(self.proven);
        sample.latency > noise && (sample.latency > affordable || !has_room)
    }

    fn finish_round(&mut self, round: &mut Vec<Sample>, now: Moment) {
        round.sort_unstable_by_key(|sample| sample.latency);
        (self.slow_trips).observe(round[0].latency, self.timely() / 2, now);
        if self.limit.is_some() {
            self.recognize_link(now);
        }
        round.retain(|sample| sample.sent >= self.changed_at);
        let Some(&median) = round.get(round.len().saturating_sub(1) / 2) else {
            return;
        };
        let latency = if self.is_nearby() { median } else { round[0] }.latency;
        let (previous, previous_at) = mem::replace(&mut self.last_round, (latency, now));
        self.baseline.lower(latency);
        let is_saturated = self.limit.is_none() && self.shows_saturation(round[0], median, now);
        match self.limit {
            Some(_) if latency > self.target() => {
                self.tolerance.exceeded();
                return self.decrease(median, now);
            }
            Some(..1.0) if latency < self.timely() / 2 && now > self.timely_at + SILENCE => {
                (self.limit, self.changed_at) = (Some(MIN_WINDOW), now);
            }
            // A queue has to drain completely, or clients that have only ever seen it would take it for their link.
            Some(limit)
                if median.in_flight as f64 >= limit / 3.0 && latency >= previous * 3 / 4 =>
            {
                // The slow step is less than proportional, so that the clients converge on equal shares.
                let slack = self.tolerance.get() - MIN_TOLERANCE;
                let is_idle = latency < (self.baseline.latency() * 5 / 4).max(slack / 2);
                let step = if is_idle { limit } else { limit.sqrt() / 4.0 };
                (self.limit, self.changed_at) = (Some(limit + step), now);
            }
            Some(_) => {}
            None if is_saturated => self.decrease(median, now),
            // A rush that builds up slowly must not become usual.
            None if !self.tolerance.has_free_locks() => {}
            None if now > self.needed_at + RECENT && self.gradient.rises < RISES => {
                self.baseline.follow(median.latency, now.since(previous_at));
            }
            None => {}
        }
        if self.limit.is_none() || latency <= self.timely() {
            self.timely_at = now;
        }
    }

    fn recognize_link(&mut self, now: Moment) {
        let has_drained = self.timely_at > self.limited_since;
        if let Some(level) = (self.slow_trips.plateau(has_drained)).filter(|_| self.is_nearby()) {
            self.baseline.link_latency = level;
            self.limit.take_if(|_| !has_drained);
        } else if let Some(lowest) = self.slow_trips.lowest()
            && now > self.timely_at + LINGER
            // In between, it may be the queue that the tolerance allows.
            && !(NOISE..self.target()).contains(&lowest)
        {
            self.baseline.link_latency = lowest;
        }
    }

    /// Records a round without a limit, and returns whether one has to begin.
    fn shows_saturation(&mut self, fastest: Sample, median: Sample, now: Moment) -> bool {
        self.gradient.observe(fastest.latency, now);
        let (rises, usual) = (self.gradient.rises, self.baseline.in_flight(median.latency));
        let is_surge = self.waiters > 0 || median.in_flight > LIGHT_LOAD + (2.0 * usual) as usize;
        // A waiter needs three round trips to get a lock, and the queue is longer by now.
        let is_critical = fastest.latency > MAX_LATENCY.min(median.time_limit / 5);
        is_surge && self.is_queued(median) && (self.is_nearby() || rises >= RISES / 2)
            || is_critical && rises >= RISES && median.in_flight > LIGHT_LOAD
    }

    /// Lowers or begins the limit, but not below the floor.
    fn decrease(&mut self, sample: Sample, now: Moment) {
        let share =
            0.75 * (MIN_TOLERANCE.max(self.baseline.latency())).div_duration_f64(sample.latency);
        let limit = match self.limit {
            Some(limit) => limit * share.clamp(0.25, 0.5),
            None => {
                (self.limited_since, self.gradient) = (now, Gradient::default());
                sample.in_flight as f64 * share.min(0.25)
            }
        };
        // A limit that was lower returns to the floor in steps, in case the store is saturated after all.
        let floor = self.tolerance.floor(sample.latency, self.waiters);
        let floor = floor.map_or(0.0, |floor| floor.min(2.0 * self.limit.unwrap_or(floor)));
        let limit = limit.max(floor);
        // Long pauses would delay the replies that reveal a slower link.
        let is_trial = now < self.limited_since + TRIAL || self.tolerance.may_rise();
        let limit = limit.max(if is_trial { 0.5 } else { MIN_LIMIT });
        (self.limit, self.changed_at, self.needed_at) = (Some(limit), now, now);
    }
}
