//! Acquiring any free one of several numbered locks.
//!
//! A semaphore with one permit per item is the queue. A call that has a permit then tries the items' locks. Only those
//! locks keep the items exclusive, so a lost permit can affect the order, but never gives an item to two callers.
//!
//! A permit can be free although no item is: after a crash, or while an item is locked by its key. Such a call polls, and
//! later ones would take each item before it. So it holds the *turn*, a lock for which later calls then queue.

use std::{
    fmt::Display,
    num::NonZeroU32,
    pin::{Pin, pin},
    time::Duration,
};

use crate::{
    Error, LockClient, LockGuard, LockKey, Mode, Result, RunError, StoreError, StoreErrorKind, Ttl,
    Wait,
    acquire::{
        acquisition::Acquisition,
        options::AcquireOptions,
        ordered::{release, without_min_hold},
        run::{conclude, supervise},
    },
    admission::Refusal,
    host::{random_fraction, timeout},
    timing::backoff,
};

/// The range of the pause after a search without a result.
const MIN_PAUSE: Duration = Duration::from_millis(10);
const MAX_PAUSE: Duration = Duration::from_millis(250);

/// How long a call that dies during its search can block the pool.
const MAX_TURN_TTL: Duration = Duration::from_secs(5);

/// A builder for acquiring any free item of a pool, returned by [`LockClient::lock_any`].
///
/// Await it, or call [`with`](Self::with) or [`run`](Self::run), to start.
#[derive(Debug)]
#[must_use = "nothing is acquired before `.await`, `acquire`, `with` or `run`"]
pub struct AcquireAny {
    client: LockClient,
    pool: Result<LockKey>,
    size: u32,
    options: AcquireOptions,
}

impl LockClient {
    /// Prepares an exclusive acquisition of any free one of `size` items, such as GPUs or worker IDs.
    ///
    /// The items are numbered from 0, and item `n` is the lock `{pool}/{n}`. Callers wait in FIFO
    /// order for a [semaphore](Self::semaphore) with the key `pool` and, if that admits more of them
    /// than there are free items, for the lock `{pool}/next`. So the store must support semaphores,
    /// and all callers must use the same `size`.
    ///
    /// A call tries the items one after another from a random one, so a pool that is nearly full
    /// takes up to one request per item.
    ///
    /// # Examples
    ///
    /// ```
    /// # use std::sync::Arc;
    /// # use lock_core::{LockClient, MemoryLock};
    /// # tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
    /// # let locks = LockClient::new(Arc::new(MemoryLock::new()));
    /// locks.lock_any("gpu", 4).with(async |gpu, _guard| println!("on GPU {gpu}")).await?;
    ///
    /// let (id, guard) = locks.lock_any("worker", 1024).await?;
    /// assert_eq!(guard.key().as_str(), format!("worker/{id}"));
    /// # Ok::<(), lock_core::Error>(()) })?;
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn lock_any<K>(&self, pool: K, size: u32) -> AcquireAny
    where
        K: TryInto<LockKey>,
        Error: From<K::Error>,
    {
        AcquireAny {
            client: self.clone(),
            pool: pool.try_into().map_err(Error::from),
            size,
            options: AcquireOptions::of(&self.inner),
        }
    }
}

impl AcquireAny {
    /// Sets the TTL of the lease; see [`Acquire::ttl`](crate::Acquire::ttl).
    pub fn ttl(mut self, ttl: Duration) -> Self {
        self.options.ttl = ttl;
        self
    }

    /// Sets how long to wait if all items are busy, as a [`Duration`] or a [`Wait`].
    pub fn wait(mut self, wait: impl Into<Wait>) -> Self {
        self.options.wait = wait.into();
        self
    }

    /// Limits how long the item can be held; see [`Acquire::max_hold`](crate::Acquire::max_hold).
    pub fn max_hold(mut self, limit: Duration) -> Self {
        self.options.max_hold = Some(limit);
        self
    }

    /// Keeps the item held for at least `time`; see [`Acquire::min_hold`](crate::Acquire::min_hold).
    pub fn min_hold(mut self, time: Duration) -> Self {
        self.options.min_hold = Some(time);
        self
    }

