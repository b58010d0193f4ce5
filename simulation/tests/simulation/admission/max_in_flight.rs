//! The fixed limit on new requests in flight.

use std::time::Duration;

use futures_util::{future::join_all, poll};
use lock_core::{Error, LockClient, LockClientBuilder};
use simulation::{Engine, Fault, MS, Operation, SECOND, Server, now, run, sleep};

use super::setup;
use crate::support::{settle, spawn};

fn with_limit_of_one() -> (Server, LockClient) {
    setup(|it| it.max_in_flight(1))
}

/// Starts calls for free locks, which keep the only slot taken for two seconds.
async fn fill_slot(client: &LockClient) {
    for index in 0..1000 {
        spawn(client.lock(format!("free/{index}")).acquire());
    }
    settle().await;
}

async fn time_of<T>(call: impl IntoFuture<Output = Result<T, Error>>) -> Duration {
    let begin = now();
    drop(call.await.unwrap());
    now() - begin
}

#[test]
fn max_in_flight_applies_from_first_call() {
    run(async || {
        let (server, client) = setup(|it| it.max_in_flight(3));
        let calls = (0..30).map(|index| spawn(client.lock(format!("k{index}")).acquire()));
        let calls = Vec::from_iter(calls);
        settle().await;
        assert_eq!(server.requests(Operation::Acquire), 3);
        let guards = join_all(calls).await;
        assert!(guards.iter().all(|it| matches!(it, Some(Ok(_)))));
        assert!(now() < 21 * MS, "{:?}", now());
    });
}

#[test]
fn max_in_flight_applies_after_an_unpolled_waiter() {
    run(async || {
        let (server, client) = with_limit_of_one();
        spawn(client.lock("first").acquire());
        settle().await;
        let mut unpolled = Box::pin(client.lock("unpolled").acquire());
        assert!(poll!(&mut unpolled).is_pending());
        sleep(10 * MS).await;
        server.set_latency(200 * MS);
        for index in 0..10 {
            spawn(client.lock(format!("free/{index}")).acquire());
        }
        sleep(300 * MS).await;
        assert_eq!(server.requests(Operation::Acquire), 2);
    });
}

#[test]
fn max_in_flight_holds_back_no_renewal_release_or_reentrant_call() {
    run(async || {
        let (_, client) = with_limit_of_one();
        let (owner, shared) = (client.owner(), client.owner());
        let _outer = owner.lock("owned").await.unwrap();
        let _read = client.read("shared").owner(&shared).await.unwrap();
        let short = client.lock("short").ttl(300 * MS).await.unwrap();
        fill_slot(&client).await;
        assert_eq!(time_of(owner.lock("owned")).await, Duration::ZERO);
        assert!(time_of(shared.lock("shared")).await <= 4 * MS);
        assert_eq!(time_of(short.renew(300 * MS)).await, 2 * MS);
        sleep(SECOND).await;
        assert_eq!(time_of(short.release()).await, 2 * MS);
        assert!(time_of(client.lock("new")).await > SECOND / 2);
    });
}

#[test]
fn max_in_flight_holds_back_no_set_that_has_a_lock() {
    run(async || {
        let (server, client) = with_limit_of_one();
        let rival = LockClient::new(server.connect());
        let blocking = rival.acquire("b").await.unwrap();
        let set = spawn(client.lock_all(["a", "b", "c", "d"]).acquire());
        sleep(100 * MS).await;
        fill_slot(&client).await;
        blocking.release().await.unwrap();
        assert!(time_of(async { set.await.unwrap() }).await < 20 * MS);
    });
}

/// The waiters' further attempts are slow, as when Postgres holds them back for its next batch.
#[test]
fn max_in_flight_does_not_count_waiters() {
    run(async || {
        let (server, client) = with_limit_of_one();
        let rival = LockClient::new(server.connect());
        let keys = Vec::from_iter((0..100).map(|index| format!("busy/{index}")));
        let _held = rival.lock_all(&keys).await.unwrap();
        for key in &keys {
            spawn(client.lock(key).acquire());
        }
        sleep(SECOND).await;
        server.set_latency(100 * MS);
        let before = server.requests(Operation::Acquire);
        for index in 0..30 {
            let lock = client.lock(format!("free/{index}"));
            assert_eq!(time_of(lock).await, 200 * MS);
        }
        assert!(server.requests(Operation::Acquire) > before + 130);
    });
}

