//! Inspecting and managing locks, for operators.

use std::num::NonZeroU32;

use crate::{
    Error, FencingToken, Finding, GroupInfo, LockClient, LockInfo, LockKey, LockPage, OwnerId,
    Page, Result, types::key::MOVE_RECORDS, types::key::check_text,
};

impl LockClient {
    /// Returns the holder and waiters of `key`, or `None` if it has neither.
    ///
    /// This does not modify the lock. To list the members of a shared lock, use
    /// [`inspect_group`](Self::inspect_group).
    ///
    /// # Examples
    ///
    /// ```
    /// # use std::sync::Arc;
    /// # use lock_core::*;
    /// # tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
    /// # let locks = LockClient::new(Arc::new(MemoryLock::new()));
    /// assert_eq!(locks.inspect("orders/42").await?, None);
    ///
    /// let _guard = locks.lock("orders/42").label("checkout").await?;
    /// let holder = locks.inspect("orders/42").await?.and_then(|lock| lock.holder);
    /// assert_eq!(holder.unwrap().asker.label(), Some("checkout"));
    /// # Ok::<(), Box<dyn std::error::Error>>(()) })?;
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    ///
    /// # Errors
    ///
    /// Returns [`Error::InvalidKey`] or [`Error::Store`].
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe.
    pub async fn inspect<K>(&self, key: K) -> Result<Option<LockInfo>>
    where
        K: TryInto<LockKey>,
        Error: From<K::Error>,
    {
        let key = key.try_into()?;
        let answer = self.inner.send(self.inner.store.inspect(&key)).await;
        answer.map_err(|error| Error::store("inspect", &key, error))
    }

    /// Returns one page of the locks whose keys start with `prefix`.
    ///
    /// # Examples
    ///
    /// ```
    /// # use std::sync::Arc;
    /// # use lock_core::*;
    /// # tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
    /// # let locks = LockClient::new(Arc::new(MemoryLock::new()));
    /// let _guards = locks.lock_all(["orders/1", "orders/2", "users/1"]).await?;
    ///
    /// let mut found = Vec::new();
    /// let mut cursor = None;
    /// loop {
    ///     let page = locks.list("orders/", Page { limit: 100, cursor }).await?;
    ///     found.extend(page.locks);
    ///     cursor = page.next;
    ///     if cursor.is_none() {
    ///         break;
    ///     }
    /// }
    /// assert_eq!(found.len(), 2);
    /// # Ok::<(), Box<dyn std::error::Error>>(()) })?;
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    ///
    /// # Errors
    ///
    /// Returns [`Error::Store`] if the store fails.
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe.
    pub async fn list(&self, prefix: &str, page: Page) -> Result<LockPage> {
        let answer = self.inner.send(self.inner.store.list(prefix, page)).await;
        answer.map_err(|source| Error::Store {
            operation: "list locks",
            key: None,
            source,
        })
    }

    /// Force-releases `key`, whoever holds it, and returns whether a grant was released.
    ///
    /// With a `token`, only the grant that has this token is released, which protects a later
    /// holder. This is an override for operators: the holder keeps working until its next renewal
    /// reveals the loss. Prefer [`request_release`](Self::request_release) if the holder is
    /// responsive.
    ///
    /// Several concurrent calls can return `true` for the same grant. A store resends a request whose
    /// reply is slow or lost, and then cannot tell which call released the grant. Do not use the
    /// result to elect one of the callers.
    ///
    /// # Examples
    ///
    /// ```
    /// # use std::sync::Arc;
    /// # use lock_core::*;
    /// # tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
    /// # let locks = LockClient::new(Arc::new(MemoryLock::new()));
    /// let stuck = locks.acquire("reindex").await?;
    ///
    /// assert!(locks.force_release("reindex", Some(stuck.token())).await?);
    /// assert!(matches!(stuck.release().await, Err(Error::Lost { .. })));
    /// # Ok::<(), Box<dyn std::error::Error>>(()) })?;
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    ///
    /// # Errors
    ///
    /// Returns [`Error::InvalidKey`] or [`Error::Store`].
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the lock may or may not have been released.
    pub async fn force_release<K>(&self, key: K, token: Option<FencingToken>) -> Result<bool>
    where
        K: TryInto<LockKey>,
        Error: From<K::Error>,
    {
        let key = key.try_into()?;
        let answer = self
            .inner
            .send(self.inner.store.force_release(&key, token))
            .await;
        answer.map_err(|error| Error::store("release", &key, error))
    }

    /// Asks the holder of `key` to release it, and returns whether the lock is held.
    ///
    /// The holder receives `reason` with its next renewal and decides whether to comply. The reason
    /// must be 1 to 255 bytes without control characters. If a release has already been requested,
    /// the first reason is kept.
    ///
    /// See [`LockGuard::release_request`](crate::LockGuard::release_request) for an example.
    ///
    /// # Errors
    ///
    /// Returns [`Error::InvalidKey`], [`Error::InvalidConfig`] if the reason is invalid, or
    /// [`Error::Store`].
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the request may or may not have been recorded.
    pub async fn request_release<K>(&self, key: K, reason: &str) -> Result<bool>
    where
        K: TryInto<LockKey>,
        Error: From<K::Error>,
    {
        let key = key.try_into()?;
        check_text(reason).map_err(|error| Error::InvalidConfig {
            what: format!("the reason is invalid: {error}"),
        })?;
        let answer = self
            .inner
            .send(self.inner.store.request_release(&key, None, reason))
            .await;
        answer.map_err(|error| Error::store("request the release of", &key, error))
    }

