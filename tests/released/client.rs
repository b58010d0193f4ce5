//! The client, its guards, its clock and the test store.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use distlock::{
    Acquire, AcquireAll, Capabilities, Clock, DistributedLock, Error, FencingToken, Finding,
    GuardSet, LockClient, LockClientBuilder, LockGuard, LockInfo, LockKey, LockPage, LostReason,
    ManualClock, MemoryLock, Moment, Outcome, Owner, OwnerId, Page, Result, RunError,
    ShutdownReport, StoreError, SystemClock, Ticket, Wait, blocking::Block, testing::TestStore,
};

use crate::{SECOND, client};

#[tokio::test]
async fn locks_are_taken_and_given_back() {
    // `into` needs a parameter that is this type and no other.
    let store: Box<dyn DistributedLock> = Box::new(MemoryLock::new());
    let client = LockClient::new(store.into());
    let guard: LockGuard = client.acquire("k").await.unwrap();
    let _: (FencingToken, &LockKey, OwnerId, u32) =
        (guard.token(), guard.key(), guard.owner(), guard.holds());
    let _: (Duration, Duration, Duration, u32) = (
        guard.ttl(),
        guard.waited(),
        guard.valid_for(),
        guard.attempts(),
    );
    let _: (bool, Option<&str>, Ticket) =
        (guard.is_held(), guard.release_requested(), guard.ticket());
    let busy: Result<LockGuard> = client.try_acquire(String::from("k")).await;
    assert!(matches!(busy, Err(Error::Busy { .. })));
    guard.renew(30 * SECOND).await.unwrap();
    guard.ensure(SECOND).await.unwrap();
    let done: Result<u8, RunError<u8>> = guard.run(async { 5 }).await;
    assert_eq!(done.unwrap(), 5);
    let released: Result<()> = guard.release().await;
    released.unwrap();

    let done: Result<bool, RunError<bool>> = client.run("k", async |guard| guard.is_held()).await;
    assert!(done.unwrap());
    let report: ShutdownReport = client.drain(SECOND).await;
    assert!(report.is_clean() && report.withdrawn);
    assert_eq!((report.released, report.kept), (0, 0));
    assert!(report.lost.is_empty() && report.failed.is_empty());
}

#[tokio::test]
async fn an_acquisition_is_described() {
    let client = client();
    let key = LockKey::new("k").unwrap();
    let acquire: Acquire = client
        .lock(&key)
        .ttl(20 * SECOND)
        .wait(SECOND)
        .wait(Wait::No)
        .max_hold(60 * SECOND)
        .min_hold(Duration::from_millis(1))
        .label("shop")
        .label(String::from("shop"))
        .owner(OwnerId::random())
        .manual_renewal();
    let guard: LockGuard = acquire.acquire().await.unwrap();
    guard.release().await.unwrap();

    let owner: Owner = client.owner();
    let outer = owner.lock("l").acquire().await.unwrap();
    let same: Owner = client.owner_from(owner.id());
    let inner = client.lock("l").owner(&same).try_acquire().await.unwrap();
    assert_eq!((outer.token(), inner.holds()), (inner.token(), 2));

    let done = client.lock("m").run(async |_| 5).await;
    assert_eq!(done.unwrap(), 5);
    let once: Result<Outcome<u8>, RunError<u8>> = client.lock("l").run_once(async |_| 5).await;
    assert!(matches!(once.unwrap(), Outcome::Skipped(_)));
    assert_eq!(client.held(), 1);
    assert!(client.shutdown().await.is_clean());
}

#[tokio::test]
async fn an_acquisition_can_be_awaited() {
    let client = client();
    let guard: Result<LockGuard> = tokio::spawn(client.lock("k").into_future()).await.unwrap();
    let guard = guard.unwrap();
    let held: usize = client.held_count();
    assert_eq!(held, 1);
    let busy = client.lock("k").wait(Duration::ZERO).await;
    assert!(matches!(busy, Err(Error::Busy { .. })), "{busy:?}");
    let late = client.lock("k").wait(Duration::from_millis(10)).await;
    assert!(matches!(late, Err(Error::Timeout { .. })), "{late:?}");

    assert!(client.request_release("k", "deploy").await.unwrap());
    guard.renew(30 * SECOND).await.unwrap();
    let reason: &str = guard.release_request().await;
    assert_eq!(reason, "deploy");
}

#[tokio::test]
async fn several_locks_have_one_guard() {
    let client = client();
    let all: AcquireAll = client.lock_all(["b", "a"]).read("prices").ttl(20 * SECOND);
    let acquire = all.wait(SECOND).wait(Wait::Forever).acquire();
    let set: GuardSet = tokio::spawn(acquire).await.unwrap().unwrap();
    let guard: Option<&LockGuard> = set.get("a");
    assert_eq!(guard.unwrap().ttl(), 20 * SECOND);
    assert_eq!((set.iter().count(), set.is_held()), (3, true));
    let overlapping = client.lock_all(vec![String::from("c"), String::from("a")]);
    let busy: Result<GuardSet> = overlapping.try_acquire().await;
    assert!(matches!(busy, Err(Error::Busy { .. })), "{busy:?}");
    let released: Result<()> = tokio::spawn(set.release()).await.unwrap();
    released.unwrap();

    let work = async |set: &GuardSet| set.is_held();
    let done: Result<bool, RunError<bool>> = client.lock_all(["a", "b"]).run(work).await;
    assert!(done.unwrap());

    let set = client.lock_all(["a", "b"]).acquire().await.unwrap();
    client.force_release("b", None).await.unwrap();
    assert!(set.get("b").unwrap().renew(30 * SECOND).await.is_err());
    let (key, _): (&LockKey, LostReason) = set.lost().await;
    assert_eq!(key.to_string(), "b");
}

