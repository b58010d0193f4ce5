//! Releasing a lock in all stores.
//!
//! Concurrent readers share one ticket. To keep it that way, a reader's release takes two round trips and reaches the
//! first store last.

use super::{
    Majority,
    answers::{Answers, hold_count},
    first::FIRST_ANSWER_TIMEOUT,
    voters::{STRAGGLER_TIMEOUT, Voter},
};
use crate::{
    Claim, DistributedLock, Release, StoreError,
    host::{self, Instant, sleep},
    timing::{MAX_OUTAGE, backoff},
};

impl Majority {
    /// Releases a hold, or cancels a request.
    pub(super) async fn release_in(&self, claim: &Claim) -> Result<Release, StoreError> {
        self.disputes.forget(claim);
        self.tickets.forget(claim);
        let answers = self.release_everywhere(claim, self.voters.first());
        let answers = answers.await.require_majority()?;
        let holds = answers.given().filter_map(|answer| match answer {
            Release::Released { holds } => Some(*holds),
            _ => None,
        });
        let unknown = answers.given().filter(|it| **it == Release::NotHeld);
        let held = !answers.leaves_no_majority(unknown.count());
        let holds = hold_count(holds, answers.majority);
        for (voter, answer) in self.voters.iter().zip(&answers.by_store) {
            let awaits_attempt =
                holds.is_some() && voter.has_missed_attempt_within(claim.ttl.as_duration());
            if needs_repeat(answer, awaits_attempt) {
                repeat_release(voter, claim.clone(), awaits_attempt);
            }
        }
        Ok(match holds {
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
        first: Option<usize>,
    ) -> Answers<Release> {
        let Some(first) = first.filter(|_| !claim.mode.is_exclusive()) else {
            let release = |_, store| DistributedLock::release(store, claim);
            return self.voters.ask(release).await;
        };
        let others = &self.release_except(claim, first).await.by_store;
        let release = |index: usize, store| async move {
            if index == first {
                DistributedLock::release(store, claim).await
            } else {
                others[index].clone()
            }
        };
        self.voters.ask(release).await
    }

    /// Releases a hold in all stores but `skipped`, which counts as having answered.
    async fn release_except(&self, claim: &Claim, skipped: usize) -> Answers<Release> {
        let release = |index, store| async move {
            if index == skipped {
                return Ok(Release::NotHeld);
            }
            DistributedLock::release(store, claim).await
        };
        self.voters.ask(release).await
    }
}

/// Whether a store may still have a hold after this reply to its release. `awaits_attempt` means that the attempt
/// for the hold may still be on its way there.
fn needs_repeat(answer: &Result<Release, StoreError>, awaits_attempt: bool) -> bool {
    match answer {
        Ok(release) => awaits_attempt && *release == Release::NotHeld,
        Err(error) => error.is_transient(),
    }
}

/// Retries a release in the background while it [may be needed](needs_repeat), until the lease has expired in that
/// store. A queued request has no lease, so it is retried longer. Hold IDs are not reused, so later holds are safe.
fn repeat_release(voter: &Voter, claim: Claim, awaits_attempt: bool) {
    let Ok(permit) = voter.repeats.clone().try_acquire_owned() else {
        return;
    };
    let store = voter.store.clone();
    host::spawn(async move {
        let (begin, _permit) = (Instant::now(), permit);
        let mut failures = 0;
        let ttl = claim.ttl.as_duration();
        let limit = if claim.queue {
            ttl.max(MAX_OUTAGE)
        } else {
            ttl
        };
        while begin.elapsed() < limit {
            failures += 1;
            sleep(backoff(failures, STRAGGLER_TIMEOUT, FIRST_ANSWER_TIMEOUT)).await;
            let answer = store.release(&claim).await;
            if !needs_repeat(&answer, awaits_attempt && begin.elapsed() < ttl) {
                return;
            }
        }
    });
}
