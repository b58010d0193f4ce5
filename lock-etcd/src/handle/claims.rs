//! The local state of this process's lock requests. It is a cache; the keys in etcd are authoritative.

use std::{collections::HashMap, time::Duration};

use lock_core::{Claim, Clock, Moment, SystemClock};
use parking_lot::Mutex;

use crate::{
    lease::pool::Lease,
    record::{Entry, Id},
};

/// A request of this process, and the key that contains its hold: its own key, or that of an earlier hold
/// of the same owner.
pub(crate) type LocalClaim = (State, Entry);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum State {
    /// An attempt is in flight, or its reply was lost.
    Trying,
    /// The request is queued. The lease is present if it was certainly alive when the key was read.
    Queued(Option<Lease>),
    /// The request holds the lock.
    Held,
}

impl State {
    /// Whether no other request can know the owner of a request in this state, and so none can add a hold to its key. A
    /// request that does not queue may be copying a grant from another store.
    #[expect(
        clippy::disallowed_methods,
        reason = "the request has not been granted"
    )]
    pub(crate) fn is_private(self, claim: &Claim) -> bool {
        self != Self::Held && claim.queue && claim.is_only_hold()
    }
}

/// The requests of all handles of a store, and when each was last looked up.
#[derive(Debug, Default)]
pub(crate) struct Claims(Mutex<HashMap<Id, (LocalClaim, Moment)>>);

/// A waiter's lease is no longer kept alive after this long without a lookup. A live client retries every ten seconds.
pub(crate) const ABANDONED_AFTER: Duration = Duration::from_secs(15);

impl Claims {
    pub(crate) fn find(&self, id: &Id) -> Option<LocalClaim> {
        let mut claims = self.0.lock();
        let (known, seen) = claims.get_mut(id)?;
        *seen = SystemClock.now();
        Some(known.clone())
    }

    pub(crate) fn set(&self, id: &Id, state: State, mut entry: Entry) {
        let mut claims = self.0.lock();
        if let Some(((State::Held, known), _)) = claims.get(id) {
            entry.has_siblings |= known.has_siblings;
        }
        if let Some(((_, known), _)) = claims.get(id)
            && known.created == entry.created
        {
            entry.joined_at = known.joined_at;
        }
        claims.insert(id.clone(), ((state, entry), SystemClock.now()));
    }

    /// Replaces the key of a held request with a newer read of it, unless the request was released meanwhile.
    pub(crate) fn update_held(&self, id: &Id, entry: &Entry, has_siblings: bool) {
        if let Some(((State::Held, known), _)) = self.0.lock().get_mut(id)
            && known.modified < entry.modified
        {
            *known = Entry {
                has_siblings,
                ..entry.clone()
            };
        }
    }

    pub(crate) fn forget(&self, id: &Id) -> Option<LocalClaim> {
        self.0.lock().remove(id).map(|(known, _)| known)
    }

    /// The leases of the requests that are in the queue, or may be. Forgets requests that are abandoned and
    /// have no live lease.
    pub(crate) fn queued(&self, now: Moment, is_alive: impl Fn(i64) -> bool) -> Vec<i64> {
        let mut claims = self.0.lock();
        let is_abandoned = |seen| now.since(seen) >= ABANDONED_AFTER;
        claims.retain(|_, ((_, entry), seen)| !is_abandoned(*seen) || is_alive(entry.lease));
        let queued = claims
            .values()
            .filter(|((state, _), seen)| *state != State::Held && !is_abandoned(*seen));
        queued.map(|((_, entry), _)| entry.lease).collect()
    }

    /// Forgets the requests in the queue, and returns their keys.
    pub(crate) fn take_queued(&self) -> Vec<Entry> {
        let mut claims = self.0.lock();
        let queued = claims.extract_if(|_, ((state, _), _)| matches!(state, State::Queued(_)));
        queued.map(|(_, ((_, entry), _))| entry).collect()
    }
}
