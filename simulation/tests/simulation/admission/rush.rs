//! With the defaults, a rush on many locks keeps selling, and programs that do not rush are not held back.

use std::{cell::Cell, convert::identity, rc::Rc, time::Duration};

use futures_util::{StreamExt, future::join_all, poll, stream};
use lock_core::{Error, LockClient, LockClientBuilder, Wait};
use simulation::{
    Engine, Fault, MS, Operation, SECOND, Server, now,
    random::{below, fraction, up_to},
    run, sleep,
};

use super::setup;
use crate::support::{settle, spawn};

/// How the calls of [`buy`] have ended.
#[derive(Debug, Default)]
struct Results {
    grants: Cell<u32>,
    timeouts: Cell<u32>,
    errors: Cell<u32>,
}

impl Results {
    fn failures(&self) -> u32 {
        self.timeouts.get() + self.errors.get()
    }
}

/// Makes `rate` calls a second for `time`, spread over the clients and 100,000 locks. Each waits for up to a second.
async fn buy(clients: &[LockClient], rate: u32, time: Duration) -> Rc<Results> {
    buy_among(|| below(100_000), clients, rate, time).await
}

async fn buy_among(
    pick_item: fn() -> usize,
    clients: &[LockClient],
    rate: u32,
    time: Duration,
) -> Rc<Results> {
    let (results, end) = (Rc::<Results>::default(), now() + time);
    while now() < end {
        let call = clients[below(clients.len())].lock(format!("item/{}", pick_item()));
        let results = results.clone();
        spawn(async move {
            let counter = match call.wait(SECOND).with(async |_| sleep(5 * MS).await).await {
                Ok(()) => &results.grants,
                Err(Error::Timeout { .. }) => &results.timeouts,
                Err(_) => &results.errors,
            };
            counter.update(|count| count + 1);
        });
        sleep(SECOND / rate).await;
    }
    results
}

/// Returns clients of a store that can serve 1,000 buyers a second.
fn fleet(clients: usize) -> Vec<LockClient> {
    let server = Server::new("store", Engine::Memory);
    server.set_latency(MS / 10);
    server.set_cost(MS / 2);
    Vec::from_iter((0..clients).map(|_| LockClient::new(server.connect())))
}

/// Picks one of 1,000 items of unequal popularity.
fn zipf() -> usize {
    1000_f64.powf(fraction()) as usize
}

/// Five times as many buyers arrive as the store can serve. Every tenth client holds a lock with a short lease.
fn assert_rush_keeps_selling(clients: usize, calm: Duration) {
    run(move || async move {
        let clients = fleet(clients);
        let mut held = Vec::new();
        for (index, client) in clients.iter().enumerate().step_by(10) {
            held.push(
                client
                    .lock(format!("held/{index}"))
                    .ttl(SECOND)
                    .await
                    .unwrap(),
            );
        }
        buy(&clients, 100, calm).await;
        let results = buy_among(zipf, &clients, 5000, 10 * SECOND).await;
        let what = format!("{} clients after {calm:?}: {results:?}", clients.len());
        assert!(results.grants.get() >= 7000, "{what}");
        assert!(results.errors.get() < 50, "{what}");
        assert!(held.iter().all(|guard| guard.is_held()), "{what}");
    });
}

#[test]
#[ignore = "slow"]
fn rush_from_the_first_call_keeps_selling_and_costs_no_held_lock() {
    for clients in [4, 25, 100] {
        assert_rush_keeps_selling(clients, Duration::ZERO);
    }
}

#[test]
#[ignore = "slow"]
fn rush_after_a_calm_period_keeps_selling_and_costs_no_held_lock() {
    for clients in [4, 25, 100] {
        assert_rush_keeps_selling(clients, 3 * SECOND);
    }
}

/// No client is ever called much more than usual, and the queue grows so slowly that it could be the link.
#[test]
fn rush_that_builds_up_slowly_keeps_selling() {
    run(async || {
        let clients = fleet(25);
        for rate in (500..2000).step_by(100) {
            buy_among(zipf, &clients, rate, SECOND).await;
        }
        let results = buy_among(zipf, &clients, 2000, 5 * SECOND).await;
        assert!(results.grants.get() >= 3500, "{results:?}");
        assert_eq!(results.errors.get(), 0);
    });
}

