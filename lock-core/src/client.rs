//! The client, with which an application acquires locks.

use std::{pin::pin, sync::Arc, task::Poll, time::Duration};

use futures_util::poll;

use crate::{
    Acquire, Asker, Capabilities, Claim, Clock, DistributedLock, Error, FencingToken,
    LockClientBuilder, LockGuard, LockInfo, LockKey, LockPage, Mode, Owner, OwnerId, Page, Release,
    Renewal, Result, RunError, StoreError, SystemClock, Ttl,
    admission::Admission,
    backend::timeout,
    builder::Options,
    held::{Held, LeaseStart, Terms},
    key::check_text,
    metrics::Metrics,
    random_ids::RandomIds,
    reentry::ReentryTable,
    shutdown::{Lifecycle, Phase},
    store::cannot_share,
    verbs,
    watchdog::Watchdog,
};

/// Acquires locks in a store and looks after them. Cloning is cheap; clones share everything.
///
/// It needs a tokio runtime with time enabled where its futures are awaited. Its watchdog runs
/// on a thread of its own, which starts with the first acquisition.
///
/// ```
/// use std::{sync::Arc, time::Duration};
/// use lock_core::{LockClient, MemoryLock};
///
/// # tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
/// let client = LockClient::builder(Arc::new(MemoryLock::new()))
///     .ttl(Duration::from_secs(10))
///     .label("billing")
///     .build()?;
///
/// let guard = client.lock("invoices").wait(Duration::from_secs(1)).acquire().await?;
/// assert!(client.try_acquire("invoices").await.is_err());
/// guard.release().await?;
/// # Ok::<(), lock_core::Error>(()) })?;
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone, Debug)]
pub struct LockClient {
    pub(crate) inner: Arc<Inner>,
}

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
    in_order: bool,
    pub(crate) random_ids: RandomIds,
    pub(crate) metrics: Arc<Metrics>,
    /// The store's longest lease.
    pub(crate) max_ttl: Ttl,
    pub(crate) lifecycle: Lifecycle,
}

impl Inner {
    /// Refuses a ttl that is too long for the store.
    pub(crate) fn check_ttl(&self, ttl: Ttl) -> Result<()> {
        if ttl <= self.max_ttl {
            return Ok(());
        }
        let [ttl, longest] = [ttl, self.max_ttl].map(Ttl::as_duration);
        Err(Error::InvalidConfig {
            what: format!("the ttl is {ttl:?}; this store has leases of at most {longest:?}"),
        })
    }

    /// Refuses a call from the phase `until` on.
    pub(crate) fn check_open(&self, until: Phase) -> Result<()> {
        if self.lifecycle.has_reached(until) || self.is_forked() {
            Err(Error::Closed)
        } else {
            Ok(())
        }
    }

    /// Refuses a mode that the store does not have, before anything is sent.
    pub(crate) fn check_mode(&self, key: &LockKey, mode: Mode) -> Result<()> {
        if mode.is_exclusive() || self.store.capabilities().sharing.allows(mode) {
            return Ok(());
        }
        Err(Error::store("acquire", key, cannot_share()))
    }

    /// Whether this is a copy in a forked child process, which has no watchdog.
    pub(crate) fn is_forked(&self) -> bool {
        self.watchdog.is_forked()
    }

    pub(crate) async fn sleep(&self, duration: Duration) {
        self.clock.sleep_until(self.clock.now() + duration).await;
    }

    /// Sends one request to the store, and waits for the operation time-out at most.
    pub(crate) async fn send<T>(
        &self,
        request: impl Future<Output = Result<T, StoreError>>,
    ) -> Result<T, StoreError> {
        self.send_within(self.options.operation_timeout, request, || ())
            .await
    }

    /// Calls `sent` once the request is on its way, unless it is answered at once.
    pub(crate) async fn send_within<T>(
        &self,
        limit: Duration,
        request: impl Future<Output = Result<T, StoreError>>,
        sent: impl FnOnce(),
    ) -> Result<T, StoreError> {
        let mut request = pin!(request);
        // A store in memory answers at once, sooner than a timer is set.
        if let Poll::Ready(answer) = poll!(&mut request) {
            return answer;
        }
        sent();
        match Box::pin(timeout(limit, request)).await {
            Ok(answer) => answer,
            Err(_) => Err(StoreError::transient(format!(
                "no answer in time; the operation time-out is {:?}",
                self.options.operation_timeout
            ))),
        }
    }

    /// Registers a grant with the watchdog, unless the client has reached the phase `until`.
    pub(crate) fn register(
        &self,
        claim: Claim,
        granted: LeaseStart,
        terms: Terms,
        until: Phase,
    ) -> Result<Arc<Held>> {
        // A first lease that `min_hold` has made longer is still renewed after a third of the TTL.
        let mut schedule = granted;
        if terms.ttl < claim.ttl {
            schedule.ttl = granted.ttl.min(terms.ttl);
        }
        let id = self.watchdog.next_id();
        let held = Arc::new(Held::new(id, claim, granted, terms));
        self.watchdog.watch(held.clone(), schedule);
        // After `watch`, so that a lock is either seen by a shutdown or refused here.
        if let Err(closed) = self.check_open(until) {
            self.watchdog.forget(id);
            held.holding.ended(granted.sent);
            return Err(closed);
        }
        Ok(held)
    }

