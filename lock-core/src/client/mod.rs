//! The client that applications use to acquire locks.

pub(crate) mod builder;
pub(crate) mod owner;
pub(crate) mod random_ids;
pub(crate) mod reentry;
pub(crate) mod sharing;
pub(crate) mod shutdown;

use std::{pin::pin, sync::Arc, task::Poll, time::Duration};

use futures_util::poll;

use crate::{
    Acquire, Asker, Capabilities, Claim, Clock, DistributedLock, Error, FencingToken, Finding,
    LockClientBuilder, LockGuard, LockInfo, LockKey, LockPage, Mode, Owner, OwnerId, Page, Release,
    Renewal, Result, RunError, StoreError, SystemClock, Ttl,
    admission::Admission,
    backend::timeout,
    client::{
        builder::Options,
        random_ids::RandomIds,
        reentry::ReentryTable,
        shutdown::{Lifecycle, Phase},
    },
    metrics::Metrics,
    store::cannot_share,
    types::key::check_text,
    watchdog::{
        Watchdog, dispatch,
        held::{Held, LeaseStart, Terms},
    },
};

/// A client that acquires, renews and releases locks in a store.
///
/// Create one client per store and clone it: clones are cheap and share their state. Its futures
/// must run on a tokio runtime with the timer enabled. A background thread, the watchdog, renews
/// the leases; it starts with the first acquisition.
///
/// * Exclusive locks: [`run`](Self::run), [`acquire`](Self::acquire),
///   [`try_acquire`](Self::try_acquire), [`lock`](Self::lock) and [`lock_all`](Self::lock_all).
/// * Read-write locks and semaphores: [`read`](Self::read), [`write`](Self::write) and
///   [`semaphore`](Self::semaphore).
/// * Reentrant locks: [`owner`](Self::owner).
/// * Administration: [`inspect`](Self::inspect), [`list`](Self::list),
///   [`request_release`](Self::request_release) and [`force_release`](Self::force_release).
/// * Graceful shutdown: [`drain`](Self::drain) and [`shutdown`](Self::shutdown).
///
/// # Examples
///
/// ## Acquiring a lock
///
/// [`run`](Self::run) holds a lock for the duration of a closure. [`acquire`](Self::acquire)
/// returns a guard instead, and [`lock`](Self::lock) sets options first.
///
/// ```
/// # use std::{sync::Arc, time::Duration};
/// # use lock_core::*;
/// # tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
/// # let locks = LockClient::new(Arc::new(MemoryLock::new()));
/// let total = locks.run("invoices", async |_guard| 40 + 2).await?;
/// assert_eq!(total, 42);
///
/// let guard = locks.acquire("invoices").await?;
/// guard.release().await?;
///
/// let guard = locks.lock("invoices").wait(Duration::from_secs(1)).await?;
/// assert!(matches!(locks.try_acquire("invoices").await, Err(Error::Busy { .. })));
/// guard.release().await?;
/// # Ok::<(), Box<dyn std::error::Error>>(()) })?;
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
///
/// ## Creating a client
///
/// [`new`](Self::new) uses the default options, and [`builder`](Self::builder) changes them.
///
/// ```
/// # use std::{sync::Arc, time::Duration};
/// # use lock_core::*;
/// # tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
/// let locks = LockClient::new(Arc::new(MemoryLock::new()));
///
/// // A second client for the same store.
/// let billing = LockClient::builder(locks.store().clone())
///     .ttl(Duration::from_secs(10))
///     .label("billing")
///     .build()?;
///
/// let _guard = billing.acquire("invoices").await?;
/// assert!(locks.try_acquire("invoices").await.is_err());
/// # Ok::<(), Box<dyn std::error::Error>>(()) })?;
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
    max_ttl_setting: Option<&'static str>,
    pub(crate) lifecycle: Lifecycle,
}

