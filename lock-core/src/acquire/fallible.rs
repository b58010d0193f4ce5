//! The forms of `run` whose errors suit `?` in an application.

use std::sync::Arc;

use crate::{
    Acquire, AcquireAll, Error, GuardSet, LockClient, LockGuard, LockKey, Result, RunError,
};

impl LockClient {
    /// Like [`run`](Self::run), but fails with [`Error`], so that `?` works with any error type
    /// that wraps it.
    ///
    /// # Examples
    ///
    /// ```
    /// # use lock_core::{Error, LockClient};
    /// #[derive(Debug, thiserror::Error)]
    /// enum ShopError {
    ///     #[error(transparent)]
    ///     Lock(#[from] Error),
    ///     #[error("the stock cannot be read")]
    ///     Stock(#[from] std::io::Error),
    /// }
    ///
    /// async fn stock(locks: &LockClient) -> Result<u32, ShopError> {
    ///     // The lock's error, then the work's.
    ///     let left = locks.with_lock("stock", async |_| read_stock().await).await??;
    ///     Ok(left)
    /// }
    /// # async fn read_stock() -> std::io::Result<u32> { Ok(3) }
    /// ```
    ///
    /// # Errors
    ///
    /// Same as [`Acquire::with`].
    ///
    /// # Cancel safety
    ///
    /// Same as [`Acquire::run`].
    pub async fn with_lock<K, T>(
        &self,
        key: K,
        work: impl AsyncFnOnce(&LockGuard) -> T,
    ) -> Result<T>
    where
        K: TryInto<LockKey>,
        Error: From<K::Error>,
    {
        self.lock(key).with(work).await
    }

    /// Like [`run`](Self::run), but for work that returns a [`Result`], so that one `?` handles
    /// lock errors and the work's errors.
    ///
    /// # Examples
    ///
    /// ```
    /// # use std::sync::Arc;
    /// # use lock_core::{LockClient, MemoryLock};
    /// # tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
    /// # let locks = LockClient::new(Arc::new(MemoryLock::new()));
    /// let parse = async |text: &str| -> Result<i32, Box<dyn std::error::Error>> {
    ///     locks.run_fallible("ledger", async |_| Ok(text.parse()?)).await
    /// };
    /// assert_eq!(parse("7").await?, 7);
    /// assert!(parse("seven").await.is_err());
    /// # Ok::<(), Box<dyn std::error::Error>>(()) })?;
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    ///
    /// # Errors
    ///
    /// Same as [`Acquire::run_fallible`].
    ///
    /// # Cancel safety
    ///
    /// Same as [`Acquire::run`].
    pub async fn run_fallible<K, T, E>(
        &self,
        key: K,
        work: impl AsyncFnOnce(&LockGuard) -> Result<T, E>,
    ) -> Result<T, E>
    where
        K: TryInto<LockKey>,
        Error: From<K::Error>,
        E: From<Error>,
    {
        self.lock(key).run_fallible(work).await
    }
}

impl Acquire {
    /// Like [`run`](Self::run), but fails with [`Error`].
    ///
    /// See [`LockClient::with_lock`] for an example.
    ///
    /// # Errors
    ///
    /// Returns the error from [`acquire`](Self::acquire), or [`Error::Lost`] if the lock was lost before
    /// the release.
    ///
    /// # Cancel safety
    ///
    /// Same as [`run`](Self::run).
    pub async fn with<T>(self, work: impl AsyncFnOnce(&LockGuard) -> T) -> Result<T> {
        Ok(self.run(work).await?)
    }

    /// Like [`run_spawned`](Self::run_spawned), but fails with [`Error`].
    ///
    /// # Errors
    ///
    /// Same as [`with`](Self::with).
    ///
    /// # Panics
    ///
    /// Panics if the work panics.
    ///
    /// # Cancel safety
    ///
    /// Same as [`run_spawned`](Self::run_spawned).
    pub async fn with_spawned<F>(
        self,
        work: impl FnOnce(Arc<LockGuard>) -> F + Send + 'static,
    ) -> Result<F::Output>
    where
        F: Future<Output: Send + 'static> + Send + 'static,
    {
        Ok(self.run_spawned(work).await?)
    }

    /// Like [`run`](Self::run), but for work that returns a [`Result`].
    ///
    /// See [`LockClient::run_fallible`] for an example.
    ///
    /// # Errors
    ///
    /// Returns the work's error if it failed. Otherwise, converts the error from
    /// [`Acquire::acquire`], or [`Error::Lost`] if the lock was lost before its release. To keep
    /// the result of work that finished too late, use [`run`](Self::run).
    ///
    /// # Cancel safety
    ///
    /// Same as [`Acquire::run`].
    pub async fn run_fallible<T, E: From<Error>>(
        self,
        work: impl AsyncFnOnce(&LockGuard) -> Result<T, E>,
    ) -> Result<T, E> {
        flatten(self.run(work).await)
    }
}

