//! Admission control: which of a client's calls for a lock may reach the store, and when.
//!
//! If every arrival joined the store's queue and withdrew again, traffic would follow arrivals, and FIFO would
//! hand the lock to waiters that are about to give up. So a call that may wait needs one of its client's
//! [places](place) in that queue, and is a *local waiter* until it has one. [`window`] lists the rules, and
//! docs/overload.md states what users can rely on.
//!
//! With many locks, the store can be saturated although no single lock is overloaded. So a call that has a place may
//! also have to wait for the [`limiter`] before its first request.
//!
//! Two kinds of calls never wait for a place:
//!
//! * **Holders.** A reentrant call or an upgrade would wait for calls that wait for its owner. The [`gate`] looks up
//!   the holders for owners that may hold the lock in another process.
//! * **Sets that hold a lock,** which would be idle meanwhile. A set waits for admission to a congested lock before it
//!   acquires the free ones; see `acquire::ordered`.
//!
//! The watchdog frees the places of unpolled futures, so no call depends on another future of the application.
//!
//! Read [`window`] first for one lock, and [`limiter`] and [`controller`] for the whole store.

mod backlog;
mod baseline;
mod controller;
mod gate;
mod latency;
mod limit_report;
mod limiter;
mod overload;
mod permit;
pub(crate) mod place;
mod poll_probe;
mod queued;
mod refusal;
mod slot;
mod tolerance;
mod window;

use std::{
    collections::{BTreeSet, HashMap},
    pin::pin,
    sync::Arc,
    time::Duration,
};

use futures_util::future::OptionFuture;
use parking_lot::Mutex;
use tokio::sync::Notify;

pub(crate) use backlog::{Call, InheritedPlace};
pub(crate) use controller::Sample;
use gate::Gate;
pub(crate) use limiter::{Exemption, Limiter};
pub(crate) use permit::{AdmissionPermit, Turn};
pub(crate) use refusal::Refusal;
pub(crate) use slot::Slot;

use crate::{
    Busy, Clock, LockKey, Mode, Moment, OwnerId,
    metrics::{Metrics, Shed},
};

/// The shortest time between two ticks.
const TICK: Duration = Duration::from_millis(10);

/// The settings of admission control.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Limits {
    pub(crate) strict_fifo: bool,
    pub(crate) max_waiters: Option<u32>,
    pub(crate) max_in_flight: Option<u32>,
}

/// The gates of the locks that a client is acquiring.
#[derive(Debug)]
pub(crate) struct Admission {
    /// `None` with `strict_fifo`.
    pub(crate) limiter: Option<Arc<Limiter>>,
    limits: Limits,
    clock: Arc<dyn Clock>,
    metrics: Arc<Metrics>,
    state: Mutex<State>,
    /// Notified when a tick is due earlier.
    wake: Notify,
}

#[derive(Debug, Default)]
struct State {
    gates: HashMap<LockKey, Gate>,
    ticks: Ticks,
    last_call: u64,
}

#[derive(Debug, Default)]
struct Ticks {
    /// The gates that need a tick, by their `planned_tick`.
    due: BTreeSet<(Moment, LockKey)>,
    last: Moment,
}

impl Ticks {
    fn cancel(&mut self, key: &LockKey, gate: &mut Gate) {
        if let Some(at) = gate.planned_tick.take() {
            self.due.remove(&(at, key.clone()));
        }
    }
}

impl Admission {
    pub(crate) fn new(
        limits: Limits,
        reply_time: Duration,
        clock: Arc<dyn Clock>,
        metrics: Arc<Metrics>,
    ) -> Self {
        Self {
            limiter: (!limits.strict_fifo).then(|| {
                Arc::new(Limiter::new(
                    clock.clone(),
                    limits.max_in_flight,
                    reply_time,
                    metrics.clone(),
                ))
            }),
            limits,
            clock,
            metrics,
            state: Mutex::default(),
            wake: Notify::new(),
        }
    }

