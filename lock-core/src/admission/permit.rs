//! A call's registration with the gate of its lock, through which it waits for a place and reports what the store replies.

use std::sync::Arc;

use tokio::sync::oneshot;

use super::{
    Admission, Refusal,
    backlog::{Call, CallId, InheritedPlace, Verdict},
    gate::Gate,
    place::Place,
    poll_probe::PollProbe,
    queued::{Rank, Signals},
    tolerance::POPULAR_QUEUE,
};
use crate::{Busy, LockKey, Moment, StoreError, host, metrics::Shed};

/// The outcome of a local waiter's wait for admission.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Turn {
    /// The call may send its first request.
    Admitted,
    /// The wait has elapsed, and the store would refuse the call.
    Refused,
    /// The client has `max_waiters` other waiters.
    TooMany,
}

/// A call's registration with admission control. Dropping it frees the call's place.
#[derive(Debug)]
pub(crate) struct AdmissionPermit<'a> {
    admission: &'a Admission,
    key: LockKey,
    id: CallId,
    call: Call,
    /// Set while the call is a local waiter.
    verdict: Option<oneshot::Receiver<Verdict>>,
    /// Whether the call has sent or inherited a request.
    has_request: bool,
    is_heir: bool,
    queued: Option<(Rank, Arc<Signals>)>,
    outcome: CallOutcome,
    /// Whether the gate has already counted the call as given up.
    is_counted: bool,
    has_left: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum CallOutcome {
    GaveUp,
    Granted(Moment),
    /// The call ended for a reason unrelated to the load on the lock.
    Unrelated,
}

impl<'a> AdmissionPermit<'a> {
    pub(super) fn new(
        admission: &'a Admission,
        key: LockKey,
        id: CallId,
        call: Call,
        verdict: Option<oneshot::Receiver<Verdict>>,
    ) -> Self {
        Self {
            admission,
            key,
            id,
            call,
            verdict,
            has_request: false,
            is_heir: false,
            queued: None,
            outcome: CallOutcome::GaveUp,
            is_counted: false,
            has_left: false,
        }
    }

    fn with_gate<T>(&self, change: impl FnOnce(&mut Gate, Moment) -> T) -> Option<T> {
        let now = self.admission.clock.now();
        (self.admission).with_gate(&self.key, now, |gate| change(gate, now))
    }

    /// Whether the call must await its [`turn`](Self::turn) before its first request.
    pub(crate) fn is_held_back(&self) -> bool {
        self.verdict.is_some()
    }

    /// Returns whether the client has other calls for this lock, and whether any is in the store's queue.
    pub(crate) fn rivals(&self) -> (bool, bool) {
        let gates = &self.admission.state.lock().gates;
        (gates.get(&self.key)).map_or_default(|gate| (gate.calls > 1, !gate.queued.is_empty()))
    }

    /// Returns the probe in which the call's future must record every poll.
    pub(crate) fn poll_probe(&self) -> Arc<PollProbe> {
        self.call.poll_probe.clone()
    }

    /// Waits for the verdict on a call that is held back, and returns the place that it inherits. It is cancel safe.
    pub(crate) async fn turn(&mut self) -> (Turn, Option<Box<InheritedPlace>>) {
        let mut place = None;
        if let Some(verdict) = &mut self.verdict {
            match verdict.await.unwrap_or(Verdict::Refused) {
                Verdict::Admitted => self.verdict = None,
                Verdict::Inherits(inherited) => place = Some(self.inherit(inherited)),
                Verdict::Refused => return (Turn::Refused, None),
                Verdict::TooMany => return (Turn::TooMany, None),
            }
        }
        (Turn::Admitted, place)
    }

    fn inherit(&mut self, mut inherited: Box<InheritedPlace>) -> Box<InheritedPlace> {
        (self.verdict, self.queued) = (None, inherited.queued.take());
        (self.has_request, self.is_heir) = (true, true);
        inherited
    }

    /// Records that a call without a request gives up, and returns the last refusal of another call. That locks the gate
    /// once, unless the call has just inherited a place, which it then has to pass on or cancel.
    pub(crate) fn stop_waiting(&mut self) -> (Option<Refusal>, Option<Box<InheritedPlace>>) {
        let mut verdict = self.verdict.take();
        let left = self.with_gate(|gate, now| {
            let refusal = gate.last_refusal();
            // Verdicts are sent with the gate locked, so none can follow.
            if let Some(Ok(Verdict::Inherits(inherited))) = verdict.as_mut().map(|it| it.try_recv())
            {
                return (refusal, Some(inherited));
            }
            self.leave(gate, now);
            (refusal, None)
        });
        let (refusal, inherited) = left.unwrap_or_default();
        self.has_left = inherited.is_none();
        (refusal, inherited.map(|it| self.inherit(it)))
    }

    /// Records that a call gives up its request.
    pub(crate) fn stop_requesting(&mut self) {
        self.is_counted = true;
        self.with_gate(|gate, now| gate.window.gave_up(&gate.backlog, now));
    }

