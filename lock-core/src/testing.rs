//! Support for testing code that uses locks: lost locks, outages and the passage of time.

use std::{
    sync::{Arc, Weak},
    time::Duration,
};

use parking_lot::Mutex;

use crate::{
    Clock, DistributedLock, LockClient, LockClientBuilder, LockKey, ManualClock, MemoryLock,
    client::Inner, host,
};

/// An in-memory store whose time, availability and locks a test controls.
///
/// Time stands still until you call [`advance`](Self::advance), so a wait for a busy lock does not
/// time out by itself.
///
/// # Examples
///
/// ```
/// use std::time::Duration;
/// use lock_core::testing::TestStore;
///
/// # tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
/// let store = TestStore::new();
/// let guard = store.client().acquire("report").await?;
///
/// store.advance(Duration::from_secs(3600)).await; // the lock is renewed meanwhile
/// assert!(guard.is_held());
///
/// store.lose("report").await;
/// assert!(!guard.is_held());
/// # Ok::<(), lock_core::Error>(()) })?;
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Debug)]
pub struct TestStore {
    clock: ManualClock,
    /// The handle that the clients use.
    store: Arc<MemoryLock>,
    clients: Mutex<Vec<Weak<Inner>>>,
}

impl Default for TestStore {
    fn default() -> Self {
        Self::new()
    }
}

impl TestStore {
    /// Creates an empty, reachable store.
    pub fn new() -> Self {
        let clock = ManualClock::new();
        Self {
            store: Arc::new(MemoryLock::with_clock(Arc::new(clock.clone()))),
            clock,
            clients: Mutex::default(),
        }
    }

    /// Returns a new client with the default options. Each client stands for one process.
    pub fn client(&self) -> LockClient {
        self.client_with(|builder| builder)
    }

    /// Returns a new client with the options that `configure` sets.
    ///
    /// # Panics
    ///
    /// Panics if an option is invalid.
    #[track_caller]
    pub fn client_with(
        &self,
        configure: impl FnOnce(LockClientBuilder) -> LockClientBuilder,
    ) -> LockClient {
        let store = self.store.linked_handle();
        let builder = configure(LockClient::builder(Arc::new(store)));
        let client = builder.clock(Arc::new(self.clock.clone())).build();
        let client = client.expect("the client's options are valid");
        self.clients.lock().push(Arc::downgrade(&client.inner));
        client
    }

    /// Force-releases `key`. Its holders have noticed the loss when this returns.
    ///
    /// # Panics
    ///
    /// Panics if the lock is not held.
    pub async fn lose(&self, key: &str) {
        let key = LockKey::new(key).expect("the key is valid");
        // Before a waiter can take over.
        let locks = self
            .clients()
            .into_iter()
            .flat_map(|it| it.watchdog.locks());
        for held in locks.filter(|held| held.claim.key == key) {
            held.gone(false, self.clock.now());
        }
        let released = self.store.handle().force_release(&key, None).await;
        assert!(matches!(released, Ok(true)), "lock {key} is not held");
    }

    /// Starts or ends an outage, during which all requests fail with a transient error.
    ///
    /// Holders lose their locks if time [advances](Self::advance) past their leases meanwhile.
    pub fn set_reachable(&self, reachable: bool) {
        self.store.set_reachable(reachable);
    }

    /// Lets `time` pass at once: locks are renewed, leases expire and waits time out.
    ///
    /// It yields between steps, so that other tasks of a single-threaded runtime keep up. This clock
    /// is independent of tokio's.
    pub async fn advance(&self, time: Duration) {
        const MIN_STEP: Duration = Duration::from_millis(1);
        let end = self.clock.now() + time;
        loop {
            host::yield_now().await;
            let now = self.clock.now();
            let mut step = end.since(now);
            for client in self.clients() {
                client.watchdog.caught_up().await;
                // The watchdog's thread could not keep up with this clock.
                for held in client.watchdog.locks() {
                    if !held.manual && held.check_lost(now).is_none() {
                        client.renew(&held, held.claim().ttl).await.ok();
                        step = step.min(held.lease.valid_for(now) / 2 + MIN_STEP);
                    }
                }
            }
            if step.is_zero() {
                return;
            }
            self.clock.advance(step);
        }
    }

    fn clients(&self) -> Vec<Arc<Inner>> {
        self.clients
            .lock()
            .iter()
            .filter_map(Weak::upgrade)
            .collect()
    }
}
