//! The options of an acquisition.

use std::{num::NonZeroU32, pin::Pin, sync::Arc, time::Duration};

use crate::{
    Error, LockClient, LockGuard, LockKey, Mode, OwnerId, Result, RunError, Wait,
    options::AcquireOptions,
    run::{conclude, spawned},
};

/// The options of an acquisition; `.await` or [`acquire`](Acquire::acquire) starts it.
///
/// The client's options apply where nothing is set.
#[derive(Debug)]
#[must_use = "nothing is acquired before `.await`, `acquire`, `try_acquire` or `run`"]
pub struct Acquire {
    client: LockClient,
    key: Result<LockKey>,
    permits: u32,
    /// How many permits there are, if the lock is shared.
    limit: Option<u32>,
    pub(crate) options: AcquireOptions,
}

impl Acquire {
    pub(crate) fn new(client: LockClient, key: Result<LockKey>) -> Self {
        Self {
            key,
            permits: 1,
            limit: None,
            options: AcquireOptions::of(&client.inner),
            client,
        }
    }

    /// Shares the lock with other shared acquisitions, as readers do. An exclusive one waits until all
    /// of them have left.
    pub fn shared(self) -> Self {
        self.limit(u32::MAX)
    }

    /// Uses the lock as a semaphore: its holders have at most `limit` permits together. The limit is at
    /// least 1.
    pub fn limit(mut self, limit: u32) -> Self {
        self.limit = Some(limit);
        self
    }

    /// How many permits of a semaphore to take: at least 1, the default. More than the limit means all
    /// of them.
    pub fn permits(mut self, permits: u32) -> Self {
        self.permits = permits;
        self
    }

    /// The length of the lease, above zero and at most [`Ttl::MAX`](crate::Ttl::MAX).
    pub fn ttl(mut self, ttl: Duration) -> Self {
        self.options.ttl = ttl;
        self
    }

    /// How long to wait while the lock is busy; a [`Duration`] is a limit.
    pub fn wait(mut self, wait: impl Into<Wait>) -> Self {
        self.options.wait = wait.into();
        self
    }

    /// The longest time that the lock may be held in all, above zero, however often it is renewed.
    pub fn max_hold(mut self, limit: Duration) -> Self {
        self.options.max_hold = Some(limit);
        self
    }

    /// The shortest time that the lock stays held after its grant, at most [`Ttl::MAX`](crate::Ttl::MAX). If the guard is
    /// released or dropped earlier, the watchdog releases the lock when the time is over.
    ///
    /// The first lease covers it, so it must not exceed the store's maximum TTL. If the process exits, the lock
    /// stays held until `min_hold` has elapsed or for one TTL after the last renewal, whichever is later. A
    /// force release ends it at any time. For a reentrant acquisition, the value of the first one applies.
    pub fn min_hold(mut self, time: Duration) -> Self {
        self.options.min_hold = Some(time);
        self
    }

    /// A name for people who inspect the lock, instead of the client's label.
    pub fn label(mut self, label: impl Into<String>) -> Self {
        self.options.label = Some(label.into());
        self
    }

    /// Acquires for an owner that may hold the lock already, here or in another process.
    ///
    /// Without this, every acquisition has an owner of its own.
    pub fn owner(mut self, owner: impl Into<OwnerId>) -> Self {
        self.options.owner = Some(owner.into());
        self
    }

    /// The watchdog does not renew this lock; [`LockGuard::renew`] does.
    pub fn manual_renewal(mut self) -> Self {
        self.options.manual = true;
        self
    }

    /// Acquires the lock and waits for it if it is busy.
    ///
    /// # Errors
    ///
    /// * [`Error::InvalidKey`], [`Error::InvalidConfig`], [`Error::Closed`]: nothing was sent.
    /// * [`Error::Busy`] when the caller does not wait, or the lock already has the client's
    ///   [`max_waiters`](crate::LockClientBuilder::max_waiters); [`Error::Timeout`] when the wait is over.
    /// * [`Error::TooManyHolds`] or [`Error::Lost`] on re-entry.
    /// * [`Error::Store`]: a permanent failure at once, a transient one when the wait is over. The
    ///   claim is taken back in the background for as long as it might still be granted.
    ///
    /// It returns at most 100 ms after the wait has ended. A wait below 1 s still gets one full attempt,
    /// which may take the client's operation timeout.
    ///
    /// # Cancel safety
    ///
    /// The future may be dropped at any await point: the claim is then taken back in the
    /// background, and so is a grant that comes late.
    pub async fn acquire(self) -> Result<LockGuard> {
        let mode = self.mode()?;
        let acquisition = self.options.start(&self.client.inner, self.key?, mode)?;
        acquisition.acquire(None).await
    }

