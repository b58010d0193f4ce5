//! A local copy of a watched lock's keys, built from one read and the events after it.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    mem,
};

use etcd_client::{Event, EventType, GetResponse, ResponseHeader};
use lock_core::{
    Claim, Mode, OwnerId,
    backend::{FRONT, fits},
};

use crate::{
    ops::statements::View,
    record::{Entry, Names},
};

/// A key's create revision and name. The name breaks ties between keys that one transaction created.
type Position = (i64, String);

/// The keys of a lock in the order of their creation.
#[derive(Debug, Default)]
pub(crate) struct Queue {
    keys: BTreeMap<Position, Entry>,
    /// The create revision of each key, because a delete event has only the name.
    created: HashMap<Vec<u8>, i64>,
    by_owner: BTreeSet<(OwnerId, Position)>,
    /// The revision of the last known change; 0 before the keys were read.
    revision: i64,
    /// The revision at which the keys were read.
    read_at: i64,
    /// Events that arrived before the keys were read.
    early: Vec<Event>,
}

fn position(entry: &Entry) -> Position {
    (entry.created, entry.key.clone())
}

impl Queue {
    pub(crate) fn is_read(&self) -> bool {
        self.revision > 0
    }

    pub(crate) fn first(&self) -> Option<&Entry> {
        self.keys.values().next()
    }

    /// Whether all keys ahead of `own`, the first key, are known to be gone; `None` if that cannot be told.
    ///
    /// A watch may lose events, for example at a compaction (etcd's issue 17529). No key ahead was missed if `own` was
    /// among the keys that were read, or if the events gave the same count as the server when it was created. A missed
    /// deletion could make up for a missed key in that count, but then the deleted key would still be the first here.
    pub(crate) fn is_complete_for(&self, own: &Entry) -> Option<bool> {
        if own.created <= self.read_at {
            return Some(true);
        }
        Some(self.first()?.joined_at? == own.joined_at?)
    }

    pub(crate) fn read(&mut self, names: &Names, response: &GetResponse) {
        let early = mem::take(self).early;
        // Ignores keys that distlock has not written.
        for entry in response.kvs().iter().flat_map(|kv| names.entry(kv)) {
            self.insert(entry);
        }
        self.revision = response.header().map_or(0, ResponseHeader::revision);
        self.read_at = self.revision;
        self.apply(names, &early);
    }

    /// Applies events. Returns the owners for whose waiters [`should_try`](Self::should_try) may have become true.
    pub(crate) fn apply(&mut self, names: &Names, events: &[Event]) -> Vec<OwnerId> {
        let mut affected = Vec::new();
        if !self.is_read() {
            self.early.extend_from_slice(events);
            return affected;
        }
        for event in events {
            let Some(kv) = event.kv().filter(|kv| kv.mod_revision() >= self.revision) else {
                continue;
            };
            self.revision = kv.mod_revision();
            if event.event_type() == EventType::Delete {
                affected.extend(self.remove(kv.key()));
            } else if let Ok(mut entry) = names.entry(kv) {
                entry.joined_at = match self.keys.get(&position(&entry)) {
                    Some(known) => known.joined_at,
                    None => Some(self.keys.len() as u32 + 1),
                };
                self.insert(entry);
            }
        }
        let front = self.first().into_iter().chain(self.next());
        affected.extend(front.map(|entry| entry.value.owner));
        affected
    }

    fn insert(&mut self, entry: Entry) {
        self.remove(entry.key.as_bytes());
        self.created.insert(entry.key.clone().into(), entry.created);
        self.by_owner.insert((entry.value.owner, position(&entry)));
        self.keys.insert(position(&entry), entry);
    }

    /// Removes a key, and returns its owner.
    fn remove(&mut self, key: &[u8]) -> Option<OwnerId> {
        let (key, created) = self.created.remove_entry(key)?;
        let position = (created, String::from_utf8(key).ok()?);
        let owner = self.keys.remove(&position)?.value.owner;
        self.by_owner.remove(&(owner, position));
        Some(owner)
    }

    /// Whether a key holds the lock in a shared mode.
    fn is_member(&self, entry: &Entry) -> bool {
        let is_first = self.first().is_some_and(|it| it.created == entry.created);
        entry.is_shared() && (is_first || entry.value.group.is_some())
    }

    /// The first waiter, and those behind it that seem to fit into the group as well, so that they join together.
    /// A limit override is not watched, so this is only a hint.
    fn next(&self) -> Vec<&Entry> {
        let mode = |entry: &Entry| {
            let hold = entry.value.holds.first();
            hold.map_or(Mode::Exclusive, |hold| entry.value.mode_of(*hold))
        };
        // Members behind a waiter are not counted, so that a long queue is not read to its end.
        let members = self.keys.values().take_while(|entry| self.is_member(entry));
        let members: Vec<_> = members.map(mode).collect();
        let waiters = self.keys.values().filter(|entry| !self.is_member(entry));
        let mut next = Vec::from_iter(waiters.take(if members.is_empty() { 1 } else { FRONT }));
        // Each check adds up all members, so this is a binary search.
        let fitting = Vec::from_iter(1..next.len()).partition_point(|&index| {
            let ahead = next[..index].iter().map(|entry| mode(entry));
            fits(members.iter().copied(), ahead, mode(next[index]), None)
        });
        next.truncate(1 + fitting);
        next
    }

    /// Whether a waiter should try again: the first key is its owner's, or its own is gone.
    pub(crate) fn should_try(&self, own: &Entry) -> bool {
        if self.revision >= own.created && !self.keys.contains_key(&position(own)) {
            return true;
        }
        let Some(first) = self.first() else {
            return false;
        };
        let is_own = |entry: &Entry| entry.value.owner == own.value.owner;
        let ahead = self.keys.range(..(own.created, String::new()));
        let mut ahead = ahead.map(|(_, entry)| entry);
        if own.is_shared() {
            // Retry if the request may fit and the lock has changed since it was refused.
            let is_next = || self.next().iter().any(|entry| entry.key == own.key);
            return self.revision > own.refused
                && (ahead.all(|entry| self.is_member(entry)) || is_next());
        }
        is_own(first) && (!first.is_shared() || ahead.all(is_own))
    }

    /// Returns a request's view of the lock, including its own key if it has one.
    pub(crate) fn view(&self, claim: &Claim) -> View {
        let of_owner = self.by_owner.range((claim.owner, Position::default())..);
        let of_owner = of_owner.take_while(|(owner, _)| *owner == claim.owner);
        let mut of_owner = of_owner.filter_map(|(_, position)| self.keys.get(position));
        self.view_with(of_owner.find(|entry| entry.has(claim)))
    }

    /// Returns the view of the request with the key `own`, or `None` if that key is unknown.
    pub(crate) fn view_of(&self, own: &Entry) -> Option<View> {
        Some(self.view_with(Some(self.keys.get(&position(own))?)))
    }

    fn view_with(&self, own: Option<&Entry>) -> View {
        View {
            first: self.first().cloned(),
            own: own.cloned(),
            position: own.map(|own| self.keys.range(..=position(own)).count() as u32),
            count: self.keys.len() as u32,
            term: 0,
        }
    }
}
