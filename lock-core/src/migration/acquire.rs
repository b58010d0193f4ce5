//! Acquiring a lock in the new store, and then in the old one.
//!
//! The fixed order prevents deadlocks between clients of the pair. A queued request keeps its grant in the
//! new store while it waits in the old one, so it has a position in both queues.

use futures_util::future::join_all;

use super::{Both, mark::Tokens, requests::Stage, side::Side, view};
use crate::{Busy, Claim, Membership, Mode, SharedAttempt, StoreError, host::sleep};

impl Both {
    pub(super) async fn attempt(
        &self,
        claim: &Claim,
        mode: Mode,
    ) -> Result<SharedAttempt, StoreError> {
        let stage = self.requests.stage(claim);
        if stage == Some(Stage::Undoing) {
            return Err(start_over(
                "the release of a partial grant was not confirmed",
            ));
        }
        let new = match self.new.acquire(claim, mode).await? {
            SharedAttempt::Admitted(new) => new,
            SharedAttempt::Busy(busy) => {
                if matches!(stage, Some(Stage::AwaitingOld { .. })) {
                    // Otherwise it could block the old store for the request that now has the new one.
                    self.undo(claim, mode, &[&self.old, &self.new]).await?;
                    return Err(start_over("a partial grant has expired"));
                }
                if claim.queue {
                    self.requests.set_stage(claim, Stage::AwaitingNew);
                }
                return Ok(SharedAttempt::Busy(
                    self.with_actual_holder(claim, busy).await,
                ));
            }
        };
        if claim.queue {
            let lease = new.ttl.as_duration();
            self.requests.set_stage(claim, Stage::AwaitingOld { lease });
        }
        match self.old.acquire(claim, mode).await {
            Ok(SharedAttempt::Admitted(old)) => self.complete(claim, mode, new, old).await,
            Ok(SharedAttempt::Busy(mut busy)) => {
                self.metrics.old_store_busy();
                if claim.queue {
                    // An old store without a queue reports no position.
                    busy.position = busy.position.or(Some(1));
                    busy.queued = busy.queued.max(1);
                } else {
                    self.undo(claim, mode, &[&self.new]).await?;
                }
                Ok(SharedAttempt::Busy(busy))
            }
            Err(error) => {
                // After a transient error, the client retries or cancels the request.
                if !error.is_transient() {
                    self.undo(claim, mode, &[&self.new]).await.ok();
                }
                Err(error)
            }
        }
    }

    /// Chooses the token of a request that both stores have granted.
    ///
    /// The mark is read while the lock is held in both, so the tokens of a key switch exactly once.
    async fn complete(
        &self,
        claim: &Claim,
        mode: Mode,
        new: Membership,
        old: Membership,
    ) -> Result<SharedAttempt, StoreError> {
        let tokens = self.settled_tokens().await?;
        if tokens.would_decrease(new.token, old.token) {
            self.undo(claim, mode, &[&self.old, &self.new]).await?;
            let message = format!(
                "the tokens of {} have not passed those of {} yet",
                self.new, self.old
            );
            return Err(start_over(message));
        }
        self.requests.forget(claim);
        Ok(SharedAttempt::Admitted(combine(new, old, tokens)))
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
            return self.new.store.wait(claim, busy).await;
        };
        tokio::select! {
            biased;
            () = self.old.store.wait(claim, busy) => {}
            // The next attempt renews the grant in the new store.
            () = sleep(lease / 3) => {}
        }
    }
}

fn start_over(message: impl Into<String>) -> StoreError {
    StoreError::transient(message).requiring_new_hold()
}

/// The grant of the pair: the shorter lease, and the ticket of the store whose tokens apply.
pub(super) fn combine(new: Membership, old: Membership, tokens: Tokens) -> Membership {
    let ticket = if tokens.are_old(old.token) {
        &old
    } else {
        &new
    };
    let mut both = Membership::new(
        new.ttl.min(old.ttl),
        new.holds.max(old.holds),
        ticket.token,
        ticket.founder,
    );
    both.revocation = new.revocation.or(old.revocation);
    both
}
