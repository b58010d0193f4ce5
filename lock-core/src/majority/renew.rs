//! Renewing locks in all stores.

use super::{
    Majority,
    answers::{Answers, agreed, no_answer},
    tickets::ticket_of,
    voters::Replies,
};
use crate::{Claim, Grant, Renewal, StoreError, backend::connection::is_renewal};

impl Majority {
    pub(super) async fn renew_everywhere(
        &self,
        claims: &[Claim],
    ) -> Vec<Result<Renewal, StoreError>> {
        if claims.is_empty() {
            return Vec::new();
        }
        let answers = self.renew_each(claims).await;
        let results = claims.iter().zip(answers);
        results
            .map(|(claim, answers)| self.count_votes(claim, answers))
            .collect()
    }

    /// Renews the holds in every store, and returns the replies for each hold.
    async fn renew_each(&self, claims: &[Claim]) -> Vec<Answers<Renewal>> {
        let enough = |replies: &Replies<_>| {
            if is_renewal() {
                self.decides_a_hold(claims.len(), replies)
            } else {
                self.voters.has_majority()(replies)
            }
        };
        let answers = self.voters.ask_until(enough, |_, store| async move {
            let answers = store.renew_all(claims).await;
            match answers.iter().find_map(|answer| answer.as_ref().err()) {
                // A store that fails for all holds has not answered: `ask` then waits for the others.
                Some(error) if answers.iter().all(Result::is_err) => Err(error.clone()),
                _ => Ok(answers),
            }
        });
        let answers = answers.await.by_store.into_iter();
        let mut by_store: Vec<_> = answers.map(|it| it.map(Vec::into_iter)).collect();
        let of_claim = claims.iter().map(|_| {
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
    fn decides_a_hold(
        &self,
        holds: usize,
        replies: &Replies<Vec<Result<Renewal, StoreError>>>,
    ) -> bool {
        let missing = replies.iter().filter(|it| it.is_none()).count();
        let majority = self.voters.majority();
        (0..holds).any(|index| {
            let given = replies.iter().flatten().flatten();
            let given = given.filter_map(|all| all.get(index)?.as_ref().ok());
            let is_gone = |it: &&Renewal| matches!(it, Renewal::Gone { .. });
            let gone = given.clone().filter(is_gone).count();
            let held = given.count() - gone;
            let outcome = |held, gone| (held >= majority, replies.len() - gone < majority);
            outcome(held, gone) == outcome(held + missing, gone + missing)
        })
    }

    /// Combines the replies to a renewal. If a majority has the hold, restores the missing votes in the background.
    fn count_votes(&self, claim: &Claim, answers: Answers<Renewal>) -> Result<Renewal, StoreError> {
        let (mut held, mut missing, mut is_taken_over) = (Vec::new(), Vec::new(), false);
        for (index, answer) in answers.by_store.iter().enumerate() {
            match answer {
                Ok(Renewal::Renewed {
                    ttl,
                    revocation,
                    grant,
                }) => held.push((*ttl, revocation, *grant)),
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
            });
        }
        if held.len() < self.voters.majority() {
            return Err(answers.failure());
        }
        let (ttl, ..) = held[0];
        let grants = Vec::from_iter(answers.given().filter_map(Renewal::grant));
        let agreed = agreed(&grants, self.voters.majority());
        self.tickets
            .confirm(claim, agreed.as_ref().map(|it| ticket_of(claim, it)));
        // A restoration needs a majority of other votes, so an unfinished one is repeated only by itself.
        if missing.is_empty() && held.len() > self.voters.majority() {
            let has_answered = |index: usize| answers.by_store[index].is_ok();
            missing.extend(self.tickets.take_unfinished(claim, has_answered));
        }
        self.restore_now(claim, missing);
        let current = agreed.map(|grant| grant.token);
        let current = current.or_else(|| grants.iter().map(|grant| grant.token).min());
        let grant = agreed.or_else(|| self.disputed_grant(claim, grants));
        // A store with another token has an older or a later group, whose release request is not meant for this one.
        let is_current = |(_, _, own): &&(_, _, Option<Grant>)| own.map(|own| own.token) == current;
        let shortest = held.iter().fold(ttl, |shortest, it| shortest.min(it.0));
        Ok(Renewal::Renewed {
            ttl: grant.map_or(shortest, |grant| grant.ttl),
            revocation: held.iter().filter(is_current).find_map(|it| it.1.clone()),
            grant,
        })
    }

    /// The grant to report if no majority agrees on a token. A store that missed the grant may have the group with
    /// a larger token, so this is the oldest one, but never below the ticket that the hold has.
    fn disputed_grant(&self, claim: &Claim, all: Vec<Grant>) -> Option<Grant> {
        let mut oldest = all.into_iter().min_by_key(|it| it.token)?;
        if let Some(own) = self.tickets.get(claim).filter(|it| it.token > oldest.token) {
            (oldest.token, oldest.founder) = (own.token, Some(own.owner));
        }
        Some(oldest)
    }
}
