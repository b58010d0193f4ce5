//! The operations of [`DistributedLock`], on the row engine.

use std::{fmt, num::NonZeroU32, sync::Arc, time::Duration};

use async_trait::async_trait;
use futures_util::future::{join_all, try_join_all};

use super::{
    RecordStore,
    rows::{Records, with_timeout},
};
use crate::{
    Attempt, Busy, Capabilities, Claim, DistributedLock, Fairness, FencingToken, GroupInfo,
    LockInfo, LockKey, LockPage, OwnerId, Page, Release, Renewal, Sharing, StoreError, TokenSource,
    Ttl,
    backend::{CLAIM_WINDOW, Change, Outcome, RowEngine},
};

/// The most records that one page of a list reads.
const MAX_PAGE: usize = 100;

/// Turns a [`RecordStore`] into a store for a [`LockClient`](crate::LockClient).
///
/// A lock has at most 256 holds and 128 queued waiters. Further calls wait outside the queue, in no particular order.
/// Records are never deleted. The store cannot be part of a [`Majority`](crate::Majority).
pub struct RecordLock<S> {
    engine: RowEngine<Records<S>>,
    capabilities: Capabilities,
}

impl<S: RecordStore> RecordLock<S> {
    /// Creates a lock store on top of `store`.
    pub fn new(store: S) -> Self {
        let mut capabilities = store.capabilities();
        capabilities.fairness = Fairness::Fifo;
        capabilities.sharing = Sharing::Full;
        capabilities.tokens = TokenSource::ServerClock;
        capabilities.clock_error = store.clock_error();
        capabilities.in_order = false;
        let engine = RowEngine::new(Records::new(store));
        Self {
            engine,
            capabilities,
        }
    }

    fn ttl(&self, claim: &Claim) -> Ttl {
        claim.ttl.max(self.capabilities.min_ttl)
    }
}

impl<S> fmt::Debug for RecordLock<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RecordLock")
            .field("store", &self.capabilities.store)
            .finish_non_exhaustive()
    }
}

#[async_trait]
impl<S: RecordStore> DistributedLock for RecordLock<S> {
    async fn try_acquire(&self, claim: &Claim) -> Result<Attempt, StoreError> {
        let enter = Change::Enter(claim.clone(), self.ttl(claim));
        let mut busy = match self.engine.change(&claim.key, enter).await? {
            Outcome::Member(membership) => return Ok(membership.granted(claim)),
            Outcome::Busy { busy, .. } => busy,
            other => unreachable!("unexpected reply to an acquire request: {other:?}"),
        };
        busy.remaining = match busy.remaining {
            // An expired lease still blocks the lock for up to the clock error.
            Duration::ZERO => self.capabilities.clock_error,
            remaining if busy.holder.is_none() => remaining.min(CLAIM_WINDOW),
            remaining => remaining,
        };
        Ok(Attempt::Busy(busy))
    }

    async fn renew(&self, claim: &Claim) -> Result<Renewal, StoreError> {
        self.engine.renew(claim, self.ttl(claim)).await
    }

    async fn renew_all(&self, claims: &[Claim]) -> Vec<Result<Renewal, StoreError>> {
        join_all(Vec::from_iter(claims.iter().map(|claim| self.renew(claim)))).await
    }

    async fn release(&self, claim: &Claim) -> Result<Release, StoreError> {
        self.engine.leave(claim).await
    }

    fn capabilities(&self) -> Capabilities {
        self.capabilities.clone()
    }

    async fn wait(&self, claim: &Claim, busy: &Busy) {
        self.engine.rows().wait(claim, busy).await;
    }

    async fn inspect(&self, key: &LockKey) -> Result<Option<LockInfo>, StoreError> {
        Ok(self.engine.rows().read(key).await?.0.lock_info(key))
    }

    async fn inspect_group(&self, key: &LockKey) -> Result<GroupInfo, StoreError> {
        Ok(self.engine.rows().read(key).await?.0.info())
    }

    async fn list(&self, prefix: &str, page: Page) -> Result<LockPage, StoreError> {
        let mut keys = with_timeout(self.engine.rows().store()?.keys(prefix)).await?;
        let after = page.cursor.unwrap_or_default();
        keys.retain(|key| key.as_str().starts_with(prefix) && key.as_str() > after.as_str());
        keys.sort_unstable_by(|a, b| a.as_str().cmp(b.as_str()));
        keys.dedup();
        let limit = page.limit.clamp(1, MAX_PAGE);
        let next = (keys.len() > limit).then(|| keys[limit - 1].as_str().to_owned());
        keys.truncate(limit);
        let locks = try_join_all(keys.iter().map(|key| self.inspect(key))).await?;
        let locks = locks.into_iter().flatten().collect();
        Ok(LockPage { locks, next })
    }

    async fn force_release(
        &self,
        key: &LockKey,
        token: Option<FencingToken>,
    ) -> Result<bool, StoreError> {
        self.engine.force_release(key, token).await
    }

    async fn request_release(
        &self,
        key: &LockKey,
        token: Option<FencingToken>,
        reason: &str,
    ) -> Result<bool, StoreError> {
        self.engine.request_release(key, token, reason).await
    }

    async fn shorten(&self, claim: &Claim) -> Result<(), StoreError> {
        self.engine.shorten(claim).await
    }

    async fn remove_member(&self, key: &LockKey, owner: OwnerId) -> Result<bool, StoreError> {
        self.engine.remove(key, owner).await
    }

    async fn set_limit(&self, key: &LockKey, limit: Option<NonZeroU32>) -> Result<(), StoreError> {
        self.engine.set_limit(key, limit).await
    }

    async fn dedicated(&self) -> Result<Arc<dyn DistributedLock>, StoreError> {
        let store = with_timeout(self.engine.rows().store()?.dedicated()).await?;
        Ok(Arc::new(Self::new(store)))
    }

    async fn close(&self) -> Result<(), StoreError> {
        self.engine.rows().close();
        Ok(())
    }
}
