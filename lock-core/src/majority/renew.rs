//! Renewing locks in all stores, and restoring the votes that a holder has lost.

use super::{
    Majority,
    answers::{Answers, agreed, no_answer},
    voters::Voters,
};
use crate::{
    Claim, DistributedLock, FencingToken, Mode, OwnerId, Renewal, SharedRenewal, StoreError, host,
    store::{
        dispatch,
        operations::{Holds, RenewalResult, Renewed},
    },
};

impl Majority {
    pub(super) async fn renew_everywhere(&self, holds: Holds<'_>) -> Vec<RenewalResult> {
        let answers = self.renew_each(holds).await;
        let results = holds.iter().zip(answers);
        results
            .map(|((claim, mode), answers)| self.count_votes(claim, mode, answers))
            .collect()
    }

    /// Renews the holds in every store, and returns the replies for each hold.
    async fn renew_each(&self, holds: Holds<'_>) -> Vec<Answers<Renewed>> {
        let answers = self.voters.ask_patiently(|_, store| async move {
            let answers = dispatch::renew(store, holds).await;
            match answers.iter().find_map(|answer| answer.as_ref().err()) {
                // A store that fails for all holds has not answered: `ask` then waits for the others.
                Some(error) if answers.iter().all(Result::is_err) => Err(error.clone()),
                _ => Ok(answers),
            }
        });
        let answers = answers.await.by_store.into_iter();
        let mut by_store: Vec<_> = answers.map(|it| it.map(Vec::into_iter)).collect();
        let of_claim = holds.iter().map(|_| {
            let answers = by_store.iter_mut().map(|answers| match answers {
                Ok(answers) => answers.next().unwrap_or_else(|| Err(no_answer())),
                Err(error) => Err(error.clone()),
            });
            Answers::new(answers.collect())
        });
        of_claim.collect()
    }

    /// If a majority has the hold, also restores it in the other stores in the background.
    fn count_votes(&self, claim: &Claim, mode: Mode, answers: Answers<Renewed>) -> RenewalResult {
        let (mut held, mut missing, mut is_taken_over) = (Vec::new(), Vec::new(), false);
        for (index, answer) in answers.by_store.iter().enumerate() {
            match answer.as_ref().map(|it| &it.renewal) {
                Ok(Renewal::Renewed { ttl, revocation }) => held.push((index, *ttl, revocation)),
                Ok(Renewal::Gone { taken_over }) => {
                    missing.push(index);
                    is_taken_over |= taken_over;
                }
                Err(_) => {}
            }
        }
        if answers.leaves_no_majority(missing.len()) {
            return Ok(Renewal::Gone {
                taken_over: is_taken_over,
            }
            .into());
        }
        if held.len() < self.voters.majority() {
            return Err(answers.failure());
        }
        let (witness, ttl, _) = held[0];
        if !missing.is_empty() {
            host::spawn(restore(
                self.voters.clone(),
                claim.clone(),
                mode,
                witness,
                missing,
            ));
        }
        let memberships = Vec::from_iter(answers.given().filter_map(|it| it.membership.clone()));
        // A store that missed the grant may have the group with a larger token.
        let oldest = memberships.iter().min_by_key(|membership| membership.token);
        Ok(
            match agreed(&memberships, self.voters.majority()).or(oldest.cloned()) {
                Some(membership) => SharedRenewal::Renewed(membership).into(),
                None => Renewal::Renewed {
                    ttl: held.iter().fold(ttl, |shortest, it| shortest.min(it.1)),
                    revocation: held.iter().find_map(|it| it.2.clone()),
                }
                .into(),
            },
        )
    }
}

/// Acquires a hold again in the `missing` stores, where the lock is free. `witness` is a store that has it.
///
/// That takes no vote from another owner, and the missing stores are a minority, so it cannot recreate a lock
/// that was released meanwhile.
async fn restore(voters: Voters, claim: Claim, mode: Mode, witness: usize, missing: Vec<usize>) {
    let witness = &*voters[witness].store;
    let claim = Claim {
        queue: false,
        ..claim
    };
    let Some(token) = token_of(witness, &claim).await else {
        return;
    };
    for &index in &missing {
        // The next renewal shows the result. A server that has just started reports an error, but keeps the hold.
        let store = &voters[index].store;
        store.try_acquire_above(&claim, mode, token).await.ok();
    }
    // Not only the witness decides: it may be the next to restart.
    let gone = voters
        .ask_patiently(|_, store| is_gone(store, &claim, mode))
        .await;
    if gone.leaves_no_majority(gone.given().filter(|is_gone| **is_gone).count()) {
        for index in missing {
            dispatch::release(&*voters[index].store, &claim, mode)
                .await
                .ok();
        }
    }
}

async fn token_of(store: &dyn DistributedLock, claim: &Claim) -> Option<FencingToken> {
    let holder = store.inspect(&claim.key).await.ok()??.holder?;
    let is_own = [claim.owner, OwnerId::GROUP].contains(&holder.owner);
    is_own.then_some(holder.token)
}

async fn is_gone(
    store: &dyn DistributedLock,
    claim: &Claim,
    mode: Mode,
) -> Result<bool, StoreError> {
    let renewed = dispatch::renew_now(store, claim, mode).await?;
    Ok(matches!(renewed.renewal, Renewal::Gone { .. }))
}
