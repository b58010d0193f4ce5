//! The policy: how many calls for one lock may be in the store, and which one is next. Callers pass the time.
//!
//! A call occupies a slot from its admission until it ends. The size follows additive increase and multiplicative
//! decrease, with a withdrawal as the sign of congestion, and is never below one. A window is *troubled* for a
//! [`PERIOD`] after any of its calls has given up, and *calm* otherwise.
//!
//! | Rule | What it does |
//! | --- | --- |
//! | Small start | A window starts with [`INITIAL_SIZE`] slots. |
//! | Pacing | At most [`MAX_UNANSWERED`] exclusive calls await their first reply. |
//! | Short queue | A calm window grows by one for each call that joins a [`SHORT_QUEUE`]. |
//! | Increase | The window grows by one for each grant. |
//! | Decrease | The window shrinks by [`DECREASE_DIVISOR`] for each withdrawal. |
//! | Standing queue | It also shrinks for a grant that shows a [needlessly long queue](Window::is_standing_queue). |
//! | Expiry | A slot is freed after a [`PERIOD`]. If its call is in the queue, a calm window grows by one. |
//! | No savings | The size exceeds the number of calls by at most [`MAX_SPARE_SLOTS`]. |
//! | Skipping | A troubled window passes over calls whose deadline is too near for them to be served. |
//! | Patience | It also passes over calls that are nearly as old as the futures that were dropped. |
//!
//! Each rule has a test in the simulator's `admission/rules.rs` that fails without it.

use std::time::Duration;

use smallvec::SmallVec;

use super::backlog::{Backlog, Call, CallId};
use crate::{Mode, Moment};

/// Enough for a light client behind a long queue. With 8, the first calls of 100 clients swamp a slow store.
const INITIAL_SIZE: usize = 4;

/// Calls that await their first reply can reach the queue in any order.
const MAX_UNANSWERED: usize = 8;

/// A queue in the store that is shorter than this costs little, so waiters join it as fast as the store answers.
pub(super) const SHORT_QUEUE: usize = 64;

/// So many waiters keep a lock busy. More serve no further calls, and cost some stores time on every request.
const SUFFICIENT_QUEUE: u32 = 8;

/// A decrease takes this fraction of the size.
const DECREASE_DIVISOR: usize = 8;

/// Spare slots absorb a few stray withdrawals. Without a limit, a calm time would save up room for a rush.
const MAX_SPARE_SLOTS: usize = 128;

/// A lock is overloaded if FIFO order would take this many times a call's wait. A lock near its limit is not.
const OVERLOAD_FACTOR: u32 = 2;

/// A call is viable if it has this many times the time that calls need. One that would only just be served is often
/// withdrawn, because the reply times of real stores scatter.
const SAFETY_FACTOR: u32 = 2;

/// An estimate falls by this fraction of the difference to each lower sample.
const DECAY_DIVISOR: u32 = 8;

/// A call that is this many times older than the dropped ones is assumed to wait until its deadline.
const OUTLASTING_FACTOR: u32 = 2;

/// How long a waiter keeps its slot at most, and how long a call that gave up affects the others.
const PERIOD: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub(super) struct Window {
    size: usize,
    /// Oldest first.
    slots: SmallVec<[Slot; 2]>,
    /// How many of them have calls without a reply.
    unanswered: usize,
    /// How long a call recently needed in the store.
    needed: Duration,
    /// The recent age at which futures were dropped. A timeout around the future is visible only in this way.
    patience: Option<Duration>,
    troubled_until: Moment,
}

#[derive(Debug)]
struct Slot {
    call: CallId,
    since: Moment,
    is_answered: bool,
}

/// A call's time in the store.
#[derive(Clone, Copy, Debug)]
pub(super) struct Stay {
    pub(super) time: Duration,
    /// Where the call joined the queue, or 0 if it did not.
    pub(super) position: u32,
}

/// Follows a rising sample at once, and a falling one slowly.
fn follow(estimate: Duration, sample: Duration) -> Duration {
    sample.max(estimate - estimate.saturating_sub(sample) / DECAY_DIVISOR)
}

impl Default for Window {
    fn default() -> Self {
        Self {
            size: INITIAL_SIZE,
            slots: SmallVec::new(),
            unanswered: 0,
            needed: Duration::ZERO,
            patience: None,
            troubled_until: Moment::default(),
        }
    }
}

impl Window {
    pub(super) fn used(&self) -> usize {
        self.slots.len()
    }

    pub(super) fn has_room(&self) -> bool {
        self.used() < self.size
    }

