//! The in-memory store. It implements the whole contract, and is the reference model for the other stores.
//!
//! Read `lock.rs` first: it has the state of one lock, and the rules in their simplest form.

mod lock;
mod queue;

use std::{
    collections::BTreeMap,
    num::NonZeroU32,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use async_trait::async_trait;
use parking_lot::Mutex;

use lock::Lock;

use crate::{
    Attempt, Busy, Capabilities, Claim, Clock, DistributedLock, Durability, FencingToken, Finding,
    GroupInfo, LockInfo, LockKey, LockPage, Moment, OwnerId, Page, Release, Renewal, Sharing,
    StoreError, SystemClock, Ticket, TokenSource, store::Composition,
};

/// An in-memory store, for tests and single-process programs.
///
/// [`MemoryLock::handle`] and [`dedicated`](DistributedLock::dedicated) return further handles to
/// the same locks, which can stand in for other processes.
///
/// # Examples
///
/// ```
/// # use lock_core as distlock;
/// use std::sync::Arc;
/// use distlock::{LockClient, MemoryLock};
///
/// # tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
/// let client = LockClient::new(Arc::new(MemoryLock::new()));
/// let guard = client.acquire("orders/42").await?;
/// assert!(guard.is_held());
/// guard.release().await?;
/// # Ok::<(), lock_core::Error>(()) })?;
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
pub struct MemoryLock {
    shared: Arc<Shared>,
    closed: AtomicBool,
    /// Shared with this handle's dedicated ones.
    unreachable: Arc<AtomicBool>,
}

impl std::fmt::Debug for MemoryLock {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("MemoryLock").finish_non_exhaustive()
    }
}

impl Default for MemoryLock {
    fn default() -> Self {
        Self::new()
    }
}

impl MemoryLock {
    /// Creates an empty store that uses the system clock.
    pub fn new() -> Self {
        Self::with_clock(Arc::new(SystemClock))
    }

    /// Creates an empty store that uses `clock`, such as a [`ManualClock`](crate::ManualClock).
    pub fn with_clock(clock: Arc<dyn Clock>) -> Self {
        Self {
            shared: Arc::new(Shared {
                clock,
                state: Mutex::default(),
            }),
            closed: AtomicBool::new(false),
            unreachable: Arc::default(),
        }
    }

    /// Returns another handle to the same locks.
    pub fn handle(&self) -> Self {
        Self {
            shared: self.shared.clone(),
            closed: AtomicBool::new(false),
            unreachable: Arc::default(),
        }
    }

    /// Simulates a network outage: while `reachable` is false, requests fail with a transient error.
    ///
    /// This affects clients that use this handle, including their renewals, but not other
    /// [handles](Self::handle).
    pub fn set_reachable(&self, reachable: bool) {
        self.unreachable.store(!reachable, Ordering::Release);
    }

    fn state(&self) -> Result<(parking_lot::MutexGuard<'_, State>, Moment), StoreError> {
        if self.closed.load(Ordering::Acquire) {
            return Err(StoreError::closed());
        }
        if self.unreachable.load(Ordering::Acquire) {
            return Err(StoreError::transient("the store is set to unreachable"));
        }
        let state = self.shared.state.lock();
        let now = self.shared.clock.now();
        Ok((state, now))
    }
}

#[derive(Debug)]
struct Shared {
    clock: Arc<dyn Clock>,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    locks: BTreeMap<LockKey, Lock>,
    last_token: u64,
}

impl State {
    /// Returns `wanted`, or the successor of the last token if that is larger.
    fn next_token(&self, wanted: u64) -> FencingToken {
        let token = self.last_token.saturating_add(1).max(wanted);
        FencingToken::new(token).unwrap_or_else(|| unreachable!("the token is at least 1"))
    }

    fn record_token(&mut self, token: FencingToken) {
        self.last_token = self.last_token.max(token.as_u64());
    }
}

impl MemoryLock {
    /// Makes one attempt. `proposed` is the token with which other stores have granted the lock.
    fn attempt(
        &self,
        claim: &Claim,
        proposed: Option<FencingToken>,
    ) -> Result<Attempt, StoreError> {
        let ttl = claim.ttl.max(self.capabilities().min_ttl);
        let (mut state, now) = self.state()?;
        let token = state.next_token(proposed.map_or(now.as_nanos() / 1000, FencingToken::as_u64));
        let lock = state.locks.entry(claim.key.clone()).or_default();
        lock.remove_expired(now);
        if let Some(proposed) = proposed {
            lock.raise_token(claim.hold, proposed);
        }
        let attempt = lock.attempt(claim, ttl, token, now);
        if let Attempt::Granted(membership) = &attempt {
            state.record_token(membership.token);
        }
        Ok(attempt)
    }

