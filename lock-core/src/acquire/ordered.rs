//! Acquires several locks without deadlock: a call never waits for a lock while it holds a later one.

use std::collections::VecDeque;

use futures_util::future::join_all;

use crate::{
    Error, LockGuard, Result, Wait,
    acquire::{acquisition::Acquisition, run::first_lost},
    admission::Pass,
    backend::timeout,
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
    /// The locks after those.
    missing: VecDeque<Acquisition<'a>>,
}

impl<'a> Progress<'a> {
    async fn complete(&mut self) -> Result<()> {
        let mut pass = self.approach_congested().await?;
        // Calls for the same locks meet at the first, so only one of them tries the others.
        while let Some(mut one) = self.missing.pop_front() {
            one.holds_others = !self.held.is_empty();
            let guard = one.acquire_from(one.inner.clock.now(), pass.take()).await?;
            self.held.push(provisional(guard));
            // Two calls that try concurrently may each get a part. If neither waited, both would fail.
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

    /// Waits for admission to a congested lock before it takes the free ones ahead of it. Otherwise every arrival
    /// would acquire and release those. If one of them is busy, the place goes back, because the call has to wait.
    async fn approach_congested(&mut self) -> Result<Option<Pass<'a>>> {
        let Some(index @ 1..) = self.first_congested() else {
            return Ok(None);
        };
        let Some(pass) = self.missing[index].wait_for_admission().await? else {
            return Ok(None);
        };
        if self.acquire_free(index).await? {
            return Ok(Some(pass));
        }
        pass.give_back();
        Ok(None)
    }

    /// Tries the next `count` locks concurrently, and keeps those before the first failure. Returns whether there
    /// was none.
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
                        one.fail_if_over(error)?;
                        return Ok(false);
                    }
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
    let now = call.inner.clock.now();
    let limit = match call.deadlines.wait {
        Wait::No => call.deadlines.first_limit(now),
        _ => call.deadlines.limit(now),
    };
    let releases = join_all(guards.into_iter().map(LockGuard::release));
    timeout(limit, releases).await.ok();
}
