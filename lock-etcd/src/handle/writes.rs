//! The writes to existing keys that are in flight, or whose replies were lost.

use std::{collections::HashMap, time::Duration};

use lock_core::{Clock, HoldId, Moment, SystemClock};
use parking_lot::Mutex;

use crate::record::Entry;

/// A write is forgotten after this long, in case its request is never renewed or released.
const FORGET_AFTER: Duration = Duration::from_secs(600);

/// For each request, the key as it was before the write, and when that was sent.
#[derive(Debug, Default)]
pub(crate) struct UnansweredWrites(Mutex<HashMap<HoldId, (Entry, Moment)>>);

impl UnansweredWrites {
    pub(crate) fn insert(&self, hold: HoldId, before: &Entry) {
        let (mut writes, now) = (self.0.lock(), SystemClock.now());
        writes.retain(|_, (_, sent)| now.since(*sent) < FORGET_AFTER);
        writes.insert(hold, (before.clone(), now));
    }

    pub(crate) fn get(&self, hold: HoldId) -> Option<Entry> {
        self.0.lock().get(&hold).map(|(before, _)| before.clone())
    }

    /// Forgets a write, unless the request has sent one to another version of the key since.
    pub(crate) fn remove(&self, hold: HoldId, before: &Entry) {
        let mut writes = self.0.lock();
        if writes
            .get(&hold)
            .is_some_and(|(last, _)| last.key == before.key && last.modified == before.modified)
        {
            writes.remove(&hold);
        }
    }
}
