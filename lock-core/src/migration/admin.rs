//! Force-releasing a grant, or requesting its release, in both stores.

use super::{Both, view};
use crate::{FencingToken, Holder, LockKey, StoreError};

#[derive(Clone, Copy)]
pub(super) enum Change<'a> {
    ForceRelease,
    RequestRelease(&'a str),
}

impl Both {
    /// Changes the current grant in each store that has it, and returns whether there was one.
    ///
    /// Each request carries that store's own token, so it cannot affect a successor.
    pub(super) async fn change_grant(
        &self,
        key: &LockKey,
        token: Option<FencingToken>,
        change: Change<'_>,
    ) -> Result<bool, StoreError> {
        let (new, old) = self.inspect_both(key).await?;
        let [new, old] = [new, old].map(|lock| lock?.holder);
        let holder = view::actual_holder(new.clone(), old.clone(), self.tokens().await?);
        let is_selected = |holder: &Holder| token.is_none_or(|token| token == holder.token);
        let Some(Holder { owner, .. }) = holder.filter(is_selected) else {
            return Ok(false);
        };
        let mut is_changed = false;
        for (side, holder) in [(&self.old, old), (&self.new, new)] {
            let Some(holder) = holder.filter(|holder| holder.owner == owner) else {
                continue;
            };
            let token = Some(holder.token);
            let request = match change {
                Change::ForceRelease => side.store.force_release(key, token),
                Change::RequestRelease(reason) => side.store.request_release(key, token, reason),
            };
            is_changed |= side.named(request).await?;
        }
        Ok(is_changed)
    }
}
