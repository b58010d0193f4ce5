//! The waiters of this process and their notifications, for all handles of a store.

use std::{
    collections::{BTreeSet, HashMap},
    sync::Arc,
    time::{Duration, Instant},
};

use futures_util::FutureExt;
use lock_core::{Claim, HoldId, LockKey};
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::wait::place::Place;

/// The waiters, which stay registered between two attempts.
#[derive(Clone, Debug, Default)]
pub(crate) struct Waiters(Arc<Mutex<Registry>>);

#[derive(Debug, Default)]
struct Registry {
    by_hold: HashMap<HoldId, Waiter>,
    /// An index of `by_hold`. In overload, too many releases are abandoned to scan all waiters for each.
    by_key: BTreeSet<(LockKey, HoldId)>,
}

#[derive(Debug)]
struct Waiter {
    key: LockKey,
    /// When this entry was last used.
    at: Instant,
    /// `None` until the server has confirmed that it is queued.
    place: Option<Place>,
    /// Whether a release of the lock will notify it.
    will_be_notified: bool,
    is_shared: bool,
    notifications: Arc<Notifications>,
}

/// A waiter's notifications, which are stored if they arrive before it waits.
#[derive(Debug, Default)]
pub(crate) struct Notifications {
    /// Signals that the waiter should retry now.
    pub(crate) try_again: Notify,
    /// Signals that the waiter is near the front of the queue.
    pub(crate) near_front: Notify,
}

impl Waiters {
    /// A waiter without an attempt for this long is abandoned, because a live client retries more often.
    const MAX_SILENCE: Duration = Duration::from_secs(60);

    /// Discards earlier notifications, since an attempt begins. Returns the waiter's place, if it has one.
    pub(crate) fn begin(&self, hold: HoldId) -> Option<Place> {
        let mut waiters = self.0.lock();
        let waiter = waiters.by_hold.get_mut(&hold)?;
        let notifications = &waiter.notifications;
        for pending in [&notifications.try_again, &notifications.near_front] {
            pending.notified().now_or_never();
        }
        waiter.place
    }

    /// Adds a hold that is about to join the queue: a notification may overtake the reply.
    pub(crate) fn register(&self, claim: &Claim) {
        self.update(claim, |_| ());
    }

    /// Records that a hold is queued.
    pub(crate) fn queued(&self, claim: &Claim, place: Option<Place>, will_be_notified: bool) {
        self.update(claim, |waiter| {
            waiter.place = place.or(waiter.place);
            waiter.will_be_notified = will_be_notified;
            waiter.is_shared = !claim.mode.is_exclusive();
        });
    }

    /// Whether this hold waits for a shared mode.
    pub(crate) fn is_shared(&self, hold: HoldId) -> bool {
        let waiters = self.0.lock();
        waiters
            .by_hold
            .get(&hold)
            .is_some_and(|waiter| waiter.is_shared)
    }

    /// Notifies this hold that it may try again, even if it does not wait at the moment.
    pub(crate) fn notify(&self, hold: HoldId) {
        if let Some(waiter) = self.0.lock().by_hold.get(&hold) {
            waiter.notifications.try_again.notify_one();
        }
    }

    /// Notifies the waiters of one lock, since a notification for one of them may have been lost.
    pub(crate) fn notify_lock(&self, key: &LockKey) {
        let [first, last] = [0, u128::MAX].map(|id| (key.clone(), HoldId::from_u128(id)));
        let waiters = self.0.lock();
        for (_, hold) in waiters.by_key.range(first..=last) {
            waiters.by_hold[hold].notifications.try_again.notify_one();
        }
    }

    /// Notifies all waiters, since a notification may have been lost.
    pub(crate) fn notify_all(&self) {
        for waiter in self.0.lock().by_hold.values() {
            waiter.notifications.try_again.notify_one();
        }
    }

    /// Notifies this hold that it is near the front of the queue.
    pub(crate) fn notify_near_front(&self, hold: HoldId) {
        if let Some(waiter) = self.0.lock().by_hold.get(&hold) {
            waiter.notifications.near_front.notify_one();
        }
    }

    /// Returns a hold's notifications, and whether a release of the lock will notify it.
    pub(crate) fn notifications(&self, claim: &Claim) -> (Arc<Notifications>, bool) {
        self.update(claim, |waiter| {
            (waiter.notifications.clone(), waiter.will_be_notified)
        })
    }

    /// Removes a waiter that has the lock or has given up.
    pub(crate) fn forget(&self, hold: HoldId) {
        let mut waiters = self.0.lock();
        if let Some(waiter) = waiters.by_hold.remove(&hold) {
            waiters.by_key.remove(&(waiter.key, hold));
        }
    }

    fn update<T>(&self, claim: &Claim, change: impl FnOnce(&mut Waiter) -> T) -> T {
        let at = Instant::now();
        let Registry { by_hold, by_key } = &mut *self.0.lock();
        if by_hold.len() == by_hold.capacity() {
            // Remove abandoned waiters before the map grows.
            let gone = by_hold.extract_if(|_, waiter| {
                Arc::strong_count(&waiter.notifications) == 1
                    && at.duration_since(waiter.at) >= Self::MAX_SILENCE
            });
            for (hold, waiter) in gone {
                by_key.remove(&(waiter.key, hold));
            }
        }
        let waiter = by_hold.entry(claim.hold).or_insert_with(|| {
            by_key.insert((claim.key.clone(), claim.hold));
            Waiter {
                key: claim.key.clone(),
                at,
                place: None,
                will_be_notified: false,
                is_shared: false,
                notifications: Arc::default(),
            }
        });
        waiter.at = at;
        change(waiter)
    }
}
