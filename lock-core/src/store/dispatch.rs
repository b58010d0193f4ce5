//! Picks the store's operation for a mode. Exclusive requests use only those that every store has.

use std::time::Duration;

use super::operations::{Holds, RenewalResult, Renewed, only};
use crate::{
    Claim, DistributedLock, LockKey, Mode, OwnerId, Release, SharedAttempt, Sharing, StoreError,
    Ttl,
};

pub(crate) async fn acquire(
    store: &dyn DistributedLock,
    claim: &Claim,
    mode: Mode,
) -> Result<SharedAttempt, StoreError> {
    if !mode.is_exclusive() {
        return store.try_acquire_shared(claim, mode).await;
    }
    Ok(store.try_acquire(claim).await?.into_shared(claim.owner))
}

/// Renews holds, and returns the results in their order.
pub(crate) async fn renew(store: &dyn DistributedLock, holds: Holds<'_>) -> Vec<RenewalResult> {
    match holds {
        Holds::Exclusive([]) | Holds::Shared([]) => Vec::new(),
        Holds::Exclusive(claims) => Renewed::all(store.renew_all(claims).await),
        Holds::Shared(claims) => Renewed::all(store.renew_shared(claims).await),
    }
}

/// Renews one hold without delay.
pub(crate) async fn renew_now(
    store: &dyn DistributedLock,
    claim: &Claim,
    mode: Mode,
) -> RenewalResult {
    if mode.is_exclusive() {
        return Ok(store.renew(claim).await?.into());
    }
    only(renew(store, Holds::Shared(&[(claim.clone(), mode)])).await)
}

/// Makes the lease of a hold end after `left`, rounded up.
pub(crate) async fn shorten(
    store: &dyn DistributedLock,
    claim: &Claim,
    left: Duration,
) -> Result<(), StoreError> {
    let ttl = Ttl::from_millis(left.as_millis() as u64 + 1).unwrap_or(Ttl::MAX);
    store
        .shorten(&Claim {
            ttl,
            ..claim.clone()
        })
        .await
}

pub(crate) async fn release(
    store: &dyn DistributedLock,
    claim: &Claim,
    mode: Mode,
) -> Result<Release, StoreError> {
    if mode.is_exclusive() {
        store.release(claim).await
    } else {
        store.release_shared(claim).await
    }
}

/// The owners that hold a lock, in any mode.
pub(crate) async fn holders(
    store: &dyn DistributedLock,
    key: &LockKey,
) -> Result<Vec<OwnerId>, StoreError> {
    let holder = store.inspect(key).await?.and_then(|info| info.holder);
    let owner = holder.map(|holder| holder.owner);
    if owner != Some(OwnerId::GROUP) || store.capabilities().sharing == Sharing::None {
        return Ok(owner.into_iter().collect());
    }
    let members = store.inspect_group(key).await?.members;
    Ok(members.iter().map(|member| member.owner).collect())
}
