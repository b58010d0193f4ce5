//! The options of a client, and the builder that sets them.

use std::{sync::Arc, time::Duration};

use crate::{
    Asker, Clock, DistributedLock, Error, LockClient, Result, SystemClock, Wait, admission::Limits,
    types::ttl,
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
    pub(crate) has_custom_clock: bool,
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
            has_custom_clock: false,
        }
    }
}

/// A builder for a [`LockClient`], returned by [`LockClient::builder`].
///
/// [`Acquire`](crate::Acquire) can override the TTL, wait, `max_hold` and label for one
/// acquisition. See [Creating a client](LockClient#creating-a-client) for an example.
#[derive(Debug)]
#[must_use]
pub struct LockClientBuilder {
    store: Arc<dyn DistributedLock>,
    clock: Arc<dyn Clock>,
    options: Options,
    label: Option<String>,
    allowed: Vec<String>,
}

impl LockClientBuilder {
    pub(crate) fn new(store: Arc<dyn DistributedLock>) -> Self {
        Self {
            store,
            clock: Arc::new(SystemClock),
            options: Options::default(),
            label: None,
            allowed: Vec::new(),
        }
    }

    /// Sets the TTL of leases. The default is 30 s.
    ///
    /// The TTL bounds how long a lock stays held after its holder crashes. It must be greater than
    /// zero and at most [`Ttl::MAX`](crate::Ttl::MAX).
    pub fn ttl(mut self, ttl: Duration) -> Self {
        self.options.ttl = ttl;
        self
    }

    /// Sets how long an acquisition waits for a busy lock.
    ///
    /// The default is 35 s, which outlasts the default lease of a crashed holder.
    pub fn wait(mut self, wait: impl Into<Wait>) -> Self {
        self.options.wait = wait.into();
        self
    }

    /// Limits how long each guard is valid; see [`Acquire::max_hold`](crate::Acquire::max_hold). By default there is no
    /// limit.
    ///
    /// Without a limit, the lock of a stuck task or a leaked guard is renewed for as long as the
    /// process lives. The limit must be greater than zero.
    pub fn max_hold(mut self, limit: Duration) -> Self {
        self.options.max_hold = Some(limit);
        self
    }

    /// Sets the renewal interval. The default is a third of the TTL.
    ///
    /// The interval must be greater than zero and shorter than the client's TTL. Each renewal is
    /// sent up to a tenth of the interval early, to spread the load. A lock whose own TTL does not
    /// exceed the interval is renewed every third of its TTL.
    pub fn renew_every(mut self, interval: Duration) -> Self {
        self.options.renew_every = Some(interval);
        self
    }

    /// Sets the timeout for one request to the store. The default is 5 s.
    ///
    /// It must be greater than zero. If you lower it, lower the store's own timeout too: that one
    /// determines how soon a dead connection is replaced.
    pub fn operation_timeout(mut self, limit: Duration) -> Self {
        self.options.operation_timeout = limit;
        self
    }

    /// Sets the maximum hold count of a reentrant lock. The default is 1,000, and the minimum is 1.
    pub fn max_holds(mut self, limit: u32) -> Self {
        self.options.max_holds = limit;
        self
    }

    /// Turns admission control off, so that every waiter joins the store's queue immediately. The
    /// default is `false`.
    ///
    /// Normally a client limits how many of its calls for one lock are in the store, and how many
    /// attempts it has in flight while the store is saturated. While waiters keep timing out, it
    /// skips those that cannot be served in time. Strict FIFO preserves arrival order even then,
    /// but an overloaded lock or store may stop making progress, so set
    /// [`max_waiters`](Self::max_waiters) as well.
    pub fn strict_fifo(mut self, on: bool) -> Self {
        self.options.limits.strict_fifo = on;
        self
    }

    /// Limits how many of this client's calls can wait for one lock. By default there is no limit,
    /// and the minimum is 1.
    ///
    /// Further calls fail immediately with [`Error::Busy`] and send nothing. A shared call counts only
    /// once the store has refused it or another call. The limit does not apply to calls that do not
    /// wait, or to reentrant acquisitions and upgrades by a known holder.
    ///
    /// # Examples
    ///
    /// ```
    /// # use lock_core as distlock;
    /// use std::sync::Arc;
    /// use distlock::{Error, LockClient, MemoryLock};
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

