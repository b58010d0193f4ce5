//! Several locks at once, under one guard.

use std::{collections::BTreeMap, fmt, time::Duration};

use futures_util::future::{join_all, select_all};

use crate::{
    Error, LockClient, LockGuard, LockKey, LostReason, Mode, Result, RunError, Wait,
    options::AcquireOptions,
};

/// The options of an acquisition of several locks; [`acquire`](AcquireAll::acquire) starts it.
///
/// The locks are acquired one after the other in the order of their keys, so that no two clients wait for
/// each other. Code that acquires some of them one by one must keep to this order too.
#[derive(Debug)]
#[must_use = "nothing is acquired before `acquire`, `try_acquire` or `run` is called"]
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
    /// let guards = locks.lock_all(["account/2", "account/1"]).read("rates").acquire().await?;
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

    /// Acquires the locks, and waits for those that are busy.
    ///
    /// # Errors
    ///
    /// As [`Acquire::acquire`](crate::Acquire::acquire) for the first lock that could not be acquired; the
    /// others are then released. [`Error::Lost`] when one was lost during the wait for the next ones.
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
        let mut set = GuardSet(Vec::with_capacity(all.len()));
        for (one, pass) in all.into_iter().zip(passes) {
            set.0.push(one.resume().acquire(pass).await?);
        }
        match set.lost_one() {
            Some(why) => Err(why),
            None => Ok(set),
        }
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
    /// work was done.
    ///
    /// # Cancel safety
    ///
    /// When the future is dropped, so is the work, and the locks are released in the background.
    pub async fn run<T>(self, work: impl AsyncFnOnce(&GuardSet) -> T) -> Result<T, RunError<T>> {
        let set = self.acquire().await.map_err(RunError::NotAcquired)?;
        let finished = tokio::select! {
            biased;
            done = work(&set) => Some(done),
            _ = set.lost() => None,
        };
        match (set.lost_one(), finished) {
            (None, Some(done)) => {
                if let Err(why) = set.release().await {
                    // No error: the work was done under the locks.
                    tracing::warn!(%why, "locks are released in the background");
                }
                Ok(done)
            }
            (Some(Error::Lost { key, reason }), finished) => Err(RunError::Lost {
                key,
                reason,
                finished,
            }),
            (why, _) => Err(RunError::NotAcquired(why.unwrap_or(Error::Closed))),
        }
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
        if self.0.is_empty() {
            return std::future::pending().await;
        }
        let lost = self
            .0
            .iter()
            .map(|guard| Box::pin(async move { (guard.key(), guard.lost().await) }));
        select_all(lost).await.0
    }

    /// Releases all locks.
    ///
    /// # Errors
    ///
    /// As [`LockGuard::release`], for the first lock that could not be released; the others are released.
    ///
    /// # Cancel safety
    ///
    /// When dropped, the locks are released in the background.
    pub async fn release(self) -> Result<()> {
        let released = join_all(self.0.into_iter().map(LockGuard::release)).await;
        released.into_iter().collect()
    }

    fn lost_one(&self) -> Option<Error> {
        let lost = |guard: &LockGuard| Some(guard.lost_error(guard.lost_reason()?));
        self.0.iter().find_map(lost)
    }
}

impl fmt::Debug for GuardSet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(&self.0).finish()
    }
}
