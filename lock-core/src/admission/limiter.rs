//! Limits a client's attempts in flight over all locks, so that a saturated store keeps answering in time.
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
//! | Pacing | Below a limit of one, the client pauses between attempts. Large fleets need that. |
//! | Probe | Slow start restarts after a [`PROBE_INTERVAL`], so a wrong limit cannot persist. |
//! | Trial | If the latency has barely changed by then, it is attributed to the link and is no longer critical. |
//! | Steady latency | The trial ends at once if [`STEADY_ROUNDS`] have the same latency although the limit keeps falling. |
//! | Outage | If the store only returns errors, there is no limit, so that every call gets one promptly. |
//! | Bypass | Only a call's first attempt waits, and only if it is not reentrant and its set holds no lock. |
//! | Newest first | Waiters are FIFO, but LIFO in [`Overload`]. One that far outlasts the others still goes first. |
//! | Poll delay | The time between an attempt's wakeup and its poll does not count as latency, unless many calls fail. |
//! | Expiry | An attempt counts for two [`PERIOD`]s at most, so unpolled futures cannot exhaust the limit. |
//!
//! Each rule has a test in the simulator's `admission/limiter.rs`.

use std::{
    collections::BTreeMap,
    future::poll_fn,
    mem,
    pin::Pin,
    sync::{Arc, OnceLock},
    task::{Context, Wake, Waker},
    time::Duration,
};

use futures_util::task::AtomicWaker;
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};

use super::{TICK, backlog::CallId, overload::Overload};
use crate::{Clock, LockKey, Moment, StoreError, metrics::Metrics};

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

/// Below one, the limit is about the number of attempts in this time.
const PACING_INTERVAL: Duration = Duration::from_millis(100);

const MIN_LIMIT: f64 = 1.0 / 8.0;

/// How long a saturated store may be silent before it counts as unreachable.
const SATURATED_SILENCE: Duration = Duration::from_secs(3);

/// An attempt counts during the period in which it is sent, and the next one.
const PERIOD: Duration = Duration::from_millis(500);

/// How long a reply or a waiting call counts as recent.
const RECENT: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub(crate) struct Limiter {
    clock: Arc<dyn Clock>,
    state: Mutex<State>,
    /// Notified when the first call starts to wait.
    has_waiters: Notify,
}

impl Limiter {
    pub(super) fn new(clock: Arc<dyn Clock>) -> Self {
        Self {
            clock,
            state: Mutex::default(),
            has_waiters: Notify::new(),
        }
    }

    /// Counts an attempt that never waits.
    pub(crate) fn bypass(self: &Arc<Self>, now: Moment) -> Slot {
        let mut state = self.state.lock();
        state.advance(now);
        Slot::new(self, state.occupy(now))
    }

    /// Returns a slot for a call's first attempt, unless the call has to wait.
    pub(crate) fn try_enter(self: &Arc<Self>, now: Moment) -> Option<Slot> {
        let mut state = self.state.lock();
        state.advance(now);
        state
            .has_room(now)
            .then(|| Slot::new(self, state.occupy(now)))
    }

    /// Waits for a slot. Dropping the future counts as giving up.
    pub(crate) async fn enter(self: &Arc<Self>, started: Moment, metrics: &Metrics) -> Slot {
        loop {
            let mut waiter = Waiter::new(self, started, metrics);
            if let Ok(sent) = (&mut waiter.slot).await {
                self.state.lock().claim(sent);
                let at = self.clock.now();
                let mut slot = Slot::new(self, SlotInfo { at, ..sent });
                slot.waited_since = Some(started);
                return slot;
            }
        }
    }

    /// Records that a call has timed out or was dropped, wherever it waited.
    pub(super) fn call_failed(&self) {
        let share = &mut self.state.lock().control.failure_share;
        *share += (1.0 - *share) * SMOOTHING;
    }

    /// Explains why a call got no reply: `Ok` if the store is saturated but answers other calls, or else the last
    /// failure.
    pub(crate) fn diagnosis(&self) -> Option<Result<(), StoreError>> {
        let now = self.clock.now();
        let state = self.state.lock();
        state.control.limit()?;
        match &state.last_error {
            Some(error) => Some(Err(error.clone())),
            None => (now < state.saturated_until).then_some(Ok(())),
        }
    }