    /// Caps how many new lock requests this client has in flight, over all locks. The minimum is 1.
    ///
    /// A client adapts that number to the store by itself, so a rush needs no cap. Set one to bound this
    /// client's share of a store that others use too. The client then makes at most `limit` new requests
    /// per reply time, even if the store is idle; further calls wait in the client, within their own wait.
    ///
    /// Renewals, releases, reentrant acquisitions and a `lock_all` that holds a lock are never held
    /// back, and waiters in the store's queue do not count. The limit is suspended while the store
    /// only returns errors. It cannot be combined with [`strict_fifo`](Self::strict_fifo).
    ///
    /// # Examples
    ///
    /// ```
    /// # use lock_core as distlock;
    /// # use std::sync::Arc;
    /// # use distlock::{LockClient, MemoryLock};
    /// # let store = Arc::new(MemoryLock::new());
    /// let locks = LockClient::builder(store).max_in_flight(32).build()?;
    /// # Ok::<(), lock_core::Error>(())
    /// ```
    pub fn max_in_flight(mut self, limit: u32) -> Self {
        self.options.limits.max_in_flight = Some(limit);
        self
    }

    /// Sets the name that operators see when they inspect a lock, which is also the `client` label
    /// of metrics.
    ///
    /// It must be 1 to 255 bytes without control characters.
    pub fn label(mut self, label: impl Into<String>) -> Self {
        self.label = Some(label.into());
        self
    }

    /// Adds the lock's key as a label to every metric. The default is `false`.
    ///
    /// The recorder then keeps a time series for each key, so enable this only for a small set of
    /// keys.
    pub fn metrics_by_key(mut self, on: bool) -> Self {
        self.options.key_label = on;
        self
    }

    /// Sets the clock for local deadlines and waits. The default is [`SystemClock`].
    ///
    /// To test lease expiry, give the same [`ManualClock`](crate::ManualClock) to the client and to
    /// a [`MemoryLock`](crate::MemoryLock), and advance it. Pausing tokio's time is not enough:
    /// leases and renewals do not follow it, and timeouts can fire while a file or server store is
    /// still working.
    ///
    /// # Examples
    ///
    /// ```
    /// # use lock_core as distlock;
    /// use std::{sync::Arc, time::Duration};
    /// use distlock::{LockClient, ManualClock, MemoryLock};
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
        self.options.has_custom_clock = true;
        self
    }

    /// Accepts a setup in which a healthy store can grant a lock twice, by the `subject` of that
    /// [finding](crate::Capabilities::findings): `eviction`, `disk`, `replication` or `version`.
    ///
    /// Without this, [`build`](Self::build) fails on such a store, and so does each acquisition of a
    /// client from [`LockClient::new`].
    pub fn allow(mut self, subject: impl Into<String>) -> Self {
        self.allowed.push(subject.into());
        self
    }

    /// Validates the options and creates the client, without contacting the store.
    ///
    /// # Errors
    ///
    /// Returns [`Error::InvalidConfig`], which names the invalid option, or a risk of the store that
    /// is not [allowed](Self::allow).
    pub fn build(self) -> Result<LockClient> {
        let options = self.options;
        ttl::checked(options.ttl)?;
        if let Some(interval) = options.renew_every
            && interval >= options.ttl
        {
            return Err(Error::InvalidConfig {
                what: format!(
                    "renew_every is {interval:?}; it must be shorter than ttl, which is {:?}",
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
            ("max_in_flight", options.limits.max_in_flight == Some(0)),
        ];
        if let Some((name, _)) = zero.into_iter().find(|(_, is_zero)| *is_zero) {
            return Err(Error::InvalidConfig {
                what: format!("{name} is zero; it must be greater than zero"),
            });
        }
        if options.limits.max_in_flight.is_some() && options.limits.strict_fifo {
            return Err(Error::InvalidConfig {
                what: "max_in_flight is part of admission control, which strict_fifo turns off; remove one of them".into(),
            });
        }
        let asker = Asker::this_process(self.label.as_deref())?;
        let client = LockClient::with(self.store, self.clock, options, asker, &self.allowed);
        client.inner.check_risks()?;
        Ok(client)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// An acquisition right after the holder's crash must get the lock rather than time out.
    #[test]
    fn default_wait_exceeds_default_ttl() {
        let Options { ttl, wait, .. } = Options::default();
        assert!(matches!(wait, Wait::AtMost(limit) if limit > ttl));
    }
}
