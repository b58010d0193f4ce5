//! The watchdog's handles: how many it opens, and what it does if one is silent or refused.

use std::{
    collections::BTreeSet,
    future::pending,
    sync::{Arc, Mutex},
    time::Duration,
};

use lock_core::{
    Attempt, Busy, Capabilities, Claim, DistributedLock, FencingToken, LockClient, LockGuard,
    LockInfo, LockKey, LockPage, MemoryLock, Page, Release, Renewal, StoreError,
    backend::connection::reply_timeout, store::async_trait,
};
use simulation::{Engine, Fault, MS, Operation, SECOND, Server, now, run, sleep, timeout};

use crate::support::{assert_within, is_free};

/// Acquires 100 locks whose renewals are due at different times.
async fn staggered_locks(client: &LockClient, ttl: Duration) -> Vec<LockGuard> {
    let mut guards = Vec::new();
    for number in 0..100 {
        guards.push(client.lock(format!("k{number}")).ttl(ttl).await.unwrap());
        sleep(ttl / 300).await;
    }
    guards
}

#[test]
fn late_renewals_of_many_locks_open_few_handles() {
    for ttl in [3, 30, 600].map(|it| it * SECOND) {
        for fault in [Fault::RequestLost, Fault::Slow(ttl * 2 / 5)] {
            run(|| async move {
                let server = Server::new("s", Engine::Memory);
                let _guards = staggered_locks(&LockClient::new(server.connect()), ttl).await;
                server.set_faults(move |_| Some(fault));
                sleep(ttl).await;
                let opened = server.connections();
                assert!(opened <= 20, "{opened} with {ttl:?} and {fault:?}");
            });
        }
    }
}

/// Each grant arrives so late that its renewal is due, while the release of the previous lock is still in flight.
#[test]
fn renewals_beside_releases_reuse_handles() {
    run(async || {
        let server = Server::new("s", Engine::Memory);
        let client = LockClient::new(server.connect());
        // A client sends calls without waiting for replies only at its usual rate.
        for number in 0..100 {
            drop(client.acquire(format!("usual/{number}")).await.unwrap());
            sleep(8 * MS).await;
        }
        server.set_faults(|request| match request.operation {
            Operation::Acquire => Some(Fault::Slow(1500 * MS)),
            Operation::Release => Some(Fault::Slow(6 * MS)),
            _ => None,
        });
        let jobs = (0..50).map(async |number| {
            sleep(number * 10 * MS).await;
            let lock = client.lock(format!("k{number}")).ttl(3 * SECOND);
            let _guard = lock.await.unwrap();
            sleep(7 * MS).await;
        });
        futures_util::future::join_all(jobs).await;
        // The client's handle, the main one, and a spare per 200 ms of the 500 ms in which the grants arrive.
        assert_eq!(server.connections(), 5);
    });
}

/// Each connection that is used during the outage stays silent.
#[test]
fn locks_survive_outage_that_ends_shortly_before_deadline() {
    for ttl in [1, 30, 600].map(|it| it * SECOND) {
        run(|| async move {
            let server = Server::new("s", Engine::Memory);
            let guards = staggered_locks(&LockClient::new(server.connect()), ttl).await;
            let left = guards.iter().map(LockGuard::valid_for).min().unwrap();
            let end = now() + left - ttl / 10;
            server.set_faults(move |_| (now() < end).then_some(Fault::RequestLost));
            sleep(2 * ttl).await;
            assert!(guards.iter().all(LockGuard::is_held), "{ttl:?}");
        });
    }
}

/// The connections to a store.
#[derive(Debug, Default)]
struct Network {
    opened: usize,
    /// The connections that get no reply, numbered from 0.
    silent: BTreeSet<usize>,
    /// The error of each attempt to connect.
    refusal: Option<StoreError>,
    /// Whether new connections are silent.
    is_black_hole: bool,
    /// How long a reply takes beyond a millisecond.
    delay: Duration,
}

/// A handle like those of the SQL stores. It connects on demand, sends one request at a time, and reconnects after a
/// timeout of 5 s.
#[derive(Debug)]
struct SerialHandle {
    store: MemoryLock,
    network: Arc<Mutex<Network>>,
    connection: tokio::sync::Mutex<Option<usize>>,
}

