//! Wrapping a store to change some of its operations.

use std::{fmt, num::NonZeroU32, slice, sync::Arc};

use async_trait::async_trait;

use super::Composition;
use crate::{
    Attempt, Busy, Capabilities, Claim, DistributedLock, FencingToken, Finding, GroupInfo,
    LockInfo, LockKey, LockPage, OwnerId, Page, Release, Renewal, StoreError, Ticket,
};

/// Behavior added around a store, such as auditing or fault injection.
///
/// Each method receives the wrapped store and by default forwards to it, so you override only what
/// you need. Prefer this to implementing [`DistributedLock`] on a wrapper: that trait's defaults do
/// not forward, so such a wrapper silently loses groups, batching and failover detection.
///
/// # Examples
///
/// ```
/// # use lock_core as distlock;
/// use std::sync::Arc;
/// use distlock::{LockClient, MemoryLock, StoreError, store::*};
///
/// /// Logs every grant.
/// #[derive(Debug)]
/// struct Audit;
///
/// #[async_trait]
/// impl Decorator for Audit {
///     async fn try_acquire(
///         &self,
///         store: &dyn DistributedLock,
///         claim: &Claim,
///     ) -> Result<Attempt, StoreError> {
///         let attempt = store.try_acquire(claim).await?;
///         if let Attempt::Granted(grant) = &attempt {
///             println!("{} granted with token {}", claim.key, grant.token);
///         }
///         Ok(attempt)
///     }
/// }
///
/// let store = Decorated::new(Arc::new(MemoryLock::new()), Audit);
/// let locks = LockClient::new(Arc::new(store));
/// ```
#[async_trait]
pub trait Decorator: fmt::Debug + Send + Sync + 'static {
    /// Wraps [`DistributedLock::capabilities`].
    fn capabilities(&self, store: &dyn DistributedLock) -> Capabilities {
        store.capabilities()
    }

    /// Wraps [`DistributedLock::try_acquire`].
    async fn try_acquire(
        &self,
        store: &dyn DistributedLock,
        claim: &Claim,
    ) -> Result<Attempt, StoreError> {
        store.try_acquire(claim).await
    }

    /// Wraps [`Composition::try_acquire_above`].
    async fn try_acquire_above(
        &self,
        store: &dyn DistributedLock,
        claim: &Claim,
        token: FencingToken,
    ) -> Result<Attempt, StoreError> {
        store.composition().try_acquire_above(claim, token).await
    }

    /// Wraps [`DistributedLock::renew_all`]. Every renewal comes here, also a single one.
    async fn renew_all(
        &self,
        store: &dyn DistributedLock,
        claims: &[Claim],
    ) -> Vec<Result<Renewal, StoreError>> {
        store.renew_all(claims).await
    }

    /// Wraps [`DistributedLock::release`].
    async fn release(
        &self,
        store: &dyn DistributedLock,
        claim: &Claim,
    ) -> Result<Release, StoreError> {
        store.release(claim).await
    }

    /// Wraps [`DistributedLock::wait`].
    async fn wait(&self, store: &dyn DistributedLock, claim: &Claim, busy: &Busy) {
        store.wait(claim, busy).await
    }

    /// Wraps [`DistributedLock::inspect`].
    async fn inspect(
        &self,
        store: &dyn DistributedLock,
        key: &LockKey,
    ) -> Result<Option<LockInfo>, StoreError> {
        store.inspect(key).await
    }

    /// Wraps [`DistributedLock::inspect_group`].
    async fn inspect_group(
        &self,
        store: &dyn DistributedLock,
        key: &LockKey,
    ) -> Result<GroupInfo, StoreError> {
        store.inspect_group(key).await
    }

    /// Wraps [`DistributedLock::list`].
    async fn list(
        &self,
        store: &dyn DistributedLock,
        prefix: &str,
        page: Page,
    ) -> Result<LockPage, StoreError> {
        store.list(prefix, page).await
    }

    /// Wraps [`DistributedLock::force_release`].
    async fn force_release(
        &self,
        store: &dyn DistributedLock,
        key: &LockKey,
        token: Option<FencingToken>,
    ) -> Result<bool, StoreError> {
        store.force_release(key, token).await
    }

    /// Wraps [`DistributedLock::request_release`].
    async fn request_release(
        &self,
        store: &dyn DistributedLock,
        key: &LockKey,
        token: Option<FencingToken>,
        reason: &str,
    ) -> Result<bool, StoreError> {
        store.request_release(key, token, reason).await
    }

    /// Wraps [`DistributedLock::shorten`].
    async fn shorten(&self, store: &dyn DistributedLock, claim: &Claim) -> Result<(), StoreError> {
        store.shorten(claim).await
    }

    /// Wraps [`DistributedLock::remove_member`].
    async fn remove_member(
        &self,
        store: &dyn DistributedLock,
        key: &LockKey,
        owner: OwnerId,
    ) -> Result<bool, StoreError> {
        store.remove_member(key, owner).await
    }

    /// Wraps [`DistributedLock::set_limit`].
    async fn set_limit(
        &self,
        store: &dyn DistributedLock,
        key: &LockKey,
        limit: Option<NonZeroU32>,
    ) -> Result<(), StoreError> {
        store.set_limit(key, limit).await
    }

    /// Wraps [`DistributedLock::examine`].
    async fn examine(&self, store: &dyn DistributedLock) -> Result<Vec<Finding>, StoreError> {
        store.examine().await
    }

    /// Wraps [`DistributedLock::server_changed`].
    async fn server_changed(&self, store: &dyn DistributedLock) {
        store.server_changed().await
    }

    /// Wraps [`DistributedLock::close`].
    async fn close(&self, store: &dyn DistributedLock) -> Result<(), StoreError> {
        store.close().await
    }
}