impl AcquireAll {
    /// Like [`run`](Self::run), but fails with [`Error`].
    ///
    /// See [`LockClient::with_lock`] for an example.
    ///
    /// # Errors
    ///
    /// Returns the error from [`acquire`](Self::acquire), or [`Error::Lost`] if any lock was lost before
    /// the release.
    ///
    /// # Cancel safety
    ///
    /// Same as [`run`](Self::run).
    pub async fn with<T>(self, work: impl AsyncFnOnce(&GuardSet) -> T) -> Result<T> {
        Ok(self.run(work).await?)
    }

    /// Like [`run_spawned`](Self::run_spawned), but fails with [`Error`].
    ///
    /// # Errors
    ///
    /// Same as [`with`](Self::with).
    ///
    /// # Panics
    ///
    /// Panics if the work panics.
    ///
    /// # Cancel safety
    ///
    /// Same as [`run_spawned`](Self::run_spawned).
    pub async fn with_spawned<F>(
        self,
        work: impl FnOnce(Arc<GuardSet>) -> F + Send + 'static,
    ) -> Result<F::Output>
    where
        F: Future<Output: Send + 'static> + Send + 'static,
    {
        Ok(self.run_spawned(work).await?)
    }

    /// Like [`run`](Self::run), but for work that returns a [`Result`].
    ///
    /// # Errors
    ///
    /// Same as [`Acquire::run_fallible`], for any of the locks.
    ///
    /// # Cancel safety
    ///
    /// Same as [`AcquireAll::run`].
    pub async fn run_fallible<T, E: From<Error>>(
        self,
        work: impl AsyncFnOnce(&GuardSet) -> Result<T, E>,
    ) -> Result<T, E> {
        flatten(self.run(work).await)
    }
}

fn flatten<T, E: From<Error>>(done: Result<Result<T, E>, RunError<Result<T, E>>>) -> Result<T, E> {
    match done {
        Ok(result) => result,
        Err(RunError::Lost {
            finished: Some(Err(error)),
            ..
        }) => Err(error),
        Err(error) => Err(Error::from(error).into()),
    }
}

#[cfg(test)]
mod tests {
    use std::io;

    use super::*;
    use crate::{LostReason, MemoryLock};

    #[derive(Debug)]
    enum Failure {
        Work,
        Lock(Error),
    }

    impl From<Error> for Failure {
        fn from(error: Error) -> Self {
            Self::Lock(error)
        }
    }

    impl From<io::Error> for Failure {
        fn from(_: io::Error) -> Self {
            Self::Work
        }
    }

    #[tokio::test]
    async fn one_result_has_the_errors_of_the_lock_and_of_the_work() {
        let store = Arc::new(MemoryLock::new());
        let locks = LockClient::new(store.clone());
        let done: Result<_, Failure> = locks.run_fallible("k", async |_| Ok(7)).await;
        assert_eq!(done.unwrap(), 7);
        let failed =
            locks.run_fallible("k", async |_| Err::<(), _>(io::Error::other("full").into()));
        assert!(matches!(failed.await, Err(Failure::Work)));

        let guard = locks.lock("k").await.unwrap();
        let busy = locks.lock("k").wait(crate::Wait::No);
        let busy: Result<(), Failure> = busy.run_fallible(async |_| Ok(())).await;
        assert!(matches!(busy, Err(Failure::Lock(Error::Busy { .. }))));
        guard.release().await.unwrap();

        let all = locks.lock_all(["a", "b"]);
        let done: Result<_, Failure> = all.run_fallible(async |set| Ok(set.is_held())).await;
        assert!(done.unwrap());
    }

    #[test]
    fn the_error_of_the_work_comes_before_the_loss_of_the_lock() {
        let lost = |finished| {
            Err(RunError::Lost {
                key: LockKey::new("k").unwrap(),
                reason: LostReason::Expired,
                finished,
            })
        };
        let failed: Result<(), Failure> = flatten(lost(Some(Err(Failure::Work))));
        assert!(matches!(failed, Err(Failure::Work)));
        for finished in [None, Some(Ok(()))] {
            let late: Result<(), Failure> = flatten(lost(finished));
            assert!(matches!(late, Err(Failure::Lock(Error::Lost { .. }))));
        }
    }
}
