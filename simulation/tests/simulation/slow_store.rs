//! Only the deadline of a lease gives up a lock, and nothing else delays its renewal.

use std::time::Duration;

use lock_core::{LockClient, LockGuard, Majority, Outcome};
use simulation::{
    Engine, Fault, MS, Operation, Process, SECOND, Server, now, run, sleep, sleep_until, timeout,
};

use crate::support::{assert_within, validity};

/// A server whose stores have the default timeout of Redis.
fn server(engine: Engine) -> Server {
    let server = Server::new("s", engine);
    server.set_timeout(3 * SECOND);
    server
}

async fn assert_kept(guard: &LockGuard) {
    assert_eq!(timeout(120 * SECOND, guard.lost()).await, None);
}

#[test]
fn lock_survives_replies_beyond_store_timeout() {
    for (engine, reply) in [
        (Engine::Memory, 14),
        (Engine::RowsAndQueue, 14),
        // These read before they write.
        (Engine::Rows, 7),
        (Engine::Records(Duration::ZERO), 7),
    ] {
        run(|| async move {
            let server = server(engine);
            let client = LockClient::new(server.connect());
            let guards = [client.lock("k").await, client.read("r").await].map(Result::unwrap);
            server.set_faults(move |_| Some(Fault::Slow(reply * SECOND)));
            sleep(120 * SECOND).await;
            for guard in &guards {
                assert!(guard.is_held(), "{engine:?}: {guard:?}");
            }
        });
    }
}

/// The second vote is missing, so the renewal needs the slow third one.
#[test]
fn majority_awaits_slow_deciding_vote() {
    run(async || {
        let servers = [(); 3].map(|()| server(Engine::Voter));
        let stores = Majority::new(servers.iter().map(Server::connect)).unwrap();
        let guard = LockClient::new(std::sync::Arc::new(stores)).lock("k").await;
        servers[1].wipe(MS, Duration::MAX / 2);
        servers[2].set_faults(|_| Some(Fault::Slow(5 * SECOND)));
        assert_kept(&guard.unwrap()).await;
    });
}

#[test]
fn majority_survives_slow_replies_beside_silent_voter() {
    run(async || {
        let servers = [(); 3].map(|()| server(Engine::Voter));
        let stores = Majority::new(servers.iter().map(Server::connect)).unwrap();
        let guard = LockClient::new(std::sync::Arc::new(stores)).lock("k").await;
        servers[0].set_faults(|_| Some(Fault::RequestLost));
        for server in &servers[1..] {
            server.set_faults(|_| Some(Fault::Slow(13 * SECOND)));
        }
        assert_kept(&guard.unwrap()).await;
    });
}

/// The server works on one request at a time, as on a row with slow commits. So each further try delays the next renewal.
#[test]
fn further_tries_do_not_use_up_slow_server() {
    for onset in 1..=20 {
        run(|| async move {
            let server = server(Engine::Memory);
            let lock = LockClient::new(server.connect()).lock("k");
            let guard = lock.ttl(10 * SECOND).await.unwrap();
            sleep(onset * SECOND).await;
            server.set_cost(2 * SECOND);
            assert_kept(&guard).await;
        });
    }
}

#[test]
fn steadily_slow_store_gets_no_further_tries() {
    run(async || {
        let server = server(Engine::Memory);
        let _guard = LockClient::new(server.connect()).lock("k").await.unwrap();
        server.set_faults(|_| Some(Fault::Slow(4 * SECOND)));
        sleep(20 * SECOND).await;
        let (renewals, connections) = (server.requests(Operation::Renew), server.connections());
        sleep(90 * SECOND).await;
        assert!(server.requests(Operation::Renew) <= renewals + 10);
        assert_eq!(server.connections(), connections);
    });
}

#[test]
fn lost_renewal_is_repeated_after_a_second() {
    run(async || {
        let server = server(Engine::Memory);
        let guard = LockClient::new(server.connect()).lock("k").await.unwrap();
        sleep(5 * SECOND).await;
        let mut fault = Some(Fault::RequestLost);
        server.set_faults(move |_| fault.take());
        let is_sent = async || server.requests(Operation::Renew) == 2;
        assert_within(10 * SECOND, "a renewal is sent", is_sent).await;
        let is_renewed = async || guard.valid_for() > 29 * SECOND;
        assert_within(1010 * MS, "the lock is renewed", is_renewed).await;
        assert!(guard.renewal_error().is_none());
    });
}

/// The releases keep their connection busy for longer than the lease lasts.
#[test]
fn renewal_does_not_wait_for_releases() {
    run(async || {
        let server = Server::new("s", Engine::Memory);
        let client = LockClient::new(server.connect());
        let guard = client.lock("leader").ttl(3 * SECOND).await.unwrap();
        let is_release = |operation| operation == Operation::Release;
        server.set_faults(move |it| is_release(it.operation).then_some(Fault::Delayed(4 * SECOND)));
        for number in 0..1000 {
            drop(client.lock(format!("item/{number}")).await.unwrap());
            sleep(10 * MS).await;
            assert!(guard.valid_for() > validity(3 * SECOND) - 1110 * MS);
        }
    });
}

#[test]
fn watchdog_opens_second_handle_only_beside_renewals() {
    run(async || {
        let server = server(Engine::Memory);
        let client = LockClient::new(server.connect());
        let short_cycle = async || {
            let (_outer, inner) = (client.lock("a").await, client.lock("b").await);
            drop(inner);
            sleep(10 * MS).await;
        };
        for _ in 0..3 {
            short_cycle().await;
            let _long = client.lock("long").await.unwrap();
            sleep(40 * SECOND).await;
        }
        sleep(SECOND).await;
        assert_eq!(server.connections(), 2);
        let _long = client.lock("long").await.unwrap();
        sleep(3 * SECOND).await;
        short_cycle().await;
        assert_eq!(server.connections(), 3);
    });
}

/// The first release is lost on a handle that never connects.
#[test]
fn release_moves_to_main_handle_after_last_lock() {
    run(async || {
        let server = server(Engine::Memory);
        let client = LockClient::new(server.connect());
        let [first, second] = [client.lock("a").await, client.lock("b").await];
        sleep(20 * SECOND).await;
        let mut fault = Some(Fault::RequestLost);
        server.set_faults(move |_| fault.take());
        drop(first);
        sleep(MS).await;
        drop(second);
        let is_free = async || server.view(&"a".parse().unwrap()).members.is_empty();
        assert_within(5 * MS, "the first lock is released", is_free).await;
    });
}

#[test]
fn run_once_retries_for_operation_timeout() {
    run(async || {
        let server = server(Engine::Memory);
        let client = LockClient::new(server.connect());
        server.restart(3 * SECOND);
        client.try_acquire("k").await.unwrap_err();
        assert!(now() < 10 * MS);
        let done = client.lock("k").run_once(async |_| ()).await;
        assert_eq!(done.unwrap(), Outcome::Done(()));

        sleep_until(10 * SECOND).await;
        server.restart(60 * SECOND);
        let set = client.lock_all(["a", "b"]).run_once(async |_| ());
        set.await.unwrap_err();
        assert_eq!(now(), 15 * SECOND);
    });
}

#[test]
fn acquire_retries_start_of_watchdog_thread() {
    run(async || {
        let client = LockClient::new(server(Engine::Memory).connect());
        Process::current().refuse_threads(2 * SECOND);
        let error = client.try_acquire("k").await.unwrap_err();
        assert!(error.to_string().contains("thread"), "{error}");
        assert_kept(&client.acquire("k").await.unwrap()).await;
    });
}