    /// Whether a call in this mode would get ahead of the store's replies. Only shared calls can gain from that.
    pub(super) fn outruns_store(&self, mode: Mode) -> bool {
        mode.is_exclusive() && self.unanswered >= MAX_UNANSWERED
    }

    fn is_calm(&self, now: Moment) -> bool {
        now >= self.troubled_until
    }

    pub(super) fn occupy(&mut self, call: CallId, now: Moment) {
        self.unanswered += 1;
        self.slots.push(Slot {
            call,
            since: now,
            is_answered: false,
        });
    }

    pub(super) fn vacate(&mut self, call: CallId) {
        if let Some(index) = self.slots.iter().position(|slot| slot.call == call)
            && !self.slots.remove(index).is_answered
        {
            self.unanswered -= 1;
        }
    }

    /// Limits the size to what so many calls can use.
    pub(super) fn limit_to(&mut self, calls: usize) {
        self.size = self.size.min(calls + MAX_SPARE_SLOTS);
    }

    /// A call has joined the store's queue, which now has this length.
    pub(super) fn queued(&mut self, call: CallId, length: usize, now: Moment) {
        if let Some(slot) = self.slots.iter_mut().rev().find(|slot| slot.call == call) {
            slot.is_answered = true;
            self.unanswered -= 1;
            if length < SHORT_QUEUE && self.is_calm(now) {
                self.size += 1;
            }
        }
    }

    /// A call got the lock, while `backlog` others wait in the client.
    pub(super) fn granted(&mut self, call: &Call, stay: Stay, backlog: usize, now: Moment) {
        self.needed = follow(self.needed, stay.time);
        if self.is_standing_queue(call, stay, backlog, now) {
            self.shrink();
        } else {
            self.size += 1;
        }
    }

    /// Whether a granted call has waited in a longer queue than the lock needs, while the lock is overloaded.
    /// Withdrawals alone would let the queue grow to the length of the wait.
    fn is_standing_queue(&self, call: &Call, stay: Stay, backlog: usize, now: Moment) -> bool {
        // Readers gain from a long queue, because they are granted together.
        if self.is_calm(now) || stay.position <= SUFFICIENT_QUEUE || call.mode == Mode::READ {
            return false;
        }
        let mut wait = call.deadline.since(call.started);
        if let Some(patience) = self.patience
            && now.since(call.started) <= patience
        {
            wait = wait.min(patience);
        }
        // The queue's pace does not depend on this client's share, so a small window cannot make this true.
        let fifo_wait = stay.time + stay.time.mul_f64(backlog as f64) / stay.position;
        fifo_wait / OVERLOAD_FACTOR > wait
    }

    /// A call gave up after this time in the store.
    pub(super) fn withdrawn(&mut self, time: Duration) {
        self.needed = self.needed.max(time);
        self.shrink();
    }

    fn shrink(&mut self) {
        self.size = (self.size - self.size.div_ceil(DECREASE_DIVISOR)).max(1);
    }

    /// A call gave up, in the store or in the client.
    pub(super) fn gave_up(&mut self, now: Moment) {
        if self.is_calm(now) {
            self.patience = None;
        }
        self.troubled_until = now + PERIOD;
    }

    /// The future of the call that gave up was dropped at this age.
    pub(super) fn dropped(&mut self, age: Duration) {
        self.patience = Some(follow(self.patience.unwrap_or_default(), age));
    }

    /// When [`expire`](Self::expire) has something to do.
    pub(super) fn next_expiry(&self) -> Option<Moment> {
        self.slots.first().map(|slot| slot.since + PERIOD)
    }

    /// Frees the slots of patient waiters and of futures that are no longer polled.
    pub(super) fn expire(&mut self, now: Moment) {
        let is_calm = self.is_calm(now);
        let count = self
            .slots
            .partition_point(|slot| slot.since + PERIOD <= now);
        for slot in self.slots.drain(..count) {
            if !slot.is_answered {
                self.unanswered -= 1;
            } else if is_calm {
                self.size += 1;
            }
        }
    }

    /// The oldest call that can still be served. If there is none, the newest.
    pub(super) fn choose(&self, backlog: &mut Backlog, now: Moment) -> Option<CallId> {
        if self.is_calm(now) {
            return backlog.oldest();
        }
        let served_at = now + self.needed * SAFETY_FACTOR;
        let mut viable = backlog.oldest_viable(Moment::default(), served_at);
        if let Some((started, _)) = viable
            && let Some(patience) = self.patience
            && now.since(started) <= patience * OUTLASTING_FACTOR
        {
            viable = backlog.oldest_viable(served_at - patience, served_at);
        }
        viable.or_else(|| backlog.newest())
    }
}
