//! Logs persistent acquisition failures, and the recovery from them.
//!
//! A call retries transient errors until its wait elapses, so an election candidate would otherwise never report them.

use std::{
    sync::atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst},
    time::Duration,
};

use parking_lot::Mutex;

use crate::{LockKey, Moment, StoreError, metrics::WARN_INTERVAL};

/// How long attempts must fail before the first warning. A reconnect takes less.
const WARN_AFTER: Duration = Duration::from_secs(5);

/// The failures of all calls of a client.
#[derive(Debug, Default)]
pub(crate) struct OutageLog {
    /// The calls whose last attempt has failed. Others may succeed meanwhile, for example on another shard.
    failing_calls: AtomicUsize,
    has_warned: AtomicBool,
    next_warning: Mutex<Moment>,
    /// The failures since the last answer to any call. Calls with short waits reveal an outage only together.
    unanswered: Mutex<Failures>,
    has_unanswered: AtomicBool,
}

#[derive(Debug, Default)]
struct Failures {
    first: Moment,
    last: Moment,
    count: u64,
}

impl OutageLog {
    /// Records a failure, and returns since when no call has had an answer. Failures that are far apart are unrelated,
    /// and two can be a coincidence.
    fn unanswered_since(&self, sent: Moment, now: Moment) -> Moment {
        let mut failures = self.unanswered.lock();
        if !self.has_unanswered.swap(true, SeqCst) || sent.since(failures.last) > WARN_INTERVAL {
            (failures.first, failures.count) = (sent, 0);
        }
        (failures.last, failures.count) = (now, failures.count + 1);
        if failures.count > 2 {
            failures.first
        } else {
            sent
        }
    }
}

/// The consecutive failures of one call.
#[derive(Debug)]
pub(crate) struct FailureStreak<'a> {
    log: &'a OutageLog,
    since: Option<Moment>,
}

impl<'a> FailureStreak<'a> {
    pub(crate) fn new(log: &'a OutageLog) -> Self {
        Self { log, since: None }
    }

    /// Records a transient failure of the attempt that was sent at `sent`.
    pub(crate) fn failed(&mut self, key: &LockKey, error: &StoreError, sent: Moment, now: Moment) {
        let since = *self.since.get_or_insert_with(|| {
            self.log.failing_calls.fetch_add(1, SeqCst);
            sent
        });
        let failing_for = now.since(since.min(self.log.unanswered_since(sent, now)));
        let mut next_warning = self.log.next_warning.lock();
        if failing_for >= WARN_AFTER && now >= *next_warning {
            *next_warning = now + WARN_INTERVAL;
            drop(next_warning);
            self.log.has_warned.store(true, SeqCst);
            tracing::warn!(%key, %error, ?failing_for, "attempts to acquire a lock keep failing");
        }
    }

    /// Records that the store has granted the lock or found it busy.
    pub(crate) fn answered(&mut self) {
        self.end();
        // The loads avoid atomic writes in the common case.
        if self.log.has_unanswered.load(SeqCst) {
            self.log.has_unanswered.store(false, SeqCst);
        }
        if self.log.has_warned.load(SeqCst)
            && self.log.failing_calls.load(SeqCst) == 0
            && self.log.has_warned.swap(false, SeqCst)
        {
            tracing::info!("the store has recovered");
        }
    }

    fn end(&mut self) {
        if self.since.take().is_some() {
            self.log.failing_calls.fetch_sub(1, SeqCst);
        }
    }
}

impl Drop for FailureStreak<'_> {
    fn drop(&mut self) {
        self.end();
    }
}
