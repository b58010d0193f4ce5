//! Renews held locks in any mode, one or many at a time.

use std::sync::Arc;

use crate::{
    Claim, DistributedLock, Moment, Renewal, StoreError, store::renewals::no_result,
    watchdog::held::Held,
};

/// Renews one lock with `claim`, which may have a different TTL.
pub(crate) async fn renew(
    store: &dyn DistributedLock,
    held: &Held,
    claim: Claim,
) -> Result<Renewal, StoreError> {
    record(held, &claim, store.renew(&claim).await)
}

/// Renews many locks in as few requests as the store can; the replies are in their order.
pub(crate) async fn renew_all(
    store: &dyn DistributedLock,
    locks: &[Arc<Held>],
    now: Moment,
) -> Vec<Result<Renewal, StoreError>> {
    let claims = Vec::from_iter(locks.iter().map(|held| held.claim_to_renew(now)));
    let mut results = store.renew_all(&claims).await.into_iter();
    let answers = locks.iter().zip(&claims).map(|(held, claim)| {
        let result = results.next().unwrap_or_else(|| Err(no_result()));
        record(held, claim, result)
    });
    answers.collect()
}

/// Records the ticket from the renewal of `claim`.
fn record(
    held: &Held,
    claim: &Claim,
    result: Result<Renewal, StoreError>,
) -> Result<Renewal, StoreError> {
    let renewal = result?;
    if let Some(grant) = renewal.grant() {
        held.update_ticket(&grant);
    }
    match renewal {
        // The renewal used the mode from before the downgrade, so the lock is not really gone.
        Renewal::Gone { .. } if held.mode() != claim.mode => Err(StoreError::transient(
            "the lock was downgraded during its renewal",
        )),
        renewal => Ok(renewal),
    }
}
