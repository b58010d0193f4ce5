//! Several locks at once, under one guard.

use std::{collections::BTreeMap, fmt, pin::Pin, sync::Arc, time::Duration};

use futures_util::future::join_all;

use crate::{
    Error, LockClient, LockGuard, LockKey, LostReason, Mode, OwnerId, Result, RunError, Wait,
    backend::timeout,
    options::AcquireOptions,
    run::{Guards, any_lost, conclude, first_lost, spawned, supervise},
};

/// The options of an acquisition of several locks; `.await` or [`acquire`](AcquireAll::acquire) starts it.
///
/// The locks are acquired one after the other in the order of their keys, so that no two clients wait for
/// each other. Code that acquires some of them one by one must keep to this order too.
#[derive(Debug)]
#[must_use = "nothing is acquired before `.await`, `acquire`, `try_acquire` or `run`"]
pub struct AcquireAll {
    client: LockClient,
    /// The mode of each lock, or why a key is invalid.
    keys: Result<BTreeMap<LockKey, Mode>>,
    options: AcquireOptions,
}

impl LockClient {
    /// Describes an acquisition of several locks: all of them, or none.
    ///
    /// ```
    /// # use std::sync::Arc;
    /// # use lock_core::{LockClient, MemoryLock};
    /// # tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
    /// # let locks = LockClient::new(Arc::new(MemoryLock::new()));
    /// let guards = locks.lock_all(["account/2", "account/1"]).read("rates").await?;
    /// assert!(guards.is_held());
    /// guards.release().await?;
    /// # Ok::<(), lock_core::Error>(()) })?;
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn lock_all<K>(&self, keys: impl IntoIterator<Item = K>) -> AcquireAll
    where
        K: TryInto<LockKey>,
        Error: From<K::Error>,
    {
        let keys = keys.into_iter();
        let keys = keys.map(|key| Ok((key.try_into()?, Mode::Exclusive)));
        AcquireAll {
            keys: keys.collect(),
            options: AcquireOptions::of(&self.inner),
            client: self.clone(),
        }
    }
}

impl AcquireAll {
    /// Adds a lock that is shared with other readers. A key that is acquired exclusively as well stays
    /// exclusive.
    pub fn read<K>(mut self, key: K) -> Self
    where
        K: TryInto<LockKey>,
        Error: From<K::Error>,
    {
        if let Ok(keys) = &mut self.keys {
            match key.try_into() {
                Ok(key) => drop(keys.entry(key).or_insert(Mode::READ)),
                Err(why) => self.keys = Err(why.into()),
            }
        }
        self
    }

    /// The length of each lease, as [`Acquire::ttl`](crate::Acquire::ttl).
    pub fn ttl(mut self, ttl: Duration) -> Self {
        self.options.ttl = ttl;
        self
    }

    /// How long to wait for all of them together; a [`Duration`] is a limit.
    pub fn wait(mut self, wait: impl Into<Wait>) -> Self {
        self.options.wait = wait.into();
        self
    }

    /// The longest time that each lock may be held, as [`Acquire::max_hold`](crate::Acquire::max_hold).
    pub fn max_hold(mut self, limit: Duration) -> Self {
        self.options.max_hold = Some(limit);
        self
    }

    /// The shortest time that each lock stays held, as [`Acquire::min_hold`](crate::Acquire::min_hold). It applies
    /// only if all locks are acquired.
    pub fn min_hold(mut self, time: Duration) -> Self {
        self.options.min_hold = Some(time);
        self
    }

    /// A name for operators who inspect the locks, instead of the client's label.
    pub fn label(mut self, label: impl Into<String>) -> Self {
        self.options.label = Some(label.into());
        self
    }

    /// Acquires for an owner that may hold some of the locks already, as [`Acquire::owner`](crate::Acquire::owner).
    pub fn owner(mut self, owner: impl Into<OwnerId>) -> Self {
        self.options.owner = Some(owner.into());
        self
    }

    /// The watchdog does not renew these locks; [`LockGuard::renew`] does, for each.
    pub fn manual_renewal(mut self) -> Self {
        self.options.manual = true;
        self
    }

    /// Acquires the locks, and waits for those that are busy.
    ///
    /// # Errors
    ///
    /// As [`Acquire::acquire`](crate::Acquire::acquire) for the first lock that could not be acquired; the
    /// others are released first. [`Error::Lost`] when one was lost during the wait for the next ones.
    ///
    /// # Cancel safety
    ///
    /// When dropped, everything is released in the background.
    pub async fn acquire(self) -> Result<GuardSet> {
        let inner = &self.client.inner;
        let start = |(key, mode)| self.options.start(inner, key, mode);
        let all: Vec<_> = self.keys?.into_iter().map(start).collect::<Result<_>>()?;
        // Wait for admission to congested locks before acquiring any. Otherwise every arrival would
        // acquire and release the locks that come before a congested one.
        let mut passes = Vec::with_capacity(all.len());
        for one in &all {
            passes.push(one.pass_if_congested().await?);
        }
        let count = all.len();
        let mut set = GuardSet(Vec::with_capacity(count));
        for (one, pass) in all.into_iter().zip(passes) {
            let one = one.resume();
            let failure = match one.acquire(pass).await {
                Ok(mut guard) => {
                    guard.keeps_min_hold = false;
                    set.0.push(guard);
                    let is_complete = set.0.len() == count;
                    is_complete.then(|| set.lost_error()).flatten()
                }
                Err(error) => Some(error),
            };
            if let Some(error) = failure {
                // So that a retry does not find the caller's own locks in its way.
                let limit = one.limit(inner.clock.now());
                timeout(limit, set.release()).await.ok();
                return Err(error);
            }
        }
        for guard in &mut set.0 {
            guard.keeps_min_hold = true;
        }
        Ok(set)
    }

