//! The policy: how many calls for one lock may be in the store, and which one is next. Callers pass the time.

use std::time::Duration;

use smallvec::SmallVec;

use super::backlog::{Backlog, Call, CallId};
use crate::{Mode, Moment, backend::jitter};

/// The first size of a window, and how many exclusive calls may await their first reply at most.
const INITIAL_SIZE: usize = 8;

/// A queue in the store that is shorter than this costs little, so waiters join it as fast as the store answers.
pub(super) const SHORT_QUEUE: usize = 64;

/// How long a waiter keeps its slot at most, and how long a call that gave up affects the others.
const PERIOD: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub(super) struct Window {
    size: usize,
    /// Oldest first.
    slots: SmallVec<[Slot; 2]>,
    /// How many of them have calls without a reply.
    unanswered: usize,
    /// Whether no call has left its slot yet. Many new clients that each filled their window at once would swamp the
    /// store before any of them learned of the others.
    is_new: bool,
    /// How long a call recently needed in the store.
    needed: Duration,
    /// The recent age at which futures were dropped. A timeout around the future is visible only in this way.
    patience: Option<Duration>,
    /// Until then, a call has recently given up.
    troubled_until: Moment,
    rest: Option<Rest>,
}

/// Even one waiter of each client can be too many. A window that cannot shrink further stays closed, and the client
/// looks at the queue from time to time, which costs the store far less than a waiter that joins and withdraws.
#[derive(Debug)]
struct Rest {
    next_look: Moment,
    /// The longest time between two looks.
    interval: Duration,
    /// The window opens if the queue is no longer than this. It doubles with each look, so that no client starves.
    accepted: usize,
}

#[derive(Debug)]
struct Slot {
    call: CallId,
    since: Moment,
    is_queued: bool,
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
            rest: None,
        }
    }
}

impl Window {
    pub(super) fn used(&self) -> usize {
        self.slots.len()
    }

    pub(super) fn has_room(&self) -> bool {
        self.used() < self.size && self.rest.is_none()
    }

    /// Whether a call in this mode would get ahead of the store's replies. Only shared calls can gain from that.
    pub(super) fn outruns_store(&self, mode: Mode) -> bool {
        let answered = self.used() - self.unanswered;
        let is_early = self.is_new && self.unanswered >= answered.max(1);
        mode.is_exclusive() && (is_early || self.unanswered >= INITIAL_SIZE)
    }

    /// Whether withdrawals have shrunk it as far as they can.
    pub(super) fn is_minimal(&self) -> bool {
        self.size == 1
    }

    pub(super) fn occupy(&mut self, call: CallId, now: Moment) {
        self.unanswered += 1;
        self.slots.push(Slot {
            call,
            since: now,
            is_queued: false,
        });
    }

    pub(super) fn vacate(&mut self, call: CallId) {
        if let Some(index) = self.slots.iter().position(|slot| slot.call == call) {
            self.unanswered -= usize::from(!self.slots.remove(index).is_queued);
            self.is_new = false;
        }
    }

    /// Keeps the size within twice the number of `calls`, so that a calm time saves up no room for a rush.
    pub(super) fn limit_to(&mut self, calls: usize) {
        self.size = self.size.min((2 * calls).max(INITIAL_SIZE));
    }

    /// A call has joined the store's queue, which now has this length.
    pub(super) fn queued(&mut self, call: CallId, length: usize, now: Moment) {
        if let Some(slot) = self.slots.iter_mut().rev().find(|slot| slot.call == call) {
            slot.is_queued = true;
            self.unanswered -= 1;
            self.size += usize::from(length < SHORT_QUEUE && now >= self.troubled_until);
            if self.is_new && length >= SHORT_QUEUE {
                self.size = self.size.min(self.used());
            }
        }
    }

    /// A call got the lock after `stay` in the store, where it had joined the queue at `position`.
    pub(super) fn granted(
        &mut self,
        call: &Call,
        (stay, position): (Duration, u32),
        backlog: usize,
        now: Moment,
    ) {
        self.needed = follow(self.needed, stay);
        self.rest = None;
        // A longer queue would serve no more calls, and costs some stores time on every request. Readers gain from it.
        let is_longer_than_needed = position as usize > INITIAL_SIZE && call.mode != Mode::READ;
        // The queue's pace does not depend on this client's share, so a small window cannot make this true.
        let fifo_wait = || stay.mul_f64(1.0 + backlog as f64 / f64::from(position));
        if is_longer_than_needed
            && now < self.troubled_until
            && fifo_wait() / 2 > self.wait_of(call, now)
        {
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

    /// A call gave up after `stay` in the store, where it had joined the queue at `position`, or had no reply.
    pub(super) fn withdrawn(&mut self, (stay, position): (Duration, u32), now: Moment) {
        self.shrink();
        self.needed = self.needed.max(stay);
        let is_crowded = position == 0 || position as usize > INITIAL_SIZE;
        if is_crowded && self.is_minimal() && self.slots.is_empty() {
            let interval = stay.min(PERIOD);
            self.rest = Some(Rest {
                next_look: now + jitter(interval),
                interval,
                accepted: INITIAL_SIZE,
            });
        }
    }

    /// Whether the window rests, and a look at the queue is due.
    pub(super) fn wants_look(&self, now: Moment) -> bool {
        self.rest.as_ref().is_some_and(|rest| now >= rest.next_look)
    }

    /// The store's queue has this length.
    pub(super) fn looked(&mut self, length: usize, now: Moment) {
        self.rest.take_if(|rest| length <= rest.accepted);
        if let Some(rest) = self.rest.as_mut().filter(|rest| now >= rest.next_look) {
            rest.accepted *= 2;
            rest.next_look = now + jitter(rest.interval);
        }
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

    /// Frees the slots of patient waiters, and of futures that are no longer polled.
    pub(super) fn expire(&mut self, now: Moment) {
        let count = self
            .slots
            .partition_point(|slot| slot.since + PERIOD <= now);
        let patient = self
            .slots
            .drain(..count)
            .filter(|slot| slot.is_queued)
            .count();
        self.unanswered -= count - patient;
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
