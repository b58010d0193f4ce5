//! Acquiring a lock: one store grants it or queues the request, and the others confirm its reply.
//!
//! A copy of a release can arrive at any later time. So a request keeps all its votes for as long as it continues,
//! and once it has returned them, the client must start over with a new hold.

use std::time::Duration;

use super::{
    Majority,
    answers::{Answers, agreed},
    tickets::ticket_of,
    voters::STRAGGLER_TIMEOUT,
};
use crate::{
    Attempt, Busy, Claim, DistributedLock, FencingToken, Grant, Holder, Mode, StoreError, Ticket,
    backend::{CLAIM_WINDOW, backoff},
    host::{Instant, sleep},
};

/// The shortest pause between two tries within one attempt.
pub(super) const MIN_PAUSE: Duration = Duration::from_millis(2);

/// How long an acquisition or a release may take to reach the other stores. A grant that only a minority
/// has for longer is stale.
pub(super) const SETTLING_TIME: Duration = Duration::from_millis(500);

/// The outcome of one round of an attempt.
enum RoundOutcome {
    Done(Result<Attempt, StoreError>),
    /// Start again from the same store, after a pause.
    Retry,
    /// Start again from this store, without having queued.
    MoveTo(usize),
}

/// The state that an attempt keeps between rounds.
struct RoundState {
    /// The number of completed rounds.
    count: u32,
    /// The grant that only a minority had in the last round, and since when.
    minority_grant: Option<(FencingToken, Instant)>,
}

impl Majority {
    /// Makes one attempt in any mode.
    pub(super) async fn attempt(&self, claim: &Claim) -> Result<Attempt, StoreError> {
        let mut start = self.disputes.resume(claim)?;
        let mut rounds = RoundState {
            count: 0,
            minority_grant: None,
        };
        let mut moves = 0;
        loop {
            let step = match self.first_answer(claim, start).await? {
                (first, Attempt::Granted(grant)) => self.confirm_grant(claim, first, grant).await,
                // The request is still queued at another store, where it could take that store's vote from the holder.
                (first, _) if claim.queue && self.disputes.has_changed_queue(claim, first) => {
                    if start.is_some() {
                        self.disputes.redirect(claim, first);
                    }
                    self.start_over(claim, first).await
                }
                (first, Attempt::Busy(busy)) => {
                    let confirmed = self.confirm_busy(claim, first, busy, &mut rounds);
                    confirmed.await
                }
            };
            rounds.count += 1;
            match step {
                RoundOutcome::Done(answer) => return answer,
                RoundOutcome::Retry => {
                    sleep(backoff(rounds.count, MIN_PAUSE, STRAGGLER_TIMEOUT)).await
                }
                RoundOutcome::MoveTo(store) => {
                    (start, moves) = (Some(store), moves + 1);
                    if moves > self.voters.len() {
                        return Err(disagreement());
                    }
                }
            }
        }
    }

