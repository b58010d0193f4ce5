//! Detects a *regrant*: the store has lost a grant, and an abandoned attempt has then acquired the same hold again.
//!
//! Other owners may have held the lock in between. Renewals still succeed, because they name only the hold. So the
//! scheduler follows each renewal of such a lock with a lookup of its token. The driver sends one lookup at a time, and
//! no renewal waits for it.

use std::sync::Arc;

use super::{Shared, handles::catch_panic, held::Held};
use crate::{FencingToken, host::timeout};

/// Reports the lock as lost if the store has another token for it. After a failure, the next renewal checks again.
pub(super) async fn check(shared: &Shared, held: Arc<Held>) {
    let Some(token) = current_token(shared, &held).await else {
        return;
    };
    // The lock may have been released or downgraded meanwhile, and an upgrade changes the token of a shared hold.
    let is_watched = shared.scheduler.lock().is_watched(held.id);
    if is_watched && held.mode().is_exclusive() && token != held.token() {
        held.gone(false, shared.clock.now());
        shared.scheduler.lock().stop_renewing(held.id);
    }
}

/// Uses the application's handle. The watchdog's could delay renewals, and a further one would cost a connection.
async fn current_token(shared: &Shared, held: &Held) -> Option<FencingToken> {
    let lookup = catch_panic(async {
        if shared.store.capabilities().is_combined {
            return Ok(None);
        }
        shared.store.inspect(&held.claim.key).await
    });
    let info = timeout(shared.operation_timeout, lookup).await.ok()?;
    Some(info.ok()??.holder?.token)
}
