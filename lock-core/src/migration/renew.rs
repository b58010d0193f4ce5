//! Renewing a lock in both stores. It is lost if either has lost it.

use futures_util::future::{join, join_all, join3, try_join};

use super::{Both, acquire::combine, mark::Tokens, side::Side};
use crate::{Claim, Mode, Renewal, SharedAttempt, SharedRenewal, StoreError, store::dispatch};

impl Both {
    pub(super) async fn renew_exclusive(
        &self,
        claims: &[Claim],
    ) -> Vec<Result<Renewal, StoreError>> {
        let (new, old) = join(
            self.new.store.renew_all(claims),
            self.old.store.renew_all(claims),
        )
        .await;
        let results = claims.iter().zip(self.pairs(new, old));
        let results = results.map(|(claim, pair)| async move {
            use Renewal::{Gone, Renewed};
            match pair {
                (
                    Ok(Renewed { ttl, revocation }),
                    Ok(Renewed {
                        ttl: old_ttl,
                        revocation: old_revocation,
                    }),
                ) => Ok(Renewed {
                    ttl: ttl.min(old_ttl),
                    revocation: revocation.or(old_revocation),
                }),
                (Ok(gone @ Gone { .. }), Ok(Renewed { .. })) => {
                    self.release_rest(claim, Mode::Exclusive, &self.new, &self.old)
                        .await;
                    Ok(gone)
                }
                (Ok(Renewed { .. }), Ok(gone @ Gone { .. })) => {
                    self.release_rest(claim, Mode::Exclusive, &self.old, &self.new)
                        .await;
                    Ok(gone)
                }
                (_, Ok(gone @ Gone { taken_over: true }))
                | (Ok(gone @ Gone { .. }), _)
                | (_, Ok(gone @ Gone { .. })) => Ok(gone),
                (Err(error), _) | (_, Err(error)) => Err(error),
            }
        });
        join_all(results).await
    }

    pub(super) async fn renew_members(
        &self,
        claims: &[(Claim, Mode)],
    ) -> Vec<Result<SharedRenewal, StoreError>> {
        let (new, old) = (
            self.new.store.renew_shared(claims),
            self.old.store.renew_shared(claims),
        );
        let (new, old, tokens) = join3(new, old, self.tokens()).await;
        let tokens = &tokens;
        let results = claims.iter().zip(self.pairs(new, old));
        let results = results.map(|((claim, mode), pair)| async move {
            use SharedRenewal::{Gone, Renewed};
            match pair {
                (Ok(Renewed(new)), Ok(Renewed(old))) => {
                    Ok(Renewed(combine(new, old, tokens.clone()?)))
                }
                (Ok(gone @ Gone { .. }), Ok(Renewed(_))) => {
                    self.release_rest(claim, *mode, &self.new, &self.old).await;
                    Ok(gone)
                }
                (Ok(Renewed(_)), Ok(gone @ Gone { .. })) => {
                    self.release_rest(claim, *mode, &self.old, &self.new).await;
                    Ok(gone)
                }
                (_, Ok(gone @ Gone { taken_over: true }))
                | (Ok(gone @ Gone { .. }), _)
                | (_, Ok(gone @ Gone { .. })) => Ok(gone),
                (Err(error), _) | (_, Err(error)) => Err(error),
            }
        });
        join_all(results).await
    }

    /// Acquires a hold that only one store has in the other store too. Returns whether a renewal can follow.
    pub(super) async fn extend_to_both(
        &self,
        claim: &Claim,
        mode: Mode,
    ) -> Result<bool, StoreError> {
        let (in_new, in_old) =
            try_join(self.new.renews(claim, mode), self.old.renews(claim, mode)).await?;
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
        let attempt = missing.acquire(&claim, mode).await?;
        Ok(matches!(attempt, SharedAttempt::Admitted(_)))
    }

    /// Pairs the results of the new and the old store.
    fn pairs<T>(
        &self,
        new: Vec<Result<T, StoreError>>,
        old: Vec<Result<T, StoreError>>,
    ) -> impl Iterator<Item = (Result<T, StoreError>, Result<T, StoreError>)> {
        new.into_iter().zip(old).map(|(new, old)| {
            (
                new.map_err(|error| self.new.name_error(error)),
                old.map_err(|error| self.old.name_error(error)),
            )
        })
    }

    /// Releases a hold that is gone in one store in the other one too, because the client sends no release
    /// for a lock that is gone. If this fails, the lease expires.
    async fn release_rest(&self, claim: &Claim, mode: Mode, gone_in: &Side, held_in: &Side) {
        // The holder's own release is halfway, and must find the other half.
        if self.requests.is_releasing(claim) {
            return;
        }
        // A concurrent downgrade also makes an exclusive renewal fail, but the owner keeps the lock.
        if mode.is_exclusive() {
            match dispatch::holders(&*gone_in.store, &claim.key).await {
                Ok(holders) if !holders.contains(&claim.owner) => {}
                _ => return,
            }
        }
        if let Err(error) = held_in.release(claim, mode).await {
            tracing::debug!(key = %claim.key, %error, "the rest of a lost lock stays held until it expires");
        }
    }
}

pub(super) fn no_result() -> StoreError {
    StoreError::transient("the renewal has no result")
}