/// Sent at once, the batch would fill the store's queue for four times the operation timeout.
#[test]
fn large_batch_takes_one_request_per_lock() {
    run(async || {
        let (server, client) = setup(|it| it);
        server.set_cost(5 * MS);
        let call = |item| client.lock(format!("{item}")).ttl(600 * SECOND).acquire();
        let guards = join_all((0..4000).map(call)).await;
        assert!(guards.iter().all(Result::is_ok));
        assert_eq!(server.requests(Operation::Acquire), 4000);
        assert!(now() < 24 * SECOND, "{:?}", now());
    });
}

#[test]
fn slow_start_sends_a_burst_to_an_idle_store_in_few_round_trips() {
    for (latency, round_trips) in [(MS, 25), (40 * MS, 15)] {
        run(move || async move {
            let server = Server::new("store", Engine::Memory);
            server.set_latency(latency);
            let client = LockClient::new(server.connect());
            let call = |item| spawn(client.lock(format!("{item}")).acquire());
            let calls = Vec::from_iter((0..2000).map(call));
            settle().await;
            assert!(server.requests(Operation::Acquire) < 100);
            assert!(join_all(calls).await.iter().flatten().all(Result::is_ok));
            assert!(now() <= 2 * latency * round_trips, "{:?}", now());
        });
    }
}

#[test]
fn usual_rate_is_not_held_back_when_the_link_slows_down() {
    run(async || {
        let (server, client) = setup(|it| it);
        let clients = [client.clone()];
        spawn(async move { buy(&clients, 1000, 4 * SECOND).await });
        sleep(SECOND).await;
        server.set_latency(60 * MS);
        for _ in 0..20 {
            let guard = client.lock(format!("{:?}", now())).await.unwrap();
            assert_eq!(guard.waited(), 120 * MS);
        }
    });
}

/// Makes a burst of calls about once a second, for the two locks of a `group`.
fn keep_bursting(client: &LockClient, group: usize) {
    let client = client.clone();
    spawn(async move {
        loop {
            for call in 0..24 {
                let turn = client
                    .lock(format!("{group}/{}", call % 2))
                    .wait(2 * SECOND);
                spawn(turn.with(async |_| sleep(30 * MS).await));
            }
            sleep(1050 * MS).await;
        }
    });
}

#[test]
fn usual_rate_is_not_held_back_when_the_link_slows_down_beside_popular_locks() {
    run(async || {
        let (server, client) = setup(|it| it);
        server.set_latency(MS / 2);
        keep_bursting(&client, 0);
        spawn(async move {
            sleep(2250 * MS).await;
            loop {
                server.set_latency(52 * MS + up_to(23 * MS));
                sleep(150 * MS).await;
            }
        });
        assert_eq!(buy(&[client], 200, 8 * SECOND).await.failures(), 0);
    });
}

/// The bursts begin a limit, whose target the disk never meets.
#[test]
fn floor_serves_free_locks_on_an_irregular_disk_beside_popular_ones() {
    for (count, rate) in [(1, 30), (3, 30), (3, 200)] {
        run(move || async move {
            let server = Server::new("store", Engine::Memory);
            server.set_latency(MS / 2);
            let clients = Vec::from_iter((0..count).map(|_| LockClient::new(server.connect())));
            clients.iter().for_each(|it| keep_bursting(it, 0));
            spawn(async move {
                sleep(2 * SECOND).await;
                set_commits(&server, 5 * MS, 125 * MS);
            });
            let results = buy(&clients, rate, 14 * SECOND).await;
            assert_eq!(results.failures(), 0, "{count} clients");
        });
    }
}

