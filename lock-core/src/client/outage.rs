//! Logs persistent acquisition failures, and the recovery from them.
//!
//! A call retries transient errors until its wait elapses, so an election candidate would otherwise never report them.

use std::{
    sync::atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst},
    time::Duration,
};

use parking_lot::Mutex;

use crate::{LockKey, Moment, StoreError, metrics::WARN_INTERVAL};

/// How long a call's attempts must fail before the first warning. A reconnect takes less.
const WARN_AFTER: Duration = Duration::from_secs(5);

/// The failures of all calls of a client.
#[derive(Debug, Default)]
pub(crate) struct OutageLog {
    /// The calls whose last attempt has failed. Others may succeed meanwhile, for example on another shard.
    failing_calls: AtomicUsize,
    has_warned: AtomicBool,
    next_warning: Mutex<Moment>,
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
        let failing_for = now.since(since);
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
        // The first load avoids an atomic write in the common case.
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
