//! Turns a store's batched renewals into those of the trait.

use futures_util::future::join;

use crate::{Claim, Renewal, StoreError};

/// Extracts the result of renewing a single hold.
pub fn only(mut results: Vec<Result<Renewal, StoreError>>) -> Result<Renewal, StoreError> {
    results.pop().unwrap_or_else(|| Err(no_result()))
}

/// A store that renews exclusive and shared holds with different requests.
pub trait RenewByMode: Sync {
    /// Renews one or more exclusive holds, and returns the results in their order.
    fn renew_exclusive(
        &self,
        claims: &[Claim],
    ) -> impl Future<Output = Vec<Result<Renewal, StoreError>>> + Send;

    /// Renews one or more shared holds, and returns the results in their order.
    fn renew_shared(
        &self,
        claims: &[Claim],
    ) -> impl Future<Output = Vec<Result<Renewal, StoreError>>> + Send;

    /// Renews holds in any modes, and returns the results in their order.
    fn renew_by_mode(
        &self,
        claims: &[Claim],
    ) -> impl Future<Output = Vec<Result<Renewal, StoreError>>> + Send {
        async move {
            let is_exclusive = |claim: &Claim| claim.mode.is_exclusive();
            if claims.is_empty() {
                return Vec::new();
            } else if claims.iter().all(is_exclusive) {
                return self.renew_exclusive(claims).await;
            }
            let (exclusive, shared): (Vec<_>, Vec<_>) =
                claims.iter().cloned().partition(is_exclusive);
            if exclusive.is_empty() {
                return self.renew_shared(claims).await;
            }
            let results = join(self.renew_exclusive(&exclusive), self.renew_shared(&shared)).await;
            let (mut exclusive, mut shared) = (results.0.into_iter(), results.1.into_iter());
            let result = |claim| {
                let results = if is_exclusive(claim) {
                    &mut exclusive
                } else {
                    &mut shared
                };
                results.next().unwrap_or_else(|| Err(no_result()))
            };
            claims.iter().map(result).collect()
        }
    }
}

pub(crate) fn no_result() -> StoreError {
    StoreError::transient("the store returned no result for a renewal")
}