    /// Acquires the locks if all of them are free now.
    ///
    /// # Errors
    ///
    /// As [`AcquireAll::acquire`] with [`Wait::No`].
    ///
    /// # Cancel safety
    ///
    /// As [`AcquireAll::acquire`].
    pub async fn try_acquire(self) -> Result<GuardSet> {
        self.wait(Wait::No).acquire().await
    }

    /// Acquires the locks, does `work` and releases them; stops the work when one of them is lost.
    ///
    /// # Errors
    ///
    /// [`RunError::NotAcquired`] as [`AcquireAll::acquire`]; [`RunError::Lost`] when a lock was lost before the
    /// work was done and the locks were released.
    ///
    /// # Cancel safety
    ///
    /// When the future is dropped, so is the work, and the locks are released in the background.
    pub async fn run<T>(self, work: impl AsyncFnOnce(&GuardSet) -> T) -> Result<T, RunError<T>> {
        let set = self.acquire().await.map_err(RunError::NotAcquired)?;
        let done = set.run(work(&set)).await?;
        conclude(done, set.release().await)
    }

    /// Like [`run`](Self::run), but the work finishes even if this future is dropped; see
    /// [`Acquire::run_spawned`](crate::Acquire::run_spawned).
    ///
    /// # Errors
    ///
    /// As [`run`](Self::run).
    ///
    /// # Panics
    ///
    /// If the work panics. The locks are released.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future while it waits for the locks cancels the call. Afterwards it only discards the result.
    pub async fn run_spawned<F>(
        self,
        work: impl FnOnce(Arc<GuardSet>) -> F + Send + 'static,
    ) -> Result<F::Output, RunError<F::Output>>
    where
        F: Future<Output: Send + 'static> + Send + 'static,
    {
        spawned(self.acquire().await, work).await
    }
}

/// Awaiting an acquisition is the same as [`AcquireAll::acquire`].
impl IntoFuture for AcquireAll {
    type Output = Result<GuardSet>;
    type IntoFuture = Pin<Box<dyn Future<Output = Self::Output> + Send>>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.acquire())
    }
}

/// Several locks that are held; dropping it releases them.
pub struct GuardSet(Vec<LockGuard>);

impl GuardSet {
    /// The guard of one of the locks.
    pub fn get(&self, key: &str) -> Option<&LockGuard> {
        self.0.iter().find(|guard| guard.key().as_str() == key)
    }

    /// All guards, in the order of their keys.
    pub fn iter(&self) -> impl Iterator<Item = &LockGuard> {
        self.0.iter()
    }

    /// Whether every lock is certainly still held, by the local clock; sends no request.
    pub fn is_held(&self) -> bool {
        self.0.iter().all(LockGuard::is_held)
    }

    /// Returns when the first of the locks is lost, with its key and the reason.
    ///
    /// # Cancel safety
    ///
    /// May be dropped at any time.
    pub async fn lost(&self) -> (&LockKey, LostReason) {
        any_lost(&self.0).await
    }

    /// Does `work`, and stops it when one of the locks is lost, as [`LockGuard::run`].
    ///
    /// # Errors
    ///
    /// [`RunError::Lost`], with the result of the work if it had finished anyway.
    ///
    /// # Cancel safety
    ///
    /// When dropped, so is the work.
    pub async fn run<T>(&self, work: impl Future<Output = T>) -> Result<T, RunError<T>> {
        supervise(&self.0, work).await
    }

    /// Releases all locks.
    ///
    /// # Errors
    ///
    /// As [`LockGuard::release`], for the first lock that was lost, or else the first that could not be
    /// released. The others are released.
    ///
    /// # Cancel safety
    ///
    /// When dropped, the locks are released in the background.
    pub async fn release(self) -> Result<()> {
        let released = join_all(self.0.into_iter().map(LockGuard::release)).await;
        let errors = released.into_iter().filter_map(Result::err);
        let worst = errors.min_by_key(|error| !matches!(error, Error::Lost { .. }));
        worst.map_or(Ok(()), Err)
    }

    fn lost_error(&self) -> Option<Error> {
        let (key, reason) = first_lost(&self.0)?;
        let key = key.clone();
        Some(Error::Lost { key, reason })
    }
}

impl Guards for GuardSet {
    fn as_slice(&self) -> &[LockGuard] {
        &self.0
    }

    fn release_all(self) -> impl Future<Output = Result<()>> + Send {
        self.release()
    }
}

impl fmt::Debug for GuardSet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(&self.0).finish()
    }
}
