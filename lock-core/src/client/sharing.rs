//! Read-write locks and semaphores.

use crate::{Acquire, Error, LockClient, LockKey};

impl LockClient {
    /// Prepares a shared acquisition of `key`, which excludes [writers](Self::write) but not other
    /// readers.
    ///
    /// This is shorthand for `lock(key).shared()`. Readers never overtake a waiting writer, so a
    /// recursive read must use the same [owner](Acquire::owner). Otherwise it deadlocks behind any
    /// writer queued in between.
    ///
    /// # Examples
    ///
    /// ```
    /// # use std::sync::Arc;
    /// # use lock_core::{LockClient, MemoryLock};
    /// # tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
    /// # let locks = LockClient::new(Arc::new(MemoryLock::new()));
    /// let one = locks.read("prices").acquire().await?;
    /// let other = locks.read("prices").acquire().await?;
    /// assert!(locks.write("prices").try_acquire().await.is_err());
    /// # Ok::<(), lock_core::Error>(()) })?;
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn read<K>(&self, key: K) -> Acquire
    where
        K: TryInto<LockKey>,
        Error: From<K::Error>,
    {
        self.lock(key).shared()
    }

    /// Prepares an exclusive acquisition of `key`. This is an alias of [`lock`](Self::lock).
    ///
    /// See [`read`](Self::read) for an example.
    pub fn write<K>(&self, key: K) -> Acquire
    where
        K: TryInto<LockKey>,
        Error: From<K::Error>,
    {
        self.lock(key)
    }

    /// Prepares an acquisition from a semaphore with `limit` permits.
    ///
    /// It takes one permit unless you set [`permits`](Acquire::permits). Each request carries its
    /// own limit, which [`set_limit`](Self::set_limit) can override.
    ///
    /// # Examples
    ///
    /// ```
    /// # use std::sync::Arc;
    /// # use lock_core::{LockClient, MemoryLock};
    /// # tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
    /// # let locks = LockClient::new(Arc::new(MemoryLock::new()));
    /// let large = locks.semaphore("workers", 3).permits(2).acquire().await?;
    /// let small = locks.semaphore("workers", 3).acquire().await?;
    /// assert!(locks.semaphore("workers", 3).try_acquire().await.is_err());
    /// # Ok::<(), lock_core::Error>(()) })?;
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn semaphore<K>(&self, key: K, limit: u32) -> Acquire
    where
        K: TryInto<LockKey>,
        Error: From<K::Error>,
    {
        self.lock(key).limit(limit)
    }
}