    /// Overrides the client's label for operators who inspect the pool.
    pub fn label(mut self, label: impl Into<String>) -> Self {
        self.options.label = Some(label.into());
        self
    }

    /// Acquires a free item, waiting if there is none. Returns its number and the guard of its lock.
    ///
    /// The next caller is admitted when the guard is released, dropped, detached or lost. Each call
    /// has a new owner, so a nested call gets another item.
    ///
    /// # Errors
    ///
    /// Same as [`Acquire::acquire`](crate::Acquire::acquire). A `size` of zero is an
    /// [`Error::InvalidConfig`].
    ///
    /// # Cancel safety
    ///
    /// Same as [`Acquire::acquire`](crate::Acquire::acquire).
    pub async fn acquire(self) -> Result<(u32, LockGuard)> {
        let (inner, pool, options) = (&self.client.inner, self.pool?, &self.options);
        let size = NonZeroU32::new(self.size).ok_or_else(|| Error::InvalidConfig {
            what: "the pool's size is zero; it must be at least 1".into(),
        })?;
        // The last item has the longest key.
        key_in(&pool, size.get() - 1)?;
        let turn = key_in(&pool, "next")?;
        let mode = Mode::shared(NonZeroU32::MIN, size);
        if !inner.store.capabilities().sharing.allows(mode) {
            let message = "a pool needs semaphores, which this store does not support";
            let error = StoreError::new(StoreErrorKind::NotSupported, message);
            return Err(Error::store("acquire", &pool, error));
        }
        let mut queue = options.start(inner, pool, mode)?;
        // The permit ends with its item.
        queue.max_hold = None;
        let mut permit = for_order(queue.acquire(queue.deadlines.started, &mut None).await?);
        let search = Search {
            queue: &queue,
            options,
            size: size.get(),
            turn,
        };
        match search.find_free().await {
            Ok((item, mut guard)) => {
                (guard.keeps_min_hold, permit.keeps_min_hold) = (true, true);
                guard.keep_permit(permit);
                Ok((item, guard))
            }
            Err(error) => {
                release(vec![permit], &queue).await;
                Err(error)
            }
        }
    }

    /// Acquires a free item, runs `work` with its number and guard, and releases it. Cancels the work
    /// if the item's lock is lost.
    ///
    /// # Errors
    ///
    /// Same as [`Acquire::with`](crate::Acquire::with).
    ///
    /// # Cancel safety
    ///
    /// Dropping the future cancels the work and releases the item in the background.
    pub async fn with<T>(self, work: impl AsyncFnOnce(u32, &LockGuard) -> T) -> Result<T> {
        Ok(self.run(Box::new(work)).await?)
    }

    /// Like [`with`](Self::with), but the error keeps the result of work that finished after the lock
    /// was lost; see [`Acquire::run`](crate::Acquire::run).
    pub async fn run<T>(
        self,
        work: impl AsyncFnOnce(u32, &LockGuard) -> T,
    ) -> Result<T, RunError<T>> {
        let work = Box::new(work);
        let (item, guard) = self.await.map_err(RunError::NotAcquired)?;
        let done = supervise(&guard, Box::pin(work(item, &guard))).await?;
        conclude(done, guard.release().await)
    }
}

/// Awaiting an acquisition is the same as [`AcquireAny::acquire`].
impl IntoFuture for AcquireAny {
    type Output = Result<(u32, LockGuard)>;
    type IntoFuture = Pin<Box<dyn Future<Output = Self::Output> + Send>>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.acquire())
    }
}

fn key_in(pool: &LockKey, name: impl Display) -> Result<LockKey> {
    Ok(LockKey::new(format!("{}/{name}", pool.as_str()))?)
}

/// Marks a lock that only orders the callers. Its loss is no concern of the application.
fn for_order(guard: LockGuard) -> LockGuard {
    guard.held().holding.ignore_loss();
    without_min_hold(guard)
}

/// The search for a free item by a call that has a permit.
struct Search<'a> {
    /// The acquisition of the permit, whose wait covers the search too.
    queue: &'a Acquisition<'a>,
    options: &'a AcquireOptions,
    size: u32,
    turn: LockKey,
}