    /// Overrides the limit of every request for the semaphore `key`. `None` removes the override.
    ///
    /// Raising the limit admits the waiters that now fit, and lowering it revokes nothing. The
    /// minimum is 1; to stop all work, acquire the lock exclusively.
    ///
    /// # Examples
    ///
    /// ```
    /// # use std::sync::Arc;
    /// # use lock_core::*;
    /// # tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
    /// # let locks = LockClient::new(Arc::new(MemoryLock::new()));
    /// let first = locks.semaphore("workers", 1).await?;
    /// locks.set_limit("workers", Some(2)).await?;
    /// let _second = locks.semaphore("workers", 1).try_acquire().await?;
    /// assert_eq!(locks.inspect_group("workers").await?.members.len(), 2);
    ///
    /// // Force-release one member, and restore the original limit.
    /// assert!(locks.remove_member("workers", first.owner()).await?);
    /// locks.set_limit("workers", None).await?;
    /// # Ok::<(), Box<dyn std::error::Error>>(()) })?;
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    ///
    /// # Errors
    ///
    /// Returns [`Error::InvalidKey`], [`Error::InvalidConfig`] if the limit is 0 or the key starts
    /// with `distlock/moved/`, or [`Error::Store`].
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the limit may or may not have been set.
    pub async fn set_limit<K>(&self, key: K, limit: Option<u32>) -> Result<()>
    where
        K: TryInto<LockKey>,
        Error: From<K::Error>,
    {
        let key = key.try_into()?;
        if key.as_str().starts_with(MOVE_RECORDS) {
            let what =
                format!("the limit of {key} records a move, and fencing tokens depend on it");
            return Err(Error::InvalidConfig { what });
        }
        let limit = match limit.map(NonZeroU32::new) {
            Some(None) => {
                return Err(Error::InvalidConfig {
                    what: "limit is zero; it must be at least 1 (to pause a semaphore, hold its write lock)".into(),
                });
            }
            limit => limit.flatten(),
        };
        let answer = self.inner.send(self.inner.store.set_limit(&key, limit));
        let failed = |error| Error::store("set the limit of", &key, error);
        answer.await.map_err(failed)
    }

    /// Returns all holders and waiters of `key` with their modes, and its limit override.
    ///
    /// This does not modify the lock. See [`set_limit`](Self::set_limit) for an example.
    ///
    /// # Errors
    ///
    /// Returns [`Error::InvalidKey`] or [`Error::Store`].
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe.
    pub async fn inspect_group<K>(&self, key: K) -> Result<GroupInfo>
    where
        K: TryInto<LockKey>,
        Error: From<K::Error>,
    {
        let key = key.try_into()?;
        let answer = self.inner.send(self.inner.store.inspect_group(&key));
        let failed = |error| Error::store("inspect", &key, error);
        answer.await.map_err(failed)
    }

    /// Force-releases all of one owner's holds on `key`, and returns whether it had any.
    ///
    /// The other members of the group keep theirs. This is an override for operators: the owner
    /// finds out at its next renewal. See [`set_limit`](Self::set_limit) for an example.
    ///
    /// # Errors
    ///
    /// Returns [`Error::InvalidKey`] or [`Error::Store`].
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the member may or may not have been removed.
    pub async fn remove_member<K>(&self, key: K, owner: OwnerId) -> Result<bool>
    where
        K: TryInto<LockKey>,
        Error: From<K::Error>,
    {
        let key = key.try_into()?;
        let answer = self.inner.send(self.inner.store.remove_member(&key, owner));
        let failed = |error| Error::store("release", &key, error);
        answer.await.map_err(failed)
    }

    /// Checks the store's setup against this client's settings, as `distlock doctor` does.
    ///
    /// # Examples
    ///
    /// ```
    /// # use std::sync::Arc;
    /// # use lock_core::*;
    /// # tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
    /// # let locks = LockClient::new(Arc::new(MemoryLock::new()));
    /// for finding in locks.examine().await? {
    ///     if finding.severity >= Severity::Warning {
    ///         eprintln!("{finding}");
    ///     }
    /// }
    /// # Ok::<(), lock_core::Error>(()) })?;
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    ///
    /// # Errors
    ///
    /// Returns [`Error::Store`].
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe.
    pub async fn examine(&self) -> Result<Vec<Finding>> {
        let findings = self.inner.store.examine().await;
        let findings = findings.map_err(|source| Error::Store {
            operation: "examine the store",
            key: None,
            source,
        })?;
        let ttl = self.inner.options.ttl;
        Ok(findings.into_iter().map(|it| it.with_ttl(ttl)).collect())
    }
}