/// Each client has the queues of its own locks to itself, and so takes itself for the whole fleet.
#[test]
fn floor_does_not_let_clients_with_separate_locks_overwhelm_the_store() {
    run(async || {
        let server = Server::new("store", Engine::Memory);
        server.set_latency(MS / 10);
        server.set_cost(MS);
        let clients = Vec::from_iter((0..16).map(|_| LockClient::new(server.connect())));
        let held = clients[0].lock("held").ttl(SECOND).await.unwrap();
        for (group, client) in clients.iter().enumerate() {
            keep_bursting(client, group);
        }
        let results = buy(&clients, 500, 10 * SECOND).await;
        assert!(results.errors.get() < 50, "{results:?}");
        assert!(held.is_held());
    });
}

#[test]
fn floor_does_not_lengthen_the_queue_in_a_rush_of_one_client() {
    run(async || {
        let results = buy_among(zipf, &fleet(1), 5000, 5 * SECOND).await;
        assert!(results.grants.get() >= 4250, "{results:?}");
    });
}

#[test]
fn floor_does_not_lengthen_the_queue_if_most_locks_are_busy() {
    run(async || {
        let server = Server::new("store", Engine::Memory);
        server.set_latency(MS / 10);
        server.set_cost(2 * MS);
        let clients = Vec::from_iter((0..4).map(|_| LockClient::new(server.connect())));
        let results = buy_among(|| below(20), &clients, 300, 20 * SECOND).await;
        assert!(results.grants.get() >= 2900, "{results:?}");
    });
}

/// To the new client, its first replies look like those of a saturated store.
#[test]
fn slower_link_fails_no_call_of_a_new_client() {
    for (rate, latency) in [(1000, 15 * MS), (300, 60 * MS)] {
        run(move || async move {
            let (server, client) = setup(|it| it);
            server.set_latency(latency);
            let results = buy(&[client], rate, 4 * SECOND).await;
            assert_eq!(results.failures(), 0, "{latency:?}");
        });
    }
}

/// Returns a new client whose store has answered at once, then stalls, and from then on takes 10 to 30 ms for each reply.
fn client_of_a_slow_disk() -> LockClient {
    client_with_commits_of(10 * MS, 30 * MS)
}

fn client_with_commits_of(shortest: Duration, longest: Duration) -> LockClient {
    let server = Server::new("store", Engine::Memory);
    server.set_latency(MS / 4);
    set_commits(&server, shortest, longest);
    LockClient::new(server.connect())
}

fn set_commits(server: &Server, shortest: Duration, longest: Duration) {
    let mut commit = (Duration::ZERO, Duration::ZERO);
    server.set_faults(move |_| {
        if now() >= commit.1 {
            commit = (shortest + up_to(longest - shortest), now() + 40 * MS);
        }
        Some(Fault::ReplyDelayed(
            commit.0 + (300 * MS).saturating_sub(now()),
        ))
    });
}

#[test]
fn tolerance_covers_irregular_commits_of_free_locks() {
    run(async || {
        let results = buy(&[client_of_a_slow_disk()], 300, 5 * SECOND).await;
        assert_eq!(results.failures(), 0);
    });
}

#[test]
fn tolerance_covers_irregular_commits_if_calls_collide() {
    run(async || {
        let results = buy_among(|| below(400), &[client_of_a_slow_disk()], 1000, 4 * SECOND).await;
        assert_eq!(results.failures(), 0);
    });
}

/// Keeps a long queue on a lock, of calls with this `wait`.
fn keep_queue(client: &LockClient, key: &'static str, wait: Duration) {
    for _ in 0..16 {
        let client = client.clone();
        spawn(async move {
            loop {
                let turn = client.lock(key).wait(wait);
                drop(turn.with(async |_| sleep(5 * MS).await).await);
            }
        });
    }
}

#[test]
fn tolerance_covers_irregular_commits_beside_pools_and_one_popular_lock() {
    run(async || {
        let clients = [client_of_a_slow_disk()];
        keep_queue(&clients[0], "pool/1", 60 * SECOND);
        keep_queue(&clients[0], "pool/2", 60 * SECOND);
        keep_queue(&clients[0], "popular", SECOND);
        let results = buy_among(|| below(400), &clients, 1000, 4 * SECOND).await;
        assert_eq!(results.failures(), 0);
    });
}

