//! The admission state of one lock in one client. It does no I/O, and callers pass the time.

use std::{collections::BTreeSet, mem, time::Duration};

use tokio::sync::oneshot;

use super::{
    Refusal,
    backlog::{Backlog, Call, CallId, Verdict},
    queued::QueuedWaiters,
    window::{SHORT_QUEUE, Window},
};
use crate::{Busy, Moment, OwnerId};

/// The time between two lookups of a lock's holders, over all clients that wait for it.
const LOOKUP_INTERVAL: Duration = Duration::from_millis(50);

#[derive(Debug, Default)]
pub(super) struct Gate {
    pub(super) calls: u32,
    pub(super) planned_tick: Option<Moment>,
    pub(super) window: Window,
    pub(super) backlog: Backlog,
    /// The local waiters whose short wait is over, but which are owed an attempt unless the lock is busy.
    overdue: Vec<CallId>,
    pub(super) queued: QueuedWaiters,
    /// The last refusal or failure of any call, and its time.
    last_refusal: Option<Box<(Refusal, Moment)>>,
    has_granted: bool,
    holders: Holders,
}

/// The owners that hold the lock, whose reentrant calls must not be held back.
#[derive(Debug, Default)]
struct Holders {
    known: BTreeSet<OwnerId>,
    known_at: Moment,
    /// The deadline for the next lookup, set when a call arrives whose owner is not in `known`.
    lookup_by: Option<Moment>,
    /// When the last lookup ended; `NEVER` while one is in flight.
    looked_up_at: Option<Moment>,
}

impl Gate {
    /// Whether the call's owner is known to hold the lock.
    pub(super) fn is_holder(&self, call: &Call) -> bool {
        call.is_holder
            || call
                .owner
                .is_some_and(|it| self.holders.known.contains(&it))
    }

    /// Schedules a lookup of the lock's holders, if a call that was not admitted may be reentrant.
    pub(super) fn schedule_lookup(&mut self, call: &Call) {
        if let Some(lookup_by) = call.lookup_by {
            let deadline = self.holders.lookup_by.get_or_insert(lookup_by);
            *deadline = lookup_by.min(*deadline);
        }
    }

    /// Whether a new call is certain to wait, given that the gate already has a call.
    pub(super) fn would_wait(&self, call: &Call) -> bool {
        call.mode.is_exclusive() || !self.queued.is_empty()
    }

    /// Admits a new call, or returns a receiver for the verdict on it.
    pub(super) fn arrive(
        &mut self,
        id: CallId,
        call: &Call,
        now: Moment,
    ) -> Option<oneshot::Receiver<Verdict>> {
        self.window.arrived(now);
        if self.backlog.is_empty() && self.window.has_room(call.mode) || call.holds_others {
            self.window.occupy(id, call.poll_probe.clone());
            return None;
        }
        self.schedule_lookup(call);
        Some(self.backlog.insert(id, call.clone()))
    }

    /// Admits the local waiters for which the window has room.
    pub(super) fn admit(&mut self, now: Moment) {
        let is_probe_due = self.next_probe().is_some_and(|at| at <= now);
        if is_probe_due {
            self.window.vacate_unpolled();
        }
        while self.admit_one(now).is_some() {}
        if is_probe_due {
            self.window.send_probes(now);
        }
        self.window.settle(self.backlog.len());
    }

    fn admit_one(&mut self, now: Moment) -> Option<()> {
        if self.next_extra_place().is_some_and(|at| at <= now) {
            self.window.add_place();
        }
        let id = if self.window.is_behind() {
            self.backlog.newest()?
        } else {
            self.backlog.oldest()?
        };
        let call = self
            .backlog
            .get(id)
            .filter(|it| self.window.has_room(it.mode))?;
        self.window.occupy(id, call.poll_probe.clone());
        self.backlog.decide(id, Verdict::Admitted);
        Some(())
    }

    /// Removes a call that has given up from the backlog or the window. Returns whether it had a place.
    pub(super) fn gave_up(&mut self, id: CallId) -> bool {
        self.backlog.remove(id);
        let oldest = self.backlog.oldest().filter(|oldest| id < *oldest);
        if let Some(oldest) = oldest.and_then(|it| self.backlog.get(it)) {
            self.window.fall_behind(oldest.mode);
        }
        self.window.vacate(id)
    }

    /// Returns the last reported length of the store's queue, if this client has a waiter in it and `call` is likely to mind.
    /// A pool of workers does not.
    pub(super) fn queue_in_the_way(&self, call: &Call) -> Option<u32> {
        let is_urgent = !call.has_long_wait || self.window.is_overloaded();
        let busy = self.last_refusal.as_ref()?.0.as_busy()?;
        (is_urgent && !self.queued.is_empty()).then_some(busy.queued)
    }

    pub(super) fn granted(&mut self) {
        self.has_granted = true;
        self.last_refusal.take_if(|last| last.0.is_failure());
    }