    /// Collects a majority for the grant that the store `first` has made, or returns the votes.
    async fn confirm_grant(&self, claim: &Claim, first: usize, grant: Grant) -> RoundOutcome {
        let majority = self.voters.majority();
        let answers = self.replicate_grant(claim, first, grant).await;
        let grants: Vec<_> = answers.given().filter_map(admitted).copied().collect();
        // Any later majority includes a store that knows this token, and so gets a larger one.
        if let Some(agreed) = agreed(&grants, majority) {
            self.disputes.forget(claim);
            self.tickets.confirm(claim, Some(ticket_of(claim, &agreed)));
            let lacks_vote =
                |index: &usize| !matches!(answers.by_store[*index], Ok(Attempt::Granted(_)));
            self.restore_soon(claim, (0..self.voters.len()).filter(lacks_vote).collect());
            if claim.mode.is_exclusive() && agreed.holds > 1 {
                // A store that had lost the owner's earlier hold has made a new grant, with a token of its own.
                let has_own_token = |index: &usize| matches!(&answers.by_store[*index], Ok(Attempt::Granted(it)) if it.token > agreed.token);
                self.restore_now(
                    claim,
                    (0..self.voters.len()).filter(has_own_token).collect(),
                );
            }
            return RoundOutcome::Done(Ok(Attempt::Granted(agreed)));
        }
        let mut by_store = answers.by_store.iter().enumerate();
        let refusal = by_store.find_map(|(index, answer)| match answer {
            Ok(Attempt::Busy(busy)) => Some((index, busy.clone())),
            _ => None,
        });
        let Some((refuser, busy)) = refusal else {
            let error = answers.failure();
            // After a transient error, the client retries or cancels the request.
            if !error.is_transient() {
                self.release_everywhere(claim, Some(first)).await;
            }
            return RoundOutcome::Done(Err(error));
        };
        // Usually the last holder's release is still on its way to the other stores, so a waiter keeps its
        // turn for a while. It yields at once to a request that has an earlier store's vote, which settles a
        // split vote. Waiting where it was refused leaves the first store free for a holder that lacks its vote.
        let yields = refuser < first && !self.is_known_stale(claim, &busy);
        if !claim.queue {
            self.release_everywhere(claim, Some(first)).await;
        } else if yields || !self.disputes.may_keep_vote(claim) {
            self.disputes.redirect(claim, refuser);
            return self.start_over(claim, first).await;
        }
        RoundOutcome::Done(Ok(Attempt::Busy(Busy {
            remaining: busy.remaining.min(STRAGGLER_TIMEOUT),
            position: claim.queue.then_some(1),
            ..busy
        })))
    }

    fn is_known_stale(&self, claim: &Claim, busy: &Busy) -> bool {
        let is_stale = |holder: &Holder| self.disputes.is_stale(&claim.key, holder.token);
        busy.holder.as_ref().is_some_and(is_stale)
    }

    /// Checks the refusal of the store `first` against the others: it may have missed a release, or be the
    /// only one that is up.
    async fn confirm_busy(
        &self,
        claim: &Claim,
        first: usize,
        busy: Busy,
        rounds: &mut RoundState,
    ) -> RoundOutcome {
        self.disputes.lost_vote(claim);
        let known = &busy.holder;
        let holders = self.voters.ask(|index, store| async move {
            if index == first {
                return Ok(known.clone());
            }
            let info = store.inspect(&claim.key).await?;
            Ok(info.and_then(|info| info.holder))
        });
        let holders = match holders.await.require_majority() {
            Ok(holders) => holders,
            Err(error) => return RoundOutcome::Done(Err(error)),
        };
        // Only one store knows of a handover until the waiter has claimed the lock.
        let Some(holder) = known.as_ref().filter(|_| busy.remaining > CLAIM_WINDOW) else {
            return RoundOutcome::Done(Ok(Attempt::Busy(busy)));
        };
        let is_past = |other: &Option<Holder>| {
            let is_later = |it: &Holder| it.owner != holder.owner && it.token > holder.token;
            other.as_ref().is_none_or(is_later)
        };
        let past = holders.given().filter(|other| is_past(other)).count();
        let (minority_token, since) = *rounds
            .minority_grant
            .get_or_insert((holder.token, Instant::now()));
        // A store whose holder has changed is not stuck.
        if holders.given().count() - past >= self.voters.majority()
            || minority_token != holder.token
        {
            return RoundOutcome::Done(Ok(Attempt::Busy(busy)));
        }
        if !self.disputes.is_stale(&claim.key, holder.token) {
            if since.elapsed() < SETTLING_TIME {
                return RoundOutcome::Retry;
            }
            self.disputes.mark_stale(&claim.key, holder.token);
        }
        // Do not release the stale grant: a slow client may still count that vote.
        let mut by_store = holders.by_store.iter();
        let next = by_store.position(|other| other.as_ref().is_ok_and(is_past));
        let Some(next) = next.filter(|_| past >= self.voters.majority()) else {
            return RoundOutcome::Done(Err(disagreement()));
        };
        if claim.queue {
            self.disputes.redirect(claim, next);
            return self.start_over(claim, first).await;
        }
        rounds.minority_grant = None;
        RoundOutcome::MoveTo(next)
    }

