//! The queue of one lock in memory, with an index, so that no operation searches it.

use std::{
    collections::{BTreeMap, VecDeque, vec_deque},
    sync::Arc,
};

use tokio::sync::Notify;

use crate::{Asker, Claim, HoldId, Mode, Moment, OwnerId, Waiter, backend::CLAIM_WINDOW};

#[derive(Debug, Default)]
pub(super) struct Queue {
    /// Sorted by `number`.
    waiters: VecDeque<QueueEntry>,
    numbers: BTreeMap<(OwnerId, HoldId), u64>,
}

#[derive(Debug)]
pub(super) struct QueueEntry {
    number: u64,
    owner: OwnerId,
    hold: HoldId,
    pub(super) mode: Mode,
    asker: Arc<Asker>,
    since: Moment,
    /// When the waiter last made an attempt or stopped listening. While it listens, it has a clone of `signal`.
    pub(super) last_active: Moment,
    pub(super) signal: Arc<Notify>,
}

impl Queue {
    pub(super) fn len(&self) -> usize {
        self.waiters.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.waiters.is_empty()
    }

    pub(super) fn iter(&self) -> vec_deque::Iter<'_, QueueEntry> {
        self.waiters.iter()
    }

    pub(super) fn front(&self) -> Option<&QueueEntry> {
        self.waiters.front()
    }

    pub(super) fn pop_front(&mut self) {
        if let Some(first) = self.waiters.pop_front() {
            self.numbers.remove(&(first.owner, first.hold));
        }
    }

    /// How many waiters are ahead of this one, if it is in the queue.
    pub(super) fn index(&self, owner: OwnerId, hold: HoldId) -> Option<usize> {
        self.index_of(*self.numbers.get(&(owner, hold))?)
    }

    fn index_of(&self, number: u64) -> Option<usize> {
        let found = self.waiters.binary_search_by_key(&number, |it| it.number);
        found.ok()
    }

    pub(super) fn get_mut(&mut self, claim: &Claim) -> Option<&mut QueueEntry> {
        let index = self.index(claim.owner, claim.hold)?;
        self.waiters.get_mut(index)
    }

    pub(super) fn of_owner(&self, owner: OwnerId) -> impl Iterator<Item = &QueueEntry> {
        let holds = (owner, HoldId::from_u128(0))..=(owner, HoldId::from_u128(u128::MAX));
        let numbers = self.numbers.range(holds);
        numbers.filter_map(|(_, number)| self.waiters.get(self.index_of(*number)?))
    }

    /// Appends a request, unless it is already queued.
    pub(super) fn join(&mut self, claim: &Claim, now: Moment) {
        if let Some(queued) = self.get_mut(claim) {
            queued.last_active = now;
            return;
        }
        let number = self.waiters.back().map_or(0, |last| last.number + 1);
        self.numbers.insert((claim.owner, claim.hold), number);
        self.waiters.push_back(QueueEntry {
            number,
            owner: claim.owner,
            hold: claim.hold,
            mode: claim.mode,
            asker: claim.asker.clone(),
            since: now,
            last_active: now,
            signal: Arc::default(),
        });
    }

    /// Removes a request. Returns its index, if it was in the queue.
    pub(super) fn remove(&mut self, claim: &Claim) -> Option<usize> {
        let number = self.numbers.remove(&(claim.owner, claim.hold))?;
        let index = self.index_of(number)?;
        self.waiters.remove(index);
        Some(index)
    }
}

impl QueueEntry {
    pub(super) fn claim(&self) -> (OwnerId, HoldId, Mode) {
        (self.owner, self.hold, self.mode)
    }

    /// Whether the waiter is not listening, and has made no attempt for a claim window.
    pub(super) fn is_dead(&self, now: Moment) -> bool {
        Arc::strong_count(&self.signal) == 1 && self.last_active + CLAIM_WINDOW <= now
    }

    pub(super) fn info(&self, now: Moment) -> Waiter {
        Waiter {
            owner: self.owner,
            asker: self.asker.clone(),
            waiting_for: now.since(self.since),
        }
    }
}
