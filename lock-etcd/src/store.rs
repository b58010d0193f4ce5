//! The store: `DistributedLock` for etcd.

use std::{fmt, num::NonZeroU32, pin::pin, sync::Arc};

use async_trait::async_trait;
use etcd_client::Client;
use lock_core::{
    Attempt, Busy, Capabilities, Claim, DistributedLock, FencingToken, Finding, GroupInfo,
    LockInfo, LockKey, LockPage, Mode, OwnerId, Page, Release, Renewal, Result, SharedAttempt,
    SharedRenewal, StoreError,
};
use tokio::time::timeout;

use crate::{
    claims::ABANDONED_AFTER, config::EtcdLockBuilder, error::unexpected_reply, handle::Handle,
    health, view,
};

/// Locks in etcd; see the [crate's page](crate).
///
/// It needs a tokio runtime with time and I/O enabled. Connections are opened on the runtime that first
/// needs them, and again on another one when that has ended.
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
    /// Connects to the members of a URL with the default options.
    ///
    /// * `etcd://[user:password@]host[:port][,host[:port]]...`; the port is 2379 by default
    /// * `etcds://…` for TLS, with the feature `tls`
    ///
    /// Name all members: when one fails, the store uses the next one.
    ///
    /// # Errors
    ///
    /// As [`EtcdLock::builder`] and [`EtcdLockBuilder::connect`].
    ///
    /// # Cancel safety
    ///
    /// May be dropped at any time.
    pub async fn connect(url: &str) -> Result<Self> {
        Self::builder(url)?.connect().await
    }

    /// Options for a URL as in [`EtcdLock::connect`].
    ///
    /// # Errors
    ///
    /// [`Error::InvalidConfig`](lock_core::Error::InvalidConfig) when the URL cannot be used.
    pub fn builder(url: &str) -> Result<EtcdLockBuilder> {
        EtcdLockBuilder::from_url(url)
    }

    /// Options for a store that uses the client of an application, with its user and its TLS.
    ///
    /// Prefer a URL where you can: then the store keeps its locks even if the application's runtime is
    /// blocked or ends, and leaves a member that does not answer. Here all handles of the store share
    /// the client, also that of the watchdog. So renewals depend on the runtime on which the client was
    /// created, and on how it chooses a member.
    ///
    /// Create the client with `with_keep_alive` and `with_require_leader(true)`, as the store does for
    /// a URL: otherwise it does not notice a member that is silent, or cut off from the others. Over
    /// TLS, use a client for the locks alone: large reads on the same connection delay notifications.
    /// The store replaces an expired token.
    pub fn builder_with(client: Client) -> EtcdLockBuilder {
        EtcdLockBuilder::with_client(client)
    }
}

#[async_trait]
impl DistributedLock for EtcdLock {
    fn capabilities(&self) -> Capabilities {
        self.handle.shared.capabilities.clone()
    }

    async fn try_acquire(&self, claim: &Claim) -> Result<Attempt, StoreError> {
        self.handle.attempt(claim).await
    }

    async fn renew(&self, claim: &Claim) -> Result<Renewal, StoreError> {
        let mut answers = self.renew_all(std::slice::from_ref(claim)).await;
        answers.pop().unwrap_or_else(|| Err(unexpected_reply()))
    }

    async fn release(&self, claim: &Claim) -> Result<Release, StoreError> {
        self.handle.release(claim).await
    }

    async fn try_acquire_shared(
        &self,
        claim: &Claim,
        mode: Mode,
    ) -> Result<SharedAttempt, StoreError> {
        Ok(self.handle.enter_group(claim, mode).await?.into())
    }

    async fn renew_shared(
        &self,
        claims: &[(Claim, Mode)],
    ) -> Vec<std::result::Result<SharedRenewal, StoreError>> {
        self.handle.renew_members(claims).await
    }

    async fn release_shared(&self, claim: &Claim) -> Result<Release, StoreError> {
        self.handle.release(claim).await
    }

    async fn inspect_group(&self, key: &LockKey) -> Result<GroupInfo, StoreError> {
        view::inspect_group(&self.handle, key).await
    }

    async fn remove_member(&self, key: &LockKey, owner: OwnerId) -> Result<bool, StoreError> {
        self.handle.remove(key, owner).await
    }

    async fn set_limit(&self, key: &LockKey, limit: Option<NonZeroU32>) -> Result<(), StoreError> {
        self.handle.limit(key, limit).await
    }

    async fn wait(&self, claim: &Claim, _busy: &Busy) {
        let Handle { shared, wakeup, .. } = &*self.handle;
        let name = shared.names.of(claim);
        let Some((_, own)) = shared.claims.find(&name.id) else {
            return;
        };
        let mut notified = pin!(wakeup.wait(name.lock(), &own));
        // Looking a claim up shows that it is not abandoned, so that its lease is kept alive.
        while timeout(ABANDONED_AFTER / 3, &mut notified).await.is_err() {
            shared.claims.find(&name.id);
        }
    }

    async fn renew_all(&self, claims: &[Claim]) -> Vec<Result<Renewal, StoreError>> {
        self.handle.renew_all(claims).await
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
        self.handle.end_grant(key, token).await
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
        let least = self.handle.shared.capabilities.min_ttl;
        health::findings(&self.handle.connection, least).await
    }

    async fn dedicated(&self) -> Result<Arc<dyn DistributedLock>, StoreError> {
        // It connects on first use, so on the runtime that uses it.
        let handle = self.handle.another()?;
        Ok(Arc::new(Self { handle }))
    }

    async fn close(&self) -> Result<(), StoreError> {
        self.handle.close().await;
        Ok(())
    }
}
