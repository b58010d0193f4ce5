//! Locks on random keys, which reveal a store's identity and its current token.

use std::sync::Arc;

use super::side::Side;
use crate::{
    Asker, Attempt, Claim, FencingToken, HoldId, LockKey, Mode, OwnerId, StoreError,
    StoreErrorKind, Ttl, types::key::MOVE_RECORDS,
};

const PREFIX: &str = "distlock/probe/";

const TTL: Ttl = match Ttl::from_millis(10_000) {
    Ok(ttl) => ttl,
    Err(_) => unreachable!(),
};

/// Returns whether a lock in `new` appears in `old`.
pub(super) async fn is_same_store(new: &Side, old: &Side) -> Result<bool, StoreError> {
    let compared = async {
        let (claim, _) = acquire_random(new).await?;
        let seen = old.inspect(&claim.key).await;
        new.release(&claim).await?;
        Ok::<_, StoreError>(seen?.is_some())
    };
    match compared.await {
        // A read-only client can still inspect locks.
        Err(error) if error.kind() == StoreErrorKind::Permanent => Ok(false),
        compared => compared,
    }
}

/// Returns the token of a new grant.
pub(super) async fn token(side: &Side) -> Result<FencingToken, StoreError> {
    let (claim, token) = acquire_random(side).await?;
    side.release(&claim).await?;
    Ok(token)
}

/// Whether a move itself locks `key`, in only one of its stores.
pub(super) fn is_own_key(key: &LockKey) -> bool {
    key.as_str().starts_with(PREFIX) || key.as_str().starts_with(MOVE_RECORDS)
}

async fn acquire_random(side: &Side) -> Result<(Claim, FencingToken), StoreError> {
    let key = LockKey::new(format!("{PREFIX}{}", HoldId::random()));
    let claim = claim(
        side,
        key.unwrap_or_else(|_| unreachable!("the key is short and printable")),
    );
    match side.acquire(&claim).await? {
        Attempt::Granted(grant) => Ok((claim, grant.token)),
        Attempt::Busy(_) => Err(side.name_error(StoreError::transient("an unused key is busy"))),
    }
}

/// Returns a request with a short lease that does not queue.
pub(super) fn claim(side: &Side, key: LockKey) -> Claim {
    let asker = Asker::this_process(Some("distlock move"));
    Claim {
        key,
        owner: OwnerId::random(),
        hold: HoldId::random(),
        mode: Mode::Exclusive,
        ttl: TTL.min(side.store.capabilities().max_ttl),
        queue: false,
        asker: Arc::new(asker.unwrap_or_else(|_| unreachable!("the label is valid"))),
    }
}
