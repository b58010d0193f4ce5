//! Picks the store's operation for a mode. Exclusive requests use only those that every store has.

use crate::{
    Claim, DistributedLock, LockKey, Mode, OwnerId, Release, SharedAttempt, Sharing, StoreError,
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
