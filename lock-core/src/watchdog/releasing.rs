//! The unconfirmed releases of dropped guards, which the client's next attempts at those locks must follow.

use std::{collections::BTreeMap, ops::RangeInclusive};

use crate::{Claim, LockKey, Mode, StoreError};

#[derive(Debug, Default)]
pub(crate) struct Releasing {
    /// Each with the error of its last try, unless that is being repeated.
    releases: BTreeMap<Id, Option<StoreError>>,
    last_number: u64,
}

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Id {
    key: LockKey,
    is_read: bool,
    number: u64,
}

/// The releases that one attempt follows. Later ones are not among them, so they cannot starve it.
#[derive(Debug)]
pub(crate) struct Earlier {
    pub(super) key: LockKey,
    includes_reads: bool,
    last_number: u64,
}

impl Releasing {
    /// Adds a release, and returns its number.
    pub(super) fn add(&mut self, key: &LockKey, mode: Mode) -> u64 {
        self.last_number += 1;
        let id = Id::new(key, mode == Mode::READ, self.last_number);
        self.releases.insert(id, None);
        self.last_number
    }

    pub(super) fn failed(&mut self, key: &LockKey, mode: Mode, number: u64, error: &StoreError) {
        let id = Id::new(key, mode == Mode::READ, number);
        self.releases.insert(id, Some(error.clone()));
    }

    pub(super) fn remove(&mut self, key: &LockKey, mode: Mode, number: u64) {
        let id = Id::new(key, mode == Mode::READ, number);
        self.releases.remove(&id);
    }

    /// The releases that an attempt must follow, if there are any.
    pub(super) fn before(&self, claim: &Claim, mode: Mode) -> Option<Earlier> {
        if self.releases.is_empty() {
            return None;
        }
        let earlier = Earlier {
            key: claim.key.clone(),
            // A reader is not in the way of another owner's read.
            includes_reads: mode != Mode::READ || !claim.is_only_hold(),
            last_number: self.last_number,
        };
        self.oldest(&earlier).is_some().then_some(earlier)
    }

    /// Whether these releases are over, or the error of the oldest one's last try.
    pub(super) fn are_over(&self, earlier: &Earlier) -> Result<bool, StoreError> {
        match self.oldest(earlier) {
            None => Ok(true),
            Some(None) => Ok(false),
            Some(Some(error)) => Err(error.clone()),
        }
    }

    /// Forgets the errors of a lock's releases, which are being repeated.
    pub(super) fn clear_failures(&mut self, key: &LockKey) {
        let all = Id::new(key, false, 0)..=Id::new(key, true, u64::MAX);
        for (_, failure) in self.releases.range_mut(all) {
            *failure = None;
        }
    }

    fn oldest(&self, earlier: &Earlier) -> Option<&Option<StoreError>> {
        let mut oldest = self.releases.range(earlier.ids(false)).next();
        if oldest.is_none() && earlier.includes_reads {
            oldest = self.releases.range(earlier.ids(true)).next();
        }
        oldest.map(|(_, failure)| failure)
    }
}

impl Id {
    fn new(key: &LockKey, is_read: bool, number: u64) -> Self {
        Self {
            key: key.clone(),
            is_read,
            number,
        }
    }
}

impl Earlier {
    fn ids(&self, is_read: bool) -> RangeInclusive<Id> {
        Id::new(&self.key, is_read, 0)..=Id::new(&self.key, is_read, self.last_number)
    }
}
