//! Renews held locks in any mode, one or many at a time.

use std::sync::Arc;

use futures_util::future::join;

use crate::{Claim, DistributedLock, Mode, Renewal, StoreError, watchdog::held::Held};

/// Renews one lock with the given claim, which may have another TTL.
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

/// Renews many locks in as few requests as the store can; the replies are in their order.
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
