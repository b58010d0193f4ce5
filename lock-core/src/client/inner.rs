//! The state that a client shares with its clones and guards.

use std::{future::poll_fn, pin::pin, sync::Arc, time::Duration};

use crate::{
    Asker, Claim, Clock, DistributedLock, Error, Finding, LockKey, Mode, Release, Renewal, Result,
    StoreError, StoreErrorKind, Ttl,
    admission::Admission,
    client::{
        builder::Options,
        outage::OutageLog,
        reentry::ReentryTable,
        shutdown::{Lifecycle, Phase},
    },
    host::PausedTime,
    host::timeout,
    metrics::Metrics,
    store::cannot_share,
    watchdog::{
        Watchdog, Withdrawal,
        held::{Held, HoldOptions, LeaseStart},
        renewals,
    },
};

/// How long a thread may block until pending releases are confirmed.
const FLUSH_LIMIT: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub(crate) struct Inner {
    pub(crate) store: Arc<dyn DistributedLock>,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) options: Options,
    pub(crate) asker: Arc<Asker>,
    pub(crate) watchdog: Watchdog,
    pub(crate) reentry: ReentryTable,
    pub(crate) admission: Arc<Admission>,
    /// Whether the store serves requests in the order in which they were sent.
    pub(super) in_order: bool,
    pub(crate) has_two_stores: bool,
    pub(crate) is_fifo: bool,
    pub(crate) metrics: Arc<Metrics>,
    pub(crate) max_ttl: Ttl,
    pub(super) max_ttl_setting: Option<&'static str>,
    /// A risk of the store that is not allowed, so that no lock is acquired.
    pub(super) risk: Option<Finding>,
    pub(crate) outages: OutageLog,
    /// Only the memory store can follow tokio's paused time: a server needs real time to answer.
    pub(super) follows_paused_time: bool,
    pub(crate) lifecycle: Lifecycle,
}

impl Inner {
    /// Rejects a store that can grant a lock twice while it is healthy.
    pub(crate) fn check_risks(&self) -> Result<()> {
        let Some(risk) = &self.risk else {
            return Ok(());
        };
        let subject = risk.subject;
        Err(Error::InvalidConfig {
            what: format!(
                "{risk}; to accept this risk, set DISTLOCK_ALLOW={subject}, or `allow` in the settings or the client's builder"
            ),
        })
    }

    /// Rejects a TTL above the store's maximum.
    pub(crate) fn check_ttl(&self, ttl: Ttl) -> Result<()> {
        if ttl <= self.max_ttl {
            return Ok(());
        }
        let (ttl, longest) = (ttl.as_duration(), self.describe_max_ttl());
        Err(Error::InvalidConfig {
            what: format!("ttl is {ttl:?}; on this store it must be at most {longest}"),
        })
    }

    /// Formats the store's maximum TTL, with the setting that raises it.
    pub(crate) fn describe_max_ttl(&self) -> String {
        let longest = self.max_ttl.as_duration();
        match self.max_ttl_setting {
            Some(setting) => format!("{longest:?} (limited by {setting})"),
            None => format!("{longest:?}"),
        }
    }

    /// Fails with `Error::Closed` once the client has reached the phase `until`, or in a forked child.
    pub(crate) fn check_open(&self, until: Phase) -> Result<()> {
        if self.lifecycle.has_reached(until) || self.is_forked() {
            Err(Error::Closed)
        } else {
            Ok(())
        }
    }

    /// Rejects a mode that the store does not support, before anything is sent.
    pub(crate) fn check_mode(
        &self,
        operation: &'static str,
        key: &LockKey,
        mode: Mode,
    ) -> Result<()> {
        if mode.is_exclusive() {
            return Ok(());
        }
        let capabilities = self.store.capabilities();
        let error = match capabilities.also {
            _ if capabilities.sharing.allows(mode) => return Ok(()),
            None => cannot_share(),
            Some(old) => StoreError::new(
                StoreErrorKind::NotSupported,
                format!(
                    "{} and {old} (`also`) cannot both grant a lock in this mode",
                    capabilities.store
                ),
            ),
        };
        Err(Error::store(operation, key, error))
    }

    /// Whether this is a copy in a forked child process, which has no watchdog.
    pub(crate) fn is_forked(&self) -> bool {
        self.watchdog.is_forked()
    }

    /// Returns tokio's time if a test has paused it, and this client's waits follow it.
    pub(crate) fn paused_time(&self) -> Option<PausedTime> {
        self.follows_paused_time.then(PausedTime::now)?
    }

