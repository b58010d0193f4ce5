//! Upgrading a shared hold to an exclusive one, and downgrading it.

use crate::{Acquire, Error, LockClient, LockGuard, Mode, Result, Wait};
use std::{mem, sync::atomic::Ordering::SeqCst};

impl LockGuard {
    /// Returns the mode in which the lock is held.
    ///
    /// See [`upgrade`](Self::upgrade) for an example.
    pub fn mode(&self) -> Mode {
        self.held().mode()
    }

    /// Upgrades a shared lock to an exclusive one, waiting for the other members to release it.
    ///
    /// It uses the same wait as the acquisition of this guard. On success, the guard has a larger
    /// token. On any error but [`Error::Lost`], it keeps its shared lock. If the lock is already
    /// exclusive, this does nothing.
    ///
    /// # Examples
    ///
    /// ```
    /// # use std::sync::Arc;
    /// # use lock_core::*;
    /// # tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
    /// # let locks = LockClient::new(Arc::new(MemoryLock::new()));
    /// let mut guard = locks.read("prices").await?;
    /// let other = locks.read("prices").await?;
    /// assert!(matches!(guard.try_upgrade().await, Err(Error::Busy { .. })));
    /// other.release().await?;
    ///
    /// guard.upgrade().await?;
    /// assert!(guard.mode().is_exclusive());
    ///
    /// guard.downgrade().await?;
    /// assert_eq!(guard.mode(), Mode::READ);
    /// # Ok::<(), Box<dyn std::error::Error>>(()) })?;
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    ///
    /// # Errors
    ///
    /// * [`Error::Deadlock`], immediately, if a waiter ahead in the queue is waiting for this
    ///   guard. When two readers upgrade, only one can succeed; the other must release, acquire
    ///   exclusively and read again.
    /// * [`Error::Lost`] if the lock is lost before the upgrade completes. A writer may have
    ///   changed the data that was read.
    /// * Otherwise, the same as [`Acquire::acquire`].
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the guard stays shared. If the store had already granted the
    /// upgrade, the guard gets the new ticket with its next renewal.
    pub async fn upgrade(&mut self) -> Result<()> {
        self.upgrade_within(self.wait).await
    }

    /// Upgrades a shared lock to an exclusive one if it has no other holders or waiters.
    ///
    /// See [`upgrade`](Self::upgrade) for an example.
    ///
    /// # Errors
    ///
    /// Same as [`upgrade`](Self::upgrade). Also returns [`Error::Busy`] if other owners hold the
    /// lock.
    ///
    /// # Cancel safety
    ///
    /// Same as [`upgrade`](Self::upgrade).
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
        // Acquire an exclusive hold for the same owner, then release the shared hold.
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
        // This precedes the check below, so a concurrent shutdown either sees the flag or fails the upgrade.
        if let Ok(exclusive) = &exclusive
            && this.held().awaits_guards.load(SeqCst)
        {
            exclusive.held().awaits_guards.store(true, SeqCst);
        }
        // After a process pause, both the wait and the lease may have expired.
        if let Some(reason) = this.lost_reason() {
            return Err(this.lost_error(reason));
        }
        let mut exclusive = exclusive?;
        // Only a shared hold that outlived the grant proves that no writer came in between. A renewal confirms that. If
        // the shared hold already has the new token, it has been renewed since the grant.
        if this.token() != exclusive.token() {
            this.renew(this.held().claim().ttl.as_duration()).await?;
        }
        (exclusive.wait, exclusive.shared) = (this.wait, this.mode());
        let shared = mem::replace(this, exclusive);
        if let Err(error) = shared.release().await {
            tracing::debug!(key = %this.key(), %error, "cannot release the shared hold; leaving it to the watchdog");
        }
        upgrade.is_done = true;
        // The exclusive lease can have ended during those requests.
        match this.lost_reason() {
            Some(reason) => Err(this.lost_error(reason)),
            None => Ok(()),
        }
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

    /// Downgrades an exclusive lock to a shared one, without letting a writer in first.
    ///
    /// The guard keeps its token. It returns to the mode it had before an upgrade, or else becomes
    /// a reader. If the lock is already shared, this does nothing. See [`upgrade`](Self::upgrade)
    /// for an example.
    ///
    /// # Errors
    ///
    /// * [`Error::InvalidConfig`] if the owner has other guards for this lock in this client, which
    ///   may rely on exclusive access. The lock stays exclusive.
    /// * [`Error::Store`] if the store does not support shared locks. The lock stays exclusive.
    /// * Otherwise, the same as [`renew`](Self::renew). The guard is then shared, and the next
    ///   successful renewal updates the store.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the store downgrades the lock by the next renewal.
    pub async fn downgrade(&mut self) -> Result<()> {
        if let Some(reason) = self.lost_reason() {
            return Err(self.lost_error(reason));
        }
        if !self.mode().is_exclusive() {
            return Ok(());
        }
        self.inner()
            .check_mode("acquire", self.key(), self.shared)?;
        if !self.inner().reentry.downgrade(self.held(), self.shared) {
            return Err(Error::InvalidConfig {
                what: "the owner has more than one guard in this client; downgrade requires exactly one"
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
        // The renewal sends the mode to the store, and fetches the current ticket.
        inner.watchdog.renew_soon(held.id);
    }
}
