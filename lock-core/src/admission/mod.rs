//! Admission control: which of a client's calls for a lock may reach the store, and when.
//!
//! If every arrival joined the store's queue and withdrew again, traffic would follow arrivals, and FIFO would
//! hand the lock to waiters that are about to give up. So a call that may wait first needs a [`Pass`]:
//!
//! * Normally it gets one at once.
//! * In a burst it becomes a *local waiter*, and local waiters join the store's queue in order, at a limited rate.
//! * In overload, which means that waiters keep giving up, only a few calls are in the store at a time.
//!
//! [`gate`] has the rules. The watchdog keeps their time, so they depend on no future of the application.

mod backlog;
mod gate;
mod queued;

use std::{
    collections::{BTreeSet, HashMap, hash_map::Entry},
    future::pending,
    sync::Arc,
    time::Duration,
};

use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};

pub(crate) use backlog::Call;
use gate::{Gate, TICK};
use queued::{Rank, Signals};

use crate::{
    Busy, Clock, LockKey, Moment, OwnerId, StoreError,
    metrics::{Metrics, Shed},
};

/// The settings of admission control.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Limits {
    pub(crate) strict_fifo: bool,
    pub(crate) max_waiters: Option<u32>,
}

/// The gates of the locks that a client is acquiring.
#[derive(Debug)]
pub(crate) struct Admission {
    limits: Limits,
    clock: Arc<dyn Clock>,
    metrics: Arc<Metrics>,
    state: Mutex<State>,
    /// Notified when the first gate needs ticks.
    wake: Notify,
}

#[derive(Debug, Default)]
struct State {
    gates: HashMap<LockKey, Gate>,
    /// The gates that need ticks.
    ticking: BTreeSet<LockKey>,
    last_call: u64,
}

impl Admission {
    pub(crate) fn new(limits: Limits, clock: Arc<dyn Clock>, metrics: Arc<Metrics>) -> Self {
        Self {
            limits,
            clock,
            metrics,
            state: Mutex::default(),
            wake: Notify::new(),
        }
    }

    /// Registers a call. The error is the last known state of a lock that has `max_waiters` calls already.
    pub(crate) fn arrive(&self, key: &LockKey, call: Call) -> Result<Pass<'_>, Box<Busy>> {
        let mut state = self.state.lock();
        state.last_call += 1;
        let id = state.last_call;
        let gate = state.gates.entry(key.clone()).or_default();
        let is_full = self.limits.max_waiters.is_some_and(|max| gate.calls >= max);
        let admitted = if is_full && !gate.is_holder(&call) {
            self.metrics.of(key).shed(Shed::MaxWaiters);
            let last = last_refusal(gate).and_then(Result::ok);
            Err(Box::new(last.unwrap_or_default()))
        } else if self.limits.strict_fifo {
            gate.calls += 1;
            Ok(None)
        } else {
            gate.calls += 1;
            Ok(self.change(key, gate, |gate| gate.arrive(id, call)))
        };
        if gate.needs_ticks() && state.ticking.insert(key.clone()) && state.ticking.len() == 1 {
            self.wake.notify_one();
        }
        // No pass may be dropped while the state is locked.
        drop(state);
        Ok(Pass {
            admitted: admitted?,
            admission: self,
            key: key.clone(),
            id,
            call,
            queued: None,
            granted_at: None,
        })
    }

    /// Whether a new call for this lock would become a local waiter.
    pub(crate) fn is_congested(&self, key: &LockKey, now: Moment) -> bool {
        let state = self.state.lock();
        let gate = state.gates.get(key);
        !self.limits.strict_fifo && gate.is_some_and(|gate| gate.is_congested(now))
    }

    /// The client has sent the release of an exclusive lock to a store that serves requests in order.
    pub(crate) fn released(&self, key: &LockKey) {
        if let Some(gate) = self.state.lock().gates.get(key) {
            gate.queued.released();
        }
    }

    /// Returns when [`tick`](Self::tick) is due.
    pub(crate) async fn tick_is_due(&self) {
        if self.state.lock().ticking.is_empty() {
            self.wake.notified().await;
        } else {
            self.clock.sleep_until(self.clock.now() + TICK).await;
        }
    }

    /// Admits the calls whose time has come. Returns the locks whose holders must be looked up.
    pub(crate) fn tick(&self) -> Vec<LockKey> {
        let now = self.clock.now();
        let mut lookups = Vec::new();
        let State { gates, ticking, .. } = &mut *self.state.lock();
        ticking.retain(|key| {
            let Some(gate) = gates.get_mut(key) else {
                return false;
            };
            self.change(key, gate, |gate| gate.admit(now));
            lookups.extend(gate.start_lookup(now).then(|| key.clone()));
            gate.needs_ticks()
        });
        lookups
    }

    /// Passes on the result of a lookup; `None` if it failed.
    pub(crate) fn looked_up(&self, key: &LockKey, holders: Option<Vec<OwnerId>>) {
        let now = self.clock.now();
        self.with_gate(key, |gate| gate.finish_lookup(holders, now));
    }

    fn with_gate<T>(&self, key: &LockKey, change: impl FnOnce(&mut Gate) -> T) -> Option<T> {
        let mut state = self.state.lock();
        Some(self.change(key, state.gates.get_mut(key)?, change))
    }

    /// Changes a gate, and updates the gauge of local waiters.
    fn change<T>(&self, key: &LockKey, gate: &mut Gate, change: impl FnOnce(&mut Gate) -> T) -> T {
        let before = gate.backlog.len();
        let result = change(gate);
        if gate.backlog.len() != before {
            let added = gate.backlog.len() as f64 - before as f64;
            self.metrics.of(key).add_local_waiters(added);
        }
        result
    }
}

