//! Follows a place in the queue from call to call. Its requests keep the label of the first.

use lock_core::{Asker, LockKey};

use super::{History, violated, with};
use crate::record::{count, trace};

/// Returns the call that a label names.
pub(crate) fn call_of_label(label: &str) -> Option<usize> {
    label.strip_prefix('c')?.parse().ok()
}

/// Returns the call that a request in a server belongs to now.
pub(super) fn id_of(key: &LockKey, asker: &Asker) -> Option<usize> {
    with(|history| history.id_of(key, asker))
}

impl History {
    pub(super) fn id_of(&self, key: &LockKey, asker: &Asker) -> Option<usize> {
        let heir = |id: &usize| self.keys.get(key)?.heirs.get(id).copied();
        std::iter::successors(call_of_label(asker.label()?), heir).last()
    }
}

/// Records that a call continues the request of another, with all that has happened to that request.
pub(crate) fn inherited(key: &str, from: Option<&str>, heir: Option<&str>) {
    count("inherited places");
    let [Some(from), Some(heir)] = [from, heir].map(|it| call_of_label(it?)) else {
        return;
    };
    trace!("c{heir} inherits the place of c{from} at {key}");
    let key = &LockKey::new(key).expect("a valid key");
    with(|history| {
        if history.key(key).heirs.insert(from, heir).is_some() {
            violated("inheritance", format_args!("c{from} has two heirs"));
        }
        let [from, heir] = history
            .calls
            .get_disjoint_mut([from, heir])
            .expect("two calls");
        heir.inherit(from, key);
        let (from, heir, since) = (from.job, heir.job, heir.place_since);
        history.jobs[heir].started = history.jobs[heir].started.min(since);
        if !history.is_calm_since(since) {
            count("inherited places under faults");
        }
        let key = history.key(key);
        if let Some(at) = key.ended_grants.get(&from).copied() {
            key.ended_grants.insert(heir, at);
        }
        if key.lost_majorities.contains(&from) {
            key.lost_majorities.insert(heir);
        }
    });
}
