//! The policy: how many calls for one lock may be in the store, and which one is next. Callers pass the time.

use std::{mem, time::Duration};

use smallvec::SmallVec;

use super::backlog::{Backlog, Call, CallId};
use crate::{Mode, Moment, backend::jitter};

/// The first size of a window, and how many exclusive calls may await their first reply at most.
const INITIAL_SIZE: usize = 8;

/// A queue in the store that is shorter than this costs little, so waiters join it as fast as the store answers.
pub(super) const SHORT_QUEUE: usize = 64;

/// A queue with more waiters of other clients than this is crowded: it stays busy without this client.
const CROWD: usize = 16;

/// How long a waiter keeps its slot at most, and how long a call that gave up affects the others.
const PERIOD: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub(super) struct Window {
    /// It is 0 from a pause to the next grant, but there is one slot then.
    size: usize,
    /// Oldest first.
    slots: SmallVec<[Slot; 2]>,
    /// How many of them have calls without a reply.
    unanswered: usize,
    /// Whether no call has ended or outlasted its slot yet. Many new clients that each filled their window at once would swamp the
    /// store before any of them learned of the others.
    is_new: bool,
    /// How long a call recently needed in the store.
    needed: Duration,
    /// The recent age at which futures were dropped. A timeout around the future is visible only in this way.
    patience: Option<Duration>,
    /// Until then, a call has recently given up.
    troubled_until: Moment,
    /// Even one waiter of each client can be too many, so a window that cannot shrink further closes for a while.
    closed_until: Option<Moment>,
}

/// Where a call has joined the store's queue. It is all zero for a call that has not.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Joined {
    pub(super) position: u32,
    /// How many of the waiters ahead belong to other clients.
    pub(super) others: usize,
}

impl Joined {
    /// Whether other clients had a crowd of waiters for each one of this client. If a few clients paused because of
    /// their own long queue, they would leave the lock idle.
    fn is_among_many_clients(self) -> bool {
        let own = (self.position as usize).saturating_sub(self.others);
        self.others > CROWD * own.max(1)
    }
}

#[derive(Debug)]
struct Slot {
    call: CallId,
    since: Moment,
    /// `None` until the call has a reply.
    joined: Option<Joined>,
}

/// Follows a rising value at once, and a falling one slowly.
fn follow(before: Duration, value: Duration) -> Duration {
    value.max((before * 7 + value) / 8)
}

impl Default for Window {
    fn default() -> Self {
        Self {
            size: INITIAL_SIZE,
            slots: SmallVec::new(),
            unanswered: 0,
            is_new: true,
            needed: Duration::ZERO,
            patience: None,
            troubled_until: Moment::default(),
            closed_until: None,
        }
    }
}

impl Window {
    pub(super) fn used(&self) -> usize {
        self.slots.len()
    }

    pub(super) fn has_room(&self) -> bool {
        self.used() < self.size.max(1) && self.closed_until.is_none()
    }

    /// Whether a call in this mode would get ahead of the store's replies. Only shared calls can gain from that.
    pub(super) fn outruns_store(&self, mode: Mode) -> bool {
        let answered = self.used() - self.unanswered;
        let is_early = self.is_new && self.unanswered >= answered.max(1);
        mode.is_exclusive() && (is_early || self.unanswered >= INITIAL_SIZE)
    }

    /// Whether withdrawals have shrunk it as far as they can.
    pub(super) fn is_minimal(&self) -> bool {
        self.size <= 1
    }

    pub(super) fn occupy(&mut self, call: CallId, now: Moment) {
        self.unanswered += 1;
        self.slots.push(Slot {
            call,
            since: now,
            joined: None,
        });
    }

    pub(super) fn vacate(&mut self, call: CallId) {
        if let Some(index) = self.slots.iter().position(|slot| slot.call == call) {
            self.unanswered -= usize::from(self.slots.remove(index).joined.is_none());
        }
    }

    /// Keeps the size within twice the number of `calls`, so that a calm time saves up no room for a rush.
    pub(super) fn limit_to(&mut self, calls: usize) {
        self.size = self.size.min((2 * calls).max(INITIAL_SIZE));
    }

    /// A call has joined the store's queue, which now has this length.
    pub(super) fn queued(
        &mut self,
        (call, mode): (CallId, Mode),
        joined: Joined,
        length: usize,
        now: Moment,
    ) {
        if let Some(slot) = self.slots.iter_mut().rev().find(|slot| slot.call == call) {
            slot.joined = Some(joined);
            self.unanswered -= 1;
            self.size += usize::from(length < SHORT_QUEUE && now >= self.troubled_until);
            let is_crowded = mode.is_exclusive() && joined.others > CROWD;
            if self.is_new && (is_crowded || length >= SHORT_QUEUE) {
                self.size = self.size.min(self.used());
            }
        }
    }

