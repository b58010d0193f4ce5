//! `run_fallible`, which has one error type for the lock and the work.

use crate::{Acquire, AcquireAll, Error, GuardSet, LockGuard, Result, RunError};

impl Acquire {
    /// Like [`with`](Self::with), but converts the lock's errors to the work's error type. If the
    /// work fails and the lock is lost, returns the work's error.
    pub async fn run_fallible<T, E: From<Error>>(
        self,
        work: impl AsyncFnOnce(&LockGuard) -> Result<T, E>,
    ) -> Result<T, E> {
        flatten(self.run(Box::new(work)).await)
    }
}

impl AcquireAll {
    /// Like [`Acquire::run_fallible`], for a set of locks.
    pub async fn run_fallible<T, E: From<Error>>(
        self,
        work: impl AsyncFnOnce(&GuardSet) -> Result<T, E>,
    ) -> Result<T, E> {
        flatten(self.run(Box::new(work)).await)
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
    use std::{io, sync::Arc};

    use super::*;
    use crate::{LockClient, LockKey, LostReason, MemoryLock};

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
    async fn run_fallible_returns_lock_and_work_errors() {
        let store = Arc::new(MemoryLock::new());
        let locks = LockClient::new(store.clone());
        let done: Result<_, Failure> = locks.lock("k").run_fallible(async |_| Ok(7)).await;
        assert_eq!(done.unwrap(), 7);
        let failed = locks
            .lock("k")
            .run_fallible(async |_| Err::<(), _>(io::Error::other("full").into()));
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
    fn flatten_prefers_work_error_to_lost_lock() {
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