    /// Calls `job` with the current state of the lock, or with `None` if it is unused.
    fn with_lock<T>(
        &self,
        key: &LockKey,
        job: impl FnOnce(Option<&mut Lock>, Moment) -> T,
    ) -> Result<T, StoreError> {
        let (mut state, now) = self.state()?;
        let Some(lock) = state.locks.get_mut(key) else {
            return Ok(job(None, now));
        };
        lock.remove_expired(now);
        let done = job(Some(lock), now);
        if lock.can_be_removed() {
            state.locks.remove(key);
        }
        Ok(done)
    }
}

/// Marks a waiter as listening until it is dropped.
struct ListenGuard<'a>(&'a MemoryLock, &'a Claim);

impl Drop for ListenGuard<'_> {
    fn drop(&mut self) {
        let Self(store, claim) = self;
        if let Some(lock) = store.shared.state.lock().locks.get_mut(&claim.key) {
            lock.stopped_waiting(claim, store.shared.clock.now());
        }
    }
}

#[async_trait]
impl DistributedLock for MemoryLock {
    async fn try_acquire(&self, claim: &Claim) -> Result<Attempt, StoreError> {
        self.attempt(claim, None)
    }

    async fn renew(&self, claim: &Claim) -> Result<Renewal, StoreError> {
        let ttl = claim.ttl.max(self.capabilities().min_ttl);
        self.with_lock(&claim.key, |lock, now| match lock {
            Some(lock) => lock.renew(claim, ttl, now),
            None => Renewal::Gone { taken_over: false },
        })
    }

    async fn release(&self, claim: &Claim) -> Result<Release, StoreError> {
        self.with_lock(&claim.key, |lock, now| match lock {
            Some(lock) => lock.release(claim, now),
            None => Release::NotHeld,
        })
    }

    fn capabilities(&self) -> Capabilities {
        let (tokens, durability) = (TokenSource::ServerClock, Durability::Volatile);
        let mut capabilities = Capabilities::new("memory", tokens, durability);
        capabilities.sharing = Sharing::Full;
        capabilities
    }

    async fn wait(&self, claim: &Claim, _busy: &Busy) {
        let signal = self.with_lock(&claim.key, |lock, _| lock?.signal_of(claim));
        if let Ok(Some(signal)) = signal {
            let _waiting = ListenGuard(self, claim);
            signal.notified().await;
        }
    }

    async fn inspect(&self, key: &LockKey) -> Result<Option<LockInfo>, StoreError> {
        self.with_lock(key, |lock, now| lock?.info(key, now))
    }

    async fn list(&self, prefix: &str, page: Page) -> Result<LockPage, StoreError> {
        let (mut state, now) = self.state()?;
        for lock in state.locks.values_mut() {
            lock.remove_expired(now);
        }
        state.locks.retain(|_, lock| !lock.can_be_removed());
        let after = page.cursor.as_deref().unwrap_or("");
        let limit = page.limit.max(1);
        let mut found = state
            .locks
            .iter()
            .filter(|(key, _)| key.as_str().starts_with(prefix) && key.as_str() > after)
            .filter_map(|(key, lock)| lock.info(key, now));
        let locks: Vec<_> = found.by_ref().take(limit).collect();
        let next = match found.next() {
            Some(_) => locks.last().map(|last| last.key.as_str().to_owned()),
            None => None,
        };
        Ok(LockPage { locks, next })
    }

    async fn force_release(
        &self,
        key: &LockKey,
        token: Option<FencingToken>,
    ) -> Result<bool, StoreError> {
        self.with_lock(key, |lock, now| {
            lock.is_some_and(|lock| lock.force_release(token, now))
        })
    }

    async fn request_release(
        &self,
        key: &LockKey,
        token: Option<FencingToken>,
        reason: &str,
    ) -> Result<bool, StoreError> {
        self.with_lock(key, |lock, _| {
            lock.is_some_and(|lock| lock.request_release(token, reason))
        })
    }

    async fn inspect_group(&self, key: &LockKey) -> Result<GroupInfo, StoreError> {
        self.with_lock(key, |lock, now| {
            lock.map(|lock| lock.group(now)).unwrap_or_default()
        })
    }

    async fn shorten(&self, claim: &Claim) -> Result<(), StoreError> {
        self.with_lock(&claim.key, |lock, now| {
            if let Some(lock) = lock {
                lock.shorten(claim, now);
            }
        })
    }

