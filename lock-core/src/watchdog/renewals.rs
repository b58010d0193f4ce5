//! Renews held locks in any mode, one or many at a time.

use std::sync::Arc;

use futures_util::future::join;

use crate::{
    Claim, DistributedLock, Mode, Moment, Renewal, StoreError,
    store::{
        dispatch,
        operations::{Holds, RenewalResult, no_result},
    },
    watchdog::held::Held,
};

/// Renews one lock with `claim`, which may have a different TTL.
pub(crate) async fn renew(
    store: &dyn DistributedLock,
    held: &Held,
    claim: Claim,
) -> Result<Renewal, StoreError> {
    let mode = held.mode();
    record(held, mode, dispatch::renew_now(store, &claim, mode).await)
}

/// Renews many locks in as few requests as the store can; the replies are in their order.
pub(crate) async fn renew_all(
    store: &dyn DistributedLock,
    locks: &[Arc<Held>],
    now: Moment,
) -> Vec<Result<Renewal, StoreError>> {
    let modes: Vec<Mode> = locks.iter().map(|held| held.mode()).collect();
    let (mut exclusive, mut shared) = (Vec::with_capacity(locks.len()), Vec::new());
    for (held, mode) in locks.iter().zip(&modes) {
        if mode.is_exclusive() {
            exclusive.push(held.claim_to_renew(now));
        } else {
            shared.push((held.claim_to_renew(now), *mode));
        }
    }
    let renew = |holds| dispatch::renew(store, holds);
    let (exclusive, shared) = join(
        renew(Holds::Exclusive(&exclusive)),
        renew(Holds::Shared(&shared)),
    )
    .await;
    let (mut exclusive, mut shared) = (exclusive.into_iter(), shared.into_iter());
    let answers = locks.iter().zip(modes).map(|(held, mode)| {
        let results = if mode.is_exclusive() {
            &mut exclusive
        } else {
            &mut shared
        };
        record(
            held,
            mode,
            results.next().unwrap_or_else(|| Err(no_result())),
        )
    });
    answers.collect()
}

/// Records the ticket of a renewal that was sent in `mode`.
fn record(held: &Held, mode: Mode, result: RenewalResult) -> Result<Renewal, StoreError> {
    let renewed = result?;
    if let Some(membership) = &renewed.membership {
        held.update_ticket(membership);
    }
    match renewed.renewal {
        // The renewal used the mode from before the downgrade, so the lock is not really gone.
        Renewal::Gone { .. } if held.mode() != mode => Err(StoreError::transient(
            "the lock was downgraded during its renewal",
        )),
        renewal => Ok(renewal),
    }
}
