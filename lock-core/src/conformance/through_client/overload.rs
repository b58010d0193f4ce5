//! Clauses 8, 11 and 12 under load: store traffic is proportional to grants, and no lock or future stalls another.
//!
//! These behaviors count requests; none measures time.

use std::{pin::Pin, time::Duration};

use futures_util::{FutureExt, future::join_all, poll};
use tokio::{sync::mpsc, time::timeout};

use crate::conformance::{
    PATIENCE, Subject,
    actor::{client, key, until},
    needs::needs,
    spy::Spy,
};
use crate::{Acquire, Error, LockClient, LockGuard, LockKey, Mode, Result, Sharing, Wait};

type Waiter = Pin<Box<dyn Future<Output = Result<LockGuard>> + Send>>;

/// Starts an acquisition and polls it once.
async fn start(acquire: Acquire) -> Waiter {
    let mut waiter = acquire.into_future();
    assert!(poll!(&mut waiter).is_pending(), "the lock is held");
    waiter
}

/// Starts acquisitions in order, and returns once each has run as a task.
///
/// A new task waits in tokio's global queue, which busy workers rarely check (`tokio::runtime`, "Detailed runtime
/// behavior"). Until then nothing polls its call, and the client lets later calls pass an unpolled one.
async fn start_all<T: Send + 'static>(
    calls: impl Iterator<Item: Future<Output = T> + Send + 'static>,
) -> Vec<tokio::task::JoinHandle<T>> {
    let (mut tasks, (starting, mut all_started)) = (Vec::new(), mpsc::channel::<()>(1));
    for call in calls {
        let (mut call, starting) = (Box::pin(call), starting.clone());
        tasks.push(match poll!(&mut call) {
            std::task::Poll::Ready(done) => tokio::spawn(async { done }),
            std::task::Poll::Pending => tokio::spawn(async {
                drop(starting);
                call.await
            }),
        });
    }
    drop(starting);
    all_started.recv().await;
    tasks
}

async fn queue_len(client: &LockClient, key: &LockKey) -> usize {
    let info = client.inspect(key).await.expect("an inspection");
    info.map_or(0, |info| info.waiters.len())
}

/// Returns a builder for each kind of acquisition that the store supports. All wait behind an exclusive holder.
fn acquire_builders(client: &LockClient, key: &LockKey) -> Vec<Box<dyn Fn() -> Acquire>> {
    let with = |build: fn(&LockClient, &LockKey) -> Acquire| {
        let (client, key) = (client.clone(), key.clone());
        Box::new(move || build(&client, &key)) as Box<dyn Fn() -> Acquire>
    };
    let mut builders = vec![
        with(|it, key| it.lock(key)),
        with(|it, key| it.owner().lock(key)),
    ];
    if client.capabilities().sharing == Sharing::Full {
        builders.push(with(|it, key| it.semaphore(key, 2)));
    }
    builders
}

/// Of thousands of waiters that are dropped or time out, few reach the store, and none stays in its queue. Clause 8.
pub async fn waiters_that_give_up_cost_few_requests(subject: &dyn Subject) {
    const WAITERS: usize = 2000;
    let (holder, key) = (client(subject).await, key("few-requests"));
    let _held = holder.acquire(&key).await.expect("a free lock");
    let spy = Spy::on(subject.open().await);
    let client = LockClient::new(spy.store());
    for build in acquire_builders(&client, &key) {
        let before = spy.state.attempts();
        // This waiter keeps the client's state for the lock alive, as a steady stream of arrivals would.
        let first = start(build()).await;
        // These calls must overlap. Otherwise each would be admitted immediately, and send its request.
        let mut dropped = Vec::new();
        for _ in 0..WAITERS {
            dropped.push(start(build()).await);
        }
        drop(dropped);
        let timed_out = (0..WAITERS).map(|_| build().wait(Duration::from_millis(50)).acquire());
        for result in join_all(start_all(timed_out).await).await {
            let error = result.expect("no panic").expect_err("the lock is held");
            assert!(error.is_retryable(), "{error}");
        }
        let attempts = spy.state.attempts() - before;
        assert!(attempts < WAITERS / 5, "{attempts} attempts");
        drop(first);
        until("the queue is empty", || {
            queue_len(&holder, &key).map(|n| n == 0)
        })
        .await;
    }
}

