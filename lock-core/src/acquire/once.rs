//! Scheduled jobs that run on only one instance.

use crate::{Acquire, AcquireAll, Busy, Error, GuardSet, LockGuard, RunError, Wait, host::Instant};

/// The result of [`run_once`](Acquire::run_once).
#[derive(Clone, Debug, PartialEq, Eq)]
#[must_use]
pub enum Outcome<T> {
    /// The job ran on this instance and returned this value.
    Done(T),
    /// The lock was busy, so another instance is running the job or has run it.
    Skipped(Box<Busy>),
}

impl Acquire {
    /// Runs `work` if the lock is available, and skips it otherwise.
    ///
    /// Use it for a scheduled job that every instance starts but only one should run. Set a
    /// [`min_hold`](Acquire::min_hold) that is longer than the clock skew between instances and
    /// shorter than the schedule's period. The job then runs at most once per period, however
    /// quickly it finishes.
    ///
    /// A run counts even if it fails, panics, is dropped or its process exits. If it takes longer
    /// than a period, the next run is skipped. The outcome and the duration of the work are logged.
    ///
    /// Transient store errors are retried for the client's operation timeout, unless the client has a
    /// clock of its own, as in [tests](crate::testing).
    ///
    /// # Examples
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
    /// # Errors
    ///
    /// Same as [`Acquire::run`], except that a busy lock is not an error. If your error type converts
    /// only from [`Error`], write `.map_err(Error::from)?`.
    ///
    /// # Cancel safety
    ///
    /// Same as [`Acquire::run`]. The lock stays held until its `min_hold` has elapsed.
    pub async fn run_once<T>(
        mut self,
        work: impl AsyncFnOnce(&LockGuard) -> T,
    ) -> Result<Outcome<T>, RunError<T>> {
        self.options.is_scheduled = true;
        let (started, work) = (Instant::now(), Box::new(work));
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
    /// Runs `work` if all the locks are available, and skips it otherwise; see
    /// [`Acquire::run_once`].
    ///
    /// # Errors
    ///
    /// Same as [`AcquireAll::run`], except that a busy lock is not an error.
    ///
    /// # Cancel safety
    ///
    /// Same as [`Acquire::run_once`].
    pub async fn run_once<T>(
        mut self,
        work: impl AsyncFnOnce(&GuardSet) -> T,
    ) -> Result<Outcome<T>, RunError<T>> {
        self.options.is_scheduled = true;
        let started = Instant::now();
        outcome(self.wait(Wait::No).run(Box::new(work)).await, started)
    }
}

fn outcome<T>(done: Result<T, RunError<T>>, started: Instant) -> Result<Outcome<T>, RunError<T>> {
    match done {
        Ok(done) => Ok(Outcome::Done(done)),
        Err(RunError::NotAcquired(Error::Busy { key, busy })) => {
            tracing::info!(%key, "job skipped, since another owner has the lock");
            Ok(Outcome::Skipped(busy))
        }
        Err(error) => {
            tracing::warn!(%error, took = ?started.elapsed(), "job did not run, or lost its lock");
            Err(error)
        }
    }
}