    /// Admits waiters on a timer. This never returns, and is cancel safe.
    pub(super) async fn run(&self) {
        loop {
            let now = self.clock.now();
            let is_idle = {
                let mut state = self.state.lock();
                state.advance(now);
                state.waiters.is_empty()
            };
            if is_idle {
                self.has_waiters.notified().await;
            } else {
                self.clock.sleep_until(now + TICK).await;
            }
        }
    }
}

/// An attempt in flight. Dropping it before [`send`](Self::send) returns means that its call has given up.
#[derive(Debug)]
pub(crate) struct Slot {
    attempt: Arc<AttemptWaker>,
    /// See [`AttemptWaker`].
    poll_delay: Duration,
    /// The call's time limit for a first attempt. Set only if the attempt is sampled.
    time_limit: Option<Duration>,
    /// The lock's bit in [`Slots::keys`].
    key_bit: u64,
    /// When the call began, if it has waited for this slot.
    waited_since: Option<Moment>,
    outcome: Option<Result<(), StoreError>>,
}

impl Slot {
    fn new(limiter: &Arc<Limiter>, sent: SlotInfo) -> Self {
        Self {
            attempt: Arc::new(AttemptWaker {
                limiter: limiter.clone(),
                sent,
                task: AtomicWaker::new(),
                state: Mutex::new(WakeState::Waiting),
            }),
            poll_delay: Duration::ZERO,
            time_limit: None,
            key_bit: 0,
            waited_since: None,
            outcome: None,
        }
    }

    /// Samples this attempt's latency. Use it only for first attempts: the etcd store answers later ones from its
    /// watch.
    pub(crate) fn measure(&mut self, key: &LockKey, time_limit: Duration) {
        let hash = key
            .as_str()
            .bytes()
            .fold(0, |hash, byte| (hash * 37 + u64::from(byte)) % 64);
        self.key_bit = 1 << hash;
        self.time_limit = Some(time_limit);
    }

    /// Awaits the attempt's `request`, and records its outcome.
    pub(crate) async fn send<T>(
        mut self,
        mut request: Pin<&mut impl Future<Output = Result<T, StoreError>>>,
    ) -> Result<T, StoreError> {
        let waker = Waker::from(self.attempt.clone());
        let reply = poll_fn(|context| {
            self.attempt.task.register(context.waker());
            self.poll_delay += self.attempt.take_wakeup(WakeState::Waiting);
            request.as_mut().poll(&mut Context::from_waker(&waker))
        })
        .await;
        self.outcome = match &reply {
            Err(error) if error.is_timeout() => None,
            Err(error) if !error.requires_new_hold() => Some(Err(error.clone())),
            _ => Some(Ok(())),
        };
        reply
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        self.poll_delay += self.attempt.take_wakeup(WakeState::Ended);
        let AttemptWaker { limiter, sent, .. } = &*self.attempt;
        let now = limiter.clock.now();
        let mut state = limiter.state.lock();
        let outcome = self.outcome.take();
        state.slots[0].keys |= self.key_bit;
        // A saturated runtime delays polls too, and then fewer attempts do shorten the delay.
        if state.control.many_fail() {
            self.poll_delay = Duration::ZERO;
        }
        if let Some(time_limit) = self.time_limit
            && !matches!(outcome, Some(Err(_)))
        {
            let sample = Sample {
                latency: now.since(sent.at).saturating_sub(self.poll_delay),
                is_answered: outcome.is_some(),
                time_limit,
                in_flight: sent.in_flight,
            };
            state.control.record(sent.at, sample, now);
        }
        if let Some(outcome) = outcome {
            state.finished(outcome, now);
        } else if let Some(started) = self.waited_since {
            // FIFO order has admitted the call too late.
            state.gave_up(started, now);
        }
        state.vacate(*sent, now);
        state.advance(now);
    }
}

/// Forwards the wakeups of an attempt to its task, and measures how long the task takes to poll the attempt. With
/// `buffer_unordered` and a slow consumer, for example, that can be seconds on an idle store.
#[derive(Debug)]
struct AttemptWaker {
    limiter: Arc<Limiter>,
    sent: SlotInfo,
    task: AtomicWaker,
    state: Mutex<WakeState>,
}

#[derive(Debug)]
enum WakeState {
    Waiting,
    /// Contains [`State::next_update`] at the wakeup.
    Woken(Arc<OnceLock<Moment>>),
    Ended,
}