/// The last refusal that the gate has seen, for a call that has no queue position.
fn last_refusal(gate: &Gate) -> Option<Result<Busy, StoreError>> {
    let refusal = gate.last_refusal.as_deref()?.clone();
    Some(refusal.map(|busy| Busy {
        position: None,
        ..busy
    }))
}

/// A registered call. Dropping it frees its slot; without a grant, the call counts as having given up.
#[derive(Debug)]
pub(crate) struct Pass<'a> {
    admission: &'a Admission,
    key: LockKey,
    id: u64,
    call: Call,
    /// `Some` until a local waiter has noticed its admission.
    admitted: Option<oneshot::Receiver<()>>,
    queued: Option<(Rank, Arc<Signals>)>,
    granted_at: Option<Moment>,
}

impl Pass<'_> {
    /// Whether the call must await [`admitted`](Self::admitted) before its first request.
    pub(crate) fn is_held_back(&mut self) -> bool {
        let is_waiting = |it: &mut oneshot::Receiver<()>| {
            it.try_recv() == Err(oneshot::error::TryRecvError::Empty)
        };
        self.admitted.take_if(|it| !is_waiting(it));
        self.admitted.is_some()
    }

    pub(crate) async fn admitted(&mut self) {
        if let Some(admitted) = &mut self.admitted {
            // The gate signals by dropping the sender.
            admitted.await.ok();
            self.admitted = None;
        }
    }

    /// Waits until the store has answered any call for the lock, or this one is admitted without such a reply.
    /// Returns whether there is a reply.
    pub(crate) async fn first_answer(&mut self) -> bool {
        let unanswered = self.admission.with_gate(&self.key, |gate| {
            let is_unanswered = gate.last_refusal.is_none();
            is_unanswered.then(|| gate.unanswered.get_or_insert_default().subscribe())
        });
        let Some(mut unanswered) = unanswered.flatten() else {
            return true;
        };
        tokio::select! {
            biased;
            _ = unanswered.changed() => true,
            () = self.admitted() => false,
        }
    }

    /// The last refusal or failure that any call of this client has got for the lock.
    pub(crate) fn last_refusal(&self) -> Option<Result<Busy, StoreError>> {
        let last = self.admission.with_gate(&self.key, |it| last_refusal(it));
        last.flatten()
    }

    /// Records an attempt that found the lock busy.
    pub(crate) fn refused(&mut self, busy: &Busy) {
        let now = self.admission.clock.now();
        self.admission.with_gate(&self.key, |gate| {
            // A store without a FIFO queue reports no position.
            let position = busy.position.unwrap_or(busy.queued.saturating_add(1));
            let (old, signals) = self.queued.take().unzip();
            let signals = signals.unwrap_or_default();
            let rank = gate.queued.insert(self.id, old, position, &signals);
            self.queued = Some((rank, signals));
            gate.refused(self.id, busy, now);
        });
    }

    /// Records an attempt that failed.
    pub(crate) fn failed(&self, error: &StoreError) {
        let record = |gate: &mut Gate| gate.set_refusal(Err(error.clone()));
        self.admission.with_gate(&self.key, record);
    }

    /// Ends the call with a grant.
    pub(crate) fn granted(mut self, now: Moment) {
        self.granted_at = Some(now);
    }

    /// Returns when this client releases the lock and the call is next in the store's queue.
    pub(crate) async fn is_next(&self) {
        match &self.queued {
            Some((_, signals)) => signals.next.notified().await,
            None => pending().await,
        }
    }

    /// Returns when no other call of this client is ahead in the store's queue, or after `limit`.
    pub(crate) async fn is_first_within(&self, limit: Duration) {
        let Some((_, signals)) = &self.queued else {
            return;
        };
        let clock = &self.admission.clock;
        tokio::select! {
            biased;
            () = signals.first.notified() => {}
            () = clock.sleep_until(clock.now() + limit) => {}
        }
    }
}

impl Drop for Pass<'_> {
    fn drop(&mut self) {
        let (admission, key) = (self.admission, &self.key);
        let mut state = admission.state.lock();
        let Entry::Occupied(mut gate) = state.gates.entry(key.clone()) else {
            return;
        };
        gate.get_mut().calls -= 1;
        let rank = self.queued.as_ref().map(|(rank, _)| *rank);
        admission.change(key, gate.get_mut(), |gate| match self.granted_at {
            Some(_) if gate.calls == 0 => {}
            Some(now) => gate.granted(self.id, &self.call, rank, now),
            None => {
                if gate.gave_up(self.id, &self.call, rank, admission.clock.now()) {
                    admission.metrics.of(key).shed(Shed::Overload);
                }
            }
        });
        if gate.get().calls == 0 {
            gate.remove();
        }
    }
}
