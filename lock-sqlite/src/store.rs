//! The public API of [`SqliteLock`].

use std::{
    num::NonZeroU32,
    path::{Path, PathBuf},
    sync::{Arc, atomic::Ordering},
};

use async_trait::async_trait;
use futures_util::future::join_all;
use lock_core::{
    Attempt, Busy, Capabilities, Claim, DistributedLock, FencingToken, Finding, GroupInfo,
    LockInfo, LockKey, LockPage, OwnerId, Page, Release, Renewal, StoreError,
    backend::{Modes, RenewByMode, only},
};

use crate::{
    SqliteLockBuilder,
    handle::{SqliteLock, open},
    health,
};

impl SqliteLock {
    /// Opens the store at `url`; see [`SqliteLockBuilder::from_url`] for its format.
    ///
    /// # Errors
    ///
    /// Same as [`SqliteLockBuilder::from_url`] and [`SqliteLockBuilder::open`].
    pub async fn connect(url: &str) -> Result<Self, StoreError> {
        SqliteLockBuilder::from_url(url)?.open().await
    }

    /// Opens the file at `path`, creating it if it is missing.
    ///
    /// # Errors
    ///
    /// Same as [`SqliteLockBuilder::open`].
    pub async fn open(path: impl Into<PathBuf>) -> Result<Self, StoreError> {
        Self::builder(path).open().await
    }

    /// Returns a builder for the file at `path`.
    pub fn builder(path: impl Into<PathBuf>) -> SqliteLockBuilder {
        SqliteLockBuilder::new(path)
    }

    /// Returns the absolute path of the file.
    pub fn path(&self) -> &Path {
        &self.file.path
    }
}

impl RenewByMode for SqliteLock {
    async fn renew_exclusive(&self, claims: &[Claim]) -> Vec<Result<Renewal, StoreError>> {
        self.renew_batches(claims).await
    }

    async fn renew_shared(&self, claims: &[Claim]) -> Vec<Result<Renewal, StoreError>> {
        if let Err(error) = self.ensure_sharing().await {
            return vec![Err(error); claims.len()];
        }
        // Concurrent renewals of one lock share a read and a write.
        join_all(claims.iter().map(|claim| self.renew_member(claim))).await
    }
}

#[async_trait]
impl DistributedLock for SqliteLock {
    async fn try_acquire(&self, claim: &Claim) -> Result<Attempt, StoreError> {
        if !claim.mode.is_exclusive() {
            self.ensure_sharing().await?;
        }
        self.acquire_in(claim).await
    }

    async fn renew(&self, claim: &Claim) -> Result<Renewal, StoreError> {
        only(self.renew_all(std::slice::from_ref(claim)).await)
    }

    async fn renew_all(&self, claims: &[Claim]) -> Vec<Result<Renewal, StoreError>> {
        self.renew_by_mode(claims).await
    }

    async fn release(&self, claim: &Claim) -> Result<Release, StoreError> {
        if !claim.mode.is_exclusive() {
            self.ensure_sharing().await?;
        }
        self.release_in(claim).await
    }

    fn capabilities(&self) -> Capabilities {
        self.capabilities.clone()
    }

    async fn inspect_group(&self, key: &LockKey) -> Result<GroupInfo, StoreError> {
        self.group(key).await
    }

    async fn shorten(&self, claim: &Claim) -> Result<(), StoreError> {
        self.ensure_sharing().await?;
        self.groups.shorten(claim).await
    }

    async fn remove_member(&self, key: &LockKey, owner: OwnerId) -> Result<bool, StoreError> {
        self.ensure_sharing().await?;
        self.groups.remove(key, owner).await
    }

    async fn set_limit(&self, key: &LockKey, limit: Option<NonZeroU32>) -> Result<(), StoreError> {
        self.ensure_sharing().await?;
        self.limit(key, limit).await
    }

    async fn wait(&self, claim: &Claim, _busy: &Busy) {
        self.wait_for_turn(claim).await;
    }

    async fn inspect(&self, key: &LockKey) -> Result<Option<LockInfo>, StoreError> {
        self.read_lock(key).await
    }

    async fn list(&self, prefix: &str, page: Page) -> Result<LockPage, StoreError> {
        self.read_page(prefix, page).await
    }

    async fn force_release(
        &self,
        key: &LockKey,
        token: Option<FencingToken>,
    ) -> Result<bool, StoreError> {
        self.force_release_grant(key, token).await
    }

    async fn request_release(
        &self,
        key: &LockKey,
        token: Option<FencingToken>,
        reason: &str,
    ) -> Result<bool, StoreError> {
        self.record_release_request(key, token, reason).await
    }

    async fn examine(&self) -> Result<Vec<Finding>, StoreError> {
        if self.is_closed() {
            return Err(StoreError::closed());
        }
        health::findings(&self.file, &self.reader).await
    }

    async fn dedicated(&self) -> Result<Arc<dyn DistributedLock>, StoreError> {
        if self.is_closed() {
            return Err(StoreError::closed());
        }
        Ok(Arc::new(
            open(self.file.path.to_path_buf(), self.settings.clone()).await?,
        ))
    }

    async fn close(&self) -> Result<(), StoreError> {
        self.closed.store(true, Ordering::Release);
        self.waiters.forget(self.handle);
        // One at a time: SQLite deletes the side files only if no other connection is still open (`sqlite3WalClose` in its source).
        let writer = self.writer.close().await;
        writer.and(self.reader.close().await)
    }
}