impl AttemptWaker {
    /// Changes the state to `next`, and returns a lower bound on how long the attempt has been woken.
    fn take_wakeup(&self, next: WakeState) -> Duration {
        let WakeState::Woken(update) = mem::replace(&mut *self.state.lock(), next) else {
            return Duration::ZERO;
        };
        if let Some(slots) = self.limiter.state.lock().slots_of(self.sent) {
            slots.woken -= 1;
        }
        let since = |at: &Moment| self.limiter.clock.now().since(*at);
        update.get().map_or(Duration::ZERO, since)
    }
}

impl Wake for AttemptWaker {
    fn wake(self: Arc<Self>) {
        if let wake_state @ WakeState::Waiting = &mut *self.state.lock() {
            let mut state = self.limiter.state.lock();
            *wake_state = WakeState::Woken(state.next_update.clone());
            if let Some(slots) = state.slots_of(self.sent) {
                slots.woken += 1;
            }
        }
        self.task.wake();
    }
}

/// A call that waits for a slot.
struct Waiter<'a> {
    limiter: &'a Limiter,
    metrics: &'a Metrics,
    id: CallId,
    /// Closed if the call must register again.
    slot: oneshot::Receiver<SlotInfo>,
}

impl<'a> Waiter<'a> {
    fn new(limiter: &'a Limiter, started: Moment, metrics: &'a Metrics) -> Self {
        metrics.add_local_waiters(1.0);
        let (now, (sender, slot)) = (limiter.clock.now(), oneshot::channel());
        let mut state = limiter.state.lock();
        if state.waiters.is_empty() {
            limiter.has_waiters.notify_one();
        }
        state.last_waiter += 1;
        let id = (started, state.last_waiter);
        state.waiters.insert(id, sender);
        state.advance(now);
        Self {
            limiter,
            metrics,
            id,
            slot,
        }
    }
}

impl Drop for Waiter<'_> {
    fn drop(&mut self) {
        self.metrics.add_local_waiters(-1.0);
        let now = self.limiter.clock.now();
        let mut state = self.limiter.state.lock();
        if state.waiters.remove(&self.id).is_some() {
            state.gave_up(self.id.0, now);
        } else if let Ok(sent) = self.slot.try_recv() {
            state.claim(sent);
            state.vacate(sent, now);
            state.advance(now);
        }
    }
}

/// When an attempt got its slot, and how many were in flight then.
#[derive(Clone, Copy, Debug)]
struct SlotInfo {
    at: Moment,
    period: u64,
    in_flight: usize,
}

/// The attempts in flight and the calls that wait. Callers pass the time.
#[derive(Debug, Default)]
struct State {
    control: Controller,
    /// The number of the current [`PERIOD`].
    period: u64,
    /// The slots of the current period and of the previous one.
    slots: [Slots; 2],
    /// Receives the time of the next [`advance`](Self::advance), which dates the wakeups before it. A waker must not read
    /// the clock itself, because a custom clock may wake its timers while it holds a lock.
    next_update: Arc<OnceLock<Moment>>,
    /// When the last attempt ended.
    vacated_at: Moment,
    waiters: BTreeMap<CallId, oneshot::Sender<SlotInfo>>,
    last_waiter: u64,
    overload: Overload,
    /// How long the last call that gave up here had waited.
    failed_wait: Duration,
    /// See [`SATURATED_SILENCE`].
    saturated_until: Moment,
    last_reply: Moment,
    /// The last failure since `last_reply`.
    last_error: Option<StoreError>,
}

#[derive(Clone, Copy, Debug, Default)]
struct Slots {
    occupied: usize,
    /// How many occupied slots belong to waiters that have not been polled since their admission.
    unclaimed: usize,
    /// How many occupied slots belong to attempts that wait for their poll, not for the store.
    woken: usize,
    /// A hashed set of the locks whose first attempts have ended in the period.
    keys: u64,
}

impl State {
    fn gave_up(&mut self, started: Moment, now: Moment) {
        self.overload.gave_up(now);
        self.failed_wait = now.since(started);
    }

    fn finished(&mut self, outcome: Result<(), StoreError>, now: Moment) {
        self.last_error = outcome.err();
        if self.last_error.is_none() {
            self.last_reply = now;
            self.overload.served();
            if self.control.plateau.is_some() || self.control.is_aimd() {
                self.saturated_until = now + SATURATED_SILENCE;
            }
        }
    }

