//! Decides when each call for one lock may send its first request. Plain state: callers pass the time.

use std::{collections::BTreeSet, mem, time::Duration};

use smallvec::SmallVec;
use tokio::sync::{oneshot, watch};

use super::{
    backlog::{Backlog, Call},
    queued::{Queued, Rank},
};
use crate::{Busy, Mode, Moment, OwnerId, StoreError, backend::jitter};

/// Up to this length of the store's queue, waiters join it without pacing.
const BURST: usize = 64;

/// While a first attempt has been unanswered for longer, further waiters wait for the reply. Many clients
/// that each sent a full burst would swamp the store before any of them learned of the others.
const PROMPT: Duration = Duration::from_millis(5);

/// While a burst is paced, the client's share of the queue grows by a factor of e in this time.
const GROWTH: Duration = Duration::from_secs(1);

/// How often the watchdog looks at a lock that has local waiters.
pub(super) const TICK: Duration = Duration::from_millis(10);

/// Shorter waits would end before they could be paced.
const UNPACED_WAIT: Duration = Duration::from_millis(20);

/// The number of waiters that must give up, each within [`OVERLOAD_FOR`] of the last, to indicate overload.
const OVERLOAD_FROM: u32 = 4;
const OVERLOAD_FOR: Duration = Duration::from_secs(1);

/// The length of the store's queue in overload: enough to have a successor ready at each release.
const SHORT_QUEUE: usize = 4;

/// With more clients than this in the queue, each pauses between two waiters in overload, by
/// [`PAUSE_PER_CLIENT`] for every further client. Otherwise one waiter of each would be too many.
const FEW_CLIENTS: u32 = 8;
const PAUSE_PER_CLIENT: Duration = Duration::from_millis(50);
const MAX_PAUSE: Duration = Duration::from_secs(3);

/// A store that has not answered any first attempt for so long counts as swamped by other clients.
const SWAMPED: Duration = Duration::from_millis(500);

/// After this time without an admission, the next call is admitted regardless: those that have the slots
/// may be futures that are no longer polled.
const STALL: Duration = Duration::from_secs(1);

/// The calls of one client for one lock.
#[derive(Debug, Default)]
pub(super) struct Gate {
    /// All calls, wherever they are.
    pub(super) calls: u32,
    pub(super) backlog: Backlog,
    /// Admitted calls whose first attempt has not been answered.
    entering: SmallVec<[u64; 2]>,
    /// When that list was last empty, or one of them was answered.
    entering_since: Moment,
    pub(super) queued: Queued,
    /// The last refusal or failure that any call has got.
    pub(super) last_refusal: Option<Box<Result<Busy, StoreError>>>,
    /// Dropped when there is a first one.
    pub(super) unanswered: Option<watch::Sender<()>>,
    /// How many waiters of other clients were in the store's queue at the last answer.
    others: usize,
    /// How many clients that would be if each had as many as this one.
    clients: u32,
    /// How many more shared requests may be in flight at once; it grows while they are granted at once.
    extra_parallel: usize,
    /// The most calls that were in the store at once. Replacing those that leave needs no pacing.
    peak: usize,
    next_paced: Moment,
    last_admission: Moment,
    overload: Overload,
    holders: Holders,
}

#[derive(Debug, Default)]
struct Overload {
    give_ups: u32,
    until: Moment,
    /// The moving average of the time after which waiters give up.
    patience: Duration,
    paused_until: Moment,
    /// Whether the last slot went to a patient waiter.
    served_patient: bool,
    /// How many calls have given up in the store lately. Its queue may still count them.
    withdrawn: u32,
    withdrawn_until: Moment,
}

/// Who holds the lock, so that their reentrant calls are not held back.
#[derive(Debug, Default)]
struct Holders {
    known: BTreeSet<OwnerId>,
    /// Whether an owner that is not among them was held back since the last lookup began.
    wants_lookup: bool,
    /// `NEVER` while a lookup is in flight.
    next_lookup: Moment,
}

impl Overload {
    fn is_on(&self, now: Moment) -> bool {
        self.give_ups >= OVERLOAD_FROM && now < self.until
    }

    fn gave_up(&mut self, waited: Duration, now: Moment) {
        if now >= self.until {
            (self.give_ups, self.patience) = (0, waited);
        }
        self.give_ups = self.give_ups.saturating_add(1);
        self.until = now + OVERLOAD_FOR;
        self.patience = (self.patience * 7 + waited) / 8;
    }

    fn withdrawn(&self, now: Moment) -> u32 {
        if now < self.withdrawn_until {
            self.withdrawn
        } else {
            0
        }
    }

