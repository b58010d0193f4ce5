//! Readers, writers and semaphores: the functions of clients and guards for shared locks.

use std::{mem, num::NonZeroU32};

use crate::{
    Acquire, Error, GroupInfo, LockClient, LockGuard, LockKey, Mode, OwnerId, Result, Wait,
};

impl LockClient {
    /// Describes an acquisition of `key` as a reader: together with other readers, and never beside
    /// a [writer](Self::write). The same as `lock(key).shared()`.
    ///
    /// Nobody overtakes a writer that waits. So a reader that acquires the same lock once more must do
    /// it as the same [owner](Acquire::owner): otherwise it could wait for itself.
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

    /// Describes an acquisition of `key` as a writer: alone. The same as [`lock`](Self::lock).
    pub fn write<K>(&self, key: K) -> Acquire
    where
        K: TryInto<LockKey>,
        Error: From<K::Error>,
    {
        self.lock(key)
    }

    /// Describes an acquisition of one permit of `limit`, or of as many as
    /// [`permits`](Acquire::permits) says.
    ///
    /// Each claim has its own limit, unless [`set_limit`](Self::set_limit) has set one for all.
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

    /// Sets one limit for all claims on `key`, which replaces their own until it is set to `None`.
    ///
    /// A larger limit lets in the waiters that fit now; a smaller one ends no hold. It is at least 1:
    /// to stop all work, acquire the lock exclusively.
    ///
    /// # Errors
    ///
    /// [`Error::InvalidKey`], [`Error::InvalidConfig`] for a limit of 0, or [`Error::Store`].
    ///
    /// # Cancel safety
    ///
    /// When dropped, the limit may or may not be set.
    pub async fn set_limit<K>(&self, key: K, limit: Option<u32>) -> Result<()>
    where
        K: TryInto<LockKey>,
        Error: From<K::Error>,
    {
        let key = key.try_into()?;
        let limit = match limit.map(NonZeroU32::new) {
            Some(None) => {
                return Err(Error::InvalidConfig {
                    what: "limit is zero; it must be larger".into(),
                });
            }
            limit => limit.flatten(),
        };
        let answer = self.inner.send(self.inner.store.set_limit(&key, limit));
        let failed = |why| Error::store("set the limit of", &key, why);
        answer.await.map_err(failed)
    }

    /// All holders and waiters of `key` with their modes, and its limit. Changes nothing.
    ///
    /// # Errors
    ///
    /// [`Error::InvalidKey`] or [`Error::Store`].
    ///
    /// # Cancel safety
    ///
    /// May be dropped at any time.
    pub async fn inspect_group<K>(&self, key: K) -> Result<GroupInfo>
    where
        K: TryInto<LockKey>,
        Error: From<K::Error>,
    {
        let key = key.try_into()?;
        let answer = self.inner.send(self.inner.store.inspect_group(&key));
        let failed = |why| Error::store("inspect", &key, why);
        answer.await.map_err(failed)
    }

    /// Ends all holds that one owner has on `key`; the other members of its group keep theirs. An
    /// operator's override: the owner learns of it at its next renewal.
    ///
    /// Returns whether the owner held the lock.
    ///
    /// # Errors
    ///
    /// [`Error::InvalidKey`] or [`Error::Store`].
    ///
    /// # Cancel safety
    ///
    /// When dropped, the hold may or may not be ended.
    pub async fn remove_member<K>(&self, key: K, owner: OwnerId) -> Result<bool>
    where
        K: TryInto<LockKey>,
        Error: From<K::Error>,
    {
        let key = key.try_into()?;
        let answer = self.inner.send(self.inner.store.remove_member(&key, owner));
        let failed = |why| Error::store("release", &key, why);
        answer.await.map_err(failed)
    }
}

impl LockGuard {
    /// How the lock is held.
    pub fn mode(&self) -> Mode {
        self.held().mode()
    }

    /// Makes a shared lock exclusive: waits until the other members have left, for at most as long as
    /// the acquisition of this guard could wait.
    ///
    /// The guard then has a larger token. After an error it still holds what it held before.
    ///
    /// # Errors
    ///
    /// * [`Error::Deadlock`], at once, when a waiter is ahead in the queue, which waits for this guard.
    ///   So if two readers upgrade, one succeeds. Release the guard, acquire the lock exclusively, and
    ///   read again.
    /// * [`Error::Lost`] when the shared lock is lost, also during the wait: a writer may have changed what
    ///   was read. Otherwise as [`Acquire::acquire`].
    ///
    /// # Cancel safety
    ///
    /// When dropped, the guard is still shared. If the store had already granted the upgrade, the guard gets the
    /// new ticket with its next renewal.
    pub async fn upgrade(&mut self) -> Result<()> {
        self.upgrade_within(self.wait).await
    }

