//! The public API of [`MySqlLock`].

use std::{num::NonZeroU32, sync::Arc};

use async_trait::async_trait;
use futures_util::future::join_all;
use lock_core::{
    Attempt, Busy, Capabilities, Claim, DistributedLock, FencingToken, Finding, GroupInfo,
    LockInfo, LockKey, LockPage, OwnerId, Page, Release, Renewal, Result, StoreError, Ttl,
    backend::{Change, Outcome, timeout},
};
use sqlx::{MySqlPool, mysql::MySqlConnectOptions};

use crate::{
    builder::{MySqlLockBuilder, Server},
    handle::MySqlLock,
    health,
    ops::admin,
    record::id,
    sweeper, url,
};

impl MySqlLock {
    /// Connects to the server at `url` with the default options, and creates missing tables.
    ///
    /// # Errors
    ///
    /// Same as [`builder`](Self::builder) and [`MySqlLockBuilder::connect`].
    pub async fn connect(url: &str) -> Result<Self> {
        Self::builder(url)?.connect().await
    }

    /// Returns a builder for the server at `url`.
    ///
    /// The URL is `mysql://USER:PASSWORD@HOST:PORT/DATABASE?OPTIONS`, with the options of sqlx;
    /// `mariadb://`, `mysql2://` and `trilogy://` mean the same. Harmless options of other drivers,
    /// such as `pool` or `parseTime`, are ignored with a warning.
    ///
    /// With the `tls` feature, the store uses TLS if the server offers it.
    /// Set `ssl-ca` or `ssl-mode` to verify the server.
    ///
    /// # Errors
    ///
    /// Returns [`Error::InvalidConfig`](lock_core::Error::InvalidConfig) if `url` is malformed or
    /// has an unknown option.
    pub fn builder(url: &str) -> Result<MySqlLockBuilder> {
        let (options, ignored) = url::parse(url)?;
        let mut builder = Self::builder_with(options);
        builder.ignored = ignored;
        Ok(builder)
    }

    /// Returns a builder that takes its connection settings from an existing pool.
    ///
    /// Each new connection uses the pool's current address, credentials and TLS settings, including
    /// changes made with [`set_connect_options`](MySqlPool::set_connect_options), such as a rotated
    /// password.
    ///
    /// The store opens its own connections, so renewals never wait behind your queries and locks
    /// stay out of your transactions. It ignores the pool's size and callbacks, and stays open when
    /// the pool is closed.
    pub fn builder_for(pool: &MySqlPool) -> MySqlLockBuilder {
        MySqlLockBuilder::new(Server::Pool(pool.clone()))
    }

    /// Returns a builder that connects with sqlx's `options`.
    pub fn builder_with(options: MySqlConnectOptions) -> MySqlLockBuilder {
        MySqlLockBuilder::new(Server::Options(Box::new(options)))
    }

    fn ttl(&self, claim: &Claim) -> Ttl {
        claim.ttl.max(self.capabilities.min_ttl)
    }
}

#[async_trait]
impl DistributedLock for MySqlLock {
    async fn try_acquire(&self, claim: &Claim) -> Result<Attempt, StoreError> {
        let enter = Change::Enter(claim.clone(), self.ttl(claim));
        let outcome = self.engine.change(&claim.key, enter).await?;
        if let Some(sweeps) = &self.sweeps {
            sweeps.acquired(&claim.key, || sweeper::Round(self.connection.clone()));
        }
        Ok(match outcome {
            Outcome::Member(membership) => membership.granted(claim),
            Outcome::Busy { busy, .. } => Attempt::Busy(busy),
            _ => Attempt::Busy(Busy::default()),
        })
    }

    async fn renew(&self, claim: &Claim) -> Result<Renewal, StoreError> {
        self.engine.renew(claim, self.ttl(claim)).await
    }

    async fn renew_all(&self, claims: &[Claim]) -> Vec<Result<Renewal, StoreError>> {
        // Concurrent renewals share a statement.
        join_all(Vec::from_iter(claims.iter().map(|claim| self.renew(claim)))).await
    }

    async fn release(&self, claim: &Claim) -> Result<Release, StoreError> {
        let release = self.engine.leave(claim).await?;
        // The watchdog releases dropped guards through a dedicated handle, so update the original handle's waiters.
        if let Some(origin) = &self.origin {
            origin.remove(&claim.key, [id(claim)]);
            origin.poll_now(&claim.key);
        }
        Ok(release)
    }

    fn capabilities(&self) -> Capabilities {
        self.capabilities.clone()
    }

    async fn wait(&self, claim: &Claim, _busy: &Busy) {
        self.waiters.wait_for_turn(&claim.key, id(claim)).await;
    }

    async fn inspect(&self, key: &LockKey) -> Result<Option<LockInfo>, StoreError> {
        self.empty_without_tables(admin::inspect(&self.connection, key).await)
    }

    async fn inspect_group(&self, key: &LockKey) -> Result<GroupInfo, StoreError> {
        self.empty_without_tables(admin::inspect_group(&self.connection, key).await)
    }

    async fn list(&self, prefix: &str, page: Page) -> Result<LockPage, StoreError> {
        self.empty_without_tables(admin::list(&self.connection, prefix, page).await)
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

    async fn examine(&self) -> Result<Vec<Finding>, StoreError> {
        health::examine(&self.connection).await
    }

    async fn dedicated(&self) -> Result<Arc<dyn DistributedLock>, StoreError> {
        if self.connection.is_closed() {
            return Err(StoreError::closed());
        }
        Ok(Arc::new(self.dedicated_handle()))
    }

    async fn server_changed(&self) {
        let mut changes = self.connection.connector.server_changes.subscribe();
        let _ = changes.changed().await;
    }

    async fn close(&self) -> Result<(), StoreError> {
        if let Some(task) = self.stop() {
            let limit = self.connection.connector.options.settings.operation_timeout;
            let _ = timeout(limit, task).await;
        }
        Ok(())
    }
}