/// A store whose operations pass through a [`Decorator`].
///
/// The watchdog's [dedicated](DistributedLock::dedicated) handle shares the decorator, so that also
/// sees background renewals and releases.
#[derive(Debug)]
pub struct Decorated<D> {
    store: Arc<dyn DistributedLock>,
    decorator: Arc<D>,
}

impl<D: Decorator> Decorated<D> {
    /// Wraps `store`. See [`Decorator`] for an example.
    pub fn new(store: Arc<dyn DistributedLock>, decorator: D) -> Self {
        let decorator = Arc::new(decorator);
        Self { store, decorator }
    }

    /// Returns the decorator.
    pub fn decorator(&self) -> &D {
        &self.decorator
    }

    /// Returns the wrapped store's token, if the decorator adds a [`TokenOffset`](crate::TokenOffset).
    fn without_offset(&self, token: FencingToken) -> Option<FencingToken> {
        let own = self.store.capabilities().token_offset;
        let added = self.capabilities().token_offset.saturating_sub(own);
        FencingToken::new(token.as_u64().saturating_sub(added))
    }
}

#[async_trait]
#[deny(clippy::missing_trait_methods)]
impl<D: Decorator> DistributedLock for Decorated<D> {
    fn capabilities(&self) -> Capabilities {
        self.decorator.capabilities(&*self.store)
    }

    async fn dedicated(&self) -> Result<Arc<dyn DistributedLock>, StoreError> {
        Ok(Arc::new(Self {
            store: self.store.dedicated().await?,
            decorator: self.decorator.clone(),
        }))
    }

    async fn renew(&self, claim: &Claim) -> Result<Renewal, StoreError> {
        super::renewals::only(self.renew_all(slice::from_ref(claim)).await)
    }

    async fn try_acquire(&self, claim: &Claim) -> Result<Attempt, StoreError> {
        self.decorator.try_acquire(&*self.store, claim).await
    }

