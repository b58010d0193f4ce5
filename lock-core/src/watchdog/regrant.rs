//! Detects a *regrant*: the store has lost a grant, and an abandoned attempt has then acquired the same hold again.
//!
//! Other owners may have held the lock in between. Renewals still succeed, because they name only the hold. So the
//! scheduler follows each renewal of such a lock with a lookup of its token. The driver sends one lookup at a time, and
//! no renewal waits for it.

use std::sync::Arc;

use super::{Shared, handles::Handles, held::Held};
use crate::{DistributedLock, host::contain};

/// Reports the lock as lost if the store has another token for it. After a failure, the next renewal checks again.
pub(super) async fn check(shared: &Shared, handles: &Handles<'_>, held: Arc<Held>) {
    if contain(|| shared.store.capabilities().raises_tokens) != Some(false) {
        return;
    }
    let key = &held.claim.key;
    let lookup = |store: Arc<dyn DistributedLock>| async move { store.inspect(key).await };
    let info = handles.request(lookup).await.ok().flatten();
    let Some(holder) = info.and_then(|info| info.holder) else {
        return;
    };
    // The lock may have been released or downgraded meanwhile, and an upgrade changes the token of a shared hold.
    let is_watched = shared.scheduler.lock().is_watched(held.id);
    if is_watched && held.mode().is_exclusive() && holder.token != held.token() {
        held.gone(false, shared.clock.now());
        shared.scheduler.lock().stop_renewing(held.id);
    }
}
