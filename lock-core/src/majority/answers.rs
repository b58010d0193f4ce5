//! Collects the replies of several stores to one request, and evaluates the quorum.

use crate::{Grant, StoreError, StoreErrorKind};

/// The replies of the stores, in their order.
pub(super) struct Answers<T> {
    pub(super) by_store: Vec<Result<T, StoreError>>,
    /// The quorum size.
    pub(super) majority: usize,
}

impl<T> Answers<T> {
    pub(super) fn new(by_store: Vec<Result<T, StoreError>>) -> Self {
        let majority = by_store.len() / 2 + 1;
        Self { by_store, majority }
    }

    pub(super) fn given(&self) -> impl Iterator<Item = &T> {
        self.by_store.iter().flatten()
    }

    /// The replies, if a majority of the stores has answered.
    pub(super) fn require_majority(self) -> Result<Self, StoreError> {
        if self.given().count() < self.majority {
            return Err(self.failure());
        }
        Ok(self)
    }

    /// Whether fewer than a majority remain without `count` stores.
    pub(super) fn leaves_no_majority(&self, count: usize) -> bool {
        self.by_store.len() - count < self.majority
    }

    /// Builds the error that explains why there is no majority.
    pub(super) fn failure(self) -> StoreError {
        let (all, majority) = (self.by_store.len(), self.majority);
        let failed: Vec<_> = self.by_store.into_iter().filter_map(Result::err).collect();
        let count = all - failed.len();
        if count >= majority {
            return no_agreement();
        }
        // A permanent error is reported first.
        let worst = failed.iter().find(|error| !error.is_transient());
        let kind = worst.map_or(StoreErrorKind::Transient, StoreError::kind);
        let error = worst.or(failed.first()).map(|error| format!(": {error}"));
        let error = error.unwrap_or_default();
        let what = format!("{count} of {all} stores answered, but {majority} are needed{error}");
        StoreError::new(kind, what)
    }
}

impl Answers<bool> {
    /// Returns whether any store replied `true`. Fails unless a majority has answered.
    pub(super) fn any(self) -> Result<bool, StoreError> {
        Ok(self.require_majority()?.given().any(|done| *done))
    }
}

/// The grant that at least `majority` of the stores have with the same token.
///
/// Concurrent readers reach the stores in different orders, so the stores may name different founders. The
/// earliest store with the token decides, which gives all members one ticket.
pub(super) fn agreed(grants: &[Grant], majority: usize) -> Option<Grant> {
    let with = |token| grants.iter().filter(move |grant| grant.token == token);
    let agreed = grants
        .iter()
        .find(|grant| with(grant.token).count() >= majority)?;
    let ttls = with(agreed.token).map(|grant| grant.ttl);
    let holds = with(agreed.token).map(|grant| grant.holds);
    Some(Grant {
        ttl: ttls.min()?,
        holds: hold_count(holds, majority)?,
        ..*agreed
    })
}

/// Combines the stores' hold counts. A minority may have missed a hold, or kept one that has ended. Every majority sees
/// a valid hold, so the one with the smallest counts decides.
pub(super) fn hold_count(counts: impl Iterator<Item = u32>, majority: usize) -> Option<u32> {
    let mut counts = Vec::from_iter(counts);
    counts.sort_unstable();
    counts.into_iter().take(majority).max()
}

pub(super) fn no_agreement() -> StoreError {
    StoreError::transient("the stores do not agree on one grant")
}

pub(super) fn no_answer() -> StoreError {
    StoreError::transient("a store is not responding")
}
