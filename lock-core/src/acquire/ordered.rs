//! Acquires several locks without deadlock: a call never waits for a lock while it holds a later one.

use std::collections::VecDeque;

use futures_util::future::join_all;

use crate::{
    Error, LockGuard, Result, Wait,
    acquire::{acquisition::Acquisition, run::first_lost},
    admission::AdmissionPermit,
    host::timeout,
};

/// How many locks are tried concurrently. More would delay the client's other requests.
const MAX_CONCURRENT: usize = 128;

/// Acquires all locks or none. They must be sorted by key.
pub(super) async fn acquire_in_order(
    mut missing: VecDeque<Acquisition<'_>>,
) -> Result<Vec<LockGuard>> {
    let Some(call) = missing.front().cloned() else {
        return Ok(Vec::new());
    };
    for one in &mut missing {
        one.deadlines = call.deadlines;
    }
    let mut progress = Progress {
        held: Vec::new(),
        missing,
    };
    let acquired = progress.complete().await;
    let mut held = progress.held;
    if let Err(mut error) = acquired {
        release(held, &call).await;
        if let Error::Timeout { waited, .. } = &mut error {
            *waited = call
                .inner
                .clock
                .now()
                .since(call.deadlines.started)
                .max(*waited);
        }
        return Err(error);
    }
    for guard in &mut held {
        guard.keeps_min_hold = true;
    }
    Ok(held)
}

struct Progress<'a> {
    held: Vec<LockGuard>,
    /// The remaining locks, in key order.
    missing: VecDeque<Acquisition<'a>>,
}

impl<'a> Progress<'a> {
    async fn complete(&mut self) -> Result<()> {
        let mut permit = self.wait_for_congested().await?;
        // Calls for the same set are serialized by its first lock, so only one of them tries the others.
        while let Some(mut one) = self.missing.pop_front() {
            one.holds_others = !self.held.is_empty();
            let guard = one.acquire(one.inner.clock.now(), &mut permit).await?;
            self.held.push(without_min_hold(guard));
            // Two concurrent calls may each get some of the locks. If neither waited, both would fail.
            if one.deadlines.wait != Wait::No && self.missing.len() > 1 {
                self.acquire_free(self.first_congested().unwrap_or(self.missing.len()))
                    .await?;
            }
        }
        match first_lost(&self.held) {
            None => Ok(()),
            Some((key, reason)) => {
                let key = key.clone();
                Err(Error::Lost { key, reason })
            }
        }
    }

    fn first_congested(&self) -> Option<usize> {
        self.missing.iter().position(Acquisition::is_congested)
    }

    /// Waits for admission to the first congested lock, then acquires the free locks before it. Otherwise every new
    /// call would acquire and release those. If one of them is busy, the call has to wait and gives up its place.
    async fn wait_for_congested(&mut self) -> Result<Option<Box<AdmissionPermit<'a>>>> {
        let Some(index @ 1..) = self.first_congested() else {
            return Ok(None);
        };
        let Some(permit) = self.missing[index].wait_for_admission().await? else {
            return Ok(None);
        };
        if self.acquire_free(index).await? {
            return Ok(Some(permit));
        }
        permit.release_unused();
        Ok(None)
    }

    /// Tries the next `count` locks concurrently, and keeps those before the first failure. Returns whether all were
    /// acquired.
    async fn acquire_free(&mut self, count: usize) -> Result<bool> {
        let end = self.held.len() + count;
        while self.held.len() < end {
            let next = self
                .missing
                .iter()
                .take(MAX_CONCURRENT.min(end - self.held.len()));
            let mut results = join_all(next.cloned().map(try_one)).await.into_iter();
            while let Some((one, result)) = results.next() {
                match result {
                    Ok(guard) => {
                        self.missing.pop_front();
                        self.held.push(guard);
                    }
                    Err(error) => {
                        let later = results.filter_map(|(_, result)| result.ok()).collect();
                        release(later, &one).await;
                        one.fail_if_timed_out(error)?;
                        return Ok(false);
                    }
                }
            }
        }
        Ok(true)
    }
}

async fn try_one(one: Acquisition<'_>) -> (Acquisition<'_>, Result<LockGuard>) {
    let result = one.acquire_if_free().await.map(without_min_hold);
    (one, result)
}

/// `min_hold` applies only once all locks are acquired.
pub(super) fn without_min_hold(mut guard: LockGuard) -> LockGuard {
    guard.keeps_min_hold = false;
    guard
}

/// Releases locks within the time that `call` has left, so that a retry does not find them busy. Releases that take
/// longer finish in the background.
pub(super) async fn release(guards: Vec<LockGuard>, call: &Acquisition<'_>) {
    let now = call.inner.clock.now();
    let limit = match call.deadlines.wait {
        Wait::No => call.deadlines.first_limit(now),
        _ => call.deadlines.limit(now),
    };
    let releases = join_all(guards.into_iter().map(LockGuard::release));
    timeout(limit, releases).await.ok();
}
