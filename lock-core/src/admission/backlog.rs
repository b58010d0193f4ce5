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
}

/// Calls by their ids, which grow with each arrival. Every operation takes logarithmic time.
#[derive(Debug, Default)]
pub(super) struct Backlog {
    calls: BTreeMap<u64, (Call, oneshot::Sender<()>)>,
    by_deadline: BTreeSet<(Moment, u64)>,
    by_owner: BTreeSet<(OwnerId, u64)>,
}

impl Backlog {
    pub(super) fn len(&self) -> usize {
        self.calls.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.calls.is_empty()
    }

    /// Adds a call. The receiver completes when the call is removed.
    pub(super) fn insert(&mut self, id: u64, call: Call) -> oneshot::Receiver<()> {
        let (sender, receiver) = oneshot::channel();
        self.calls.insert(id, (call, sender));
        self.by_deadline.insert((call.deadline, id));
        self.by_owner.extend(call.owner.map(|owner| (owner, id)));
        receiver
    }

    pub(super) fn remove(&mut self, id: u64) -> Option<Call> {
        let (call, _wakes_on_drop) = self.calls.remove(&id)?;
        self.by_deadline.remove(&(call.deadline, id));
        if let Some(owner) = call.owner {
            self.by_owner.remove(&(owner, id));
        }
        Some(call)
    }

    pub(super) fn oldest(&self) -> Option<(u64, Call)> {
        let (id, (call, _)) = self.calls.first_key_value()?;
        Some((*id, *call))
    }

    /// The call with the latest deadline; the newest one if several have it.
    pub(super) fn latest_deadline(&self) -> Option<u64> {
        self.by_deadline.last().map(|(_, id)| *id)
    }

    pub(super) fn of_owner(&self, owner: OwnerId) -> Option<u64> {
        let mut calls = self.by_owner.range((owner, 0)..=(owner, u64::MAX));
        calls.next().map(|(_, id)| *id)
    }
}