    async fn remove_member(&self, key: &LockKey, owner: OwnerId) -> Result<bool, StoreError> {
        self.with_lock(key, |lock, now| {
            lock.is_some_and(|lock| lock.remove_member(owner, now))
        })
    }

    async fn set_limit(&self, key: &LockKey, limit: Option<NonZeroU32>) -> Result<(), StoreError> {
        let (mut state, now) = self.state()?;
        let lock = state.locks.entry(key.clone()).or_default();
        lock.remove_expired(now);
        lock.limit = limit;
        lock.notify_next();
        if lock.can_be_removed() {
            state.locks.remove(key);
        }
        Ok(())
    }

    async fn examine(&self) -> Result<Vec<Finding>, StoreError> {
        drop(self.state()?);
        Ok(Finding::of_capabilities(&self.capabilities()))
    }

    async fn dedicated(&self) -> Result<Arc<dyn DistributedLock>, StoreError> {
        Ok(Arc::new(Self {
            unreachable: self.unreachable.clone(),
            ..self.handle()
        }))
    }

    async fn close(&self) -> Result<(), StoreError> {
        self.closed.store(true, Ordering::Release);
        Ok(())
    }

    fn composition(&self) -> &dyn Composition {
        self
    }
}

#[async_trait]
impl Composition for MemoryLock {
    async fn try_acquire_above(
        &self,
        claim: &Claim,
        token: FencingToken,
    ) -> Result<Attempt, StoreError> {
        self.attempt(claim, Some(token))
    }

    async fn replace_ticket(
        &self,
        current: FencingToken,
        ticket: &Ticket,
    ) -> Result<(), StoreError> {
        let (mut state, _) = self.state()?;
        state.record_token(ticket.token);
        if let Some(lock) = state.locks.get_mut(&ticket.key) {
            lock.replace_ticket(current, ticket);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;
    use crate::{Asker, Attempt, HoldId, ManualClock, Ttl};

    /// A store with a stopped clock, and queueing requests for one lock.
    fn setup<const N: usize>() -> (MemoryLock, [Claim; N]) {
        let claim = |_| Claim {
            key: LockKey::new("k").unwrap(),
            owner: OwnerId::random(),
            hold: HoldId::random(),
            mode: crate::Mode::Exclusive,
            ttl: Ttl::from_millis(1000).unwrap(),
            queue: true,
            asker: Arc::new(Asker::this_process(None).unwrap()),
        };
        let store = MemoryLock::with_clock(Arc::new(ManualClock::new()));
        (store, std::array::from_fn(claim))
    }

    /// Makes an attempt, which this store answers immediately.
    fn attempt(store: &MemoryLock, claim: &Claim) -> Attempt {
        store.try_acquire(claim).now_or_never().unwrap().unwrap()
    }

    fn release(store: &MemoryLock, claim: &Claim) {
        DistributedLock::release(store, claim)
            .now_or_never()
            .unwrap()
            .unwrap();
    }

    fn is_notified(store: &MemoryLock, claim: &Claim) -> bool {
        store.wait(claim, &Busy::default()).now_or_never().is_some()
    }

    #[test]
    fn try_acquire_uses_clock_tokens_and_release_frees_state() {
        let (store, [claim]) = setup();
        for token in [1_000_000, 1_000_001] {
            let Attempt::Granted(grant) = attempt(&store, &claim) else {
                panic!("a free lock was not granted");
            };
            assert_eq!(grant.token.as_u64(), token);
            release(&store, &claim);
            assert!(store.shared.state.lock().locks.is_empty());
        }
    }

    #[test]
    fn wait_returns_only_for_grantable_waiters() {
        let (store, [holder, first, second, third, mut again]) = setup();
        again.owner = third.owner;
        for claim in [&holder, &first, &second, &third, &again] {
            let _ = attempt(&store, claim);
        }
        release(&store, &first);
        assert!(!is_notified(&store, &second), "the lock is held");
        release(&store, &holder);
        assert!(is_notified(&store, &second));
        assert!(!is_notified(&store, &third));
        release(&store, &second);
        assert!(is_notified(&store, &third));
        assert!(!is_notified(&store, &again));
        let _ = attempt(&store, &third);
        assert!(is_notified(&store, &again), "its owner holds the lock");
        let _ = attempt(&store, &third);
        assert!(
            !is_notified(&store, &again),
            "a repeated attempt must not notify again"
        );
    }
}
