//! Jobs that many instances start at the same time, and only one runs.

use std::time::Instant;

use crate::{Acquire, AcquireAll, Busy, Error, GuardSet, LockGuard, RunError, Wait};

/// The result of [`run_once`](Acquire::run_once).
#[derive(Clone, Debug, PartialEq, Eq)]
#[must_use]
pub enum Outcome<T> {
    /// The job was done here, with this result.
    Done(T),
    /// Another instance does the job, or has done it: which, and how long the lock stays held at most.
    Skipped(Box<Busy>),
}

impl Acquire {
    /// Does `work` if the lock is free now, and skips it if it is held.
    ///
    /// If all instances start the job at each tick, set a [`min_hold`](Acquire::min_hold) that is longer
    /// than their clocks differ and shorter than a tick: the job then runs at most once a tick, however
    /// fast it is. It also counts as done if it fails, panics, is dropped or ends with its process. A
    /// job that takes longer than a tick makes the next one skip.
    ///
    /// ```
    /// # use std::{sync::Arc, time::Duration};
    /// # use lock_core::{LockClient, MemoryLock, Outcome};
    /// # tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
    /// # let locks = LockClient::new(Arc::new(MemoryLock::new()));
    /// let report = || locks.lock("nightly-report").min_hold(Duration::from_secs(60));
    /// assert_eq!(report().run_once(async |_| "sent").await?, Outcome::Done("sent"));
    /// assert!(matches!(report().run_once(async |_| "sent").await?, Outcome::Skipped(_)));
    /// # Ok::<(), lock_core::Error>(()) })?;
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    ///
    /// It logs the outcome as an event, with how long the work took.
    ///
    /// # Errors
    ///
    /// As [`Acquire::run`], except for a lock that is busy.
    ///
    /// # Cancel safety
    ///
    /// As [`Acquire::run`]; the lock stays held until its `min_hold` is over.
    pub async fn run_once<T>(
        self,
        work: impl AsyncFnOnce(&LockGuard) -> T,
    ) -> Result<Outcome<T>, RunError<T>> {
        let started = Instant::now();
        let done = self
            .wait(Wait::No)
            .run(async |guard| {
                let (key, token) = (guard.key().clone(), guard.token());
                let done = work(guard).await;
                tracing::info!(%key, %token, took = ?started.elapsed(), "job done");
                done
            })
            .await;
        outcome(done, started)
    }
}

impl AcquireAll {
    /// Does `work` if all locks are free now, and skips it otherwise; see [`Acquire::run_once`].
    ///
    /// # Errors
    ///
    /// As [`AcquireAll::run`], except for a lock that is busy.
    ///
    /// # Cancel safety
    ///
    /// As [`Acquire::run_once`].
    pub async fn run_once<T>(
        self,
        work: impl AsyncFnOnce(&GuardSet) -> T,
    ) -> Result<Outcome<T>, RunError<T>> {
        let started = Instant::now();
        outcome(self.wait(Wait::No).run(work).await, started)
    }
}

fn outcome<T>(done: Result<T, RunError<T>>, started: Instant) -> Result<Outcome<T>, RunError<T>> {
    match done {
        Ok(done) => Ok(Outcome::Done(done)),
        Err(RunError::NotAcquired(Error::Busy { key, busy })) => {
            tracing::info!(%key, "job skipped, since another owner has the lock");
            Ok(Outcome::Skipped(busy))
        }
        Err(why) => {
            tracing::warn!(%why, took = ?started.elapsed(), "job not done, or not under its lock");
            Err(why)
        }
    }
}
