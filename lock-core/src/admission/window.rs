//! The policy: how many [places](super::place) a client has in the store's queue of one lock, and which call gets the
//! next one. It estimates no rate and no duration.
//!
//! The rules that give up FIFO order apply only while the lock is in [`Overload`]. A client is then *behind* if FIFO
//! order would serve none of its local waiters, because a call older than all of them has given up. It stays behind
//! until it has had two more grants, it has no local waiters, or the overload ends.
//!
//! | Rule | What it does |
//! | --- | --- |
//! | Inheritance | In overload, a call that gives up leaves its place to the newest local waiter of its [kind](super::place::RequestKind). |
//! | Small start | A client starts with [`INITIAL_PLACES`]. |
//! | Group | Shared calls have as many places as the lock can grant at once, up to a [`SHORT_QUEUE`]. |
//! | Short queue | The client gains a place for each call that joins a [`SHORT_QUEUE`], unless it is behind. |
//! | Long wait | Up to a [`LONG_QUEUE`], it gains one for a call that has waited for [`MAX_DELAY`], unless it is behind. |
//! | End of a burst | Without overload, that takes only an [`ARRIVAL_GAP`] without new calls. |
//! | Increase | It gains a place for each grant, unless it is behind. |
//! | Catching up | Even when behind, it gains one if the place was not inherited and there is no [`LARGE_BACKLOG`]. |
//! | Decrease | For any other grant it loses a place, down to [`MIN_PLACES`]. |
//! | Withdrawal | If a place finds no heir in overload, the client keeps only those in use, or one, until its next grant. |
//! | Congestion | If the store [reports it](crate::DistributedLock::is_congested), a long queue counts as overload, and the client keeps one place. |
//! | Spare limit | The client has at most [`MAX_SPARE_PLACES`] unused places. |
//! | Newest first | A new place goes to the oldest local waiter, or to the newest if the client is behind. |
//! | Poll probe | A place stops counting if its future ignores a wakeup for a [`POLL_PROBE_INTERVAL`]. |
//!
//! Each rule has a test in the simulator's `admission/rules.rs` that fails without it.

use std::{collections::VecDeque, sync::Arc, time::Duration};

use super::{
    backlog::{Backlog, CallId},
    overload::Overload,
    poll_probe::PollProbe,
};
use crate::{Mode, Moment};

/// Enough for a lightly loaded client behind a long queue.
const INITIAL_PLACES: usize = 4;

/// With this many local waiters, a client is behind because of its load rather than a past delay. More places would
/// only lengthen the queue, which slows down every request on some stores.
const LARGE_BACKLOG: usize = 128;

/// With a second place, the next call is in the queue before the client releases the lock.
const MIN_PLACES: usize = 2;

/// A queue in the store that is shorter than this costs little, so waiters join it as fast as the store answers.
pub(super) const SHORT_QUEUE: u32 = 64;

/// Some stores read the whole queue for a request, so beyond this length only grants add places.
const LONG_QUEUE: u32 = 1024;

/// How long a local waiter waits for an extra place. While calls keep arriving, overload takes time to show.
const MAX_DELAY: Duration = Duration::from_secs(1);

/// A pause in arrivals that distinguishes a burst from the start of sustained load.
const ARRIVAL_GAP: Duration = Duration::from_millis(100);

/// Spare places absorb a burst. Without a limit, they would accumulate under light load and flood the queue later.
const MAX_SPARE_PLACES: usize = 8;

const POLL_PROBE_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub(super) struct Window {
    /// The calls that have a place, sorted. Most arrive last and leave first.
    slots: VecDeque<(CallId, Arc<PollProbe>)>,
    size: usize,
    overload: Overload,
    is_overloaded: bool,
    last_arrival: Moment,
    /// Whether a place has found no heir since the last grant.
    has_withdrawn: bool,
    /// For how many more grants the client is behind.
    behind_for: usize,
    next_probe: Moment,
}

impl Default for Window {
    fn default() -> Self {
        Self {
            slots: VecDeque::new(),
            size: INITIAL_PLACES,
            overload: Overload::default(),
            is_overloaded: false,
            last_arrival: Moment::default(),
            has_withdrawn: false,
            behind_for: 0,
            next_probe: Moment::default(),
        }
    }
}

/// How many calls in this mode the lock can grant at once.
fn max_concurrent_grants(mode: Mode) -> usize {
    match mode {
        Mode::Exclusive => 1,
        Mode::Shared { permits, limit } => (limit.get() / permits).clamp(1, SHORT_QUEUE) as usize,
    }
}

impl Window {
    /// Updates `is_overloaded`, and restores the window once an overload has ended.
    pub(super) fn refresh(&mut self, now: Moment) {
        self.is_overloaded = self.overload.is_active(now);
        if !self.is_overloaded {
            if self.has_withdrawn || self.is_behind() {
                self.size = self.size.max(self.slots.len() + INITIAL_PLACES);
            }
            (self.has_withdrawn, self.behind_for) = (false, 0);
        }
    }

