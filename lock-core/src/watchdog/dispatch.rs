//! Verbs for claims in any mode. Exclusive claims use the verbs that every store has.

use std::sync::Arc;

use futures_util::future::join;

use crate::{
    Attempt, Claim, DistributedLock, LockKey, Membership, Mode, OwnerId, Release, Renewal,
    SharedAttempt, Sharing, StoreError, watchdog::held::Held,
};

pub(crate) async fn acquire(
    store: &dyn DistributedLock,
    claim: &Claim,
    mode: Mode,
) -> Result<SharedAttempt, StoreError> {
    if !mode.is_exclusive() {
        return store.try_acquire_shared(claim, mode).await;
    }
    Ok(match store.try_acquire(claim).await? {
        Attempt::Granted(grant) => SharedAttempt::Admitted(Membership::new(
            grant.ttl,
            grant.holds,
            grant.token,
            claim.owner,
        )),
        Attempt::Busy(busy) => SharedAttempt::Busy(busy),
    })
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

/// Renews one lock with a claim of its own.
pub(crate) async fn renew(
    store: &dyn DistributedLock,
    held: &Held,
    claim: Claim,
) -> Result<Renewal, StoreError> {
    let mode = held.mode();
    let answer = if mode.is_exclusive() {
        store.renew(&claim).await
    } else {
        let mut answers = store.renew_shared(&[(claim, mode)]).await;
        held.update_ticket(answers.pop().unwrap_or_else(|| Err(no_answer())))
    };
    unless_downgraded(held, mode, answer)
}

/// Renews many locks in as few requests as the store can; the answers are in their order.
pub(crate) async fn renew_all(
    store: &dyn DistributedLock,
    locks: &[Arc<Held>],
) -> Vec<Result<Renewal, StoreError>> {
    let modes: Vec<Mode> = locks.iter().map(|held| held.mode()).collect();
    let (mut alone, mut shared) = (Vec::with_capacity(locks.len()), Vec::new());
    for (held, mode) in locks.iter().zip(&modes) {
        if mode.is_exclusive() {
            alone.push(held.claim());
        } else {
            shared.push((held.claim(), *mode));
        }
    }
    let alone = async {
        if alone.is_empty() {
            return Vec::new();
        }
        store.renew_all(&alone).await
    };
    let shared = async {
        if shared.is_empty() {
            return Vec::new();
        }
        store.renew_shared(&shared).await
    };
    let (alone, shared) = join(alone, shared).await;
    let (mut alone, mut shared) = (alone.into_iter(), shared.into_iter());
    let answers = locks.iter().zip(modes).map(|(held, mode)| {
        let answer = if mode.is_exclusive() {
            alone.next()
        } else {
            shared.next().map(|answer| held.update_ticket(answer))
        };
        unless_downgraded(held, mode, answer.unwrap_or_else(|| Err(no_answer())))
    });
    answers.collect()
}

/// A lock that was downgraded meanwhile is not gone: the store has looked for its old mode.
fn unless_downgraded(
    held: &Held,
    mode: Mode,
    answer: Result<Renewal, StoreError>,
) -> Result<Renewal, StoreError> {
    match answer {
        Ok(Renewal::Gone { .. }) if held.mode() != mode => Err(StoreError::transient(
            "the lock was downgraded while it was renewed",
        )),
        answer => answer,
    }
}

fn no_answer() -> StoreError {
    StoreError::transient("no answer in time")
}