/// `lock_all` waits for a congested lock before it acquires the free ones, so dropped sets send few requests. Clause 8.
pub async fn sets_that_give_up_cost_few_requests(subject: &dyn Subject) {
    const SETS: usize = 1000;
    let (holder, key) = (client(subject).await, key("few-requests/z"));
    let _held = holder.acquire(&key).await.expect("a free lock");
    let spy = Spy::on(subject.open().await);
    let client = LockClient::new(spy.store());
    let _burst = start_all((0..100).map(|_| client.lock(&key).acquire())).await;
    for _ in 0..SETS {
        let keys = [
            crate::conformance::actor::key("few-requests/a"),
            key.clone(),
        ];
        let mut set = Box::pin(client.lock_all(keys).acquire());
        assert!(poll!(&mut set).is_pending());
    }
    // A set's first request is for its free key. Those for `key` are from the burst, which may poll.
    let attempts = spy.state.attempts_except(&key);
    assert!(attempts < SETS / 5, "{attempts} attempts");
    client.shutdown().await;
}

/// A large burst of waiters without a timeout reaches the store's queue, and is served in order except for requests
/// that were in flight at the same time. Each grant costs a few requests, however long the queue is. Clause 8.
pub async fn a_paced_burst_keeps_its_order(subject: &dyn Subject) {
    needs!(subject, Queue);
    const WAITERS: usize = 100;
    let (holder, key) = (client(subject).await, key("paced"));
    let held = holder.acquire(&key).await.expect("a free lock");
    let spy = Spy::on(subject.open().await);
    let client = LockClient::new(spy.store());
    let take_turn = |_| {
        let acquire = client.lock(&key).wait(Wait::Forever);
        acquire.run(async |guard| guard.token())
    };
    let waiters = start_all((0..WAITERS).map(take_turn)).await;
    until("most are queued", || {
        queue_len(&holder, &key).map(|n| n > WAITERS / 2)
    })
    .await;
    let before = spy.state.requests();
    held.release().await.expect("a release");
    let done = timeout(PATIENCE * 2, join_all(waiters)).await;
    let done = done.expect("all are served").into_iter();
    let tokens: Vec<_> = done
        .map(|it| it.expect("no panic").expect("the lock"))
        .collect();
    // Until the release, only a few calls await their first reply at once. Then each grant admits two more, however
    // long the store takes to queue them.
    for (index, token) in tokens.iter().enumerate() {
        let concurrent = if index < WAITERS / 2 {
            8
        } else {
            8 + spy.state.max_in_flight()
        };
        let overtaken = tokens[..index].iter().filter(|it| *it > token).count();
        assert!(overtaken < concurrent, "call {index} overtook {overtaken}");
    }
    let requests = spy.state.requests() - before;
    assert!(requests < WAITERS * 8, "{requests} requests");
}

/// Overload starves neither a waiter with a long timeout nor a reentrant acquisition from another client. Clause 8.
pub async fn overload_shuts_out_neither_patient_waiters_nor_holders(subject: &dyn Subject) {
    needs!(subject, Queue);
    let (elsewhere, client, key) = (client(subject).await, client(subject).await, key("rush"));
    let shares = client.capabilities().sharing.allows(Mode::READ);
    let owner = elsewhere.owner();
    let hold = |acquire: Acquire| if shares { acquire.shared() } else { acquire };
    let held = hold(owner.lock(&key)).await.expect("a free lock");
    let has_queued = std::sync::OnceLock::new();
    let rush = async {
        let mut patience = Duration::from_millis(30);
        loop {
            join_all((0..20).map(|_| timeout(patience, client.acquire(&key)))).await;
            // On a slow store, a call needs a longer timeout to reach the queue at all.
            if has_queued.get().is_none() {
                patience += patience / 4;
            }
        }
    };
    let others = async {
        until("a waiter is queued", || {
            queue_len(&elsewhere, &key).map(|n| n > 0)
        })
        .await;
        has_queued.get_or_init(|| ());
        let again = hold(client.lock(&key).owner(&owner)).wait(PATIENCE).await;
        let again = again.expect("a reentrant acquisition");
        assert_eq!(again.token(), held.token());
        let patient = tokio::spawn(client.lock(&key).wait(PATIENCE).acquire());
        drop((again, held));
        drop(patient.await.expect("no panic").expect("the lock"));
    };
    tokio::select! {
        () = rush => {}
        () = others => {}
    }
}

