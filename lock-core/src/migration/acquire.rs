//! Acquiring a lock in the new store, and then in the old one.
//!
//! The fixed order prevents deadlocks between clients of the pair. A queued request keeps its grant in the
//! new store while it waits in the old one, so it has a position in both queues. Until the old store grants
//! it too, its lease is one claim window, so that a dead waiter blocks the new store no longer than any other.

use std::time::Duration;

use futures_util::future::join_all;

use super::{Both, marker::Tokens, requests::Stage, side::Side, view};
use crate::{
    Busy, Claim, Membership, Mode, OwnerId, SharedAttempt, StoreError, Ttl,
    backend::{CLAIM_WINDOW, jitter},
    host::{Instant, sleep},
    store::dispatch,
};

const WAITING_TTL: Ttl = match Ttl::from_millis(CLAIM_WINDOW.as_millis() as _) {
    Ok(ttl) => ttl,
    Err(_) => unreachable!(),
};

/// The TTL of a grant that must be repeated before it is used; see [`Grant::ttl`](crate::Grant::ttl).
const SPENT_TTL: Ttl = match Ttl::from_millis(1) {
    Ok(ttl) => ttl,
    Err(_) => unreachable!(),
};

const MAX_YIELD_PAUSE: Duration = Duration::from_millis(50);

/// The error for a request whose grant in the new store has expired. The request must leave the old store too, or it
/// could block the new store's next holder.
const EXPIRED: &str = "a partial grant has expired";

impl Both {
    pub(super) async fn attempt(
        &self,
        claim: &Claim,
        mode: Mode,
    ) -> Result<SharedAttempt, StoreError> {
        let (stage, started) = (self.requests.stage(claim), Instant::now());
        match stage {
            Some(Stage::Undoing) => {
                return Err(start_over(
                    "the release of a partial grant was not confirmed",
                ));
            }
            // While the old store fails, the grant in the new one must expire: other processes may need only that.
            Some(Stage::AskingOld) => drop(self.acquire_old(claim, mode).await?),
            _ => {}
        }
        let new = match self.new.acquire(&while_waiting(claim), mode).await? {
            SharedAttempt::Admitted(new) => new,
            SharedAttempt::Busy(_) if stage.is_some_and(|it| it != Stage::AwaitingNew) => {
                return self.abandon(claim, mode, EXPIRED).await;
            }
            SharedAttempt::Busy(busy) => {
                if claim.queue {
                    self.requests.set_stage(claim, Stage::AwaitingNew);
                }
                return Ok(SharedAttempt::Busy(
                    self.with_actual_holder(claim, busy).await,
                ));
            }
        };
        if claim.queue {
            self.requests.set_stage(claim, Stage::AskingOld);
        }
        let old = self.acquire_old(claim, mode).await?;
        if claim.queue {
            let lease = new.ttl.as_duration();
            self.requests.set_stage(claim, Stage::AwaitingOld { lease });
        }
        match old {
            SharedAttempt::Admitted(old) => self.complete(claim, mode, new, old, started).await,
            SharedAttempt::Busy(busy) => self.refused_by_old(claim, mode, busy).await,
        }
    }

    async fn acquire_old(&self, claim: &Claim, mode: Mode) -> Result<SharedAttempt, StoreError> {
        let attempt = self.old.acquire(claim, mode).await;
        // After a transient error, the client retries or cancels the request.
        if attempt.as_ref().is_err_and(|error| !error.is_transient()) {
            self.undo(claim, mode, &[&self.new]).await.ok();
        }
        attempt
    }

    async fn refused_by_old(
        &self,
        claim: &Claim,
        mode: Mode,
        mut busy: Busy,
    ) -> Result<SharedAttempt, StoreError> {
        self.metrics.old_store_busy();
        if !claim.queue {
            self.undo(claim, mode, &[&self.new]).await?;
            return Ok(SharedAttempt::Busy(busy));
        }
        if self.must_yield(claim, &busy).await.unwrap_or(false) {
            let message = "the holder in the old store waits for the new one; its `url` and `also` may be swapped";
            tracing::warn!(key = %claim.key, "{message}");
            return self.abandon(claim, mode, message).await;
        }
        // An old store without a queue reports no position.
        busy.position = busy.position.or(Some(1));
        busy.queued = busy.queued.max(1);
        Ok(SharedAttempt::Busy(busy))
    }

    /// Both requests of a deadlock may find it at once, so a random pause decides which of them yields.
    async fn must_yield(&self, claim: &Claim, busy: &Busy) -> Result<bool, StoreError> {
        if !self.is_deadlocked(claim, busy).await? {
            return Ok(false);
        }
        sleep(jitter(MAX_YIELD_PAUSE)).await;
        self.is_deadlocked(claim, busy).await
    }

    /// Whether a holder in the old store waits for this request's grant in the new one, as a client does that has
    /// the two stores in the opposite order.
    async fn is_deadlocked(&self, claim: &Claim, busy: &Busy) -> Result<bool, StoreError> {
        let (key, holder) = (&claim.key, busy.holder.as_ref());
        let Some(owner) = holder.map(|holder| holder.owner) else {
            return Ok(false);
        };
        let lock = self.new.inspect(key).await?;
        let waiters = lock.map(|lock| lock.waiters).unwrap_or_default();
        let is_waiting = |owner: &OwnerId| waiters.iter().any(|waiter| waiter.owner == *owner);
        let mut holders = match owner {
            OwnerId::GROUP if !waiters.is_empty() => {
                dispatch::holders(&*self.old.store, key).await?
            }
            owner => vec![owner],
        };
        holders.retain(is_waiting);
        if holders.is_empty() {
            return Ok(false);
        }
        // A member that upgrades also holds and waits.
        let in_new = dispatch::holders(&*self.new.store, key).await?;
        Ok(holders.iter().any(|owner| !in_new.contains(owner)))
    }