    /// Ends the call, and in overload leaves its place to a local waiter. `place` then has nothing to cancel.
    pub(crate) fn transfer_place(mut self, place: &mut Place) {
        let has_heir = |kind: &_| {
            self.with_gate(|gate, _| {
                gate.window.is_overloaded() && gate.backlog.heir(kind).is_some()
            })
        };
        let Some(kind) = self
            .call
            .kind
            .clone()
            .filter(|it| has_heir(it) == Some(true))
        else {
            return;
        };
        // A runtime that has shut down drops a task at once, so this must not happen while the gate is locked.
        place.detach(&kind.runtime);
        let mut queued = self.queued.take();
        self.with_gate(|gate, _| {
            let (id, heir) = gate.backlog.heir(&kind)?;
            let heir = heir.clone();
            host::inherited(
                self.key.as_str(),
                kind.asker.label(),
                heir.kind?.asker.label(),
            );
            gate.gave_up(self.id);
            gate.window.occupy(id, heir.poll_probe);
            let (place, queued) = (place.take(), queued.take());
            gate.backlog.decide(
                id,
                Verdict::Inherits(Box::new(InheritedPlace { place, queued })),
            );
            Some(())
        });
        self.queued = queued;
    }

    /// Whether the store has refused another call in a way that applies to this one.
    pub(crate) fn is_refused(&self) -> bool {
        self.with_gate(|gate, _| gate.is_refused(&self.call)) == Some(true)
    }

    /// Lets a local waiter stay beyond its deadline, until it is admitted or the store refuses another call.
    pub(crate) fn set_overdue(&self) {
        self.with_gate(|gate, _| gate.add_overdue(self.id));
    }

    /// Returns the last refusal or failure of any of this client's calls for the lock.
    pub(crate) fn last_refusal(&self) -> Option<Refusal> {
        self.with_gate(|gate, _| gate.last_refusal()).flatten()
    }

    /// Records that an attempt is being sent.
    pub(crate) fn sending(&mut self) {
        self.has_request = true;
    }

    /// Records an attempt that found the lock busy. Returns whether the call is within `max_waiters`.
    pub(crate) fn refused(&mut self, busy: &Busy, is_store_congested: bool) -> bool {
        let (old, signals) = self.queued.take().unzip();
        let signals = signals.unwrap_or_default();
        // A store without a FIFO queue reports no position.
        let position = busy.position.unwrap_or(busy.queued.saturating_add(1));
        let mut fits = true;
        let rank = self.with_gate(|gate, now| {
            let rank = gate.queued.insert(self.id.1, old, position, &signals);
            gate.refused(Refusal::Busy(busy.clone()), now);
            (self.admission).report_queue(&self.key, gate, &self.call, now);
            let may_time_out = self.call.mode.is_exclusive() && !self.call.has_long_wait;
            if is_store_congested && may_time_out && busy.queued as usize >= POPULAR_QUEUE {
                gate.window.congested(now);
            }
            if old.is_none() {
                // Without a queue in the store, only this client's own waiters are known.
                let own = busy.position.map_or(gate.queued.len() as u32, |_| 0);
                gate.window.queued(own.max(busy.queued));
                if let Some(max) = self.admission.limits.max_waiters {
                    gate.trim(max);
                    fits = gate.queued.len() <= max as usize;
                }
            }
            rank
        });
        self.queued = rank.map(|rank| (rank, signals));
        fits || self.call.is_holder
    }

    /// Records an attempt that failed.
    pub(crate) fn failed(&self, error: &StoreError) {
        self.with_gate(|gate, now| gate.refused(Refusal::Failure(error.clone()), now));
    }

    /// Ends the call with a grant.
    pub(crate) fn granted(mut self, now: Moment) {
        self.outcome = CallOutcome::Granted(now);
    }

    /// Ends the call because the client has too many waiters.
    pub(crate) fn reject(mut self) {
        self.admission.metrics.of(&self.key).shed(Shed::MaxWaiters);
        self.outcome = CallOutcome::Unrelated;
    }

    /// Returns the place unused.
    pub(crate) fn release_unused(mut self) {
        self.outcome = CallOutcome::Unrelated;
    }

    /// The signals of a call that is in the store's queue.
    pub(crate) fn signals(&self) -> Option<Arc<Signals>> {
        self.queued.as_ref().map(|(_, signals)| signals.clone())
    }

    fn leave(&self, gate: &mut Gate, now: Moment) {
        gate.calls -= 1;
        match (&self.queued, self.outcome) {
            (Some((rank, _)), CallOutcome::Granted(_)) => gate.queued.granted(*rank),
            (Some((rank, _)), _) => gate.queued.gave_up(*rank),
            (None, _) => {}
        }
        match self.outcome {
            CallOutcome::Granted(_) => {
                gate.window.vacate(self.id);
                gate.window.granted(self.is_heir, gate.backlog.len());
                gate.granted();
            }
            CallOutcome::Unrelated => {
                gate.backlog.remove(self.id);
                gate.window.vacate(self.id);
            }
            CallOutcome::GaveUp => {
                if !self.is_counted {
                    gate.window.gave_up(&gate.backlog, now);
                }
                let had_place = gate.gave_up(self.id);
                if !self.has_request {
                    self.admission.metrics.of(&self.key).shed(Shed::Overload);
                } else if had_place {
                    gate.window.withdrawn();
                }
            }
        }
    }
}

impl Drop for AdmissionPermit<'_> {
    fn drop(&mut self) {
        if self.has_left {
            return;
        }
        let now = match self.outcome {
            CallOutcome::Granted(now) => now,
            _ => self.admission.clock.now(),
        };
        (self.admission).with_gate(&self.key, now, |gate| self.leave(gate, now));
    }
}
