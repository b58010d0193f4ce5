//! Campaigning for leadership.

use std::time::Duration;

use super::{backoff::TermBackoff, metrics::Metrics};
use crate::{
    Acquire, Error, LockGuard, Result, Wait, acquire::run::supervise, client::shutdown::Phase,
};

impl Acquire {
    /// Campaigns for leadership, runs `work` while leading, and campaigns again after every loss.
    ///
    /// The guard's [token](LockGuard::token) identifies the term, and the [label](Self::label) is
    /// what [observers](crate::LockClient::observe) see. The call waits without a limit, regardless
    /// of [`wait`](Self::wait). With a [`limit`](Self::limit), that many candidates lead at once.
    ///
    /// If the lock is lost, including by [`max_hold`](Self::max_hold), the work is dropped. After a
    /// backoff of up to 5 s, the candidate rejoins the queue, and its next term runs a new clone of
    /// `work`. Dropped work runs no more code, so put cleanup in a `Drop` implementation, and keep
    /// state that outlasts a term behind a reference.
    ///
    /// Give each task of the term an [`owned`](LockGuard::owned) guard, and have it work in that guard's
    /// [`run`](LockGuard::run). A loss then stops the task, and the lock is not released while the task runs.
    ///
    /// To resign, return from `work`: the value is returned, and the lock is released when no owned
    /// guard is left. A value that the work returns after the loss is discarded.
    ///
    /// # Examples
    ///
    /// ```
    /// # use std::sync::Arc;
    /// # use lock_core::*;
    /// # tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
    /// # let locks = LockClient::new(Arc::new(MemoryLock::new()));
    /// # async fn schedule(_: FencingToken) {}
    /// let candidate = locks.lock("scheduler").label("10.0.0.7:8080");
    /// candidate.lead(async |term| schedule(term.token()).await).await?;
    /// # Ok::<(), Box<dyn std::error::Error>>(()) })?;
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    ///
    /// # Errors
    ///
    /// * [`Error::InvalidKey`] or [`Error::InvalidConfig`] if the key or an option is invalid, or an
    ///   [`owner`](Self::owner) is set. Nothing was sent.
    /// * [`Error::Store`] for a permanent failure. Transient failures are retried indefinitely.
    /// * [`Error::Closed`] if the client is draining or shut down. A drain lets the current term
    ///   continue; see [`LockGuard::draining`].
    ///
    /// # Panics
    ///
    /// Panics if the work panics. The lock is released.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future drops the work, and then releases the lock or leaves the queue in the
    /// background.
    pub async fn lead<T>(self, work: impl AsyncFnOnce(&LockGuard) -> T + Clone) -> Result<T> {
        let work = Box::new(work);
        let (client, key, mode, options) = self.wait(Wait::Forever).into_parts()?;
        if options.owner.is_some() {
            // Reacquiring could continue the lost grant, and two terms would have one token.
            let what = "`lead` cannot be used with an owner: every term needs a new one".into();
            return Err(Error::InvalidConfig { what });
        }
        let inner = &client.inner;
        let metrics = Metrics::new(inner, &key);
        let mut backoff = TermBackoff::new(options.ttl);
        loop {
            let campaign = options.start(inner, key.clone(), mode)?;
            let term = match campaign
                .acquire(campaign.deadlines.started, &mut None)
                .await
            {
                Ok(guard) => {
                    let elected = inner.clock.now();
                    match serve_term(guard, &metrics, work.clone()).await {
                        Some(value) => return Ok(value),
                        None => inner.clock.now().since(elected),
                    }
                }
                // The client's `max_waiters` is reached.
                Err(error) if error.is_retryable() => Duration::ZERO,
                Err(error) => return Err(error),
            };
            tokio::select! {
                biased;
                () = inner.lifecycle.reached(Phase::Draining) => return Err(Error::Closed),
                () = inner.sleep(backoff.after(term)) => {}
            }
        }
    }
}

/// Runs `work` for one term, and returns its value unless the lock was lost.
async fn serve_term<T>(
    guard: LockGuard,
    metrics: &Metrics,
    work: impl AsyncFnOnce(&LockGuard) -> T,
) -> Option<T> {
    let (key, token) = (guard.key().clone(), guard.token());
    tracing::info!(%key, %token, "elected leader");
    let leading = metrics.begin_term();
    let outcome = supervise(&guard, Box::pin(work(&guard))).await;
    drop(leading);
    let value = match outcome {
        Ok(value) => value,
        Err(error) => {
            tracing::warn!(%key, %token, %error, "leadership lost");
            return None;
        }
    };
    if let Err(error) = guard.release().await {
        tracing::warn!(%key, %token, %error, "resigned without a confirmed release");
    }
    Some(value)
}
