//! The waiters of this process and their notifications, for all handles of a store.

use std::{
    collections::HashMap,
    sync::Arc,
    time::{Duration, Instant},
};

use futures_util::FutureExt;
use lock_core::{HoldId, Mode};
use parking_lot::Mutex;
use tokio::sync::Notify;

/// The waiters, which stay registered between two attempts.
#[derive(Clone, Debug, Default)]
pub(crate) struct Waiters(Arc<Mutex<HashMap<HoldId, Waiter>>>);

#[derive(Debug)]
struct Waiter {
    /// When it was last used.
    at: Instant,
    /// When it joined the queue, in µs since 1970 by the server's clock. This decides its position.
    queued_since: Option<u64>,
    /// Whether a release of the lock will notify it.
    will_be_notified: bool,
    /// Whether it asks for a shared mode.
    is_shared: bool,
    notifications: Arc<Notifications>,
}

/// The notifications for a waiter. One that arrives before it waits is kept.
#[derive(Debug, Default)]
pub(crate) struct Notifications {
    /// It may try again.
    pub(crate) try_again: Notify,
    /// It is near the front of the queue.
    pub(crate) near_front: Notify,
}

impl Waiters {
    /// After so long without an attempt, a waiter is gone: the client repeats attempts more often.
    const MAX_SILENCE: Duration = Duration::from_secs(60);

    /// Discards earlier notifications, since an attempt begins. Returns when the waiter joined the queue,
    /// if it has.
    pub(crate) fn begin(&self, hold: HoldId) -> Option<u64> {
        let mut waiters = self.0.lock();
        let waiter = waiters.get_mut(&hold)?;
        let notifications = &waiter.notifications;
        for pending in [&notifications.try_again, &notifications.near_front] {
            pending.notified().now_or_never();
        }
        waiter.queued_since
    }

    /// Adds a hold that is about to join the queue: a notification may overtake the reply.
    pub(crate) fn register(&self, hold: HoldId) {
        self.update(hold, |_| ());
    }

    /// Records that this hold is in the queue, since `now` by the server's clock if it is new there.
    pub(crate) fn queued(
        &self,
        hold: HoldId,
        mode: Mode,
        now: Option<u64>,
        will_be_notified: bool,
    ) {
        self.update(hold, |waiter| {
            waiter.queued_since = waiter.queued_since.or(now);
            waiter.will_be_notified = will_be_notified;
            waiter.is_shared = !mode.is_exclusive();
        });
    }

    /// Whether this hold waits for a shared mode.
    pub(crate) fn is_shared(&self, hold: HoldId) -> bool {
        let waiters = self.0.lock();
        waiters.get(&hold).is_some_and(|waiter| waiter.is_shared)
    }

    /// Notifies this hold that it may try again, even if it does not wait at the moment.
    pub(crate) fn notify(&self, hold: HoldId) {
        if let Some(waiter) = self.0.lock().get(&hold) {
            waiter.notifications.try_again.notify_one();
        }
    }

    /// Notifies all waiters, since a notification may have been lost.
    pub(crate) fn notify_all(&self) {
        for waiter in self.0.lock().values() {
            waiter.notifications.try_again.notify_one();
        }
    }

    /// Notifies this hold that it is near the front of the queue.
    pub(crate) fn notify_near_front(&self, hold: HoldId) {
        if let Some(waiter) = self.0.lock().get(&hold) {
            waiter.notifications.near_front.notify_one();
        }
    }

    /// The notifications for this hold, and whether a release of the lock will be one of them.
    pub(crate) fn notifications(&self, hold: HoldId) -> (Arc<Notifications>, bool) {
        self.update(hold, |waiter| {
            (waiter.notifications.clone(), waiter.will_be_notified)
        })
    }

    /// Removes a waiter that has the lock or has given up.
    pub(crate) fn forget(&self, hold: HoldId) {
        self.0.lock().remove(&hold);
    }

    fn update<T>(&self, hold: HoldId, what: impl FnOnce(&mut Waiter) -> T) -> T {
        let at = Instant::now();
        let mut waiters = self.0.lock();
        if waiters.len() == waiters.capacity() {
            // Before the map grows: removes waiters that are gone.
            waiters.retain(|_, waiter| {
                Arc::strong_count(&waiter.notifications) > 1
                    || at.duration_since(waiter.at) < Self::MAX_SILENCE
            });
        }
        let waiter = waiters.entry(hold).or_insert_with(|| Waiter {
            at,
            queued_since: None,
            will_be_notified: false,
            is_shared: false,
            notifications: Arc::default(),
        });
        waiter.at = at;
        what(waiter)
    }
}
