//! Acquiring a lock in the new store, and then in the old one.
//!
//! The fixed order prevents deadlocks between clients of the pair. A queued request keeps its grant in the
//! new store while it waits in the old one, so it has a position in both queues. Until the old store grants
//! it too, its lease is one claim window, so that a dead waiter blocks the new store no longer than any other.

use std::time::Duration;

use futures_util::future::join_all;

use super::{Both, marker::Tokens, requests::Stage, side::Side, view};
use crate::{
    Attempt, Busy, Claim, Grant, OwnerId, StoreError, Ttl,
    backend::{CLAIM_WINDOW, jitter},
    host::{Instant, sleep},
    store,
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
    pub(super) async fn attempt(&self, claim: &Claim) -> Result<Attempt, StoreError> {
        let (stage, started) = (self.requests.stage(claim), Instant::now());
        match stage {
            Some(Stage::Undoing) => {
                return Err(start_over(
                    "the release of a partial grant was not confirmed",
                ));
            }
            // While the old store fails, the grant in the new one must expire: other processes may need only that.
            Some(Stage::AskingOld) => drop(self.acquire_old(claim).await?),
            _ => {}
        }
        let new = match self.new.acquire(&while_waiting(claim)).await? {
            Attempt::Granted(new) => new,
            Attempt::Busy(_) if stage.is_some_and(|it| it != Stage::AwaitingNew) => {
                return self.abandon(claim, EXPIRED).await;
            }
            Attempt::Busy(busy) => {
                if claim.queue {
                    self.requests.set_stage(claim, Stage::AwaitingNew);
                }
                return Ok(Attempt::Busy(self.with_actual_holder(claim, busy).await));
            }
        };
        if claim.queue {
            self.requests.set_stage(claim, Stage::AskingOld);
        }
        let old = self.acquire_old(claim).await?;
        if claim.queue {
            let lease = new.ttl.as_duration();
            self.requests.set_stage(claim, Stage::AwaitingOld { lease });
        }
        match old {
            Attempt::Granted(old) => self.complete(claim, new, old, started).await,
            Attempt::Busy(busy) => self.refused_by_old(claim, busy).await,
        }
    }

    async fn acquire_old(&self, claim: &Claim) -> Result<Attempt, StoreError> {
        let attempt = self.old.acquire(claim).await;
        // After a transient error, the client retries or cancels the request.
        if attempt.as_ref().is_err_and(|error| !error.is_transient()) {
            self.undo(claim, &[&self.new]).await.ok();
        }
        attempt
    }

    async fn refused_by_old(&self, claim: &Claim, mut busy: Busy) -> Result<Attempt, StoreError> {
        self.metrics.old_store_busy();
        if !claim.queue {
            self.undo(claim, &[&self.new]).await?;
            return Ok(Attempt::Busy(busy));
        }
        if self.must_yield(claim, &busy).await.unwrap_or(false) {
            let message = "the holder in the old store waits for the new one; its `url` and `also` may be swapped";
            tracing::warn!(key = %claim.key, "{message}");
            return self.abandon(claim, message).await;
        }
        // An old store without a queue reports no position.
        busy.position = busy.position.or(Some(1));
        busy.queued = busy.queued.max(1);
        Ok(Attempt::Busy(busy))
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
            OwnerId::GROUP if !waiters.is_empty() => store::holders(&*self.old.store, key).await?,
            owner => vec![owner],
        };
        holders.retain(is_waiting);
        if holders.is_empty() {
            return Ok(false);
        }
        // A member that upgrades also holds and waits.
        let in_new = store::holders(&*self.new.store, key).await?;
        Ok(holders.iter().any(|owner| !in_new.contains(owner)))
    }

    /// Extends the lease in the new store and chooses the token, once both stores have granted a request.
    ///
    /// The marker is read while the lock is held in both, so the tokens of a key switch exactly once.
    async fn complete(
        &self,
        claim: &Claim,
        mut new: Grant,
        old: Grant,
        started: Instant,
    ) -> Result<Attempt, StoreError> {
        if while_waiting(claim).ttl < claim.ttl {
            // Unlike a renewal, this also succeeds if the old store took longer than the short lease.
            new = match self.new.acquire(claim).await? {
                Attempt::Granted(new) => new,
                Attempt::Busy(_) => return self.abandon(claim, EXPIRED).await,
            };
        }
        let mut tokens = self.tokens().await?;
        let (has_waited, round_trips) = (tokens == Tokens::Switching, started.elapsed());
        if has_waited {
            tokens = self.wait_for_switch().await?;
        }
        // Only one group per key can be left from before the seal, so the boundary can serve as its token.
        let joins_old_group = !claim.mode.is_exclusive() && tokens.is_sealed();
        if tokens.would_decrease(new.token, old.token) && !joins_old_group {
            let message = format!(
                "the tokens of {} have not passed those of {} yet; check its clock and `token_offset`",
                self.new, self.old
            );
            // A failover can revive a released hold, whose token the owner's attempts then get.
            let stale = new.ttl.as_duration() * u32::from(new.holds > old.holds);
            let error = self.abandon(claim, &message).await;
            return error.map_err(|error| error.with_stale_lease(stale));
        }
        // After the seal, no grant may begin with the old store's token: that store may have lost its data.
        let is_old = tokens.is_sealed() && tokens.are_old(new.token, old.token);
        if is_old && old.holds == 1 && old.founder.is_none_or(|founder| founder == claim.owner) {
            let holders = store::holders(&*self.old.store, &claim.key);
            if self.old.named(holders).await?.len() <= 1 {
                let message = "the tokens were switched during the request";
                return self.abandon(claim, message).await;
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
        Ok(Attempt::Granted(grant))
    }

    /// Cancels the request in both stores, and makes the client start over with a new one.
    async fn abandon(&self, claim: &Claim, reason: &str) -> Result<Attempt, StoreError> {
        self.undo(claim, &[&self.old, &self.new]).await?;
        Err(start_over(reason))
    }

    /// Releases a partial grant. A copy of that release can arrive at any later time, so the hold is not used again.
    async fn undo(&self, claim: &Claim, sides: &[&Side]) -> Result<(), StoreError> {
        self.requests.set_stage(claim, Stage::Undoing);
        for released in join_all(sides.iter().map(|side| side.release(claim))).await {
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
pub(super) fn combine(new: Grant, old: Grant, tokens: Tokens) -> Grant {
    let is_old = tokens.are_old(new.token, old.token);
    Grant {
        token: tokens.of_grant(new.token, old.token),
        ttl: new.ttl.min(old.ttl),
        holds: new.holds.max(old.holds),
        founder: if is_old { old.founder } else { new.founder },
    }
}
