//! Renewing locks in all stores, and restoring the votes that a holder has lost.

use std::slice;

use super::{
    Majority,
    answers::{Answers, Verdict, agreed, no_answer},
    voters::Voters,
};
use crate::{
    Claim, DistributedLock, FencingToken, Mode, OwnerId, Renewal, SharedRenewal, StoreError, host,
    store::dispatch,
};

impl Majority {
    pub(super) async fn renew_exclusive(
        &self,
        claims: &[Claim],
    ) -> Vec<Result<Renewal, StoreError>> {
        let renewals = self.renew_each(claims.len(), |store| store.renew_all(claims));
        let read = |answer: &Renewal| match answer.clone() {
            Renewal::Renewed { ttl, revocation } => Verdict::Held((ttl, revocation)),
            Renewal::Gone { taken_over } => Verdict::Gone { taken_over },
        };
        let renewals = renewals.await.into_iter().zip(claims);
        let results = renewals.map(|(answers, claim)| {
            Ok(match self.held(claim, Mode::Exclusive, answers, read)? {
                Verdict::Held(renewed) => {
                    let ttl = renewed.iter().map(|(ttl, _)| *ttl).min();
                    Renewal::Renewed {
                        ttl: ttl.unwrap_or(self.capabilities.min_ttl),
                        revocation: renewed.into_iter().find_map(|(_, request)| request),
                    }
                }
                Verdict::Gone { taken_over } => Renewal::Gone { taken_over },
            })
        });
        results.collect()
    }

    pub(super) async fn renew_members(
        &self,
        claims: &[(Claim, Mode)],
    ) -> Vec<Result<SharedRenewal, StoreError>> {
        let renewals = self.renew_each(claims.len(), |store| store.renew_shared(claims));
        let read = |answer: &SharedRenewal| match answer.clone() {
            SharedRenewal::Renewed(membership) => Verdict::Held(membership),
            SharedRenewal::Gone { taken_over } => Verdict::Gone { taken_over },
        };
        let renewals = renewals.await.into_iter().zip(claims);
        let results = renewals.map(|(answers, (claim, mode))| {
            Ok(match self.held(claim, *mode, answers, read)? {
                Verdict::Held(renewed) => {
                    // A store that missed the grant may have the group with a larger token.
                    let oldest = renewed.iter().min_by_key(|membership| membership.token);
                    let agreed = agreed(&renewed, self.voters.majority()).or(oldest.cloned());
                    SharedRenewal::Renewed(agreed.ok_or_else(no_answer)?)
                }
                Verdict::Gone { taken_over } => SharedRenewal::Gone { taken_over },
            })
        });
        results.collect()
    }

    /// Renews many holds at every store; the replies for each hold.
    async fn renew_each<'a, T: Clone, F>(
        &'a self,
        count: usize,
        request: impl Fn(&'a dyn DistributedLock) -> F,
    ) -> Vec<Answers<T>>
    where
        F: Future<Output = Vec<Result<T, StoreError>>>,
    {
        let request = &request;
        let answers = self.voters.ask_patiently(|_, store| async move {
            let answers = request(store).await;
            match answers.iter().find_map(|answer| answer.as_ref().err()) {
                // A store that fails for all holds has not answered: `ask` then waits for the others.
                Some(error) if answers.iter().all(Result::is_err) => Err(error.clone()),
                _ => Ok(answers),
            }
        });
        let answers = answers.await.by_store.into_iter();
        let mut by_store: Vec<_> = answers.map(|it| it.map(Vec::into_iter)).collect();
        let of_claim = (0..count).map(|_| {
            let answers = by_store.iter_mut().map(|answers| match answers {
                Ok(answers) => answers.next().unwrap_or_else(|| Err(no_answer())),
                Err(error) => Err(error.clone()),
            });
            Answers::new(answers.collect())
        });
        of_claim.collect()
    }

    /// Like [`Answers::held`]. If a majority has the hold, restores it in the other stores in the background.
    fn held<T, R>(
        &self,
        claim: &Claim,
        mode: Mode,
        answers: Answers<T>,
        read: impl Fn(&T) -> Verdict<R>,
    ) -> Result<Verdict<Vec<R>>, StoreError> {
        let (mut witness, mut missing) = (None, Vec::new());
        for (index, answer) in answers.by_store.iter().enumerate() {
            match answer.as_ref().map(&read) {
                Ok(Verdict::Held(_)) => witness = witness.or(Some(index)),
                Ok(Verdict::Gone { .. }) => missing.push(index),
                Err(_) => {}
            }
        }
        let held = answers.held(read)?;
        if let Some(witness) =
            witness.filter(|_| matches!(held, Verdict::Held(_)) && !missing.is_empty())
        {
            let (voters, claim) = (self.voters.clone(), claim.clone());
            host::spawn(restore(voters, claim, mode, witness, missing));
        }
        Ok(held)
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
    if mode.is_exclusive() {
        return Ok(matches!(store.renew(claim).await?, Renewal::Gone { .. }));
    }
    let member = (claim.clone(), mode);
    let answer = store.renew_shared(slice::from_ref(&member)).await.pop();
    Ok(matches!(
        answer.ok_or_else(no_answer)??,
        SharedRenewal::Gone { .. }
    ))
}