/// With `strict_fifo`, every waiter up to `max_waiters` reaches the store, and further calls fail immediately with
/// `Busy`. Clause 8.
pub async fn strict_fifo_queues_all_waiters_up_to_their_limit(subject: &dyn Subject) {
    const LIMIT: usize = 70;
    let (holder, key) = (client(subject).await, key("strict"));
    let _held = holder.acquire(&key).await.expect("a free lock");
    let spy = Spy::on(subject.open().await);
    let client = LockClient::builder(spy.store()).wait(Wait::Forever);
    let client = client.strict_fifo(true).max_waiters(LIMIT as u32);
    let client = client.build().expect("valid options");
    let mut waiters = Vec::new();
    for _ in 0..LIMIT {
        drop(start(client.lock(&key)).await);
        waiters.push(start(client.lock(&key)).await);
    }
    assert_eq!(spy.state.attempts(), 2 * LIMIT);
    let refused = client.acquire(&key).now_or_never();
    assert!(
        matches!(refused, Some(Err(Error::Busy { .. }))),
        "{refused:?}"
    );
    assert_eq!(spy.state.attempts(), 2 * LIMIT);
    drop(waiters);
    until("the queue is empty", || {
        queue_len(&holder, &key).map(|n| n == 0)
    })
    .await;
}

/// An acquisition that is no longer polled, at any step, delays no other lock. Clauses 11 and 12.
pub async fn a_future_that_is_not_polled_stalls_no_other_lock(subject: &dyn Subject) {
    let client = client(subject).await;
    let shares = client.capabilities().sharing.allows(Mode::READ);
    let lock = |shared: bool| {
        let acquire = client.lock(key("unpolled")).wait(Wait::No);
        if shared { acquire.shared() } else { acquire }
    };
    let mut parked = Vec::new();
    for shared in [false, shares] {
        for polls in 1..6 {
            let mut future = lock(shared).into_future().fuse();
            for _ in 0..polls {
                if poll!(&mut future).is_pending() && polls > 1 {
                    tokio::time::sleep(Duration::from_millis(1)).await;
                }
            }
            parked.push(future);
            for other in [false, shares] {
                let guard = lock(other).await.expect("another lock");
                guard.release().await.expect("its release");
            }
        }
    }
}

/// Two hundred readers concurrently acquire, renew and release one lock. Clause 11.
pub async fn a_large_group_enters_renews_and_leaves(subject: &dyn Subject) {
    needs!(subject, Readers);
    const READERS: usize = 200;
    let (client, key) = (client(subject).await, key("large-group"));
    let ttl = client.long();
    let read = |_| client.read(&key).ttl(ttl).wait(PATIENCE).acquire();
    let readers = join_all((0..READERS).map(read)).await.into_iter();
    let readers: Vec<_> = readers.map(|it| it.expect("a read lock")).collect();
    let group = client.inspect_group(&key).await.expect("an inspection");
    assert_eq!(group.members.len(), READERS);
    let claims = readers.iter().map(|it| it.held().claim());
    for renewal in client.store().renew_all(&Vec::from_iter(claims)).await {
        let renewal = renewal.expect("a renewal");
        assert!(matches!(
            renewal,
            crate::Renewal::Renewed { grant: Some(_), .. }
        ));
    }
    for released in join_all(readers.into_iter().map(LockGuard::release)).await {
        released.expect("a release");
    }
    assert_eq!(client.inspect(&key).await.expect("an inspection"), None);
}