    /// Extends the lease in the new store and chooses the token, once both stores have granted a request.
    ///
    /// The marker is read while the lock is held in both, so the tokens of a key switch exactly once.
    async fn complete(
        &self,
        claim: &Claim,
        mode: Mode,
        mut new: Membership,
        old: Membership,
        started: Instant,
    ) -> Result<SharedAttempt, StoreError> {
        if while_waiting(claim).ttl < claim.ttl {
            // Unlike a renewal, this also succeeds if the old store took longer than the short lease.
            new = match self.new.acquire(claim, mode).await? {
                SharedAttempt::Admitted(new) => new,
                SharedAttempt::Busy(_) => return self.abandon(claim, mode, EXPIRED).await,
            };
        }
        let mut tokens = self.tokens().await?;
        let (has_waited, round_trips) = (tokens == Tokens::Switching, started.elapsed());
        if has_waited {
            tokens = self.wait_for_switch().await?;
        }
        // Only one group per key can be left from before the seal, so the boundary can serve as its token.
        let joins_old_group = !mode.is_exclusive() && tokens.is_sealed();
        if tokens.would_decrease(new.token, old.token) && !joins_old_group {
            let message = format!(
                "the tokens of {} have not passed those of {} yet; check its clock and `token_offset`",
                self.new, self.old
            );
            return self.abandon(claim, mode, &message).await;
        }
        // After the seal, no grant may begin with the old store's token: that store may have lost its data.
        let is_old = tokens.is_sealed() && tokens.are_old(new.token, old.token);
        if is_old && old.holds == 1 && old.founder == claim.owner {
            let holders = dispatch::holders(&*self.old.store, &claim.key);
            if self.old.named(holders).await?.len() <= 1 {
                let message = "the tokens were switched during the request";
                return self.abandon(claim, mode, message).await;
            }
        }
        let mut grant = combine(new, old, tokens);
        let lease = grant.ttl.as_duration();
        // Nothing has renewed the lease during the wait, and what is left may be too short for the first renewal. A
        // repeated attempt can miss the call's deadline, so it is only for a lease that is nearly gone.
        if has_waited && lease.saturating_sub(started.elapsed()) <= round_trips.max(lease / 4) {
            // If the new store refuses the repeated attempt, the request must leave the old one.
            self.requests.set_stage(claim, Stage::AwaitingOld { lease });
            grant.ttl = SPENT_TTL;
        } else {
            self.requests.forget(claim);
        }
        Ok(SharedAttempt::Admitted(grant))
    }

    /// Cancels the request in both stores, and makes the client start over with a new one.
    async fn abandon(
        &self,
        claim: &Claim,
        mode: Mode,
        reason: &str,
    ) -> Result<SharedAttempt, StoreError> {
        self.undo(claim, mode, &[&self.old, &self.new]).await?;
        Err(start_over(reason))
    }

    /// Releases a partial grant. A copy of that release can arrive at any later time, so the hold is not used again.
    async fn undo(&self, claim: &Claim, mode: Mode, sides: &[&Side]) -> Result<(), StoreError> {
        self.requests.set_stage(claim, Stage::Undoing);
        for released in join_all(sides.iter().map(|side| side.release(claim, mode))).await {
            released?;
        }
        self.requests.forget(claim);
        Ok(())
    }

    /// Replaces the new store's holder, which may itself be waiting for the old store.
    async fn with_actual_holder(&self, claim: &Claim, mut busy: Busy) -> Busy {
        if let (Ok(old), Ok(tokens)) = tokio::join!(self.old.inspect(&claim.key), self.tokens()) {
            let old = old.and_then(|lock| lock.holder);
            busy.holder = view::actual_holder(busy.holder, old, tokens);
        }
        busy
    }

    pub(super) async fn wait_for_turn(&self, claim: &Claim, busy: &Busy) {
        let Some(Stage::AwaitingOld { lease }) = self.requests.stage(claim) else {
            return self.new.store.wait(&while_waiting(claim), busy).await;
        };
        tokio::select! {
            biased;
            () = self.old.store.wait(claim, busy) => {}
            // The next attempt renews the grant in the new store.
            () = sleep(lease / 3) => {}
        }
    }
}

/// Returns the request that the new store gets until the old one has granted it.
fn while_waiting(claim: &Claim) -> Claim {
    let mut claim = claim.clone();
    if claim.queue {
        claim.ttl = claim.ttl.min(WAITING_TTL);
    }
    claim
}

fn start_over(message: impl Into<String>) -> StoreError {
    StoreError::transient(message).requiring_new_hold()
}

/// Combines two grants, taking the shorter lease and the ticket of the store whose tokens apply.
pub(super) fn combine(new: Membership, old: Membership, tokens: Tokens) -> Membership {
    let is_old = tokens.are_old(new.token, old.token);
    let mut both = Membership::new(
        new.ttl.min(old.ttl),
        new.holds.max(old.holds),
        tokens.of_grant(new.token, old.token),
        if is_old { old.founder } else { new.founder },
    );
    both.revocation = new.revocation.or(old.revocation);
    both
}
