//! The local waiters of one lock: calls that have not sent a request yet.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    sync::Arc,
};

use tokio::sync::oneshot;

use super::{
    place::{Place, RequestKind},
    poll_probe::PollProbe,
    queued::{Rank, Signals},
};
use crate::{Mode, Moment, OwnerId};

/// A call that may wait for a lock.
#[derive(Clone, Debug)]
pub(crate) struct Call {
    pub(crate) started: Moment,
    pub(crate) has_long_wait: bool,
    pub(crate) mode: Mode,
    /// An explicit owner, which may already hold the lock in another process.
    pub(crate) owner: Option<OwnerId>,
    /// The deadline for finding out whether `owner` holds the lock, so that a reentrant call does not time out here.
    /// `None` without an owner, or for the first call of a new one.
    pub(crate) lookup_by: Option<Moment>,
    /// Whether the owner holds the lock in this process, as in an upgrade.
    pub(crate) is_holder: bool,
    /// Whether the call's set already holds other locks, which would be idle while the call is held back.
    pub(crate) holds_others: bool,
    /// `None` if the call can neither inherit a place nor pass one on.
    pub(crate) kind: Option<RequestKind>,
    pub(crate) poll_probe: Arc<PollProbe>,
}

/// Identifies a call, and sorts older calls first.
pub(super) type CallId = (Moment, u64);

/// Why a local waiter leaves the backlog.
#[derive(Debug)]
pub(super) enum Verdict {
    /// The call may send its first request.
    Admitted,
    /// The call continues the request of another call that has given up.
    Inherits(Box<InheritedPlace>),
    /// The wait has elapsed, and the store has refused another call.
    Refused,
    /// The client has `max_waiters` other waiters.
    TooMany,
}

/// A place that is being transferred to an heir.
#[derive(Debug)]
pub(crate) struct InheritedPlace {
    pub(crate) place: Place,
    pub(super) queued: Option<(Rank, Arc<Signals>)>,
}

/// The local waiters, indexed so that every operation takes logarithmic time.
#[derive(Debug, Default)]
pub(super) struct Backlog {
    calls: BTreeMap<CallId, (Call, oneshot::Sender<Verdict>)>,
    by_kind: HashMap<RequestKind, BTreeSet<CallId>>,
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

    pub(super) fn get(&self, id: CallId) -> Option<&Call> {
        self.calls.get(&id).map(|(call, _)| call)
    }

    pub(super) fn insert(&mut self, id: CallId, call: Call) -> oneshot::Receiver<Verdict> {
        let (sender, receiver) = oneshot::channel();
        if let Some(kind) = call.kind.clone() {
            self.by_kind.entry(kind).or_default().insert(id);
        }
        self.by_owner.extend(call.owner.map(|owner| (owner, id)));
        self.calls.insert(id, (call, sender));
        receiver
    }

    pub(super) fn remove(&mut self, id: CallId) -> Option<oneshot::Sender<Verdict>> {
        let (call, sender) = self.calls.remove(&id)?;
        if let Some(kind) = &call.kind
            && let Some(same) = self.by_kind.get_mut(kind)
            && same.remove(&id)
            && same.is_empty()
        {
            self.by_kind.remove(kind);
        }
        if let Some(owner) = call.owner {
            self.by_owner.remove(&(owner, id));
        }
        Some(sender)
    }

    /// Removes a call and sends it the verdict.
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

    /// The newest call of a kind, which has the most of its wait left.
    pub(super) fn heir(&self, kind: &RequestKind) -> Option<(CallId, &Call)> {
        let id = *self.by_kind.get(kind)?.last()?;
        Some((id, self.get(id)?))
    }

    pub(super) fn of_owner(&self, owner: OwnerId) -> Option<CallId> {
        let (other, id) = self.by_owner.range((owner, FIRST)..).next()?;
        (*other == owner).then_some(*id)
    }
}