#[test]
fn tolerance_rises_once_the_long_queues_are_gone() {
    run(async || {
        let clients = [client_with_commits_of(5 * MS, 120 * MS)];
        buy_among(|| below(2), &clients, 300, SECOND).await;
        buy_among(|| below(400), &clients, 400, 15 * SECOND).await;
        let results = buy_among(|| below(400), &clients, 400, 5 * SECOND).await;
        assert_eq!(results.failures(), 0);
    });
}

#[test]
fn tolerance_rises_if_no_other_client_keeps_the_locks_busy() {
    run(async || {
        let clients = [client_of_a_slow_disk()];
        // A brief rush on two locks lowers it.
        buy_among(|| below(2), &clients, 300, SECOND).await;
        buy_among(|| below(100), &clients, 300, 6 * SECOND).await;
        assert_eq!(
            buy_among(|| below(100), &clients, 300, 3 * SECOND)
                .await
                .failures(),
            0
        );
    });
}

#[test]
fn tolerance_rises_if_commits_of_free_locks_often_exceed_it() {
    run(async || {
        let clients = [client_with_commits_of(50 * MS, 300 * MS)];
        buy(&clients, 50, 25 * SECOND).await;
        assert_eq!(buy(&clients, 50, 5 * SECOND).await.failures(), 0);
    });
}

#[test]
fn slow_start_fails_no_call_of_a_batch_on_a_distant_store() {
    run(async || {
        let server = Server::new("store", Engine::Memory);
        server.set_latency(100 * MS);
        let client = LockClient::new(server.connect());
        let call = |item| client.lock(format!("{item}")).wait(SECOND).acquire();
        assert!(
            join_all((0..3000).map(call))
                .await
                .iter()
                .all(Result::is_ok)
        );
    });
}

#[test]
fn distant_store_fails_no_call_of_a_new_client() {
    run(async || {
        let server = Server::new("store", Engine::Memory);
        server.set_latency(150 * MS);
        let results = buy(&[LockClient::new(server.connect())], 400, 4 * SECOND).await;
        assert_eq!(results.failures(), 0);
    });
}

#[test]
fn store_that_falls_silent_during_a_batch_gives_store_errors() {
    run(async || {
        let (server, client) = setup(|it| it);
        server.set_latency(10 * MS);
        let call = |item| spawn(client.lock(format!("{item}")).wait(3 * SECOND).acquire());
        let batch = Vec::from_iter((0..2000).map(call));
        sleep(50 * MS).await;
        server.set_faults(|_| Some(Fault::RequestLost));
        let results = join_all(batch).await.into_iter().flatten();
        let errors = Vec::from_iter(results.filter_map(Result::err));
        assert!(errors.len() > 1000);
        for error in errors {
            assert!(matches!(error, Error::Store { .. }), "{error}");
        }
    });
}

#[test]
fn recovery_follows_a_long_silence_within_a_second() {
    run(async || {
        let server = Server::new("store", Engine::Memory);
        server.set_latency(25 * MS);
        let clients = [LockClient::new(server.connect())];
        buy(&clients, 200, SECOND).await;
        server.set_faults(|_| Some(Fault::RequestLost));
        buy(&clients, 200, 8 * SECOND).await;
        server.set_faults(|_| None);
        buy(&clients, 200, SECOND).await;
        let results = buy(&clients, 200, 4 * SECOND).await;
        assert_eq!(results.failures(), 0);
    });
}

#[test]
fn unpolled_waiters_of_a_slow_consumer_fail_no_other_call() {
    run(async || {
        let (_server, client) = setup(|it| it);
        let consumer = client.clone();
        spawn(async move {
            sleep(SECOND).await;
            let call = |item| consumer.lock(format!("job/{item}")).acquire();
            let mut guards = stream::iter(0..300).map(call).buffer_unordered(300);
            while let Some(_guard) = guards.next().await {
                sleep(200 * MS).await;
            }
        });
        assert_eq!(buy(&[client], 250, 5 * SECOND).await.failures(), 0);
    });
}