    fn withdraw(&mut self, now: Moment) {
        self.withdrawn = self.withdrawn(now).saturating_add(1);
        if self.withdrawn == 1 {
            self.withdrawn_until = now + OVERLOAD_FOR;
        }
    }

    /// Whether a call has clearly outlasted those that give up. Deadlines alone do not tell: a timeout
    /// around the future is invisible here.
    fn is_patient(&self, call: &Call, now: Moment) -> bool {
        now.since(call.started) > self.patience * 3 / 2 + TICK * 2
    }
}

impl Gate {
    /// Whether a new call would have to wait here.
    pub(super) fn is_congested(&self, now: Moment) -> bool {
        !self.backlog.is_empty() || self.overload.is_on(now)
    }

    /// Whether the call's owner is known to hold the lock. If it might, a lookup is planned.
    pub(super) fn is_holder(&mut self, call: &Call) -> bool {
        let is_known = |owner| self.holders.known.contains(&owner);
        let is_holder = call.is_holder || call.owner.is_some_and(is_known);
        self.holders.wants_lookup |= !is_holder && call.owner.is_some();
        is_holder
    }

    /// Admits a new call, or returns a receiver that completes when it is admitted.
    pub(super) fn arrive(&mut self, id: u64, call: Call) -> Option<oneshot::Receiver<()>> {
        let now = call.started;
        // Readers are expected to enter together, however slow the link is.
        let is_prompt = self.entering.len() <= self.extra_parallel
            || now < self.entering_since + PROMPT
            || call.mode == Mode::READ;
        if is_prompt && !self.is_congested(now) && self.has_room_for_burst() {
            self.start_entering(id, now);
            return None;
        }
        let is_unpaced = call.deadline.since(now) < UNPACED_WAIT && !self.overload.is_on(now);
        if is_unpaced || self.is_holder(&call) {
            return None;
        }
        let admitted = self.backlog.insert(id, call);
        self.admit(now);
        Some(admitted)
    }

    /// Records that a call is in the store's queue, or was refused by it.
    pub(super) fn refused(&mut self, id: u64, busy: &Busy, now: Moment) {
        if self.stop_entering(id, now) {
            self.extra_parallel /= 2;
        }
        let own = self.queued.len();
        self.others = (busy.queued as usize).saturating_sub(own);
        self.clients = busy.queued / (own.max(1) as u32 + self.overload.withdrawn(now));
        self.set_refusal(Ok(busy.clone()));
        if let Some(holder) = busy.holder.as_ref().filter(|it| it.owner != OwnerId::GROUP) {
            self.set_holders([holder.owner]);
        }
        self.admit(now);
    }

    pub(super) fn set_refusal(&mut self, refusal: Result<Busy, StoreError>) {
        self.last_refusal = Some(Box::new(refusal));
        self.unanswered = None;
    }

    /// Removes a call that got the lock. `rank` is its last rank in the store's queue.
    pub(super) fn granted(&mut self, id: u64, call: &Call, rank: Option<Rank>, now: Moment) {
        if self.stop_entering(id, now) {
            // The queue was empty.
            (self.others, self.clients) = (0, 0);
            if !call.mode.is_exclusive() {
                self.extra_parallel = (self.extra_parallel + 1).min(BURST - 1);
            }
        }
        if let Some(rank) = rank {
            self.queued.granted(rank);
        }
        if !matches!(self.last_refusal.as_deref(), Some(Ok(_))) {
            // The store works: local waiters that give up now have timed out.
            self.set_refusal(Ok(Busy::default()));
        }
        self.left_store(Duration::ZERO, now);
    }

    /// Removes a call that ended without the lock. Returns whether it was a local waiter.
    pub(super) fn gave_up(
        &mut self,
        id: u64,
        call: &Call,
        rank: Option<Rank>,
        now: Moment,
    ) -> bool {
        self.overload.gave_up(now.since(call.started), now);
        if self.backlog.remove(id).is_some() {
            self.admit(now);
            return true;
        }
        self.overload.withdraw(now);
        let is_swamped = now.since(self.entering_since) >= SWAMPED;
        if self.stop_entering(id, now) && is_swamped {
            // Without a reply, assume more clients each time.
            self.others = self.others.max(SHORT_QUEUE);
            self.clients = self.clients.max(FEW_CLIENTS).saturating_mul(2);
        }
        if let Some(rank) = rank {
            self.queued.gave_up(rank);
        }
        // Calls that give up at once must not each get the slot of the previous one.
        self.left_store(TICK, now);
        false
    }