    /// Records the reply to an attempt that was not granted.
    pub(super) fn refused(&mut self, refusal: Refusal, now: Moment) {
        let holder = refusal.as_busy().and_then(|busy| busy.holder.as_ref());
        let owner = holder.map(|it| it.owner).filter(|it| *it != OwnerId::GROUP);
        self.last_refusal = Some(Box::new((refusal, now)));
        match owner {
            Some(owner) => self.set_holders([owner], now),
            None => self.refuse_overdue(),
        }
    }

    /// Returns the refusal for a call that got no reply: the last known one, or `Busy` if the store has granted a call.
    pub(super) fn last_refusal(&self) -> Option<Refusal> {
        let position = None;
        match self.last_refusal.as_deref() {
            Some((Refusal::Busy(busy), _)) => Some(Refusal::Busy(Busy {
                position,
                ..busy.clone()
            })),
            Some((failure, _)) => Some(failure.clone()),
            None => self.has_granted.then(Refusal::busy_without_details),
        }
    }

    /// Whether the store has refused another call in a way that applies to this one.
    pub(super) fn is_refused(&self, call: &Call) -> bool {
        let Some((refusal, at)) = self.last_refusal.as_deref() else {
            return false;
        };
        let is_current = *at >= call.started || !self.queued.is_empty();
        let is_holder_check_current =
            call.lookup_by.is_none() || self.holders.known_at >= call.started;
        is_current && (refusal.is_failure() || is_holder_check_current && !self.is_holder(call))
    }

    /// Lets a local waiter stay beyond its deadline, until it is admitted or refused.
    pub(super) fn add_overdue(&mut self, id: CallId) {
        match self.backlog.get(id) {
            Some(call) if self.is_refused(call) => self.backlog.decide(id, Verdict::Refused),
            _ => self.overdue.push(id),
        }
    }

    fn refuse_overdue(&mut self) {
        for id in mem::take(&mut self.overdue) {
            if self.backlog.get(id).is_some() {
                self.add_overdue(id);
            }
        }
    }

    /// Rejects the newest local waiters until at most `max` waiters remain.
    pub(super) fn trim(&mut self, max: u32) {
        while self.queued.len() + self.backlog.len() > max as usize
            && let Some(id) = self.backlog.newest()
        {
            self.backlog.decide(id, Verdict::TooMany);
        }
    }

    /// Returns when the gate's next timer is due.
    pub(super) fn next_tick(&self) -> Option<Moment> {
        self.next_lookup()
            .into_iter()
            .chain(self.next_probe())
            .chain(self.next_extra_place())
            .min()
    }

    fn next_extra_place(&self) -> Option<Moment> {
        let (oldest, _) = self.backlog.oldest()?;
        let busy = self.last_refusal.as_ref()?.0.as_busy()?;
        // A store without a FIFO queue reports no position, and has no order to keep.
        busy.position?;
        self.window
            .next_extra_place(oldest, self.queued.len(), busy.queued)
    }

    fn next_probe(&self) -> Option<Moment> {
        (!self.backlog.is_empty()).then(|| self.window.next_probe())
    }

    fn next_lookup(&self) -> Option<Moment> {
        let deadline = self.holders.lookup_by?;
        let last = match self.holders.looked_up_at {
            Some(Moment::NEVER) => return None,
            Some(last) => last,
            None => return Some(Moment::default()),
        };
        // A client's share of the lookups equals its share of the queue, unless a call's deadline needs an earlier one.
        let shares = match self.last_refusal.as_deref() {
            Some((Refusal::Busy(busy), _)) if self.overdue.is_empty() => {
                busy.queued / self.queued.len().max(1) as u32
            }
            _ => 1,
        };
        let shared = last + LOOKUP_INTERVAL * shares.clamp(1, SHORT_QUEUE);
        Some(deadline.clamp(last + LOOKUP_INTERVAL, shared))
    }

    /// Whether to ask the store now for the lock's holders. One lookup serves all local waiters.
    pub(super) fn start_lookup(&mut self, now: Moment) -> bool {
        let is_due = self.next_lookup().is_some_and(|at| at <= now);
        if is_due {
            self.holders.lookup_by = None;
            self.holders.looked_up_at = Some(Moment::NEVER);
        }
        is_due
    }

    /// Records the result of a lookup, which is `None` if it failed.
    pub(super) fn finish_lookup(&mut self, found: Option<Vec<OwnerId>>, now: Moment) {
        self.holders.looked_up_at = Some(now);
        match found {
            Some(holders) => self.set_holders(holders, now),
            None => self.holders.lookup_by = Some(now),
        }
    }

    fn set_holders(&mut self, holders: impl IntoIterator<Item = OwnerId>, now: Moment) {
        self.holders.known = holders.into_iter().collect();
        self.holders.known_at = now;
        for owner in &self.holders.known {
            while let Some(id) = self.backlog.of_owner(*owner) {
                self.backlog.decide(id, Verdict::Admitted);
            }
        }
        self.refuse_overdue();
    }
}