    fn slots_of(&mut self, sent: SlotInfo) -> Option<&mut Slots> {
        self.slots.get_mut((self.period - sent.period) as usize)
    }

    fn claim(&mut self, sent: SlotInfo) {
        if let Some(slots) = self.slots_of(sent) {
            slots.unclaimed -= 1;
        }
    }

    fn in_flight(&self) -> usize {
        self.slots.iter().map(|it| it.occupied).sum()
    }

    fn has_room(&self, now: Moment) -> bool {
        self.control.limit().is_none_or(|limit| {
            let pause = PACING_INTERVAL.mul_f64((1.0 / limit - 1.0).max(0.0));
            (self.in_flight() as f64) < limit.round().max(1.0)
                && now.since(self.vacated_at) >= pause
        })
    }

    fn occupy(&mut self, now: Moment) -> SlotInfo {
        self.slots[0].occupied += 1;
        SlotInfo {
            at: now,
            period: self.period,
            in_flight: self.in_flight(),
        }
    }

    fn vacate(&mut self, sent: SlotInfo, now: Moment) {
        if let Some(slots) = self.slots_of(sent) {
            slots.occupied -= 1;
            self.vacated_at = now;
        }
    }

    /// Stops counting old attempts. Their futures may be unpolled, and so may those of the waiters, each of which
    /// would block a slot in turn. So the waiters must register again, which only polled futures do.
    fn expire(&mut self, now: Moment) {
        let period = now.as_nanos() / PERIOD.as_nanos() as u64;
        for _ in (self.period..period).take(2) {
            let [current, previous] = self.slots;
            (self.slots, self.period) = ([Slots::default(), current], period);
            if previous.unclaimed > 0 {
                self.waiters.clear();
            }
        }
    }

    /// Updates the limit, and admits the waiters that it has room for.
    fn advance(&mut self, now: Moment) {
        if !self.waiters.is_empty() {
            self.control.needed_at = now;
        }
        if Arc::strong_count(&self.next_update) > 1 {
            mem::take(&mut self.next_update).get_or_init(|| now);
        }
        self.expire(now);
        let is_overloaded = self.overload.is_active(now);
        self.control.recent_locks = (self.slots[0].keys | self.slots[1].keys).count_ones();
        let woken: usize = self.slots.iter().map(|it| it.woken).sum();
        let in_flight = self.in_flight();
        let at_store = in_flight.saturating_sub(woken);
        self.control.update(in_flight, at_store, now);
        if self.last_error.is_some() && now >= self.last_reply + RECENT {
            self.control.phase = Phase::Unlimited;
        }
        while let Some((&(oldest, _), _)) = self.waiters.first_key_value()
            && self.has_room(now)
        {
            let next = if is_overloaded && now.since(oldest) < 2 * self.failed_wait {
                self.waiters.pop_last()
            } else {
                self.waiters.pop_first()
            };
            if let Some((_, slot)) = next {
                slot.send(self.occupy(now)).ok();
                self.slots[0].unclaimed += 1;
            }
        }
    }
}

/// The latency of an attempt. Without a reply, it is a lower bound.
#[derive(Clone, Copy, Debug)]
struct Sample {
    latency: Duration,
    is_answered: bool,
    time_limit: Duration,
    in_flight: usize,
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

/// Derives the limit from the latency.
#[derive(Debug, Default)]
struct Controller {
    phase: Phase,
    round: Round,
    /// When a round last set the limit. Earlier attempts do not show the effect.
    changed_at: Moment,
    /// When a call last waited for a slot.
    needed_at: Moment,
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
    recent_locks: u32,
}

impl Controller {
    fn limit(&self) -> Option<f64> {
        match self.phase {
            Phase::Unlimited => None,
            Phase::SlowStart(limit) | Phase::Aimd(Aimd { limit, .. }) => Some(limit),
        }
    }

    fn is_aimd(&self) -> bool {
        matches!(self.phase, Phase::Aimd(_))
    }

    fn target(&self) -> Duration {
        TOLERANCE.max(self.base.unwrap_or_default() * 3 / 2)
    }

    fn record(&mut self, sent: Moment, sample: Sample, now: Moment) {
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
    fn update(&mut self, in_flight: usize, at_store: usize, now: Moment) {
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

    fn many_fail(&self) -> bool {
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