    fn left_store(&mut self, min_pause: Duration, now: Moment) {
        if self.overload.is_on(now) {
            self.peak = self.in_store();
            let longest = PAUSE_PER_CLIENT * self.clients.saturating_sub(FEW_CLIENTS);
            self.overload.paused_until = now + jitter(longest.min(MAX_PAUSE)).max(min_pause);
        }
        self.admit(now);
    }

    /// Admits the local waiters whose turn it is.
    pub(super) fn admit(&mut self, now: Moment) {
        while let Some(oldest) = self.backlog.oldest() {
            let is_stalled = now >= self.last_admission.max(self.overload.paused_until) + STALL;
            if is_stalled {
                self.entering.clear();
            }
            let next = if self.overload.is_on(now) {
                self.next_in_overload(oldest, is_stalled, now)
            } else {
                self.next_in_order(oldest, now)
            };
            let Some(id) = next else { return };
            self.backlog.remove(id);
            self.start_entering(id, now);
        }
    }

    fn start_entering(&mut self, id: u64, now: Moment) {
        if self.entering.is_empty() {
            self.entering_since = now;
        }
        self.entering.push(id);
        self.last_admission = now;
        let own = self.in_store();
        if own > self.peak {
            self.peak = own;
            // A tick catches up on the paced admissions that became due since the last one.
            self.next_paced = self.next_paced.clamp(now - TICK * 2, now) + GROWTH / own as u32;
        }
    }

    /// FIFO. First attempts go one at a time, so that they reach the store's queue in this order, except
    /// for shared requests while the store grants them at once.
    fn next_in_order(&mut self, (id, call): (u64, Call), now: Moment) -> Option<u64> {
        if call.mode.is_exclusive() {
            self.extra_parallel = 0;
        }
        if self.entering.len() > self.extra_parallel {
            return None;
        }
        let replaces = self.in_store() < self.peak;
        (self.has_room_for_burst() || replaces || now >= self.next_paced).then_some(id)
    }

    /// The store's queue is kept short, and a slot goes to the call that is least likely to give up in it.
    /// Every other slot goes to the oldest call if that has proved patient.
    fn next_in_overload(
        &mut self,
        (oldest, call): (u64, Call),
        is_stalled: bool,
        now: Moment,
    ) -> Option<u64> {
        let own = self.in_store();
        let has_room = own == 0 || own + self.others < SHORT_QUEUE + self.extra_parallel;
        if now < self.overload.paused_until || !has_room && !is_stalled {
            return None;
        }
        let overload = &mut self.overload;
        overload.served_patient = !overload.served_patient && overload.is_patient(&call, now);
        if overload.served_patient {
            return Some(oldest);
        }
        self.backlog.latest_deadline()
    }

    fn has_room_for_burst(&self) -> bool {
        let own = self.in_store();
        own == 0 || own + self.others < BURST
    }

    fn in_store(&self) -> usize {
        self.entering.len() + self.queued.len()
    }

    fn stop_entering(&mut self, id: u64, now: Moment) -> bool {
        let index = self.entering.iter().position(|entering| *entering == id);
        if index.is_some() {
            self.entering_since = now;
        }
        index
            .map(|index| self.entering.swap_remove(index))
            .is_some()
    }

    pub(super) fn needs_ticks(&self) -> bool {
        !self.backlog.is_empty() || self.holders.wants_lookup
    }

    /// Whether to ask the store now who holds the lock. One lookup serves all local waiters.
    pub(super) fn start_lookup(&mut self, now: Moment) -> bool {
        let holders = &mut self.holders;
        let is_due = now >= holders.next_lookup && mem::take(&mut holders.wants_lookup);
        if is_due {
            holders.next_lookup = Moment::NEVER;
        }
        is_due
    }

    /// The result of a lookup; `None` if it failed.
    pub(super) fn finish_lookup(&mut self, holders: Option<Vec<OwnerId>>, now: Moment) {
        // The rate of lookups across all clients is about the same, however many there are.
        let pause = PAUSE_PER_CLIENT * self.clients.max(1);
        self.holders.next_lookup = now + pause.min(MAX_PAUSE);
        match holders {
            Some(holders) => self.set_holders(holders),
            None => self.holders.wants_lookup = true,
        }
    }

    fn set_holders(&mut self, holders: impl IntoIterator<Item = OwnerId>) {
        self.holders.known = holders.into_iter().collect();
        for owner in &self.holders.known {
            while let Some(id) = self.backlog.of_owner(*owner) {
                self.backlog.remove(id);
            }
        }
    }
}

#[cfg(test)]
mod tests;
