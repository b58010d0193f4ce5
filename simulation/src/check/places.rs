//! Tracks a place in the queue as calls inherit it. Its requests keep the label of the first call.

use lock_core::{Asker, LockKey};

use super::{History, violated, with_history};
use crate::record::{count, trace};

/// Parses the call ID from a label.
pub(crate) fn call_of_label(label: &str) -> Option<usize> {
    label.strip_prefix('c')?.parse().ok()
}

/// Returns the call that currently owns a request on a server.
pub(super) fn call_id(key: &LockKey, asker: &Asker) -> Option<usize> {
    with_history(|history| history.call_id(key, asker))
}

impl History {
    pub(super) fn call_id(&self, key: &LockKey, asker: &Asker) -> Option<usize> {
        let heir = |id: &usize| self.keys.get(key)?.heirs.get(id).copied();
        std::iter::successors(call_of_label(asker.label()?), heir).last()
    }
}

/// Records that the call `heir` took over the request of the call `from`, including its history.
pub(crate) fn inherited(key: &str, from: Option<&str>, heir: Option<&str>) {
    count("inherited places");
    let [Some(from), Some(heir)] = [from, heir].map(|it| call_of_label(it?)) else {
        return;
    };
    trace!("c{heir} inherits the place of c{from} at {key}");
    let key = &LockKey::new(key).expect("a valid key");
    with_history(|history| {
        if history.key(key).heirs.insert(from, heir).is_some() {
            violated(
                "inheritance",
                format_args!("two calls inherited the place of c{from}"),
            );
        }
        let [from, heir] = history
            .calls
            .get_disjoint_mut([from, heir])
            .expect("the calls are distinct");
        heir.inherit(from, key);
        let (from, heir, since) = (from.job, heir.job, heir.place_since);
        history.jobs[heir].started = history.jobs[heir].started.min(since);
        if !history.is_calm_since(since) {
            count("inherited places under faults");
        }
        let key = history.key(key);
        if let Some(at) = key.acquisitions.get(&from).copied() {
            key.acquisitions.insert(heir, at);
        }
        if let Some(at) = key.ended_grants.get(&from).copied() {
            key.ended_grants.insert(heir, at);
        }
        if key.lost_majorities.contains(&from) {
            key.lost_majorities.insert(heir);
        }
    });
}
