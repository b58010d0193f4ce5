//! The stores of a majority lock, and how long to wait for each.

use std::{
    ops::Deref,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use futures_util::{StreamExt, stream::FuturesUnordered};
use parking_lot::Mutex;
use tokio::sync::Semaphore;

use super::answers::{Answers, no_answer};
use crate::{
    DistributedLock, StoreError,
    backend::connection::is_renewal,
    host::{Instant, timeout},
};

/// How much longer a store may take once a majority has answered.
pub(super) const STRAGGLER_TIMEOUT: Duration = Duration::from_millis(200);

/// Like [`STRAGGLER_TIMEOUT`], for an operator's override.
const OVERRIDE_TIMEOUT: Duration = Duration::from_secs(2);

/// After a store has missed its timeout, requests do not grant it that extra time for this long.
const LATE_FOR: Duration = Duration::from_secs(2);

/// After a store has failed an attempt, it is not chosen to keep the queue for this long.
const SUSPECT_FOR: Duration = Duration::from_secs(10);

/// How many releases are repeated at a time for a store that does not answer.
const MAX_REPEATS: usize = 1024;

/// The reply of each store, if it has arrived.
pub(super) type Replies<T> = [Option<Result<T, StoreError>>];

/// The stores, in the order of the configuration.
#[derive(Clone)]
pub(super) struct Voters(Arc<[Voter]>);

pub(super) struct Voter {
    pub(super) store: Arc<dyn DistributedLock>,
    /// A permit for each release that may be repeated in the background.
    pub(super) repeats: Arc<Semaphore>,
    /// When an attempt last got no reply, on any handle. Such an attempt may still be applied.
    missed_attempt_at: Arc<Mutex<Option<Instant>>>,
    /// Whether a [`FirstAttempt`] was dropped on any handle, and the store has answered nothing since.
    has_dropped_attempt: Arc<AtomicBool>,
    suspect_since: Arc<Mutex<Option<Instant>>>,
    late_since: Mutex<Option<Instant>>,
}

impl Voter {
    pub(super) fn new(store: Arc<dyn DistributedLock>) -> Self {
        Self {
            store,
            repeats: Arc::new(Semaphore::new(MAX_REPEATS)),
            missed_attempt_at: Arc::default(),
            has_dropped_attempt: Arc::default(),
            suspect_since: Arc::default(),
            late_since: Mutex::default(),
        }
    }

    pub(super) async fn dedicated(&self) -> Result<Self, StoreError> {
        Ok(Self {
            missed_attempt_at: self.missed_attempt_at.clone(),
            has_dropped_attempt: self.has_dropped_attempt.clone(),
            suspect_since: self.suspect_since.clone(),
            ..Self::new(self.store.dedicated().await?)
        })
    }

    pub(super) fn is_suspect(&self) -> bool {
        is_within(&self.suspect_since, SUSPECT_FOR)
    }

    pub(super) fn begin_first_attempt(&self) -> FirstAttempt<'_> {
        FirstAttempt(self)
    }

    /// Records that the store has not answered a read long after a majority has.
    pub(super) fn set_silent(&self) {
        self.set_suspect(true);
        self.record(false);
    }

    fn set_suspect(&self, is_suspect: bool) {
        *self.suspect_since.lock() = is_suspect.then(Instant::now);
    }

    pub(super) fn missed_attempt(&self) {
        *self.missed_attempt_at.lock() = Some(Instant::now());
    }

    pub(super) fn has_missed_attempt_within(&self, period: Duration) -> bool {
        is_within(&self.missed_attempt_at, period)
    }

    fn is_late(&self) -> bool {
        is_within(&self.late_since, LATE_FOR)
    }

    pub(super) fn record(&self, has_answered: bool) {
        if self.has_dropped_attempt.swap(false, Relaxed) && !has_answered {
            self.set_suspect(true);
        }
        if has_answered {
            *self.late_since.lock() = None;
        } else if !self.is_late() {
            *self.late_since.lock() = Some(Instant::now());
            // A suspect store stays suspect for as long as it keeps failing.
            self.set_suspect(self.is_suspect());
        }
    }
}

/// An attempt at the store that keeps the queue. If the caller drops it, the cancellation that follows shows whether
/// the store is unresponsive.
pub(super) struct FirstAttempt<'a>(&'a Voter);

impl FirstAttempt<'_> {
    pub(super) fn end(self, has_answered: bool) {
        self.0.set_suspect(!has_answered);
        std::mem::forget(self);
    }
}

impl Drop for FirstAttempt<'_> {
    fn drop(&mut self) {
        self.0.has_dropped_attempt.store(true, Relaxed);
    }
}