    /// Counts a call that has given up. With a steady stream of local waiters, one such call confirms overload: waiting
    /// for a second would make every client of a fleet cancel and rejoin at the same moment.
    pub(super) fn gave_up(&mut self, backlog: &Backlog, now: Moment) {
        self.overload.gave_up(now);
        let is_stream = now < self.last_arrival + ARRIVAL_GAP
            && backlog
                .oldest()
                .is_some_and(|(started, _)| started + ARRIVAL_GAP < self.last_arrival);
        if is_stream && backlog.len() >= SHORT_QUEUE as usize {
            self.overload.confirm();
        }
        self.refresh(now);
    }

    pub(super) fn is_overloaded(&self) -> bool {
        self.is_overloaded
    }

    pub(super) fn arrived(&mut self, now: Moment) {
        self.last_arrival = now;
    }

    /// When the oldest local waiter, which began at `started`, gets a place of its own. The client has `own` of the
    /// `length` waiters in the store's queue.
    pub(super) fn next_extra_place(
        &self,
        started: Moment,
        own: usize,
        length: u32,
    ) -> Option<Moment> {
        // Concurrent requests may reach the store in any order.
        let joining = self.slots.len().saturating_sub(own);
        if self.is_behind() || joining >= INITIAL_PLACES || length >= LONG_QUEUE {
            None
        } else if self.is_overloaded {
            // Serves a call that outlasts those that give up, such as the calls of a `select!` loop.
            Some(started + 2 * MAX_DELAY)
        } else {
            Some((started + MAX_DELAY).min(self.last_arrival + ARRIVAL_GAP))
        }
    }

    pub(super) fn add_place(&mut self) {
        self.size = self.size.max(self.slots.len() + 1);
    }

    pub(super) fn is_behind(&self) -> bool {
        self.behind_for > 0
    }

    pub(super) fn has_room(&self, mode: Mode) -> bool {
        self.slots.len() < self.size
            || !self.has_withdrawn && self.slots.len() < max_concurrent_grants(mode)
    }

    pub(super) fn occupy(&mut self, call: CallId, poll_probe: Arc<PollProbe>) {
        let index = self.slots.partition_point(|(id, _)| *id < call);
        self.slots.insert(index, (call, poll_probe));
    }

    /// Returns whether the call had a place.
    pub(super) fn vacate(&mut self, call: CallId) -> bool {
        let index = self.slots.binary_search_by_key(&call, |(id, _)| *id);
        index.is_ok_and(|index| self.slots.remove(index).is_some())
    }

    /// Records that a call has joined the store's queue, which now has `length` waiters.
    pub(super) fn queued(&mut self, length: u32) {
        if length < SHORT_QUEUE && !self.has_withdrawn && !self.is_behind() {
            self.size += 1;
        }
    }

    pub(super) fn granted(&mut self, is_heir: bool, local_waiters: usize) {
        self.overload.served();
        self.has_withdrawn = false;
        self.behind_for = self.behind_for.saturating_sub(1);
        let can_catch_up = !is_heir && local_waiters < LARGE_BACKLOG;
        if !self.is_behind() || can_catch_up {
            self.size += 1;
        } else if self.size > MIN_PLACES {
            self.size -= 1;
        }
    }

    /// Records that a call has given up its place without an heir, which costs two requests.
    pub(super) fn withdrawn(&mut self) {
        if self.is_overloaded {
            self.has_withdrawn = true;
            self.size = self.size.min(self.slots.len()).max(1);
        }
    }

    /// Begins the overload before any call has given up. Each further waiter would cost the store two requests, and time out.
    pub(super) fn congested(&mut self, now: Moment) {
        self.overload.gave_up(now);
        self.overload.confirm();
        (self.is_overloaded, self.has_withdrawn, self.size) = (true, true, 1);
    }

    /// Records that a call older than all local waiters has given up. `mode` is that of the oldest local waiter.
    pub(super) fn fall_behind(&mut self, mode: Mode) {
        // The client has caught up if no such call gives up between two grants. That is common near the lock's
        // capacity, so the client keeps its share. A semaphore's grants can arrive together and count as one. Grants to
        // readers count separately, because readers benefit from a long queue.
        if self.is_overloaded {
            self.behind_for = 1 + if mode == Mode::READ {
                1
            } else {
                max_concurrent_grants(mode)
            };
        }
    }

    /// Caps the spare places after a round of admissions, which has left `local_waiters` waiting.
    pub(super) fn settle(&mut self, local_waiters: usize) {
        self.size = self.size.min(self.slots.len() + MAX_SPARE_PLACES);
        if local_waiters == 0 {
            self.behind_for = 0;
        }
    }

    pub(super) fn next_probe(&self) -> Moment {
        self.next_probe
    }

    /// Frees the places of the futures that have ignored [`send_probes`](Self::send_probes).
    pub(super) fn vacate_unpolled(&mut self) {
        self.slots
            .retain(|(_, poll_probe)| !poll_probe.is_unpolled());
    }

    pub(super) fn send_probes(&mut self, now: Moment) {
        self.next_probe = now + POLL_PROBE_INTERVAL;
        self.slots
            .iter()
            .for_each(|(_, poll_probe)| poll_probe.request());
    }
}