#[tokio::test]
async fn a_client_has_options() {
    let builder: LockClientBuilder = LockClient::builder(Arc::new(MemoryLock::new()));
    let client: Result<LockClient> = builder
        .ttl(20 * SECOND)
        .wait(Wait::Forever)
        .wait(SECOND)
        .max_hold(60 * SECOND)
        .renew_every(5 * SECOND)
        .operation_timeout(SECOND)
        .max_holds(3)
        .strict_fifo(true)
        .max_waiters(1_u32)
        .label("shop")
        .metrics_by_key(true)
        .clock(Arc::new(SystemClock))
        .build();
    let client = client.unwrap();
    assert_eq!(client.acquire("k").await.unwrap().ttl(), 20 * SECOND);
    let findings: Result<Vec<Finding>> = client.examine().await;
    findings.unwrap();
}

#[test]
fn a_client_has_max_in_flight() {
    let builder = LockClient::builder(Arc::new(MemoryLock::new()));
    let builder: LockClientBuilder = builder.max_in_flight(4_u32);
    builder.build().unwrap();
}

#[tokio::test]
async fn operators_look_and_act() {
    let client = client();
    let _: (Capabilities, &Arc<dyn DistributedLock>) = (client.capabilities(), client.store());
    let guard = client.acquire("k").await.unwrap();
    let info: Result<Option<LockInfo>> = client.inspect("k").await;
    assert_eq!(info.unwrap().unwrap().holder.unwrap().token, guard.token());
    let page: Result<LockPage> = client.list("", Page::default()).await;
    assert_eq!(page.unwrap().locks.len(), 1);
    let asked: Result<bool> = client.request_release("k", "a new version").await;
    assert!(asked.unwrap());
    guard.renew(30 * SECOND).await.unwrap();
    assert_eq!(guard.revocation().await, "a new version");
    let ended: Result<bool> = client.force_release("k", Some(guard.token())).await;
    assert!(ended.unwrap() && !client.force_release("k", None).await.unwrap());
    assert!(guard.renew(30 * SECOND).await.is_err());
    guard.expiring().await;
    let _: LostReason = guard.lost().await;
}

#[tokio::test]
async fn time_can_be_set_by_hand() {
    let clock = ManualClock::new();
    let store = MemoryLock::with_clock(Arc::new(clock.clone()));
    let client = LockClient::builder(Arc::new(store)).clock(Arc::new(clock.clone()));
    let client = client.build().unwrap();
    let guard = client.lock("k").manual_renewal().acquire().await.unwrap();
    let before: Moment = clock.now();
    clock.advance(60 * SECOND);
    clock.sleep_until(before + SECOND).await;
    assert!(!guard.is_held());
}

/// A clock of one's own.
#[derive(Debug)]
struct Watch(Instant);

impl Clock for Watch {
    fn now(&self) -> Moment {
        Moment::from_nanos(self.0.elapsed().as_nanos() as u64)
    }

    fn sleep_until(&self, at: Moment) -> futures_util::future::BoxFuture<'_, ()> {
        Box::pin(tokio::time::sleep(at.since(self.now())))
    }
}

/// Calls are made in tasks, which move between threads.
#[tokio::test]
async fn calls_are_spawned() {
    let builder = LockClient::builder(Arc::new(MemoryLock::new()));
    let client = builder.clock(Arc::new(Watch(Instant::now()))).build();
    let client = client.unwrap();
    let task = tokio::spawn(async move {
        let guard = client.lock("k").acquire().await?;
        guard.renew(30 * SECOND).await?;
        guard.ensure(SECOND).await?;
        let _ = guard.run(async {}).await;
        client.inspect("k").await?;
        client.list("", Page::default()).await?;
        client.request_release("k", "why").await?;
        guard.release().await?;
        let handoff = client.try_acquire("k").await?.detach()?;
        client.attach(&handoff, None).await?.release().await?;
        client.force_release("k", None).await?;
        client.shutdown().await;
        Ok::<(), Error>(())
    });
    task.await.unwrap().unwrap();
}

#[test]
fn calls_block_without_a_runtime() {
    let client: LockClient = distlock::connect("memory:").block().unwrap();
    let guard: LockGuard = client.lock("k").wait(SECOND).block().unwrap();
    Block::block(guard.release()).unwrap();
    let held = client.with_lock("k", async |guard| guard.is_held()).block();
    assert!(held.unwrap());
}

#[tokio::test]
async fn the_test_store_controls_time_and_faults() {
    let (store, _) = (TestStore::new(), TestStore::default());
    let client = store.client_with(|builder| builder.label("test"));
    let guard = client.acquire("k").await.unwrap();
    store.advance(60 * SECOND).await;
    assert!(guard.is_held());
    store.lose("k").await;
    assert!(!guard.is_held());
    store.set_reachable(false);
    assert!(store.client().inspect("k").await.is_err());
    MemoryLock::new().set_reachable(true);
}

#[tokio::test]
async fn a_partitioned_client_knows_why_it_lost_its_lock() {
    let store = TestStore::new();
    let (client, rival) = (store.client(), store.client());
    let guard = client.acquire("k").await.unwrap();
    assert!(guard.renewal_error().is_none());
    store.set_client_reachable(&client, false);
    store.advance(60 * SECOND).await;
    assert_eq!(guard.lost().await, LostReason::Unreachable);
    let error: Option<StoreError> = guard.renewal_error();
    assert!(error.unwrap().is_transient());
    let _next = rival.try_acquire("k").await.unwrap();
}
