//! Acquires several locks without deadlock: a call never waits for a lock while it holds a later one.

use std::collections::VecDeque;

use futures_util::future::join_all;

use crate::{
    Error, LockGuard, Result, Wait,
    acquire::{retry::Acquisition, run::first_lost},
    admission::Pass,
    backend::timeout,
};

/// How many locks are tried concurrently. More would delay the client's other requests.
const MAX_CONCURRENT: usize = 128;

/// Acquires all locks or none. They must be sorted by key.
pub(super) async fn acquire_in_order(all: Vec<Acquisition<'_>>) -> Result<Vec<LockGuard>> {
    let Some(first) = all.first().cloned() else {
        return Ok(Vec::new());
    };
    let mut progress = Progress::default();
    // Wait for admission to congested locks before acquiring any. Otherwise every arrival would
    // acquire and release the locks that come before a congested one.
    for one in all {
        let pass = one.pass_if_congested().await?;
        progress.missing.push_back((one, pass));
    }
    let acquired = progress.complete(first.wait).await;
    let mut held = progress.held;
    if let Err(error) = acquired {
        release(held, &first).await;
        return Err(error);
    }
    for guard in &mut held {
        guard.keeps_min_hold = true;
    }
    Ok(held)
}

#[derive(Default)]
struct Progress<'a> {
    held: Vec<LockGuard>,
    /// The locks after those, each with its admission if it is congested.
    missing: VecDeque<(Acquisition<'a>, Option<Pass<'a>>)>,
}

impl Progress<'_> {
    async fn complete(&mut self, wait: Wait) -> Result<()> {
        // Calls for the same locks meet at the first, so only one of them tries the others.
        self.acquire_next().await?;
        // Two calls that try concurrently may each get a part. If neither waited, both would fail.
        if wait != Wait::No && self.missing.iter().all(|(_, pass)| pass.is_none()) {
            while !self.missing.is_empty() && self.acquire_free().await? {}
        }
        while !self.missing.is_empty() {
            self.acquire_next().await?;
        }
        match first_lost(&self.held) {
            None => Ok(()),
            Some((key, reason)) => {
                let key = key.clone();
                Err(Error::Lost { key, reason })
            }
        }
    }

    /// Waits for the next lock.
    async fn acquire_next(&mut self) -> Result<()> {
        if let Some((one, pass)) = self.missing.pop_front() {
            let guard = one.resume().acquire(pass).await?;
            self.held.push(provisional(guard));
        }
        Ok(())
    }

    /// Tries the next locks concurrently, and keeps those before the first failure. Returns whether there was none.
    async fn acquire_free(&mut self) -> Result<bool> {
        let next = self.missing.iter().take(MAX_CONCURRENT);
        let attempts = next.map(|(one, _)| one.clone().resume()).map(try_one);
        let mut results = join_all(attempts).await.into_iter();
        while let Some((one, result)) = results.next() {
            match result {
                Ok(guard) => {
                    self.missing.pop_front();
                    self.held.push(guard);
                }
                Err(error) => {
                    let later = results.filter_map(|(_, result)| result.ok()).collect();
                    release(later, &one).await;
                    one.fail_if_over(error)?;
                    return Ok(false);
                }
            }
        }
        Ok(true)
    }
}

async fn try_one(one: Acquisition<'_>) -> (Acquisition<'_>, Result<LockGuard>) {
    let result = one.acquire_if_free().await.map(provisional);
    (one, result)
}

/// `min_hold` applies only once all locks are acquired.
fn provisional(mut guard: LockGuard) -> LockGuard {
    guard.keeps_min_hold = false;
    guard
}

/// Releases locks within the time that `call` has left, so that a retry does not find them in its way. After that,
/// they are released in the background.
async fn release(guards: Vec<LockGuard>, call: &Acquisition<'_>) {
    let limit = call.clone().resume().limit(call.inner.clock.now());
    let releases = join_all(guards.into_iter().map(LockGuard::release));
    timeout(limit, releases).await.ok();
}