    fn mode(&self) -> Result<Mode> {
        let refused = |what: &str| Err(Error::InvalidConfig { what: what.into() });
        let Some(limit) = self.limit else {
            return match self.permits {
                1 => Ok(Mode::Exclusive),
                _ => refused("permits are set, but no limit: only a semaphore has permits"),
            };
        };
        match (NonZeroU32::new(self.permits), NonZeroU32::new(limit)) {
            (Some(permits), Some(limit)) => Ok(Mode::shared(permits, limit)),
            (None, _) => refused("permits is zero; it must be larger"),
            (_, None) => refused("limit is zero; it must be larger"),
        }
    }

    /// Acquires the lock if it is free now.
    ///
    /// # Errors
    ///
    /// As [`Acquire::acquire`] with [`Wait::No`].
    ///
    /// # Cancel safety
    ///
    /// As [`Acquire::acquire`].
    pub async fn try_acquire(self) -> Result<LockGuard> {
        self.wait(Wait::No).acquire().await
    }

    /// Acquires the lock, does `work` and releases it; stops the work when the lock is lost.
    ///
    /// Commit a database transaction inside `work`: the next holder must see its changes.
    ///
    /// # Errors
    ///
    /// [`RunError::NotAcquired`] as [`Acquire::acquire`]; [`RunError::Lost`] when the lock was
    /// lost before the work was done and the lock released.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future cancels the work and releases the lock in the background, even if a commit of the work
    /// is still in flight. If the caller may be dropped, use [`run_spawned`](Self::run_spawned).
    pub async fn run<T>(self, work: impl AsyncFnOnce(&LockGuard) -> T) -> Result<T, RunError<T>> {
        let guard = self.acquire().await.map_err(RunError::NotAcquired)?;
        let done = guard.run(work(&guard)).await?;
        conclude(done, guard.release().await)
    }

    /// Like [`run`](Self::run), but once the lock is acquired, the work finishes and then releases the lock even if
    /// this future is dropped. Use it in web handlers, which are dropped when the client disconnects.
    ///
    /// The work runs in a tokio task, so it must own its data. Losing the lock still cancels it. If it keeps a clone
    /// of the guard, the lock is held until that is dropped.
    ///
    /// ```
    /// # use std::sync::{Arc, atomic::{AtomicU32, Ordering::SeqCst}};
    /// # use lock_core::{LockClient, MemoryLock};
    /// # tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
    /// # let locks = LockClient::new(Arc::new(MemoryLock::new()));
    /// let stock = Arc::new(AtomicU32::new(3));
    /// let sale = locks.lock("stock").run_spawned(|_guard| async move {
    ///     let left = stock.load(SeqCst) - 1;
    ///     stock.store(left, SeqCst);
    ///     left
    /// });
    /// assert_eq!(sale.await?, 2);
    /// # Ok::<(), lock_core::Error>(()) })?;
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    ///
    /// # Errors
    ///
    /// As [`run`](Self::run).
    ///
    /// # Panics
    ///
    /// If the work panics. The lock is released.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future while it waits for the lock cancels the call. Afterwards it only discards the result.
    pub async fn run_spawned<F>(
        self,
        work: impl FnOnce(Arc<LockGuard>) -> F + Send + 'static,
    ) -> Result<F::Output, RunError<F::Output>>
    where
        F: Future<Output: Send + 'static> + Send + 'static,
    {
        spawned(self.acquire().await, work).await
    }
}

/// Awaiting an acquisition is the same as [`Acquire::acquire`].
///
/// ```
/// # use std::{sync::Arc, time::Duration};
/// # use lock_core::{LockClient, MemoryLock};
/// # tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
/// # let locks = LockClient::new(Arc::new(MemoryLock::new()));
/// let guard = locks.lock("orders/42").wait(Duration::from_secs(2)).await?;
/// guard.release().await?;
/// # Ok::<(), lock_core::Error>(()) })?;
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
impl IntoFuture for Acquire {
    type Output = Result<LockGuard>;
    type IntoFuture = Pin<Box<dyn Future<Output = Self::Output> + Send>>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.acquire())
    }
}