/// Without the limiter, each reply would have arrived in time, and waited for its poll.
#[test]
fn unpolled_waiter_gets_its_lock_when_it_is_polled_after_its_deadline() {
    run(async || {
        let (_server, client) = setup(|it| it);
        let call = |item| client.lock(format!("{item}")).wait(SECOND).into_future();
        let mut calls = Vec::from_iter((0..100).map(call));
        for call in &mut calls {
            assert!(poll!(call).is_pending());
        }
        sleep(2 * SECOND).await;
        assert!(join_all(calls).await.iter().all(Result::is_ok));
    });
}

#[test]
fn turns_serve_short_waits_beside_a_batch_of_any_age() {
    for configure in [identity, |it: LockClientBuilder| it.max_in_flight(1)] {
        run(move || async move {
            let (server, client) = setup(configure);
            server.set_cost(MS);
            let call = |item| spawn(client.lock(format!("batch/{item}")).acquire());
            let batch = Vec::from_iter((0..8000).map(call));
            for pause in [100 * MS, 2 * SECOND] {
                sleep(pause).await;
                for wait in [Duration::ZERO, 500 * MS, 3 * SECOND] {
                    let guard = client.lock(format!("{wait:?}")).wait(wait).await.unwrap();
                    assert!(guard.waited() < 500 * MS, "{:?}", guard.waited());
                }
            }
            assert!(join_all(batch).await.iter().flatten().all(Result::is_ok));
        });
    }
}

#[test]
fn turns_serve_a_long_wait_beside_a_batch_of_short_ones() {
    run(async || {
        let (server, client) = setup(|it| it);
        server.set_cost(MS);
        for item in 0..2500 {
            spawn(client.lock(format!("{item}")).wait(3 * SECOND).acquire());
        }
        sleep(100 * MS).await;
        let waited = client.acquire("k").await.unwrap().waited();
        assert!(waited < 500 * MS, "{waited:?}");
    });
}

#[test]
fn group_of_readers_does_not_wait_for_slow_start() {
    run(async || {
        let (_server, client) = setup(|it| it);
        let readers = join_all((0..60).map(|_| client.read("k").acquire())).await;
        assert!(readers.iter().all(Result::is_ok));
        assert!(now() <= 4 * MS, "{:?}", now());
    });
}

/// A record store serves one client's attempts on a lock one after the other, so they are slow however idle it is.
#[test]
fn busy_lock_does_not_keep_a_client_from_free_locks() {
    run(async || {
        let server = Server::new("records", Engine::Records(Duration::ZERO));
        let client = LockClient::new(server.connect());
        for _ in 0..300 {
            let client = client.clone();
            spawn(async move {
                loop {
                    let turn = client.lock("busy").wait(Wait::Forever);
                    drop(turn.with(async |_| sleep(100 * MS).await).await);
                }
            });
        }
        for tick in 0..300 {
            let is_slowing = (50..90).contains(&tick);
            let latency = if is_slowing {
                25.0 * 1.085_f64.powi(tick - 50)
            } else {
                10.0
            };
            server.set_latency(MS.mul_f64(latency));
            let call = client.lock(format!("free/{tick}")).wait(5 * SECOND);
            spawn(async { drop(call.await) });
            sleep(100 * MS).await;
        }
        assert_eq!(buy(&[client], 10, 5 * SECOND).await.failures(), 0);
    });
}

/// The busy lock's attempts fill the window, so no reply for another lock would show that the store is idle.
#[test]
fn probe_serves_a_free_lock_beside_a_burst_on_a_busy_one() {
    run(async || {
        let server = Server::new("records", Engine::Records(Duration::ZERO));
        server.set_latency(5 * MS);
        let [holder, client] = [(); 2].map(|()| LockClient::new(server.connect()));
        let _held = holder.acquire("busy").await.unwrap();
        spawn(client.lock("busy").acquire());
        sleep(2 * SECOND).await;
        for _ in 0..60 {
            spawn(client.read("busy").wait(2 * SECOND).acquire());
        }
        sleep(MS).await;
        let waited = client.lock("free").wait(SECOND).await.unwrap().waited();
        assert!(waited < 30 * MS, "{waited:?}");
    });
}