    /// Registers a call. The error is the last known state of a lock that has `max_waiters` waiters already.
    pub(crate) fn arrive(
        &self,
        key: &LockKey,
        call: Call,
        now: Moment,
    ) -> Result<Box<AdmissionPermit<'_>>, Box<Busy>> {
        let mut state = self.state.lock();
        state.last_call += 1;
        let id = (call.started, state.last_call);
        let State { gates, ticks, .. } = &mut *state;
        let gate = gates.entry(key.clone()).or_default();
        let is_holder = gate.is_holder(&call);
        let is_full = self.limits.max_waiters.is_some_and(|max| gate.calls >= max);
        let verdict = if is_full && !is_holder && gate.would_wait(&call) {
            gate.schedule_lookup(&call);
            self.metrics.of(key).shed(Shed::MaxWaiters);
            let last = gate.last_refusal().and_then(Refusal::into_busy);
            Err(Box::new(last.unwrap_or_default()))
        } else if is_holder || self.limits.strict_fifo {
            gate.calls += 1;
            Ok(None)
        } else {
            gate.calls += 1;
            Ok(self.change(key, gate, now, |gate| gate.arrive(id, &call, now)))
        };
        self.plan_tick(ticks, key, gate);
        self.report_queue(key, gate, &call, now);
        // Dropping a permit locks the state, so unlock it before creating one.
        drop(state);
        let call = Call { is_holder, ..call };
        // Boxed, because it moves through the futures of the call's stages.
        Ok(Box::new(AdmissionPermit::new(
            self,
            key.clone(),
            id,
            call,
            verdict?,
        )))
    }

    /// Tells the limiter about the queue that `call` meets, which shows whether the lock is popular.
    fn report_queue(&self, key: &LockKey, gate: &Gate, call: &Call, now: Moment) {
        if let Some((limiter, length)) = self.limiter.as_ref().zip(gate.queue_in_the_way(call)) {
            let tolerance = &mut limiter.state.lock().control.tolerance;
            tolerance.observe_queue(key, length as usize, gate.queued.len(), now);
        }
    }

    /// How many locks the client is acquiring.
    pub(crate) fn locks(&self) -> usize {
        self.state.lock().gates.len()
    }

    /// Whether a new call for this lock would become a local waiter.
    pub(crate) fn is_congested(&self, key: &LockKey) -> bool {
        let state = self.state.lock();
        let gate = state.gates.get(key).filter(|_| !self.limits.strict_fifo);
        gate.is_some_and(|gate| !gate.backlog.is_empty() || !gate.window.has_room(Mode::Exclusive))
    }

    /// Records that the client has sent the release of an exclusive lock to a store that serves requests in order.
    pub(crate) fn released(&self, key: &LockKey) {
        if let Some(gate) = self.state.lock().gates.get(key) {
            gate.queued.released();
        }
    }

    /// Returns when [`tick`](Self::tick) is due. Meanwhile, it runs the limiter's timer.
    pub(crate) async fn tick_is_due(&self) {
        let mut limiter = pin!(OptionFuture::from(
            self.limiter.as_deref().map(Limiter::run)
        ));
        loop {
            let next = {
                let ticks = &self.state.lock().ticks;
                ticks
                    .due
                    .first()
                    .map(|(next, _)| (ticks.last + TICK).max(*next))
            };
            tokio::select! {
                biased;
                () = self.clock.sleep_until(next.unwrap_or(Moment::NEVER)) => return,
                () = self.wake.notified() => {}
                Some(()) = &mut limiter => {}
            }
        }
    }

    /// Runs the gates whose timers are due. Returns the locks whose holders must be looked up.
    pub(crate) fn tick(&self) -> Vec<LockKey> {
        let now = self.clock.now();
        let mut lookups = Vec::new();
        let State { gates, ticks, .. } = &mut *self.state.lock();
        ticks.last = now;
        let mut due = Vec::new();
        while ticks.due.first().is_some_and(|(at, _)| *at <= now) {
            due.extend(ticks.due.pop_first());
        }
        for (_, key) in due {
            if let Some(gate) = gates.get_mut(&key) {
                gate.planned_tick = None;
                let wants_lookup = self.change(&key, gate, now, |gate| gate.start_lookup(now));
                self.plan_tick(ticks, &key, gate);
                lookups.extend(wants_lookup.then_some(key));
            }
        }
        lookups
    }

    /// Reschedules a gate's tick if it is needed earlier. An early tick is harmless, and schedules the next one.
    fn plan_tick(&self, ticks: &mut Ticks, key: &LockKey, gate: &mut Gate) {
        let Some(due) = gate.next_tick() else { return };
        if gate.planned_tick.is_some_and(|planned| planned <= due) {
            return;
        }
        if ticks.due.first().is_none_or(|(next, _)| due < *next) {
            self.wake.notify_one();
        }
        ticks.cancel(key, gate);
        ticks.due.insert((due, key.clone()));
        gate.planned_tick = Some(due);
    }

    /// Passes on the result of a lookup; `None` if it failed.
    pub(crate) fn looked_up(&self, key: &LockKey, found: Option<Vec<OwnerId>>) {
        let now = self.clock.now();
        self.with_gate(key, now, |gate| gate.finish_lookup(found, now));
    }

    fn with_gate<T>(
        &self,
        key: &LockKey,
        now: Moment,
        change: impl FnOnce(&mut Gate) -> T,
    ) -> Option<T> {
        let State { gates, ticks, .. } = &mut *self.state.lock();
        let gate = gates.get_mut(key)?;
        let result = self.change(key, gate, now, change);
        if gate.calls == 0 {
            ticks.cancel(key, gate);
            gates.remove(key);
        } else {
            self.plan_tick(ticks, key, gate);
        }
        Some(result)
    }

    /// Changes a gate, admits the calls that it has room for, and updates the gauge of local waiters.
    fn change<T>(
        &self,
        key: &LockKey,
        gate: &mut Gate,
        now: Moment,
        change: impl FnOnce(&mut Gate) -> T,
    ) -> T {
        let before = gate.backlog.len();
        gate.window.refresh(now);
        let result = change(gate);
        gate.admit(now);
        if gate.backlog.len() != before {
            let added = gate.backlog.len() as f64 - before as f64;
            self.metrics.of(key).add_local_waiters(added);
        }
        result
    }
}