    /// Makes a shared lock exclusive, if nobody else holds it or waits for it.
    ///
    /// # Errors
    ///
    /// As [`upgrade`](Self::upgrade), and [`Error::Busy`] when others hold the lock.
    ///
    /// # Cancel safety
    ///
    /// As [`upgrade`](Self::upgrade).
    pub async fn try_upgrade(&mut self) -> Result<()> {
        self.upgrade_within(Wait::No).await
    }

    async fn upgrade_within(&mut self, wait: Wait) -> Result<()> {
        if let Some(reason) = self.lost_reason() {
            return Err(self.lost_error(reason));
        }
        if self.mode().is_exclusive() {
            return Ok(());
        }
        // An exclusive hold of the same owner; once it is granted, the shared one is released.
        let mut upgrade = Upgrade {
            guard: self,
            is_done: false,
        };
        let this = &mut *upgrade.guard;
        let exclusive = tokio::select! {
            biased;
            reason = this.lost() => return Err(this.lost_error(reason)),
            exclusive = this.acquire_again().wait(wait).acquire() => exclusive,
        };
        // A pause can end the wait and the lease at once.
        if let Some(reason) = this.lost_reason() {
            return Err(this.lost_error(reason));
        }
        let mut exclusive = exclusive?;
        // Only a shared hold that outlived the grant proves that no writer came in between. A renewal shows
        // that, and so does the new token, which the shared hold can only have got from one.
        if this.token() != exclusive.token() {
            this.renew(this.held().claim().ttl.as_duration()).await?;
        }
        (exclusive.wait, exclusive.shared) = (this.wait, this.mode());
        let shared = mem::replace(this, exclusive);
        if let Err(why) = shared.release().await {
            tracing::debug!(key = %this.key(), %why, "the watchdog releases the shared hold");
        }
        upgrade.is_done = true;
        Ok(())
    }

    /// An exclusive acquisition for the owner of this guard, with the same options.
    fn acquire_again(&self) -> Acquire {
        let (inner, held) = (self.inner(), self.held());
        let client = LockClient {
            inner: inner.clone(),
        };
        let claim = held.claim();
        let mut acquire = client
            .lock(claim.key)
            .owner(claim.owner)
            .ttl(claim.ttl.as_duration());
        acquire.options.max_hold = None;
        acquire.options.upgrade_until = Some(held.max_hold_end);
        if held.manual {
            acquire = acquire.manual_renewal();
        }
        match claim.asker.label() {
            Some(label) => acquire.label(label),
            None => acquire,
        }
    }

    /// Makes an exclusive lock shared, in the mode it had before an [upgrade](Self::upgrade), or else as
    /// a reader. No writer gets in between, and the token stays.
    ///
    /// # Errors
    ///
    /// * [`Error::InvalidConfig`] when the owner has entered more than once here: its other guards may
    ///   rely on the lock being exclusive. It stays exclusive.
    /// * As [`LockGuard::renew`]. The guard is shared then, and each renewal tells the store.
    ///
    /// # Cancel safety
    ///
    /// When dropped, the lock is shared at the next renewal at the latest.
    pub async fn downgrade(&mut self) -> Result<()> {
        if let Some(reason) = self.lost_reason() {
            return Err(self.lost_error(reason));
        }
        if !self.mode().is_exclusive() {
            return Ok(());
        }
        self.inner().check_mode(self.key(), self.shared)?;
        if !self.inner().reentry.downgrade(self.held(), self.shared) {
            return Err(Error::InvalidConfig {
                what: "the owner has more than one guard here; only a single one can be downgraded"
                    .into(),
            });
        }
        self.renew(self.held().claim().ttl.as_duration()).await
    }
}

/// An upgrade in progress. If it does not complete, the guard stays shared.
struct Upgrade<'a> {
    guard: &'a mut LockGuard,
    is_done: bool,
}

impl Drop for Upgrade<'_> {
    fn drop(&mut self) {
        let (inner, held) = (self.guard.inner(), self.guard.held());
        if self.is_done || inner.is_forked() {
            return;
        }
        if held.mode().is_exclusive() {
            inner.reentry.downgrade(held, self.guard.shared);
        }
        // The renewal tells the store the mode, and brings the current ticket.
        inner.watchdog.renew_soon(held.id);
    }
}