    /// A call got the lock after `stay` in the store.
    pub(super) fn granted(
        &mut self,
        call: &Call,
        (stay, joined): (Duration, Joined),
        backlog: usize,
        now: Moment,
    ) {
        let position = joined.position;
        self.needed = follow(self.needed, stay);
        self.is_new = false;
        // A longer queue would serve no more calls, and costs some stores time on every request. Readers gain from it.
        let is_longer_than_needed = position as usize > INITIAL_SIZE && call.mode != Mode::READ;
        // The queue's pace does not depend on this client's share, so a small window cannot make this true.
        let fifo_wait = || stay.mul_f64(1.0 + backlog as f64 / f64::from(position));
        let wait = self.wait_of(call, now);
        if !is_longer_than_needed || now >= self.troubled_until {
            self.size += 1;
        } else if joined.is_among_many_clients() && self.is_minimal() && stay > wait / 2 {
            self.pause(now);
        } else if fifo_wait() / 2 > wait {
            self.shrink();
        } else {
            self.size += 1;
        }
    }

    /// How long a call would have waited in all, as far as can be seen.
    fn wait_of(&self, call: &Call, now: Moment) -> Duration {
        let patience = self.patience.filter(|it| now.since(call.started) <= *it);
        patience
            .unwrap_or(Duration::MAX)
            .min(call.deadline.since(call.started))
    }

    /// A call gave up after `stay` in the store.
    pub(super) fn withdrawn(&mut self, (stay, joined): (Duration, Joined), now: Moment) {
        self.needed = self.needed.max(stay);
        // Slots that it has never used must not be filled now.
        if mem::take(&mut self.is_new) {
            self.size = self.size.min(self.used() + 1);
        }
        if joined.is_among_many_clients() && self.is_minimal() {
            self.pause(now);
        } else {
            self.shrink();
        }
    }

    /// Closes the window for a random time, so that the clients of a crowd take turns.
    fn pause(&mut self, now: Moment) {
        self.size = 0;
        self.closed_until = Some(now + jitter((self.needed * 4).min(PERIOD * 2)));
    }

    fn shrink(&mut self) {
        self.size = (self.size - self.size.div_ceil(8)).max(1);
    }

    /// A call of this age gave up, in the store or in the client.
    pub(super) fn gave_up(&mut self, age: Duration, was_dropped: bool, now: Moment) {
        self.patience = self.patience.filter(|_| now < self.troubled_until);
        self.troubled_until = now + PERIOD;
        if was_dropped {
            self.patience = Some(follow(self.patience.unwrap_or_default(), age));
        }
    }

    /// When [`expire`](Self::expire) has something to do.
    pub(super) fn next_expiry(&self) -> Option<Moment> {
        let slot = self.slots.first().map(|slot| slot.since + PERIOD);
        slot.into_iter().chain(self.closed_until).min()
    }

    /// Ends a pause, and frees the slots of patient waiters and of futures that are no longer polled.
    pub(super) fn expire(&mut self, backlog: &Backlog, now: Moment) {
        self.closed_until.take_if(|end| *end <= now);
        let count = self
            .slots
            .partition_point(|slot| slot.since + PERIOD <= now);
        let first = self.slots[..count].first().map(|slot| slot.joined);
        let patient = self
            .slots
            .drain(..count)
            .filter(|slot| slot.joined.is_some())
            .count();
        self.unanswered -= count - patient;
        // With a wait of about a period, the first call is about to give up, and so are those that would get its slot.
        let is_late = |call: Call| call.deadline < now + PERIOD / 10;
        if let Some(joined) = first.filter(|_| self.is_new)
            && backlog
                .oldest()
                .and_then(|id| backlog.get(id))
                .is_some_and(is_late)
        {
            self.troubled_until = now + PERIOD;
            self.withdrawn((PERIOD, joined.unwrap_or_default()), now);
        }
        self.is_new &= count == 0;
        if now >= self.troubled_until {
            self.size += patient;
        }
    }

    /// The oldest call that can still be served. If there is none, the one with the most time left.
    pub(super) fn choose(&self, backlog: &mut Backlog, now: Moment) -> Option<CallId> {
        if now >= self.troubled_until {
            return backlog.oldest();
        }
        // A call that would only just be served is often withdrawn.
        let served_at = now + self.needed * 2;
        let oldest = backlog.oldest_viable(Moment::default(), served_at);
        let viable = match (oldest, self.patience) {
            // A call that has clearly outlasted the dropped ones has only its deadline.
            (Some((started, _)), Some(patience)) if now.since(started) <= patience * 2 => {
                backlog.oldest_viable(served_at - patience, served_at)
            }
            _ => oldest,
        };
        viable.or_else(|| backlog.latest_deadline())
    }
}
