//! The decorator that adds a [`TokenOffset`](crate::TokenOffset) to a store's fencing tokens.

use std::sync::Arc;

use async_trait::async_trait;

use super::{Decorated, Decorator};
use crate::{
    Attempt, Busy, Capabilities, Claim, DistributedLock, FencingToken, Finding, Holder, LockInfo,
    LockKey, LockPage, Page, Renewal, StoreError,
};

/// Returns `store` with the offset that it has read, unless it already has a larger one.
pub fn with_recorded_offset(store: Arc<dyn DistributedLock>) -> Arc<dyn DistributedLock> {
    let recorded = store.capabilities().recorded_offset.get().copied();
    at_least(recorded.unwrap_or(0), store)
}

pub(crate) fn at_least(offset: u64, store: Arc<dyn DistributedLock>) -> Arc<dyn DistributedLock> {
    let missing = offset.saturating_sub(store.capabilities().token_offset);
    OffsetDecorator::apply(store, missing, 0)
}

#[derive(Debug)]
pub(crate) struct OffsetDecorator {
    offset: u64,
    /// The offset that the settings ask for, including any part that the store adds already.
    configured: u64,
}

impl OffsetDecorator {
    pub(crate) fn apply(
        store: Arc<dyn DistributedLock>,
        offset: u64,
        configured: u64,
    ) -> Arc<dyn DistributedLock> {
        match offset {
            0 => store,
            _ => Arc::new(Decorated::new(store, Self { offset, configured })),
        }
    }

    fn add(&self, token: &mut FencingToken) {
        *token = FencingToken::new(token.as_u64().saturating_add(self.offset)).unwrap_or(*token);
    }

    fn add_to_holder(&self, holder: &mut Option<Holder>) {
        if let Some(holder) = holder {
            self.add(&mut holder.token);
        }
    }

    fn add_to_attempt(&self, mut attempt: Attempt) -> Attempt {
        match &mut attempt {
            Attempt::Granted(grant) => self.add(&mut grant.token),
            Attempt::Busy(busy) => self.add_to_holder(&mut busy.holder),
        }
        attempt
    }

    /// Returns the store's own token, or `None` if it cannot have issued this one.
    fn subtract(&self, token: FencingToken) -> Option<FencingToken> {
        FencingToken::new(token.as_u64().saturating_sub(self.offset))
    }

    /// Translates the token that selects a grant; `None` if no grant can match.
    fn selector(&self, token: Option<FencingToken>) -> Option<Option<FencingToken>> {
        token.map_or(Some(None), |token| self.subtract(token).map(Some))
    }
}

#[async_trait]
impl Decorator for OffsetDecorator {
    fn capabilities(&self, store: &dyn DistributedLock) -> Capabilities {
        let mut capabilities = store.capabilities();
        capabilities.token_offset += self.offset;
        capabilities.configured_offset += self.configured;
        capabilities
    }

    async fn try_acquire(
        &self,
        store: &dyn DistributedLock,
        claim: &Claim,
    ) -> Result<Attempt, StoreError> {
        Ok(self.add_to_attempt(store.try_acquire(claim).await?))
    }

    async fn try_acquire_above(
        &self,
        store: &dyn DistributedLock,
        claim: &Claim,
        token: FencingToken,
    ) -> Result<Attempt, StoreError> {
        let token = self
            .subtract(token)
            .or(FencingToken::new(1))
            .unwrap_or(token);
        let attempt = store.composition().try_acquire_above(claim, token);
        Ok(self.add_to_attempt(attempt.await?))
    }

    async fn renew_all(
        &self,
        store: &dyn DistributedLock,
        claims: &[Claim],
    ) -> Vec<Result<Renewal, StoreError>> {
        let mut renewals = store.renew_all(claims).await;
        for renewal in &mut renewals {
            if let Ok(Renewal::Renewed {
                grant: Some(grant), ..
            }) = renewal
            {
                self.add(&mut grant.token);
            }
        }
        renewals
    }

    async fn wait(&self, store: &dyn DistributedLock, claim: &Claim, busy: &Busy) {
        let mut busy = busy.clone();
        if let Some(holder) = &mut busy.holder {
            holder.token = self.subtract(holder.token).unwrap_or(holder.token);
        }
        store.wait(claim, &busy).await;
    }

    async fn inspect(
        &self,
        store: &dyn DistributedLock,
        key: &LockKey,
    ) -> Result<Option<LockInfo>, StoreError> {
        let mut lock = store.inspect(key).await?;
        if let Some(lock) = &mut lock {
            self.add_to_holder(&mut lock.holder);
        }
        Ok(lock)
    }

    async fn list(
        &self,
        store: &dyn DistributedLock,
        prefix: &str,
        page: Page,
    ) -> Result<LockPage, StoreError> {
        let mut page = store.list(prefix, page).await?;
        for lock in &mut page.locks {
            self.add_to_holder(&mut lock.holder);
        }
        Ok(page)
    }

    async fn force_release(
        &self,
        store: &dyn DistributedLock,
        key: &LockKey,
        token: Option<FencingToken>,
    ) -> Result<bool, StoreError> {
        match self.selector(token) {
            Some(token) => store.force_release(key, token).await,
            None => Ok(false),
        }
    }

    async fn request_release(
        &self,
        store: &dyn DistributedLock,
        key: &LockKey,
        token: Option<FencingToken>,
        reason: &str,
    ) -> Result<bool, StoreError> {
        match self.selector(token) {
            Some(token) => store.request_release(key, token, reason).await,
            None => Ok(false),
        }
    }

    async fn examine(&self, store: &dyn DistributedLock) -> Result<Vec<Finding>, StoreError> {
        let mut findings = store.examine().await?;
        findings.retain(|finding| finding.subject != "token offset");
        let offset = self.capabilities(store).token_offset;
        findings.push(Finding::note(
            "token offset",
            format!("{offset} is added to every token"),
            "every client of this store must use the same offset",
        ));
        Ok(findings)
    }
}
