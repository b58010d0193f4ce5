//! Renewing a lock in both stores. It is lost if either has lost it.

use std::pin::pin;

use futures_util::future::{Either, OptionFuture, join, join_all, select, try_join};

use super::{Both, acquire::combine, marker::Tokens, side::Side};
use crate::{
    Attempt, Claim, Renewal, StoreError, backend::connection::is_renewal, host::timeout, store,
};

impl Both {
    pub(super) async fn renew_both(&self, claims: &[Claim]) -> Vec<Result<Renewal, StoreError>> {
        // Only a result with a ticket depends on the record of the switch.
        let has_shared = claims.iter().any(|claim| !claim.mode.is_exclusive());
        let renewals = pin!(join(self.new.renew(claims), self.old.renew(claims)));
        let tokens = pin!(OptionFuture::from(has_shared.then(|| self.tokens())));
        let ((new, old), tokens) = match select(tokens, renewals).await {
            Either::Left((tokens, renewals)) => (renewals.await, tokens),
            Either::Right((renewed, tokens)) if is_renewal() => {
                // The first read after a switch takes up to six round trips, which must not cost the lease. Without it, the
                // holder keeps its ticket. An upgrade in this process, which changes the ticket, has completed that read.
                let ttl = claims.iter().map(|claim| claim.ttl.as_duration()).min();
                let tokens = timeout(ttl.unwrap_or_default() / 5, tokens).await;
                (renewed, tokens.unwrap_or_default())
            }
            Either::Right((renewed, tokens)) => (renewed, tokens.await),
        };
        let results = claims.iter().zip(new.into_iter().zip(old));
        let results = results
            .map(|(claim, (new, old))| self.merge_renewals(claim, new, old, tokens.as_ref()));
        join_all(Vec::from_iter(results)).await
    }

    async fn merge_renewals(
        &self,
        claim: &Claim,
        new: Result<Renewal, StoreError>,
        old: Result<Renewal, StoreError>,
        tokens: Option<&Result<Tokens, StoreError>>,
    ) -> Result<Renewal, StoreError> {
        use Renewal::{Gone, Renewed};
        match (new, old) {
            (
                Ok(Renewed {
                    ttl,
                    revocation,
                    grant,
                }),
                Ok(Renewed {
                    ttl: old_ttl,
                    revocation: old_revocation,
                    grant: old_grant,
                }),
            ) => Ok(Renewed {
                ttl: ttl.min(old_ttl),
                revocation: revocation.or(old_revocation),
                grant: match (grant, old_grant, tokens) {
                    (Some(new), Some(old), Some(tokens)) => {
                        Some(combine(new, old, tokens.clone()?))
                    }
                    _ => None,
                },
            }),
            (Ok(gone @ Gone { .. }), Ok(Renewed { .. })) => {
                self.release_rest(claim, &self.new, &self.old).await;
                Ok(gone)
            }
            (Ok(Renewed { .. }), Ok(gone @ Gone { .. })) => {
                self.release_rest(claim, &self.old, &self.new).await;
                Ok(gone)
            }
            (_, Ok(gone @ Gone { taken_over: true }))
            | (Ok(gone @ Gone { .. }), _)
            | (_, Ok(gone @ Gone { .. })) => Ok(gone),
            (Err(error), _) | (_, Err(error)) => Err(error),
        }
    }

    /// Acquires a hold that only one store has in the other store too. Returns whether a renewal can follow.
    pub(super) async fn extend_to_both(&self, claim: &Claim) -> Result<bool, StoreError> {
        let (in_new, in_old) = try_join(self.new.has_hold(claim), self.old.has_hold(claim)).await?;
        if in_new == in_old {
            return Ok(true);
        }
        // Every process uses the store whose tokens apply, so a hold there has excluded all of them.
        let missing = match self.tokens().await? {
            Tokens::Old if in_old => &self.new,
            tokens if in_new && tokens.is_sealed() => &self.old,
            _ => return Ok(false),
        };
        let claim = Claim {
            queue: false,
            ..claim.clone()
        };
        let attempt = missing.acquire(&claim).await?;
        Ok(matches!(attempt, Attempt::Granted(_)))
    }

    /// Releases a hold in `held_in` after `gone_in` has lost it, because the client does that only when the guard is
    /// dropped. If this fails, the lease expires.
    async fn release_rest(&self, claim: &Claim, gone_in: &Side, held_in: &Side) {
        // The holder's own release is in progress, and must still find the hold in the second store.
        if self.requests.is_releasing(claim) {
            return;
        }
        // A concurrent downgrade also makes an exclusive renewal fail, but the owner keeps the lock.
        if claim.mode.is_exclusive() {
            match store::holders(&*gone_in.store, &claim.key).await {
                Ok(holders) if !holders.contains(&claim.owner) => {}
                _ => return,
            }
        }
        if let Err(error) = held_in.release(claim).await {
            tracing::debug!(key = %claim.key, %error, "cannot release a lost lock in the other store; its lease will expire");
        }
    }
}
