//! The unconfirmed releases of dropped guards, which the client's next attempts at those locks must wait for.

use std::{collections::BTreeMap, ops::RangeInclusive};

use crate::{Claim, LockKey, Mode, StoreError};

#[derive(Debug, Default)]
pub(crate) struct UnconfirmedReleases {
    /// Each release with the error of its last try, which is cleared for a retry.
    releases: BTreeMap<Id, Option<StoreError>>,
    last_number: u64,
}

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Id {
    key: LockKey,
    is_read: bool,
    number: u64,
}

/// The releases that one attempt waits for. Later releases are excluded, so they cannot starve it.
#[derive(Debug)]
pub(crate) struct PriorReleases {
    pub(super) key: LockKey,
    includes_reads: bool,
    last_number: u64,
}

impl UnconfirmedReleases {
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

    /// Returns the releases that an attempt must wait for, if any.
    #[expect(clippy::disallowed_methods, reason = "the request has not been sent")]
    pub(super) fn before(&self, claim: &Claim) -> Option<PriorReleases> {
        if self.releases.is_empty() {
            return None;
        }
        let prior = PriorReleases {
            key: claim.key.clone(),
            // A read lock does not block another owner's read.
            includes_reads: claim.mode != Mode::READ || !claim.is_only_hold(),
            last_number: self.last_number,
        };
        self.oldest(&prior).is_some().then_some(prior)
    }

    /// Returns whether these releases have finished, or the last error of the oldest one.
    pub(super) fn are_finished(&self, prior: &PriorReleases) -> Result<bool, StoreError> {
        match self.oldest(prior) {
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

    fn oldest(&self, prior: &PriorReleases) -> Option<&Option<StoreError>> {
        let mut oldest = self.releases.range(prior.ids(false)).next();
        if oldest.is_none() && prior.includes_reads {
            oldest = self.releases.range(prior.ids(true)).next();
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

impl PriorReleases {
    fn ids(&self, is_read: bool) -> RangeInclusive<Id> {
        Id::new(&self.key, is_read, 0)..=Id::new(&self.key, is_read, self.last_number)
    }
}
