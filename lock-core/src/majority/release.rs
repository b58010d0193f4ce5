//! Releasing a lock in all stores.

use super::{
    Majority,
    acquire::FIRST_ANSWER,
    answers::Answers,
    voters::{STRAGGLER_TIMEOUT, Voter},
};
use crate::{
    Claim, Mode, Release, StoreError,
    backend::{MAX_OUTAGE, backoff},
    host::{self, Instant, sleep},
    store::dispatch,
};

impl Majority {
    /// Releases a hold, or cancels a request, that has asked for this mode.
    pub(super) async fn release_in(
        &self,
        claim: &Claim,
        mode: Mode,
    ) -> Result<Release, StoreError> {
        self.disputes.forget(claim);
        let answers = self.release_everywhere(claim, mode, self.voters.first());
        let answers = answers.await.require_majority()?;
        for (voter, answer) in self.voters.iter().zip(&answers.by_store) {
            if answer.as_ref().is_err_and(StoreError::is_transient) {
                repeat_release(voter, claim.clone(), mode);
            }
        }
        let holds = answers.given().filter_map(|answer| match answer {
            Release::Released { holds } => Some(*holds),
            _ => None,
        });
        let unknown = answers.given().filter(|it| **it == Release::NotHeld);
        let held = !answers.leaves_no_majority(unknown.count());
        Ok(match holds.max() {
            Some(holds) if held => Release::Released { holds },
            // The store with the queue hands the lock to a waiter before the others know of it.
            Some(_) if claim.queue => Release::Withdrawn,
            None if answers.given().any(|it| *it == Release::Withdrawn) => Release::Withdrawn,
            _ => Release::NotHeld,
        })
    }

    /// Releases a hold in all stores.
    ///
    /// A reader leaves the store `first` last. Otherwise a new reader could start a new group there, join the
    /// old one in the other stores, and get the old token with another founder, which a fence refuses.
    pub(super) async fn release_everywhere(
        &self,
        claim: &Claim,
        mode: Mode,
        first: Option<usize>,
    ) -> Answers<Release> {
        let Some(first) = first.filter(|_| !mode.is_exclusive()) else {
            let release = |_, store| dispatch::release(store, claim, mode);
            return self.voters.ask(release).await;
        };
        let others = &self.release_except(claim, mode, first).await.by_store;
        let release = |index: usize, store| async move {
            if index == first {
                dispatch::release(store, claim, mode).await
            } else {
                others[index].clone()
            }
        };
        self.voters.ask(release).await
    }

    /// Releases a hold in all stores but `skipped`, which counts as having answered.
    async fn release_except(&self, claim: &Claim, mode: Mode, skipped: usize) -> Answers<Release> {
        let release = |index, store| async move {
            if index == skipped {
                return Ok(Release::NotHeld);
            }
            dispatch::release(store, claim, mode).await
        };
        self.voters.ask(release).await
    }
}

/// Repeats a release that a store has not answered, until it answers or the lease has expired there. A queue position
/// has no lease. The hold's ID is not used again, so this releases no later hold.
fn repeat_release(voter: &Voter, claim: Claim, mode: Mode) {
    let Ok(permit) = voter.repeats.clone().try_acquire_owned() else {
        return;
    };
    let store = voter.store.clone();
    host::spawn(async move {
        let (begin, _permit) = (Instant::now(), permit);
        let mut failures = 0;
        let limit = claim
            .ttl
            .as_duration()
            .max(MAX_OUTAGE * u32::from(claim.queue));
        while begin.elapsed() < limit {
            failures += 1;
            sleep(backoff(failures, STRAGGLER_TIMEOUT, FIRST_ANSWER)).await;
            let answer = dispatch::release(&*store, &claim, mode).await;
            if !answer.is_err_and(|error| error.is_transient()) {
                return;
            }
        }
    });
}
