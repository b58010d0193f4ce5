//! The operations that only combined stores and their members have.

use async_trait::async_trait;

use crate::{Attempt, Claim, FencingToken, LockKey, StoreError, StoreErrorKind, Ticket};

/// The operations of a store that is part of a [`Majority`](crate::Majority), or that combines other stores.
///
/// [`DistributedLock::composition`](crate::DistributedLock::composition) returns them. Most stores need none.
#[async_trait]
pub trait Composition: Send + Sync {
    /// Makes one attempt in any mode, without queueing, for a lock that other stores have granted
    /// with `token`.
    ///
    /// A new grant gets this token, or a larger one if this store has issued a larger one or may have
    /// forgotten one. A new hold in an existing grant keeps that grant's token. If the hold is already
    /// granted, the grant's token is raised to `token`, whatever other holds it has.
    ///
    /// Each store of a [`Majority`](crate::Majority) needs this. The default implementation fails with
    /// [`StoreErrorKind::NotSupported`].
    async fn try_acquire_above(
        &self,
        claim: &Claim,
        token: FencingToken,
    ) -> Result<Attempt, StoreError> {
        let _ = (claim, token);
        Err(StoreError::new(
            StoreErrorKind::NotSupported,
            "this store cannot be part of a majority lock",
        ))
    }

    /// Like [`try_acquire_above`](Self::try_acquire_above), for a hold that a [majority](crate::Majority) has just
    /// renewed. Its token is therefore current, even if this store has restarted since it was granted.
    async fn restore_vote(
        &self,
        claim: &Claim,
        token: FencingToken,
    ) -> Result<Attempt, StoreError> {
        self.try_acquire_above(claim, token).await
    }

    /// Replaces the ticket of the grant whose token is `current` with the one that [other stores](crate::Majority) have
    /// for it. Later grants still get larger tokens than both.
    ///
    /// By default, the grant keeps its token, which is safe.
    async fn replace_ticket(
        &self,
        _current: FencingToken,
        _ticket: &Ticket,
    ) -> Result<(), StoreError> {
        Ok(())
    }

    /// Returns whether a store of a [majority](crate::Majority) has this token for the lock's holder,
    /// and a majority may have it, although [`inspect`](crate::DistributedLock::inspect) shows another one.
    async fn has_voter_with(
        &self,
        _key: &LockKey,
        _token: FencingToken,
    ) -> Result<bool, StoreError> {
        Ok(false)
    }

    /// Prepares a [pair](crate::Both) to renew a hold that a client of one store may have acquired.
    ///
    /// Returns `false` if the pair cannot continue the hold, which then stays as it is.
    async fn adopt(&self, _claim: &Claim) -> Result<bool, StoreError> {
        Ok(true)
    }
}

/// A store that has none of these operations.
pub(super) struct Standalone;

impl Composition for Standalone {}