impl SerialHandle {
    fn open(store: &MemoryLock, network: &Arc<Mutex<Network>>) -> Arc<dyn DistributedLock> {
        Arc::new(Self {
            store: store.handle(),
            network: network.clone(),
            connection: None.into(),
        })
    }

    async fn round_trip(&self) -> Result<(), StoreError> {
        let mut connection = self.connection.lock().await;
        let number = connection.take().map_or_else(|| self.connect(), Ok)?;
        let reply = async {
            let delay = self.network.lock().unwrap().delay;
            if self.network.lock().unwrap().silent.contains(&number) {
                pending::<()>().await;
            }
            sleep(MS + delay).await;
        };
        let reply = reply_timeout(5 * SECOND, reply).await;
        reply.map_err(|_| StoreError::transient("no reply"))?;
        *connection = Some(number);
        Ok(())
    }

    fn connect(&self) -> Result<usize, StoreError> {
        let mut network = self.network.lock().unwrap();
        network.refusal.clone().map_or(Ok(()), Err)?;
        let number = network.opened;
        network.opened += 1;
        if network.is_black_hole {
            network.silent.insert(number);
        }
        Ok(number)
    }
}

#[async_trait]
impl DistributedLock for SerialHandle {
    async fn try_acquire(&self, claim: &Claim) -> Result<Attempt, StoreError> {
        self.round_trip().await?;
        self.store.try_acquire(claim).await
    }

    async fn renew(&self, claim: &Claim) -> Result<Renewal, StoreError> {
        self.round_trip().await?;
        self.store.renew(claim).await
    }

    async fn renew_all(&self, claims: &[Claim]) -> Vec<Result<Renewal, StoreError>> {
        if let Err(error) = self.round_trip().await {
            return vec![Err(error); claims.len()];
        }
        self.store.renew_all(claims).await
    }

    async fn release(&self, claim: &Claim) -> Result<Release, StoreError> {
        self.round_trip().await?;
        self.store.release(claim).await
    }

    fn capabilities(&self) -> Capabilities {
        self.store.capabilities()
    }

    async fn wait(&self, claim: &Claim, busy: &Busy) {
        self.store.wait(claim, busy).await;
    }

    async fn inspect(&self, key: &LockKey) -> Result<Option<LockInfo>, StoreError> {
        self.store.inspect(key).await
    }

    async fn list(&self, prefix: &str, page: Page) -> Result<LockPage, StoreError> {
        self.store.list(prefix, page).await
    }

    async fn force_release(
        &self,
        key: &LockKey,
        token: Option<FencingToken>,
    ) -> Result<bool, StoreError> {
        self.store.force_release(key, token).await
    }

    async fn request_release(
        &self,
        key: &LockKey,
        token: Option<FencingToken>,
        reason: &str,
    ) -> Result<bool, StoreError> {
        self.store.request_release(key, token, reason).await
    }

    async fn dedicated(&self) -> Result<Arc<dyn DistributedLock>, StoreError> {
        Ok(Self::open(&self.store, &self.network))
    }

    async fn close(&self) -> Result<(), StoreError> {
        Ok(())
    }
}

fn setup() -> (MemoryLock, Arc<Mutex<Network>>, LockClient) {
    let (store, network) = (MemoryLock::new(), Arc::default());
    let client = LockClient::new(SerialHandle::open(&store, &network));
    (store, network, client)
}

/// A failover leaves both connections silent, and new ones are refused until it ends.
#[test]
fn renewal_blocks_client_handle_for_at_most_store_timeout() {
    for outage in (35..70).step_by(5) {
        run(|| async move {
            let (_, network, client) = setup();
            let guard = client.lock("leader").ttl(90 * SECOND).await.unwrap();
            sleep(15 * SECOND).await;
            network.lock().unwrap().silent.extend([0, 1]);
            network.lock().unwrap().refusal = Some(StoreError::transient("refused"));
            sleep(outage * SECOND).await;
            network.lock().unwrap().refusal = None;
            let call = async {
                if outage % 10 == 0 {
                    client.acquire("free").await.map(drop)
                } else {
                    client.inspect("free").await.map(drop)
                }
            };
            let done = timeout(5 * SECOND, call).await;
            assert!(matches!(done, Some(Ok(()))), "{outage} s: {done:?}");
            assert!(guard.is_held());
        });
    }
}