    /// Asks the other stores for the grant that the store `first` has made, with the same token. If no
    /// majority then agrees on a token, the largest wins, and the stores are asked again for that one.
    async fn replicate_grant(&self, claim: &Claim, first: usize, grant: Grant) -> Answers<Attempt> {
        let claim = Claim {
            queue: false,
            ..claim.clone()
        };
        let mut ticket = ticket_of(&claim, &grant);
        let mut known = vec![None; self.voters.len()];
        known[first] = Some(grant);
        let mut is_repeated = false;
        loop {
            let answers = self
                .voters
                .ask(|index, store| adopt(store, &claim, &ticket, known[index]));
            let answers = answers.await;
            for (known, answer) in known.iter_mut().zip(&answers.by_store) {
                *known = answer.as_ref().ok().and_then(admitted).copied();
            }
            for (voter, answer) in self.voters.iter().zip(&answers.by_store) {
                if answer.is_err() {
                    voter.missed_attempt();
                }
            }
            let grants: Vec<_> = known.iter().flatten().copied().collect();
            let Some(target) = grant_to_replicate(&grants, claim.mode, self.voters.majority())
            else {
                return answers;
            };
            // A store raises its token only for a hold that it already has, so that can take a second request.
            if is_repeated && target.token <= ticket.token {
                return answers;
            }
            ticket = ticket_of(&claim, &target);
            is_repeated = true;
        }
    }

    /// Returns the votes of a request that is to continue with a new hold.
    async fn start_over(&self, claim: &Claim, first: usize) -> RoundOutcome {
        self.disputes.begin_return(claim);
        self.release_everywhere(claim, Some(first)).await;
        RoundOutcome::Done(Err(self.disputes.end_return(claim)))
    }
}

/// Asks a store for a grant that another one has made with `ticket`. `known` is its grant from an earlier request.
async fn adopt(
    store: &dyn DistributedLock,
    claim: &Claim,
    ticket: &Ticket,
    known: Option<Grant>,
) -> Result<Attempt, StoreError> {
    match known {
        Some(grant) if grant.token >= ticket.token => return Ok(Attempt::Granted(grant)),
        // A raised token must come with its founder. Otherwise the ticket that a reader gets would depend on which
        // stores have been raised by then.
        Some(grant) if !claim.mode.is_exclusive() => {
            store
                .composition()
                .replace_ticket(grant.token, ticket)
                .await?
        }
        _ => {}
    }
    store
        .composition()
        .try_acquire_above(claim, ticket.token)
        .await
}

/// Returns the grant whose token the other granting stores must adopt, if any.
fn grant_to_replicate(grants: &[Grant], mode: Mode, majority: usize) -> Option<Grant> {
    if grants.len() < majority {
        return None;
    }
    let Some(agreed) = agreed(grants, majority) else {
        let largest = grants.iter().map(|grant| grant.token).max()?;
        return grants.iter().find(|it| it.token == largest).copied();
    };
    // A store's older group ends with its members. A writer's grant should survive the loss of any store.
    if mode.is_exclusive() && grants.iter().any(|it| it.token < agreed.token) {
        return Some(agreed);
    }
    None
}

fn admitted(attempt: &Attempt) -> Option<&Grant> {
    match attempt {
        Attempt::Granted(grant) => Some(grant),
        Attempt::Busy(_) => None,
    }
}

fn disagreement() -> StoreError {
    StoreError::transient("no majority of the stores agrees on whether the lock is held")
}