impl Inner {
    /// Refuses a ttl that is too long for the store.
    pub(crate) fn check_ttl(&self, ttl: Ttl) -> Result<()> {
        if ttl <= self.max_ttl {
            return Ok(());
        }
        let (ttl, longest) = (ttl.as_duration(), self.describe_max_ttl());
        Err(Error::InvalidConfig {
            what: format!("ttl is {ttl:?}; on this store it must be at most {longest}"),
        })
    }

    /// The store's longest lease, and the setting that raises it.
    pub(crate) fn describe_max_ttl(&self) -> String {
        let longest = self.max_ttl.as_duration();
        match self.max_ttl_setting {
            Some(setting) => format!("{longest:?} (limited by {setting})"),
            None => format!("{longest:?}"),
        }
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
            answer = self.send(dispatch::renew(&*self.store, held, claim)) => answer,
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
        let release = dispatch::release(&*self.store, &held.claim, mode);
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
    /// Creates a client with the default options: a TTL of 30 s, a wait of 35 s and an operation
    /// timeout of 5 s.
    ///
    /// See [Creating a client](Self#creating-a-client) for an example.
    pub fn new(store: Arc<dyn DistributedLock>) -> Self {
        let asker = Asker::this_process(None).unwrap_or_else(|_| unreachable!("no label is set"));
        Self::with(store, Arc::new(SystemClock), Options::default(), asker)
    }

    /// Returns a builder for a client with custom options.
    ///
    /// See [Creating a client](Self#creating-a-client) for an example.
    pub fn builder(store: Arc<dyn DistributedLock>) -> LockClientBuilder {
        LockClientBuilder::new(store)
    }

    pub(crate) fn with(
        store: Arc<dyn DistributedLock>,
        clock: Arc<dyn Clock>,
        mut options: Options,
        asker: Asker,
    ) -> Self {
        let capabilities = store.capabilities();
        // The defaults work on every store, even one whose longest lease is shorter.
        if options.ttl == Options::default().ttl && options.renew_every.is_none() {
            options.ttl = options.ttl.min(capabilities.max_ttl.as_duration());
        }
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
                max_ttl_setting: capabilities.max_ttl_setting,
                lifecycle: Lifecycle::default(),
            }),
        }
    }

    /// Prepares an exclusive acquisition of `key`.
    ///
    /// Nothing is sent until you await or run the result, which is also when an invalid key is
    /// reported. See [`Acquire`] for the options and examples.
    pub fn lock<K>(&self, key: K) -> Acquire
    where
        K: TryInto<LockKey>,
        Error: From<K::Error>,
    {
        Acquire::new(self.clone(), key.try_into().map_err(Error::from))
    }

    /// Acquires `key` with the client's options, waiting if the lock is busy.
    ///
    /// See [Acquiring a lock](Self#acquiring-a-lock) for an example.
    ///
    /// # Errors
    ///
    /// Same as [`Acquire::acquire`].
    ///
    /// # Cancel safety
    ///
    /// Same as [`Acquire::acquire`].
    pub async fn acquire<K>(&self, key: K) -> Result<LockGuard>
    where
        K: TryInto<LockKey>,
        Error: From<K::Error>,
    {
        self.lock(key).acquire().await
    }

    /// Acquires `key` if it is available, without waiting.
    ///
    /// # Examples
    ///
    /// ```
    /// # use std::sync::Arc;
    /// # use lock_core::*;
    /// # tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
    /// # let locks = LockClient::new(Arc::new(MemoryLock::new()));
    /// let _guard = locks.try_acquire("nightly").await?;
    ///
    /// match locks.try_acquire("nightly").await {
    ///     Err(Error::Busy { busy, .. }) => println!("held by {:?}", busy.holder),
    ///     other => panic!("expected a busy lock, got {other:?}"),
    /// }
    /// # Ok::<(), Box<dyn std::error::Error>>(()) })?;
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    ///
    /// # Errors
    ///
    /// Same as [`Acquire::try_acquire`]. [`Error::Busy`] identifies the holder, how long it has
    /// held the lock and when its lease expires.
    ///
    /// # Cancel safety
    ///
    /// Same as [`Acquire::acquire`].
    pub async fn try_acquire<K>(&self, key: K) -> Result<LockGuard>
    where
        K: TryInto<LockKey>,
        Error: From<K::Error>,
    {
        self.lock(key).try_acquire().await
    }

    /// Acquires `key`, runs `work` and releases the lock. Cancels the work if the lock is lost.
    ///
    /// # Examples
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
    /// Same as [`Acquire::run`].
    ///
    /// # Cancel safety
    ///
    /// Same as [`Acquire::run`].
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

    /// Creates an owner with a random ID, for reentrant locking.
    ///
    /// See [`Owner`] for an example.
    pub fn owner(&self) -> Owner {
        self.owner_from(OwnerId::random())
    }

    /// Returns the owner with the given ID, which may come from another process.
    ///
    /// # Examples
    ///
    /// ```
    /// # use std::sync::Arc;
    /// # use lock_core::*;
    /// # tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
    /// # let locks = LockClient::new(Arc::new(MemoryLock::new()));
    /// let owner = locks.owner();
    /// let outer = owner.lock("orders/42").await?;
    /// let id = owner.id().to_string();
    ///
    /// // In another process, with a client for the same store:
    /// let inner = locks.owner_from(id.parse()?).lock("orders/42").await?;
    /// assert_eq!(inner.token(), outer.token());
    /// # Ok::<(), Box<dyn std::error::Error>>(()) })?;
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn owner_from(&self, id: OwnerId) -> Owner {
        Owner::new(self.clone(), id)
    }

    /// Returns the features and guarantees of the store.
    ///
    /// # Examples
    ///
    /// ```
    /// # use std::sync::Arc;
    /// # use lock_core::*;
    /// # tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
    /// # let locks = LockClient::new(Arc::new(MemoryLock::new()));
    /// let capabilities = locks.capabilities();
    /// assert_eq!(capabilities.fairness, Fairness::Fifo);
    /// for warning in &capabilities.warnings {
    ///     eprintln!("{}: {warning}", capabilities.store);
    /// }
    /// # Ok::<(), Box<dyn std::error::Error>>(()) })?;
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn capabilities(&self) -> Capabilities {
        self.inner.store.capabilities()
    }

    /// Returns the underlying store, for calling its operations directly or sharing it with another
    /// client.
    ///
    /// See [Creating a client](Self#creating-a-client) for an example.
    pub fn store(&self) -> &Arc<dyn DistributedLock> {
        &self.inner.store
    }

    /// Returns the number of locks that this client and its clones hold.
    ///
    /// # Examples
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

    /// Deprecated alias of [`held_count`](Self::held_count).
    #[deprecated(note = "use `held_count`")]
    pub fn held(&self) -> usize {
        self.held_count()
    }

    /// Returns the holder and waiters of `key`, or `None` if it has neither.
    ///
    /// This does not modify the lock. To list the members of a shared lock, use
    /// [`inspect_group`](Self::inspect_group).
    ///
    /// # Examples
    ///
    /// ```
    /// # use std::sync::Arc;
    /// # use lock_core::*;
    /// # tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
    /// # let locks = LockClient::new(Arc::new(MemoryLock::new()));
    /// assert_eq!(locks.inspect("orders/42").await?, None);
    ///
    /// let _guard = locks.lock("orders/42").label("checkout").await?;
    /// let holder = locks.inspect("orders/42").await?.and_then(|lock| lock.holder);
    /// assert_eq!(holder.unwrap().asker.label(), Some("checkout"));
    /// # Ok::<(), Box<dyn std::error::Error>>(()) })?;
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    ///
    /// # Errors
    ///
    /// Returns [`Error::InvalidKey`] or [`Error::Store`].
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe.
    pub async fn inspect<K>(&self, key: K) -> Result<Option<LockInfo>>
    where
        K: TryInto<LockKey>,
        Error: From<K::Error>,
    {
        let key = key.try_into()?;
        let answer = self.inner.send(self.inner.store.inspect(&key)).await;
        answer.map_err(|why| Error::store("inspect", &key, why))
    }

    /// Returns one page of the locks whose keys start with `prefix`.
    ///
    /// # Examples
    ///
    /// ```
    /// # use std::sync::Arc;
    /// # use lock_core::*;
    /// # tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
    /// # let locks = LockClient::new(Arc::new(MemoryLock::new()));
    /// let _guards = locks.lock_all(["orders/1", "orders/2", "users/1"]).await?;
    ///
    /// let mut found = Vec::new();
    /// let mut cursor = None;
    /// loop {
    ///     let page = locks.list("orders/", Page { limit: 100, cursor }).await?;
    ///     found.extend(page.locks);
    ///     cursor = page.next;
    ///     if cursor.is_none() {
    ///         break;
    ///     }
    /// }
    /// assert_eq!(found.len(), 2);
    /// # Ok::<(), Box<dyn std::error::Error>>(()) })?;
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    ///
    /// # Errors
    ///
    /// Returns [`Error::Store`] if the store fails.
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe.
    pub async fn list(&self, prefix: &str, page: Page) -> Result<LockPage> {
        let answer = self.inner.send(self.inner.store.list(prefix, page)).await;
        answer.map_err(|source| Error::Store {
            operation: "list locks",
            key: None,
            source,
        })
    }

    /// Force-releases `key`, whoever holds it, and returns whether a grant was released.
    ///
    /// With a `token`, only the grant that has this token is released, which protects a later
    /// holder. This is an override for operators: the holder keeps working until its next renewal
    /// reveals the loss. Prefer [`request_release`](Self::request_release) if the holder is
    /// responsive.
    ///
    /// # Examples
    ///
    /// ```
    /// # use std::sync::Arc;
    /// # use lock_core::*;
    /// # tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
    /// # let locks = LockClient::new(Arc::new(MemoryLock::new()));
    /// let stuck = locks.acquire("reindex").await?;
    ///
    /// assert!(locks.force_release("reindex", Some(stuck.token())).await?);
    /// assert!(matches!(stuck.release().await, Err(Error::Lost { .. })));
    /// # Ok::<(), Box<dyn std::error::Error>>(()) })?;
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    ///
    /// # Errors
    ///
    /// Returns [`Error::InvalidKey`] or [`Error::Store`].
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the lock may or may not have been released.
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

    /// Asks the holder of `key` to release it, and returns whether the lock is held.
    ///
    /// The holder receives `reason` with its next renewal and decides whether to comply. The reason
    /// must be 1 to 255 bytes without control characters. If a release has already been requested,
    /// the first reason is kept.
    ///
    /// See [`LockGuard::release_request`] for an example.
    ///
    /// # Errors
    ///
    /// Returns [`Error::InvalidKey`], [`Error::InvalidConfig`] if the reason is invalid, or
    /// [`Error::Store`].
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the request may or may not have been recorded.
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

    /// Checks the store's setup against this client's settings, as `distlock doctor` does.
    ///
    /// # Examples
    ///
    /// ```
    /// # use std::sync::Arc;
    /// # use lock_core::*;
    /// # tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
    /// # let locks = LockClient::new(Arc::new(MemoryLock::new()));
    /// for finding in locks.examine().await? {
    ///     if finding.severity >= Severity::Warning {
    ///         eprintln!("{finding}");
    ///     }
    /// }
    /// # Ok::<(), lock_core::Error>(()) })?;
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    ///
    /// # Errors
    ///
    /// Returns [`Error::Store`].
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe.
    pub async fn examine(&self) -> Result<Vec<Finding>> {
        let findings = self.inner.store.examine().await;
        let findings = findings.map_err(|source| Error::Store {
            operation: "examine the store",
            key: None,
            source,
        })?;
        let ttl = self.inner.options.ttl;
        Ok(findings.into_iter().map(|it| it.with_ttl(ttl)).collect())
    }
}