    /// Releases a hold or cancels a request in the background.
    pub(crate) fn withdraw(&self, withdrawal: Withdrawal) {
        self.watchdog.withdraw(withdrawal);
        // Otherwise the next waiter would time out before the watchdog's thread has even woken up.
        if let Some(time) = self.paused_time() {
            time.hold_during(self.watchdog.blocking_flush(FLUSH_LIMIT));
        }
    }

    pub(crate) async fn sleep(&self, duration: Duration) {
        self.clock.sleep_until(self.clock.now() + duration).await;
    }

    /// Sends one request to the store, and waits for the operation timeout at most.
    pub(crate) async fn send<T>(
        &self,
        request: impl Future<Output = Result<T, StoreError>>,
    ) -> Result<T, StoreError> {
        self.send_within(self.options.operation_timeout, request, || ())
            .await
    }

    /// Sends one request with a timeout. Calls `sent` once it is in flight, unless it completes immediately.
    pub(crate) async fn send_within<T>(
        &self,
        limit: Duration,
        request: impl Future<Output = Result<T, StoreError>>,
        sent: impl FnOnce(),
    ) -> Result<T, StoreError> {
        self.watchdog.yield_to_call();
        let (mut request, mut sent) = (pin!(timeout(limit, request)), Some(sent));
        let answer = poll_fn(|context| {
            let answer = request.as_mut().poll(context);
            if let Some(sent) = sent.take_if(|_| answer.is_pending()) {
                sent();
            }
            answer
        });
        match answer.await {
            Ok(answer) => answer,
            Err(_) => Err(StoreError::timeout(format!(
                "no answer in time; the operation timeout is {:?}",
                self.options.operation_timeout
            ))),
        }
    }

    /// Registers a grant with the watchdog, unless the client has reached the phase `until`.
    pub(crate) fn register(
        &self,
        claim: Claim,
        granted: LeaseStart,
        hold_options: HoldOptions,
        until: Phase,
    ) -> Result<Arc<Held>> {
        // A first lease that `min_hold` has made longer is still renewed after a third of the TTL.
        let mut schedule = granted;
        if hold_options.ttl < claim.ttl {
            schedule.ttl = granted.ttl.min(hold_options.ttl);
        }
        let id = self.watchdog.next_id();
        let held = Arc::new(Held::new(id, claim, granted, hold_options));
        let is_open = || self.check_open(until).is_ok();
        if !self.watchdog.watch(held.clone(), schedule, is_open) {
            held.holding.ended(granted.sent);
            return Err(Error::Closed);
        }
        Ok(held)
    }

    /// Renews a lock for `ttl` immediately. The lock may be lost afterward, even if this returns `Ok`.
    pub(crate) async fn renew(&self, held: &Held, ttl: Ttl) -> Result<(), StoreError> {
        let claim = Claim {
            ttl,
            ..held.claim()
        };
        let sent = self.clock.now();
        let answer = self.send_renewal(held, claim).await;
        let now = self.clock.now();
        let failed = |error: &_| held.holding.metrics().renewed(Err(error), now.since(sent));
        if let Some(granted) = held.apply_renewal(answer.inspect_err(failed)?, sent, now) {
            held.set_ttl(ttl);
            self.watchdog.renewed(held.id, granted);
        }
        Ok(())
    }

    /// Sends one renewal, and waits for the reply until the lock is lost at most.
    pub(crate) async fn send_renewal(
        &self,
        held: &Held,
        claim: Claim,
    ) -> Result<Renewal, StoreError> {
        tokio::select! {
            biased;
            answer = self.send(renewals::renew(&*self.store, held, claim)) => answer,
            _ = held.lost(&*self.clock) => Err(StoreError::transient("no reply before the lease expired")),
        }
    }

    /// Sends the release of a lock.
    pub(crate) async fn release(&self, held: &Held) -> Result<Release, StoreError> {
        let claim = held.claim_to_release();
        let release = self.store.release(&claim);
        let sent = || {
            if self.in_order && claim.mode.is_exclusive() {
                self.admission.released(&held.claim.key);
            }
        };
        let limit = self.options.operation_timeout;
        let answer = self.send_within(limit, release, sent).await;
        held.holding.metrics().released(&answer);
        answer
    }
}

impl Drop for Inner {
    /// Waits for unsent releases, because the process may exit next and take the watchdog's thread with it.
    fn drop(&mut self) {
        self.watchdog.finish(FLUSH_LIMIT);
    }
}
