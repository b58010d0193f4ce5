//! Adding a constant to a store's fencing tokens.

use std::sync::Arc;

use async_trait::async_trait;

use super::record::Record;
use crate::{
    Attempt, Busy, Capabilities, Claim, DistributedLock, Error, FencingToken, Finding, Holder,
    LockInfo, LockKey, LockPage, Mode, Page, Result, SharedAttempt, SharedRenewal, Sharing,
    StoreError,
    store::{Decorated, Decorator},
};

/// A constant that is added to every fencing token of a store.
///
/// It lets a store continue above the tokens of [another one](crate::Both), or above its own after a
/// restore from a backup. Every client of the store must use the same offset from then on.
/// [`Both::switch_tokens`](crate::Both::switch_tokens) records it in the store. The built-in stores
/// read it when they are opened, and their clients apply it.
///
/// # Examples
///
/// ```
/// # use std::sync::Arc;
/// # use lock_core::*;
/// # tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
/// let offset = 1_800_000_000_000_000;
/// let locks = LockClient::new(TokenOffset::new(offset)?.apply(Arc::new(MemoryLock::new())));
/// assert!(locks.acquire("stock").await?.token().as_u64() > offset);
/// # Ok::<(), Box<dyn std::error::Error>>(()) })?;
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TokenOffset(u64);

impl TokenOffset {
    /// The largest offset, 2<sup>52</sup>. It keeps tokens exact in JSON parsers that use doubles.
    pub const MAX: u64 = 1 << 52;

    /// Creates an offset.
    ///
    /// # Errors
    ///
    /// Returns [`Error::InvalidConfig`] if `offset` exceeds [`MAX`](Self::MAX).
    pub fn new(offset: u64) -> Result<Self> {
        if offset > Self::MAX {
            let what = format!("token_offset is {offset}; it must be at most {}", Self::MAX);
            return Err(Error::InvalidConfig { what });
        }
        Ok(Self(offset))
    }

    /// Returns the offset as a number.
    pub fn get(self) -> u64 {
        self.0
    }

    /// Returns `store` with this offset added to its tokens.
    ///
    /// If the store already adds a recorded offset, the larger of the two applies.
    pub fn apply(self, store: Arc<dyn DistributedLock>) -> Arc<dyn DistributedLock> {
        let capabilities = store.capabilities();
        let recorded = capabilities.token_offset - capabilities.configured_offset;
        match self.0.saturating_sub(recorded) {
            0 => store,
            missing => OffsetDecorator::apply(store, missing, self.0),
        }
    }

    /// Returns `store` with the offset that a move has recorded in it, unless it already has a larger one.
    ///
    /// Only a store from another crate needs this, unless it is part of a [`Both`](crate::Both). If the
    /// store permanently refuses to show limit overrides, it is returned unchanged.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Store`] if the store is unreachable, or answers with an unknown error.
    ///
    /// # Cancel safety
    ///
    /// This function is cancel safe.
    pub async fn apply_recorded(
        store: Arc<dyn DistributedLock>,
    ) -> Result<Arc<dyn DistributedLock>> {
        Ok(at_least(read_record(&*store).await?, store))
    }
}

/// Reads the offset that a move has recorded, for [`with_recorded_offset`]. A store calls this when it is opened.
///
/// # Errors
///
/// Same as [`TokenOffset::apply_recorded`].
pub async fn read_recorded_offset<S: DistributedLock>(store: S) -> Result<S> {
    let recorded = read_record(&store).await?;
    store
        .capabilities()
        .recorded_offset
        .get_or_init(|| recorded);
    Ok(store)
}

/// Returns `store` with the offset that it has read, unless it already has a larger one.
pub fn with_recorded_offset(store: Arc<dyn DistributedLock>) -> Arc<dyn DistributedLock> {
    let recorded = store.capabilities().recorded_offset.get().copied();
    at_least(recorded.unwrap_or(0), store)
}

fn at_least(offset: u64, store: Arc<dyn DistributedLock>) -> Arc<dyn DistributedLock> {
    let missing = offset.saturating_sub(store.capabilities().token_offset);
    OffsetDecorator::apply(store, missing, 0)
}

async fn read_record(store: &dyn DistributedLock) -> Result<u64> {
    if store.capabilities().sharing != Sharing::Full {
        return Ok(0);
    }
    let record = Record::offset();
    let recorded = match store.inspect_group(&record.key).await.map(|it| it.limit) {
        Ok(Some(high)) => record.read_rest(store, high).await,
        Err(error) if error.is_transient() => Err(error),
        // A client may have only the permissions for exclusive locks.
        Ok(None) | Err(_) => Ok(None),
    };
    let recorded = recorded.map_err(|source| Error::Store {
        operation: "read the token offset",
        key: None,
        source,
    })?;
    Ok(recorded.unwrap_or(0))
}

#[derive(Debug)]
struct OffsetDecorator {
    offset: u64,
    /// The offset that the settings ask for, including any part that the store adds already.
    configured: u64,
}

impl OffsetDecorator {
    fn apply(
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

    fn add_to_attempt(&self, mut attempt: SharedAttempt) -> SharedAttempt {
        match &mut attempt {
            SharedAttempt::Admitted(member) => self.add(&mut member.token),
            SharedAttempt::Busy(busy) => self.add_to_holder(&mut busy.holder),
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
        let attempt = store.try_acquire(claim).await?.into_shared(claim.owner);
        Ok(self.add_to_attempt(attempt).into())
    }

    async fn try_acquire_shared(
        &self,
        store: &dyn DistributedLock,
        claim: &Claim,
        mode: Mode,
    ) -> Result<SharedAttempt, StoreError> {
        Ok(self.add_to_attempt(store.try_acquire_shared(claim, mode).await?))
    }

    async fn try_acquire_above(
        &self,
        store: &dyn DistributedLock,
        claim: &Claim,
        mode: Mode,
        token: FencingToken,
    ) -> Result<SharedAttempt, StoreError> {
        let token = self
            .subtract(token)
            .or(FencingToken::new(1))
            .unwrap_or(token);
        Ok(self.add_to_attempt(store.try_acquire_above(claim, mode, token).await?))
    }

    async fn renew_shared(
        &self,
        store: &dyn DistributedLock,
        claims: &[(Claim, Mode)],
    ) -> Vec<Result<SharedRenewal, StoreError>> {
        let mut renewals = store.renew_shared(claims).await;
        for renewal in &mut renewals {
            if let Ok(SharedRenewal::Renewed(member)) = renewal {
                self.add(&mut member.token);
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