    async fn renew_all(&self, claims: &[Claim]) -> Vec<Result<Renewal, StoreError>> {
        self.decorator.renew_all(&*self.store, claims).await
    }

    async fn release(&self, claim: &Claim) -> Result<Release, StoreError> {
        self.decorator.release(&*self.store, claim).await
    }

    async fn wait(&self, claim: &Claim, busy: &Busy) {
        self.decorator.wait(&*self.store, claim, busy).await
    }

    async fn inspect(&self, key: &LockKey) -> Result<Option<LockInfo>, StoreError> {
        self.decorator.inspect(&*self.store, key).await
    }

    async fn inspect_group(&self, key: &LockKey) -> Result<GroupInfo, StoreError> {
        self.decorator.inspect_group(&*self.store, key).await
    }

    async fn list(&self, prefix: &str, page: Page) -> Result<LockPage, StoreError> {
        self.decorator.list(&*self.store, prefix, page).await
    }

    async fn force_release(
        &self,
        key: &LockKey,
        token: Option<FencingToken>,
    ) -> Result<bool, StoreError> {
        self.decorator.force_release(&*self.store, key, token).await
    }

    async fn request_release(
        &self,
        key: &LockKey,
        token: Option<FencingToken>,
        reason: &str,
    ) -> Result<bool, StoreError> {
        self.decorator
            .request_release(&*self.store, key, token, reason)
            .await
    }

    async fn shorten(&self, claim: &Claim) -> Result<(), StoreError> {
        self.decorator.shorten(&*self.store, claim).await
    }

    async fn remove_member(&self, key: &LockKey, owner: OwnerId) -> Result<bool, StoreError> {
        self.decorator.remove_member(&*self.store, key, owner).await
    }

    async fn set_limit(&self, key: &LockKey, limit: Option<NonZeroU32>) -> Result<(), StoreError> {
        self.decorator.set_limit(&*self.store, key, limit).await
    }

    async fn examine(&self) -> Result<Vec<Finding>, StoreError> {
        self.decorator.examine(&*self.store).await
    }

    async fn server_changed(&self) {
        self.decorator.server_changed(&*self.store).await
    }

    fn is_congested(&self) -> bool {
        self.store.is_congested()
    }

    async fn close(&self) -> Result<(), StoreError> {
        self.decorator.close(&*self.store).await
    }

    fn composition(&self) -> &dyn Composition {
        self
    }
}

#[async_trait]
#[deny(clippy::missing_trait_methods)]
impl<D: Decorator> Composition for Decorated<D> {
    async fn try_acquire_above(
        &self,
        claim: &Claim,
        token: FencingToken,
    ) -> Result<Attempt, StoreError> {
        self.decorator
            .try_acquire_above(&*self.store, claim, token)
            .await
    }

    /// The decorator must see every attempt, and may change its token. `replace_ticket` then corrects a token that a
    /// restarted store has raised.
    async fn restore_vote(
        &self,
        claim: &Claim,
        token: FencingToken,
    ) -> Result<Attempt, StoreError> {
        self.try_acquire_above(claim, token).await
    }

    async fn replace_ticket(
        &self,
        current: FencingToken,
        ticket: &Ticket,
    ) -> Result<(), StoreError> {
        let current = self.without_offset(current);
        let (Some(current), Some(token)) = (current, self.without_offset(ticket.token)) else {
            return Ok(());
        };
        let ticket = Ticket {
            token,
            ..ticket.clone()
        };
        self.store
            .composition()
            .replace_ticket(current, &ticket)
            .await
    }

    async fn has_voter_with(&self, key: &LockKey, token: FencingToken) -> Result<bool, StoreError> {
        match self.without_offset(token) {
            Some(token) => self.store.composition().has_voter_with(key, token).await,
            None => Ok(false),
        }
    }

    async fn adopt(&self, claim: &Claim) -> Result<bool, StoreError> {
        self.store.composition().adopt(claim).await
    }
}