/// The limit on spare handles must not keep a renewal from the only connection that works.
#[test]
fn many_locks_are_renewed_on_client_handle_if_all_others_are_silent() {
    run(async || {
        let (_, network, client) = setup();
        let guards = staggered_locks(&client, 30 * SECOND).await;
        network.lock().unwrap().silent.insert(1);
        network.lock().unwrap().is_black_hole = true;
        sleep(120 * SECOND).await;
        assert!(guards.iter().all(LockGuard::is_held));
    });
}

/// No new connection can be opened on so slow a link, so the client's own must not be given up without need.
#[test]
fn renewal_on_idle_client_handle_has_no_timeout() {
    run(async || {
        let (_, network, client) = setup();
        let guard = client.acquire("leader").await.unwrap();
        network.lock().unwrap().refusal = Some(StoreError::transient("timed out"));
        network.lock().unwrap().delay = 8 * SECOND;
        assert_eq!(timeout(120 * SECOND, guard.lost()).await, None);
    });
}

/// A process that exits waits only a second for its releases.
#[test]
fn release_on_silent_second_handle_is_repeated_on_main_handle() {
    run(async || {
        let (store, network, client) = setup();
        let job = client.acquire("job").await.unwrap();
        sleep(5 * SECOND).await;
        drop(client.acquire("first").await.unwrap());
        let step = client.acquire("second").await.unwrap();
        sleep(15 * SECOND).await;
        assert_eq!(network.lock().unwrap().opened, 3);
        network.lock().unwrap().silent.insert(2);
        drop(step);
        sleep(10 * MS).await;
        drop(job);
        let is_released = async || is_free(&store, "second").await;
        assert_within(10 * MS, "the step's lock is released", is_released).await;
    });
}

/// The client's own connection makes no progress, because the exit blocks its single-threaded runtime.
#[test]
fn guards_dropped_at_connection_limit_are_released_on_main_handle() {
    for count in 2..8 {
        run(|| async move {
            let (store, network, client) = setup();
            let mut guards = Vec::new();
            for number in 0..count {
                guards.push(client.acquire(format!("k{number}")).await.unwrap());
            }
            sleep(15 * SECOND).await;
            network.lock().unwrap().refusal = Some(StoreError::transient("too many clients"));
            network.lock().unwrap().silent.insert(0);
            for guard in guards {
                sleep(30 * MS).await;
                drop(guard);
            }
            let is_empty = async || {
                let page = store.list("", Page::default()).await.unwrap();
                page.locks.is_empty()
            };
            assert_within(
                100 * MS,
                &format!("all {count} locks are released"),
                is_empty,
            )
            .await;
        });
    }
}

/// The link is so slow that the lease leaves no time for a try on another silent connection.
#[test]
fn renewal_beside_release_uses_new_connection_after_silent_failover() {
    run(async || {
        let (_, network, client) = setup();
        let job = client.acquire("job").await.unwrap();
        sleep(5 * SECOND).await;
        drop(client.acquire("step").await.unwrap());
        sleep(SECOND).await;
        assert_eq!(network.lock().unwrap().opened, 3);
        network.lock().unwrap().silent.extend([1, 2]);
        drop(job);
        sleep(MS).await;
        let guard = client.lock("next").ttl(3 * SECOND).await.unwrap();
        network.lock().unwrap().silent.insert(0);
        network.lock().unwrap().delay = 1400 * MS;
        assert_eq!(timeout(3200 * MS, guard.lost()).await, None);
    });
}

fn change_password(network: &Mutex<Network>) {
    network.lock().unwrap().refusal = Some(StoreError::permanent("wrong password"));
}

#[test]
fn dropped_guard_is_released_after_password_change() {
    // The watchdog connects after 3 s.
    for held_for in [5 * SECOND, MS] {
        run(|| async move {
            let (store, network, client) = setup();
            let _leader = client.acquire("leader").await.unwrap();
            sleep(held_for).await;
            change_password(&network);
            for _ in 0..4 {
                drop(client.try_acquire("order").await.unwrap());
                let is_released = async || is_free(&store, "order").await;
                assert_within(10 * MS, "the lock is released", is_released).await;
            }
        });
    }
}

/// The client's connection is the only one that still works.
#[test]
fn lock_is_renewed_after_password_change() {
    run(async || {
        let (_, network, client) = setup();
        let guard = client.acquire("leader").await.unwrap();
        change_password(&network);
        assert_eq!(timeout(120 * SECOND, guard.lost()).await, None);
    });
}
