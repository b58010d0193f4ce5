//! The options of a client, and the builder that sets them.

use std::{sync::Arc, time::Duration};

use crate::{
    Asker, Clock, DistributedLock, Error, LockClient, Result, SystemClock, Wait, admission::Limits,
    ttl,
};

/// The options of a client; an acquisition can replace some of them.
#[derive(Debug)]
pub(crate) struct Options {
    pub(crate) ttl: Duration,
    pub(crate) wait: Wait,
    pub(crate) max_hold: Option<Duration>,
    pub(crate) renew_every: Option<Duration>,
    pub(crate) operation_timeout: Duration,
    pub(crate) max_holds: u32,
    pub(crate) limits: Limits,
    pub(crate) key_label: bool,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            ttl: Duration::from_secs(30),
            wait: Wait::AtMost(Duration::from_secs(35)),
            max_hold: None,
            renew_every: None,
            operation_timeout: Duration::from_secs(5),
            max_holds: 1000,
            limits: Limits::default(),
            key_label: false,
        }
    }
}

/// Options for a [`LockClient`].
#[derive(Debug)]
#[must_use]
pub struct LockClientBuilder {
    store: Arc<dyn DistributedLock>,
    clock: Arc<dyn Clock>,
    options: Options,
    label: Option<String>,
}

impl LockClientBuilder {
    pub(crate) fn new(store: Arc<dyn DistributedLock>) -> Self {
        Self {
            store,
            clock: Arc::new(SystemClock),
            options: Options::default(),
            label: None,
        }
    }

    /// The length of a lease, above zero and at most [`Ttl::MAX`](crate::Ttl::MAX); 30 s by default.
    ///
    /// It bounds how long a lock stays taken after its holder has crashed.
    pub fn ttl(mut self, ttl: Duration) -> Self {
        self.options.ttl = ttl;
        self
    }

    /// How long an acquisition waits; 35 s by default, so that it outlasts the lease of a crashed
    /// holder.
    pub fn wait(mut self, wait: impl Into<Wait>) -> Self {
        self.options.wait = wait.into();
        self
    }

    /// The longest time that a lock may be held in all, above zero; without limit by default.
    ///
    /// It ends the hold of a task that is stuck, and of a guard that was leaked: without it, such a
    /// lock is renewed as long as the process lives.
    pub fn max_hold(mut self, limit: Duration) -> Self {
        self.options.max_hold = Some(limit);
        self
    }

    /// How long after a grant or a renewal the lease is renewed: above zero and shorter than the
    /// ttl; a third of the ttl by default.
    ///
    /// Each renewal comes up to a tenth of the interval earlier, so that the renewals of many locks
    /// spread. A lock whose ttl is no longer than the interval is renewed after a third of the ttl.
    pub fn renew_every(mut self, interval: Duration) -> Self {
        self.options.renew_every = Some(interval);
        self
    }

    /// How long one request to the store may take, above zero; 5 s by default.
    pub fn operation_timeout(mut self, limit: Duration) -> Self {
        self.options.operation_timeout = limit;
        self
    }

    /// How often an owner may enter one lock, at least 1; 1000 by default.
    pub fn max_holds(mut self, limit: u32) -> Self {
        self.options.max_holds = limit;
        self
    }

    /// Sends every waiter to the store's queue at once; off by default.
    ///
    /// By default a client paces large bursts of waiters for one lock. In overload, when they keep giving
    /// up, it lets only a few reach the store, and prefers those with the most time left. Strict FIFO keeps
    /// the order of arrival even then, but an overloaded lock may serve nobody: set
    /// [`max_waiters`](Self::max_waiters) as well.
    pub fn strict_fifo(mut self, on: bool) -> Self {
        self.options.limits.strict_fifo = on;
        self
    }