impl Search<'_> {
    async fn find_free(&self) -> Result<(u32, LockGuard)> {
        if !self.is_turn_free().await {
            // As readers, the calls behind a search pass together, so the turn does not stay busy.
            release(vec![self.take_turn(Mode::READ).await?], self.queue).await;
        }
        match self.try_each().await? {
            Ok(found) => return Ok(found),
            Err(refusal) if self.is_over() => return Err(self.fail(refusal)),
            Err(_) => {}
        }
        let turn = self.take_turn(Mode::Exclusive).await?;
        let found = self.poll().await;
        release(vec![turn], self.queue).await;
        found
    }

    async fn take_turn(&self, mode: Mode) -> Result<LockGuard> {
        let mut turn = self.start(self.turn.clone())?;
        turn.ttl = turn.ttl.min(Ttl::new(MAX_TURN_TTL)?);
        (turn.mode, turn.first_ttl, turn.holds_others) = (mode, turn.ttl, true);
        (turn.max_hold, turn.min_hold) = (None, Duration::ZERO);
        let guard = turn
            .acquire(self.queue.inner.clock.now(), &mut None)
            .await?;
        Ok(for_order(guard))
    }

    /// Returns whether the store has confirmed that no earlier call still searches.
    async fn is_turn_free(&self) -> bool {
        let inner = self.queue.inner;
        let limit = self.queue.deadlines.first_limit(inner.clock.now());
        let info = timeout(limit, inner.store.inspect(&self.turn)).await;
        matches!(info, Ok(Ok(None)))
    }

    /// Repeats the search until the wait has elapsed.
    async fn poll(&self) -> Result<(u32, LockGuard)> {
        let (queue, mut failures) = (self.queue, 0);
        loop {
            let refusal = match self.try_each().await? {
                Ok(found) => return Ok(found),
                Err(refusal) => refusal,
            };
            failures += 1;
            let pause = pin!(queue.inner.sleep(backoff(failures, MIN_PAUSE, MAX_PAUSE)));
            if self.is_over()
                || queue
                    .until(queue.deadlines.wait_end(), pause)
                    .await
                    .is_none()
            {
                return Err(self.fail(refusal));
            }
        }
    }

    /// Tries each item once, until one is not busy. The inner error can clear.
    async fn try_each(&self) -> Result<Result<(u32, LockGuard), Refusal>> {
        // If all callers began with the same item, most of their attempts would fail.
        let first = (random_fraction() * f64::from(self.size)) as u32 % self.size;
        let mut item = first;
        loop {
            let attempt = self.start(key_in(&self.queue.key, item)?)?;
            let next = (item + 1) % self.size;
            let refusal = match attempt.acquire_if_free().await {
                Ok(guard) => return Ok(Ok((item, without_min_hold(guard)))),
                Err(Error::Busy { .. }) if next != first => {
                    item = next;
                    continue;
                }
                Err(Error::Busy { busy, .. }) => Refusal::Busy(*busy),
                Err(Error::Timeout { busy, .. }) => Refusal::Busy(*busy.unwrap_or_default()),
                Err(Error::Store { source, .. }) if source.is_transient() => {
                    Refusal::Failure(source)
                }
                Err(error) => return Err(self.record(error)),
            };
            return Ok(Err(refusal));
        }
    }

    /// Prepares the acquisition of another lock within the call's wait.
    fn start(&self, key: LockKey) -> Result<Acquisition<'_>> {
        let mut acquisition = self.options.start(self.queue.inner, key, Mode::Exclusive)?;
        acquisition.deadlines = self.queue.deadlines;
        acquisition.paused_start = self.queue.paused_start;
        Ok(acquisition)
    }

    fn is_over(&self) -> bool {
        let deadlines = self.queue.deadlines;
        deadlines.wait == Wait::No || self.queue.inner.clock.now() >= deadlines.wait_end()
    }

    fn fail(&self, refusal: Refusal) -> Error {
        self.record(self.queue.error_after(Some(refusal)))
    }

    fn record(&self, error: Error) -> Error {
        self.queue.metrics.acquiring(&self.queue.key).failed(&error);
        error
    }
}
