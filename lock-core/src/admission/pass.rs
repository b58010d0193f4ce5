//! One call's view of admission control.

use std::{future::pending, sync::Arc, time::Duration};

use tokio::sync::oneshot;

use super::{
    Admission,
    backlog::{Call, CallId, Verdict},
    gate::Gate,
    queued::{Rank, Signals},
    window::Stay,
};
use crate::{Busy, LockKey, Moment, StoreError, metrics::Shed};

/// How the wait of a local waiter has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Turn {
    /// It may send its first request. With `is_contended`, the store has refused another call.
    Admitted { is_contended: bool },
    /// Its wait is over, and the store would refuse it.
    Refused,
    /// The client has `max_waiters` other waiters.
    TooMany,
}

/// A registered call. Dropping it frees its slot.
#[derive(Debug)]
pub(crate) struct Pass<'a> {
    admission: &'a Admission,
    key: LockKey,
    id: CallId,
    call: Call,
    /// Set while the call is a local waiter.
    verdict: Option<oneshot::Receiver<Verdict>>,
    sent_at: Option<Moment>,
    /// Where the call joined the store's queue, or 0.
    position: u32,
    queued: Option<(Rank, Arc<Signals>)>,
    end: End,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum End {
    Dropped,
    TimedOut,
    Granted(Moment),
    /// The end says nothing about the load on the lock.
    Unrelated,
}

impl<'a> Pass<'a> {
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
            sent_at: None,
            position: 0,
            queued: None,
            end: End::Dropped,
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

    /// Waits for the verdict on a call that is held back. It is cancel safe.
    pub(crate) async fn turn(&mut self) -> Turn {
        if let Some(verdict) = &mut self.verdict {
            match verdict.await.unwrap_or(Verdict::Refused) {
                Verdict::Admitted => self.verdict = None,
                Verdict::Refused => return Turn::Refused,
                Verdict::TooMany => return Turn::TooMany,
            }
        }
        let is_contended = self.is_refused();
        Turn::Admitted { is_contended }
    }

    /// Whether the store has refused another call in a way that applies to this one.
    pub(crate) fn is_refused(&self) -> bool {
        self.with_gate(|gate, _| gate.is_refused(&self.call)) == Some(true)
    }

    /// Lets a local waiter stay beyond its deadline, until it is admitted or the store refuses another call.
    pub(crate) fn set_overdue(&self) {
        self.with_gate(|gate, _| gate.add_overdue(self.id));
    }

    /// The last refusal or failure that any call of this client has got for the lock.
    pub(crate) fn last_refusal(&self) -> Option<Result<Busy, StoreError>> {
        self.with_gate(|gate, _| gate.last_refusal()).flatten()
    }

    /// Records that an attempt is being sent.
    pub(crate) fn sending(&mut self, now: Moment) {
        self.sent_at.get_or_insert(now);
    }

    /// Records an attempt that found the lock busy. Returns whether the call is within `max_waiters`.
    pub(crate) fn refused(&mut self, busy: &Busy) -> bool {
        let (old, signals) = self.queued.take().unzip();
        let signals = signals.unwrap_or_default();
        // A store without a FIFO queue reports no position.
        let position = busy.position.unwrap_or(busy.queued.saturating_add(1));
        let mut fits = true;
        let rank = self.with_gate(|gate, now| {
            let rank = gate.queued.insert(self.id.1, old, position, &signals);
            gate.refused(Ok(busy.clone()), now);
            if old.is_none() {
                gate.window.queued(self.id, busy.queued as usize, now);
                if let Some(max) = self.admission.limits.max_waiters {
                    gate.trim(max);
                    fits = gate.queued.len() <= max as usize;
                }
            }
            rank
        });
        if old.is_none() {
            self.position = position;
        }
        self.queued = rank.map(|rank| (rank, signals));
        fits || self.call.is_holder
    }

    /// Records an attempt that failed.
    pub(crate) fn failed(&self, error: &StoreError) {
        self.with_gate(|gate, now| gate.refused(Err(error.clone()), now));
    }

    /// Ends the call with a grant.
    pub(crate) fn granted(mut self, now: Moment) {
        self.end = End::Granted(now);
    }

    /// Ends the call because its wait is over.
    pub(crate) fn timed_out(mut self) {
        self.end = End::TimedOut;
    }

    /// Ends the call because the client has too many waiters.
    pub(crate) fn turned_away(mut self) {
        self.admission.metrics.of(&self.key).shed(Shed::MaxWaiters);
        self.end = End::Unrelated;
    }

    /// Returns the slot unused.
    pub(crate) fn give_back(mut self) {
        self.end = End::Unrelated;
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

    fn leave(&self, gate: &mut Gate, now: Moment) {
        gate.calls -= 1;
        gate.backlog.remove(self.id);
        gate.window.vacate(self.id);
        let time = self.sent_at.map(|at| now.since(at));
        if let End::Granted(_) = self.end {
            if let Some((rank, _)) = self.queued {
                gate.queued.granted(rank);
            }
            let stay = Stay {
                time: time.unwrap_or_default(),
                position: self.position,
            };
            gate.window
                .granted(&self.call, stay, gate.backlog.len(), now);
            return gate.granted();
        }
        if let Some((rank, _)) = self.queued {
            gate.queued.gave_up(rank);
        }
        if self.end == End::Unrelated {
            return;
        }
        gate.window.gave_up(now);
        if self.end == End::Dropped {
            gate.window.dropped(now.since(self.call.started));
        }
        match time {
            Some(time) => gate.window.withdrawn(time),
            None => self.admission.metrics.of(&self.key).shed(Shed::Overload),
        }
    }
}

impl Drop for Pass<'_> {
    fn drop(&mut self) {
        let now = match self.end {
            End::Granted(now) => now,
            _ => self.admission.clock.now(),
        };
        (self.admission).with_gate(&self.key, now, |gate| self.leave(gate, now));
    }
}