    /// How many calls of this client may be waiting for one lock, at least 1; no limit by default.
    ///
    /// A further call fails at once with [`Error::Busy`] and sends nothing. Calls that do not wait are not
    /// limited, nor are reentrant calls and upgrades of a known holder.
    ///
    /// ```
    /// use std::sync::Arc;
    /// use lock_core::{Error, LockClient, MemoryLock};
    ///
    /// # tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
    /// let locks = LockClient::builder(Arc::new(MemoryLock::new())).max_waiters(1).build()?;
    /// let holder = locks.acquire("stock").await?;
    /// tokio::select! {
    ///     biased;
    ///     _ = locks.acquire("stock") => unreachable!("the first call waits"),
    ///     second = locks.acquire("stock") => assert!(matches!(second, Err(Error::Busy { .. }))),
    /// }
    /// # Ok::<(), lock_core::Error>(()) })?;
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn max_waiters(mut self, limit: u32) -> Self {
        self.options.limits.max_waiters = Some(limit);
        self
    }

    /// A name for people who inspect a lock, and the label `client` of metrics: 1 to 255 bytes
    /// without control characters.
    pub fn label(mut self, label: impl Into<String>) -> Self {
        self.label = Some(label.into());
        self
    }

    /// Labels every metric with the lock's key; not by default, since the recorder then keeps a series
    /// for each key.
    pub fn metrics_by_key(mut self, on: bool) -> Self {
        self.options.key_label = on;
        self
    }

    /// The clock of local deadlines and waits, for tests; the machine's by default.
    ///
    /// A test in which a lease ends gives one clock to the client and to a
    /// [`MemoryLock`](crate::MemoryLock), and moves it. Pausing tokio's time is not enough: leases and
    /// renewals do not follow it, and waits for a store with a file or a server end while it works.
    ///
    /// ```
    /// use std::{sync::Arc, time::Duration};
    /// use lock_core::{LockClient, ManualClock, MemoryLock};
    ///
    /// # tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
    /// let clock = ManualClock::new();
    /// let store = MemoryLock::with_clock(Arc::new(clock.clone()));
    /// let locks = LockClient::builder(Arc::new(store)).clock(Arc::new(clock.clone())).build()?;
    ///
    /// let guard = locks.lock("nightly").manual_renewal().acquire().await?;
    /// clock.advance(Duration::from_secs(31));
    /// assert!(!guard.is_held());
    /// assert!(locks.try_acquire("nightly").await.is_ok());
    /// # Ok::<(), lock_core::Error>(()) })?;
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn clock(mut self, clock: Arc<dyn Clock>) -> Self {
        self.clock = clock;
        self
    }

    /// Checks the options and makes the client; sends nothing.
    ///
    /// # Errors
    ///
    /// [`Error::InvalidConfig`], which names the option.
    pub fn build(self) -> Result<LockClient> {
        let options = self.options;
        ttl::checked(options.ttl)?;
        if let Some(interval) = options.renew_every
            && interval >= options.ttl
        {
            return Err(Error::InvalidConfig {
                what: format!(
                    "renew_every is {interval:?}; it must be shorter than the ttl, {:?}",
                    options.ttl
                ),
            });
        }
        let zero = [
            (
                "max_hold",
                options.max_hold.is_some_and(|max| max.is_zero()),
            ),
            (
                "renew_every",
                options.renew_every.is_some_and(|every| every.is_zero()),
            ),
            ("operation_timeout", options.operation_timeout.is_zero()),
            ("max_holds", options.max_holds == 0),
            ("max_waiters", options.limits.max_waiters == Some(0)),
        ];
        if let Some((name, _)) = zero.into_iter().find(|(_, is_zero)| *is_zero) {
            return Err(Error::InvalidConfig {
                what: format!("{name} is zero; it must be larger"),
            });
        }
        let asker = Asker::this_process(self.label.as_deref())?;
        Ok(LockClient::with(self.store, self.clock, options, asker))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// So an acquisition right after a crash gets the lock, not an error.
    #[test]
    fn a_wait_outlasts_a_lease() {
        let Options { ttl, wait, .. } = Options::default();
        assert!(matches!(wait, Wait::AtMost(limit) if limit > ttl));
    }
}
