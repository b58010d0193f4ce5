//! Renewing locks in all stores.

use super::{
    Majority,
    answers::{Answers, agreed, no_answer},
    tickets::ticket_of,
    voters::Replies,
};
use crate::{
    Claim, Membership, Mode, Renewal, SharedRenewal,
    backend::connection::is_renewal,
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
        let enough = |replies: &Replies<_>| {
            if is_renewal() {
                self.decides_a_hold(holds.iter().count(), replies)
            } else {
                self.voters.has_majority()(replies)
            }
        };
        let answers = self.voters.ask_until(enough, |_, store| async move {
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

    /// Whether the missing replies cannot change the outcome for at least one of the holds. The watchdog repeats the
    /// others by themselves.
    fn decides_a_hold(&self, holds: usize, replies: &Replies<Vec<RenewalResult>>) -> bool {
        let missing = replies.iter().filter(|it| it.is_none()).count();
        let majority = self.voters.majority();
        (0..holds).any(|index| {
            let given = replies.iter().flatten().flatten();
            let given = given.filter_map(|all| all.get(index)?.as_ref().ok());
            let is_gone = |it: &&Renewed| matches!(it.renewal, Renewal::Gone { .. });
            let gone = given.clone().filter(is_gone).count();
            let held = given.count() - gone;
            let outcome = |held, gone| (held >= majority, replies.len() - gone < majority);
            outcome(held, gone) == outcome(held + missing, gone + missing)
        })
    }

    /// Combines the replies to a renewal. If a majority has the hold, restores the missing votes in the background.
    fn count_votes(&self, claim: &Claim, mode: Mode, answers: Answers<Renewed>) -> RenewalResult {
        let (mut held, mut missing, mut is_taken_over) = (Vec::new(), Vec::new(), false);
        for (index, answer) in answers.by_store.iter().enumerate() {
            match answer.as_ref().map(|it| &it.renewal) {
                Ok(Renewal::Renewed { ttl, revocation }) => held.push((*ttl, revocation)),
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
        let (ttl, _) = held[0];
        let memberships = Vec::from_iter(answers.given().filter_map(|it| it.membership.clone()));
        let agreed = agreed(&memberships, self.voters.majority());
        self.tickets
            .confirm(claim, agreed.as_ref().map(|it| ticket_of(claim, it)));
        // A restoration needs a majority of other votes, so an unfinished one is repeated only by itself.
        if missing.is_empty() && held.len() > self.voters.majority() {
            let has_answered = |index: usize| answers.by_store[index].is_ok();
            missing.extend(self.tickets.take_unfinished(claim, has_answered));
        }
        self.restore_now(claim, mode, missing);
        let membership = agreed.or_else(|| self.disputed_membership(claim, memberships));
        Ok(match membership {
            Some(membership) => SharedRenewal::Renewed(membership).into(),
            None => Renewal::Renewed {
                ttl: held.iter().fold(ttl, |shortest, it| shortest.min(it.0)),
                revocation: held.iter().find_map(|it| it.1.clone()),
            }
            .into(),
        })
    }

    /// The membership to report if no majority agrees on a token. A store that missed the grant may have the group with
    /// a larger token, so this is the oldest one, but never below the ticket that the hold has.
    fn disputed_membership(&self, claim: &Claim, all: Vec<Membership>) -> Option<Membership> {
        let mut oldest = all.into_iter().min_by_key(|it| it.token)?;
        if let Some(own) = self.tickets.get(claim).filter(|it| it.token > oldest.token) {
            (oldest.token, oldest.founder) = (own.token, own.owner);
        }
        Some(oldest)
    }
}