#[test]
fn max_in_flight_gives_timeout_or_store_error_but_never_busy() {
    run(async || {
        let (server, client) = with_limit_of_one();
        server.set_latency(50 * MS);
        fill_slot(&client).await;
        // A shorter wait would take turns with those calls.
        let waited = client.lock("a").wait(4 * SECOND).await.unwrap_err();
        assert!(matches!(waited, Error::Timeout { .. }), "{waited}");
        let tries = (0..200).map(|index| client.try_acquire(format!("b{index}")));
        let errors = Vec::from_iter(join_all(tries).await.into_iter().filter_map(Result::err));
        assert!(!errors.is_empty());
        for error in errors {
            assert!(error.to_string().contains("overloaded"), "{error}");
        }
    });
}

/// One request gets no reply, as from a frozen shard, while the store answers another.
#[test]
fn max_in_flight_changes_no_error_unless_it_is_reached() {
    run(async || {
        let (server, client) = setup(|it| it.max_in_flight(2));
        server.set_faults(|_| Some(Fault::RequestLost));
        let unanswered = spawn(client.lock("a").wait(SECOND).acquire());
        sleep(100 * MS).await;
        server.set_faults(|_| None);
        let _answered = client.acquire("b").await.unwrap();
        let error = unanswered.await.unwrap().unwrap_err();
        assert!(matches!(error, Error::Store { .. }), "{error}");
    });
}

/// Returns when the last of 500 calls has failed with a store error.
async fn time_to_fail(
    configure: fn(LockClientBuilder) -> LockClientBuilder,
    fault: Fault,
    wait: Duration,
) -> Duration {
    let (server, client) = setup(configure);
    drop(client.acquire("before").await.unwrap());
    sleep(SECOND).await;
    server.stop(fault);
    let begin = now();
    let calls = (0..500).map(|index| client.lock(format!("k{index}")).wait(wait).acquire());
    for result in join_all(calls).await {
        assert!(matches!(result, Err(Error::Store { .. })), "{result:?}");
    }
    now() - begin
}

#[test]
fn max_in_flight_does_not_delay_errors_of_dead_store() {
    for fault in [Fault::Refused, Fault::RequestLost] {
        for wait in [Duration::ZERO, SECOND, 10 * SECOND] {
            run(|| async move {
                let without = time_to_fail(|it| it, fault, wait).await;
                let with = time_to_fail(|it| it.max_in_flight(1), fault, wait).await;
                // The first attempt has to show that the store is down. A call that waits may end 100 ms late (clause 13).
                assert!(
                    with <= (without + 5 * MS).max(wait + 100 * MS * u32::from(!wait.is_zero())),
                    "{fault:?}, {wait:?}: {with:?} instead of {without:?}"
                );
            });
        }
    }
}

#[test]
fn max_in_flight_applies_again_after_outage() {
    run(async || {
        let (server, client) = with_limit_of_one();
        server.set_faults(|_| Some(Fault::Refused));
        sleep(2 * SECOND).await;
        client.try_acquire("during").await.unwrap_err();
        server.set_faults(|_| None);
        let _after = client.acquire("after").await.unwrap();
        let before = server.requests(Operation::Acquire);
        fill_slot(&client).await;
        assert_eq!(server.requests(Operation::Acquire), before + 1);
    });
}

#[test]
fn max_in_flight_rejects_zero_and_strict_fifo() {
    run(async || {
        let builder = || LockClient::builder(Server::new("s", Engine::Memory).connect());
        for builder in [
            builder().max_in_flight(0),
            builder().max_in_flight(1).strict_fifo(true),
        ] {
            let error = builder.build().unwrap_err();
            assert!(matches!(error, Error::InvalidConfig { .. }), "{error}");
            assert!(error.to_string().contains("max_in_flight"), "{error}");
        }
    });
}
