//! The local waiters of one lock: calls that have not sent a request yet.

use std::collections::{BTreeMap, BTreeSet};

use tokio::sync::oneshot;

use crate::{Mode, Moment, OwnerId};

/// A call that may wait for a lock.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Call {
    pub(crate) started: Moment,
    pub(crate) deadline: Moment,
    pub(crate) mode: Mode,
    /// An explicit owner, which may already hold the lock in another process.
    pub(crate) owner: Option<OwnerId>,
    /// Whether it holds the lock in this process, as in an upgrade.
    pub(crate) is_holder: bool,
    /// Whether it is part of a set that holds other locks, which would be idle while it is held back.
    pub(crate) holds_others: bool,
}

/// Identifies a call, and sorts older calls first.
pub(super) type CallId = (Moment, u64);

/// Why a local waiter leaves the backlog.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    /// It may send its first request.
    Admitted,
    /// Its wait is over, and the store has refused another call.
    Refused,
    /// The client has `max_waiters` other waiters.
    TooMany,
}

/// Every operation takes amortized logarithmic time.
#[derive(Debug, Default)]
pub(super) struct Backlog {
    calls: BTreeMap<CallId, (Call, oneshot::Sender<Verdict>)>,
    /// The calls that have not been passed over for their deadline.
    viable: BTreeSet<CallId>,
    by_owner: BTreeSet<(OwnerId, CallId)>,
}

const FIRST: CallId = (Moment::from_nanos(0), 0);

impl Backlog {
    pub(super) fn len(&self) -> usize {
        self.calls.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.calls.is_empty()
    }

    pub(super) fn get(&self, id: CallId) -> Option<Call> {
        self.calls.get(&id).map(|(call, _)| *call)
    }

    pub(super) fn insert(&mut self, id: CallId, call: Call) -> oneshot::Receiver<Verdict> {
        let (sender, receiver) = oneshot::channel();
        self.calls.insert(id, (call, sender));
        self.viable.insert(id);
        self.by_owner.extend(call.owner.map(|owner| (owner, id)));
        receiver
    }

    pub(super) fn remove(&mut self, id: CallId) -> Option<oneshot::Sender<Verdict>> {
        let (call, sender) = self.calls.remove(&id)?;
        self.viable.remove(&id);
        if let Some(owner) = call.owner {
            self.by_owner.remove(&(owner, id));
        }
        Some(sender)
    }

    /// Removes a call, and tells it why.
    pub(super) fn decide(&mut self, id: CallId, verdict: Verdict) {
        if let Some(sender) = self.remove(id) {
            sender.send(verdict).ok();
        }
    }

    pub(super) fn oldest(&self) -> Option<CallId> {
        self.calls.keys().next().copied()
    }

    pub(super) fn newest(&self) -> Option<CallId> {
        self.calls.keys().next_back().copied()
    }

    /// The oldest call that has started at or after `since`, and whose deadline is at or after `until`.
    pub(super) fn oldest_viable(&mut self, since: Moment, until: Moment) -> Option<CallId> {
        loop {
            let id = *self.viable.range((since, 0)..).next()?;
            if self.get(id)?.deadline >= until {
                return Some(id);
            }
            self.viable.remove(&id);
        }
    }

    pub(super) fn of_owner(&self, owner: OwnerId) -> Option<CallId> {
        let (other, id) = self.by_owner.range((owner, FIRST)..).next()?;
        (*other == owner).then_some(*id)
    }
}
