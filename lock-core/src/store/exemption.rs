//! Exempts the watchdog's renewals from the stores' timeouts.
//!
//! **Only its deadline gives up a lease.** So a store awaits the reply to a renewal for as long as the watchdog does, and
//! sends no ping ahead of it. If the reply is late, the watchdog starts another try on another handle, and drops the
//! tries that it no longer needs; see `watchdog/tries.rs`.
//!
//! A task-local value marks these requests, so that it passes through decorators and combined stores. Calls of the
//! application keep their timeouts, also when they renew a lock, and end the exemption of a try on their own handle.

use std::{future::pending, pin::pin, time::Duration};

use futures_util::{FutureExt, future::Shared};
use tokio::sync::oneshot;

use crate::host::{self, Elapsed};

tokio::task_local! {
    static CURRENT: PendingRenewals;
}

/// The renewals that wait for a request. A store that sends requests from a task of its own passes this along.
#[derive(Clone, Debug, Default)]
pub struct PendingRenewals(Vec<Shared<oneshot::Receiver<()>>>);

impl PendingRenewals {
    /// Returns the renewals that wait for the current future.
    pub fn current() -> Self {
        CURRENT.try_with(Self::clone).unwrap_or_default()
    }

    /// Adds the renewals of another request in the same batch.
    pub fn add(&mut self, other: &Self) {
        for renewal in &other.0 {
            if self.0.last().is_none_or(|last| !last.ptr_eq(renewal)) {
                self.0.push(renewal.clone());
            }
        }
    }

    /// Runs `work` on behalf of these renewals.
    pub fn scope<F: Future>(self, work: F) -> impl Future<Output = F::Output> {
        CURRENT.scope(self, work)
    }

    /// Returns when the watchdog has dropped all of them.
    async fn dropped(self) {
        for renewal in self.0 {
            renewal.await.ok();
        }
    }
}

/// Runs `work` as a renewal, which is exempt from timeouts until this future is dropped or `end` completes.
pub(crate) async fn as_renewal<F: Future>(work: F, end: impl Future) -> F::Output {
    let (exemption, dropped) = oneshot::channel();
    let end = end.map(|_| drop(exemption)).then(|()| pending());
    tokio::select! {
        biased;
        never = end => never,
        output = PendingRenewals(vec![dropped.shared()]).scope(work) => output,
    }
}

/// Whether a renewal of the watchdog waits for the current future.
pub fn is_renewal() -> bool {
    CURRENT.try_with(|it| !it.0.is_empty()).unwrap_or(false)
}

/// Awaits `reply` for `limit`, and beyond that for as long as a renewal waits for it.
///
/// # Errors
///
/// Returns [`Elapsed`] once both have ended.
pub async fn reply_timeout<F: Future>(limit: Duration, reply: F) -> Result<F::Output, Elapsed> {
    let mut reply = pin!(reply);
    let elapsed = match host::timeout(limit, &mut reply).await {
        Ok(output) => return Ok(output),
        Err(elapsed) => elapsed,
    };
    tokio::select! {
        biased;
        () = PendingRenewals::current().dropped() => Err(elapsed),
        output = reply => Ok(output),
    }
}