    /// Renews a lock for `ttl`, now. The lock may be lost afterwards, whatever the result.
    pub(crate) async fn renew(&self, held: &Held, ttl: Ttl) -> Result<(), StoreError> {
        let claim = Claim {
            ttl,
            ..held.claim.clone()
        };
        let sent = self.clock.now();
        let answer = tokio::select! {
            biased;
            answer = self.send(verbs::renew(&*self.store, held, claim)) => answer,
            _ = held.lost(&*self.clock) => Err(StoreError::transient("no reply before the lease ended")),
        };
        let now = self.clock.now();
        held.holding.metrics().renewed(&answer, now.since(sent));
        match answer? {
            Renewal::Renewed {
                ttl: granted,
                revocation,
            } => {
                held.set_release_request(revocation);
                let granted = LeaseStart { sent, ttl: granted };
                if held.renewed(now, granted) {
                    held.set_ttl(ttl);
                    self.watchdog.renewed(held.id, granted);
                }
            }
            Renewal::Gone { taken_over } => drop(held.gone(taken_over, now)),
        }
        Ok(())
    }

    /// Sends the release of a lock whose last guard is gone.
    pub(crate) async fn release(&self, held: &Held) -> Result<Release, StoreError> {
        let mode = held.mode();
        let release = verbs::release(&*self.store, &held.claim, mode);
        let sent = || {
            if self.in_order && mode.is_exclusive() {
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
    /// Waits for unsent releases: the process may end next, and the watchdog's thread with it.
    fn drop(&mut self) {
        self.watchdog.finish(Duration::from_secs(1));
    }
}

impl LockClient {
    /// A client with the default options: ttl 30 s, wait 35 s, operation time-out 5 s.
    pub fn new(store: Arc<dyn DistributedLock>) -> Self {
        let asker = Asker::this_process(None).unwrap_or_else(|_| unreachable!("no label is set"));
        Self::with(store, Arc::new(SystemClock), Options::default(), asker)
    }

    /// A client with options of your own.
    pub fn builder(store: Arc<dyn DistributedLock>) -> LockClientBuilder {
        LockClientBuilder::new(store)
    }

    pub(crate) fn with(
        store: Arc<dyn DistributedLock>,
        clock: Arc<dyn Clock>,
        options: Options,
        asker: Asker,
    ) -> Self {
        let capabilities = store.capabilities();
        let metrics = Arc::new(Metrics::new(
            capabilities.store,
            asker.label(),
            options.key_label,
        ));
        let admission = Admission::new(options.limits, clock.clone(), metrics.clone());
        let admission = Arc::new(admission);
        Self {
            inner: Arc::new(Inner {
                watchdog: Watchdog::new(
                    store.clone(),
                    clock.clone(),
                    metrics.clone(),
                    admission.clone(),
                    options.operation_timeout,
                ),
                metrics,
                store,
                clock,
                options,
                asker: Arc::new(asker),
                reentry: ReentryTable::default(),
                admission,
                in_order: capabilities.in_order,
                random_ids: RandomIds::default(),
                max_ttl: capabilities.max_ttl,
                lifecycle: Lifecycle::default(),
            }),
        }
    }

    /// Describes an acquisition of `key`; see [`Acquire`].
    pub fn lock<K>(&self, key: K) -> Acquire
    where
        K: TryInto<LockKey>,
        Error: From<K::Error>,
    {
        Acquire::new(self.clone(), key.try_into().map_err(Error::from))
    }

    /// Acquires `key` with the client's options, and waits up to the client's wait.
    ///
    /// # Errors
    ///
    /// As [`Acquire::acquire`].
    ///
    /// # Cancel safety
    ///
    /// As [`Acquire::acquire`].
    pub async fn acquire<K>(&self, key: K) -> Result<LockGuard>
    where
        K: TryInto<LockKey>,
        Error: From<K::Error>,
    {
        self.lock(key).acquire().await
    }

    /// Acquires `key` if it is free now.
    ///
    /// # Errors
    ///
    /// As [`Acquire::try_acquire`]; [`Error::Busy`] says who holds the lock, since when and for
    /// how long at most.
    ///
    /// # Cancel safety
    ///
    /// As [`Acquire::acquire`].
    pub async fn try_acquire<K>(&self, key: K) -> Result<LockGuard>
    where
        K: TryInto<LockKey>,
        Error: From<K::Error>,
    {
        self.lock(key).try_acquire().await
    }

    /// Does `work` under the lock `key`, and stops it when the lock is lost.
    ///
    /// ```
    /// # use std::sync::Arc;
    /// # use lock_core::{LockClient, MemoryLock};
    /// # tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
    /// # let client = LockClient::new(Arc::new(MemoryLock::new()));
    /// let sum = client.run("ledger", async |guard| {
    ///     assert!(guard.is_held());
    ///     1 + 1
    /// }).await?;
    /// assert_eq!(sum, 2);
    /// # Ok::<(), lock_core::Error>(()) })?;
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    ///
    /// # Errors
    ///
    /// As [`Acquire::run`].
    ///
    /// # Cancel safety
    ///
    /// As [`Acquire::run`].
    pub async fn run<K, T>(
        &self,
        key: K,
        work: impl AsyncFnOnce(&LockGuard) -> T,
    ) -> Result<T, RunError<T>>
    where
        K: TryInto<LockKey>,
        Error: From<K::Error>,
    {
        self.lock(key).run(work).await
    }

    /// A new owner, which can enter its locks again.
    pub fn owner(&self) -> Owner {
        self.owner_from(OwnerId::random())
    }

    /// The owner with this id, for example from another process.
    pub fn owner_from(&self, id: OwnerId) -> Owner {
        Owner::new(self.clone(), id)
    }

    /// What the store guarantees.
    pub fn capabilities(&self) -> Capabilities {
        self.inner.store.capabilities()
    }

    /// The store, to call its verbs directly.
    pub fn store(&self) -> &Arc<dyn DistributedLock> {
        &self.inner.store
    }

    /// How many locks this client holds.
    ///
    /// ```
    /// # use std::sync::Arc;
    /// # use lock_core::{LockClient, MemoryLock};
    /// # tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
    /// let locks = LockClient::new(Arc::new(MemoryLock::new()));
    /// let guard = locks.lock("orders/42").await?;
    /// assert_eq!(locks.held_count(), 1);
    /// # guard.release().await?;
    /// # Ok::<(), lock_core::Error>(()) })?;
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn held_count(&self) -> usize {
        self.inner.watchdog.watched()
    }

    /// The former name of [`held_count`](Self::held_count).
    #[deprecated(note = "use `held_count`")]
    pub fn held(&self) -> usize {
        self.held_count()
    }

    /// The holder and the waiters of `key`; `None` if there are none. Changes nothing.
    ///
    /// # Errors
    ///
    /// [`Error::InvalidKey`] or [`Error::Store`].
    ///
    /// # Cancel safety
    ///
    /// May be dropped at any time.
    pub async fn inspect<K>(&self, key: K) -> Result<Option<LockInfo>>
    where
        K: TryInto<LockKey>,
        Error: From<K::Error>,
    {
        let key = key.try_into()?;
        let answer = self.inner.send(self.inner.store.inspect(&key)).await;
        answer.map_err(|why| Error::store("inspect", &key, why))
    }

    /// The locks whose key starts with `prefix`, in pages. Changes nothing.
    ///
    /// # Errors
    ///
    /// [`Error::Store`].
    ///
    /// # Cancel safety
    ///
    /// May be dropped at any time.
    pub async fn list(&self, prefix: &str, page: Page) -> Result<LockPage> {
        let answer = self.inner.send(self.inner.store.list(prefix, page)).await;
        answer.map_err(|source| Error::Store {
            operation: "list locks",
            key: None,
            source,
        })
    }

    /// Ends the current grant of `key`; with a token only that grant. An operator's
    /// override: the holder learns of it at its next renewal.
    ///
    /// Returns whether a grant was ended.
    ///
    /// # Errors
    ///
    /// [`Error::InvalidKey`] or [`Error::Store`].
    ///
    /// # Cancel safety
    ///
    /// When dropped, the grant may or may not be ended.
    pub async fn force_release<K>(&self, key: K, token: Option<FencingToken>) -> Result<bool>
    where
        K: TryInto<LockKey>,
        Error: From<K::Error>,
    {
        let key = key.try_into()?;
        let answer = self
            .inner
            .send(self.inner.store.force_release(&key, token))
            .await;
        answer.map_err(|why| Error::store("release", &key, why))
    }

    /// Asks the holder of `key` to release it, for a reason: 1 to 255 bytes without control
    /// characters. The holder decides; its guard has the request after the next renewal, as
    /// [`release_request`](LockGuard::release_request).
    ///
    /// Returns whether somebody holds the lock. If the holder was asked before, the first reason stays.
    ///
    /// # Errors
    ///
    /// [`Error::InvalidKey`], [`Error::InvalidConfig`] for the reason, or [`Error::Store`].
    ///
    /// # Cancel safety
    ///
    /// When dropped, the holder may or may not be asked.
    pub async fn request_release<K>(&self, key: K, reason: &str) -> Result<bool>
    where
        K: TryInto<LockKey>,
        Error: From<K::Error>,
    {
        let key = key.try_into()?;
        check_text(reason).map_err(|why| Error::InvalidConfig {
            what: format!("the reason cannot be used: {why}"),
        })?;
        let answer = self
            .inner
            .send(self.inner.store.request_release(&key, None, reason))
            .await;
        answer.map_err(|why| Error::store("request the release of", &key, why))
    }
}