fn is_within(since: &Mutex<Option<Instant>>, period: Duration) -> bool {
    since.lock().is_some_and(|since| since.elapsed() < period)
}

impl Deref for Voters {
    type Target = [Voter];

    fn deref(&self) -> &[Voter] {
        &self.0
    }
}

impl FromIterator<Voter> for Voters {
    fn from_iter<I: IntoIterator<Item = Voter>>(voters: I) -> Self {
        Self(voters.into_iter().collect())
    }
}

impl Voters {
    /// Returns the quorum size.
    pub(super) fn majority(&self) -> usize {
        self.len() / 2 + 1
    }

    /// The index of the store that keeps the queue.
    pub(super) fn first(&self) -> Option<usize> {
        self.iter().position(|voter| !voter.is_suspect())
    }

    /// Sends a request to all stores at once. Once a majority has answered, the others get as long again,
    /// plus [`STRAGGLER_TIMEOUT`] unless they have just missed it.
    pub(super) async fn ask<'a, T, F>(
        &'a self,
        request: impl Fn(usize, &'a dyn DistributedLock) -> F,
    ) -> Answers<T>
    where
        F: Future<Output = Result<T, StoreError>>,
    {
        let grace = |voter: &Voter| STRAGGLER_TIMEOUT * u32::from(!voter.is_late());
        self.ask_with(self.has_majority(), grace, request).await
    }

    /// Like [`ask`](Self::ask), but every straggler gets the timeout.
    pub(super) async fn ask_with_stragglers<'a, T, F>(
        &'a self,
        request: impl Fn(usize, &'a dyn DistributedLock) -> F,
    ) -> Answers<T>
    where
        F: Future<Output = Result<T, StoreError>>,
    {
        self.ask_until(self.has_majority(), request).await
    }

    /// Like [`ask_with_stragglers`](Self::ask_with_stragglers), but their timeout begins once the replies so far are
    /// `enough`.
    pub(super) async fn ask_until<'a, T, F>(
        &'a self,
        enough: impl Fn(&Replies<T>) -> bool,
        request: impl Fn(usize, &'a dyn DistributedLock) -> F,
    ) -> Answers<T>
    where
        F: Future<Output = Result<T, StoreError>>,
    {
        self.ask_with(enough, |_| STRAGGLER_TIMEOUT, request).await
    }

    pub(super) fn has_majority<T>(&self) -> impl Fn(&Replies<T>) -> bool {
        |replies| replies.iter().flatten().flatten().count() >= self.majority()
    }

    /// Like [`ask`](Self::ask), with a longer timeout. For an operator's override, which is not retried.
    pub(super) async fn ask_all<'a, T, F>(
        &'a self,
        request: impl Fn(usize, &'a dyn DistributedLock) -> F,
    ) -> Answers<T>
    where
        F: Future<Output = Result<T, StoreError>>,
    {
        self.ask_with(self.has_majority(), |_| OVERRIDE_TIMEOUT, request)
            .await
    }

    async fn ask_with<'a, T, F>(
        &'a self,
        enough: impl Fn(&Replies<T>) -> bool,
        grace: fn(&Voter) -> Duration,
        request: impl Fn(usize, &'a dyn DistributedLock) -> F,
    ) -> Answers<T>
    where
        F: Future<Output = Result<T, StoreError>>,
    {
        let begin = Instant::now();
        let mut answers: Vec<_> = self.iter().map(|_| None).collect();
        let mut in_flight = FuturesUnordered::new();
        for (index, voter) in self.iter().enumerate() {
            let answer = request(index, &*voter.store);
            in_flight.push(async move { (index, answer.await) });
        }
        loop {
            let next = if !enough(&answers) {
                in_flight.next().await
            } else {
                let stragglers = self.iter().zip(&answers).filter(|(_, it)| it.is_none());
                let grace = stragglers.map(|(voter, _)| grace(voter)).max();
                // A renewal may have taken much of the lease already.
                let cap = if is_renewal() {
                    STRAGGLER_TIMEOUT
                } else {
                    Duration::MAX
                };
                let limit = begin.elapsed().min(cap) + grace.unwrap_or_default();
                timeout(limit, in_flight.next()).await.unwrap_or(None)
            };
            let Some((index, answer)) = next else { break };
            answers[index] = Some(answer);
        }
        for (voter, answer) in self.iter().zip(&answers) {
            voter.record(matches!(answer, Some(Ok(_))));
        }
        let or_error = |answer: Option<_>| answer.unwrap_or_else(|| Err(no_answer()));
        Answers::new(answers.into_iter().map(or_error).collect())
    }
}
