//! The public API of [`EtcdLock`].

use std::{fmt, num::NonZeroU32, pin::pin, sync::Arc};

use async_trait::async_trait;
use etcd_client::Client;
use lock_core::{
    Attempt, Busy, Capabilities, Claim, DistributedLock, FencingToken, Finding, GroupInfo,
    LockInfo, LockKey, LockPage, OwnerId, Page, Release, Renewal, Result, StoreError,
    backend::{RenewByMode, only},
};
use tokio::time::timeout;

use crate::{
    builder::EtcdLockBuilder,
    handle::{Handle, claims::ABANDONED_AFTER},
    health,
    ops::view,
};

/// A store that keeps locks in etcd; see the [crate documentation](crate).
///
/// It requires a tokio runtime with the timer and I/O enabled. Connections are opened on the
/// runtime that first needs them, and reopened on another if that one shuts down.
pub struct EtcdLock {
    pub(crate) handle: Arc<Handle>,
}

impl fmt::Debug for EtcdLock {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("EtcdLock")
            .field("cluster", self.handle.connection.cluster())
            .field("names", &self.handle.shared.names)
            .finish_non_exhaustive()
    }
}

impl EtcdLock {
    /// Connects to the members in `url` with the default options.
    ///
    /// * `etcd://[user:password@]host[:port][,host[:port]]...`, where the default port is 2379.
    /// * `etcds://…` for TLS, with the `tls` feature.
    ///
    /// List all members, so that the store can fail over to the next one.
    ///
    /// # Errors
    ///
    /// Same as [`EtcdLock::builder`] and [`EtcdLockBuilder::connect`].
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe.
    pub async fn connect(url: &str) -> Result<Self> {
        Self::builder(url)?.connect().await
    }

    /// Returns a builder for `url`; see [`EtcdLock::connect`] for its format.
    ///
    /// # Errors
    ///
    /// Returns [`Error::InvalidConfig`](lock_core::Error::InvalidConfig) if the URL is invalid.
    pub fn builder(url: &str) -> Result<EtcdLockBuilder> {
        EtcdLockBuilder::from_url(url)
    }

    /// Returns a builder for a store that uses an existing client, with its user and TLS settings.
    ///
    /// Prefer a URL if you can: the store then keeps its locks even if your runtime is blocked or
    /// shuts down, and fails over from an unresponsive member. With an existing client, all handles
    /// share it, including the watchdog's. Renewals then depend on the runtime that created the
    /// client and on how it selects a member.
    ///
    /// Create the client with `with_keep_alive` and `with_require_leader(true)`, as the store does
    /// for a URL. Otherwise it cannot detect a member that is silent or partitioned. Over TLS, use
    /// a separate client for locks, because large reads on the same connection delay notifications.
    /// The store replaces an expired authentication token.
    pub fn builder_with(client: Client) -> EtcdLockBuilder {
        EtcdLockBuilder::with_client(client)
    }
}

impl RenewByMode for EtcdLock {
    async fn renew_exclusive(&self, claims: &[Claim]) -> Vec<Result<Renewal, StoreError>> {
        self.handle.renew_all(claims).await
    }

    async fn renew_shared(&self, claims: &[Claim]) -> Vec<Result<Renewal, StoreError>> {
        self.handle.renew_members(claims).await
    }
}

#[async_trait]
impl DistributedLock for EtcdLock {
    async fn try_acquire(&self, claim: &Claim) -> Result<Attempt, StoreError> {
        if claim.mode.is_exclusive() {
            return self.handle.attempt(claim).await;
        }
        // Boxed, so that the future of an exclusive attempt stays small.
        Box::pin(self.handle.attempt_in_group(claim)).await
    }

    async fn renew(&self, claim: &Claim) -> Result<Renewal, StoreError> {
        only(self.renew_all(std::slice::from_ref(claim)).await)
    }

    async fn renew_all(&self, claims: &[Claim]) -> Vec<Result<Renewal, StoreError>> {
        self.renew_by_mode(claims).await
    }

    async fn release(&self, claim: &Claim) -> Result<Release, StoreError> {
        self.handle.release(claim).await
    }

    fn capabilities(&self) -> Capabilities {
        self.handle.shared.capabilities.clone()
    }

    async fn inspect_group(&self, key: &LockKey) -> Result<GroupInfo, StoreError> {
        view::inspect_group(&self.handle, key).await
    }

    async fn shorten(&self, claim: &Claim) -> Result<(), StoreError> {
        self.handle.shorten(claim).await
    }

    async fn remove_member(&self, key: &LockKey, owner: OwnerId) -> Result<bool, StoreError> {
        self.handle.remove_member(key, owner).await
    }

    async fn set_limit(&self, key: &LockKey, limit: Option<NonZeroU32>) -> Result<(), StoreError> {
        self.handle.set_limit(key, limit).await
    }

    async fn wait(&self, claim: &Claim, _busy: &Busy) {
        let Handle { shared, wakeup, .. } = &*self.handle;
        let name = shared.names.of(claim);
        let Some((_, own)) = shared.claims.find(&name.id) else {
            return;
        };
        let mut notified = pin!(wakeup.wait(name.lock(), &own));
        // Each lookup marks the request as active, so that its lease is kept alive.
        while timeout(ABANDONED_AFTER / 3, &mut notified).await.is_err() {
            shared.claims.find(&name.id);
        }
    }

    async fn inspect(&self, key: &LockKey) -> Result<Option<LockInfo>, StoreError> {
        view::inspect(&self.handle, key).await
    }

    async fn list(&self, prefix: &str, page: Page) -> Result<LockPage, StoreError> {
        view::list(&self.handle, prefix, page).await
    }

    async fn force_release(
        &self,
        key: &LockKey,
        token: Option<FencingToken>,
    ) -> Result<bool, StoreError> {
        self.handle.force_release(key, token).await
    }

    async fn request_release(
        &self,
        key: &LockKey,
        token: Option<FencingToken>,
        reason: &str,
    ) -> Result<bool, StoreError> {
        self.handle.request_release(key, token, reason).await
    }

    async fn examine(&self) -> Result<Vec<Finding>, StoreError> {
        self.handle.connection.check_open()?;
        let min_ttl = self.handle.shared.capabilities.min_ttl;
        health::findings(&self.handle.connection, &self.handle.shared.names, min_ttl).await
    }

    async fn dedicated(&self) -> Result<Arc<dyn DistributedLock>, StoreError> {
        // The handle connects lazily, on the runtime that first uses it.
        let handle = self.handle.dedicated()?;
        Ok(Arc::new(Self { handle }))
    }

    async fn server_changed(&self) {
        let cluster = self.handle.connection.cluster();
        cluster.connection_broken.notified().await;
    }

    async fn close(&self) -> Result<(), StoreError> {
        self.handle.close().await;
        Ok(())
    }
}
