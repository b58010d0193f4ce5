//! Each test's name begins with a rule of admission control, and the test fails without that rule.

use std::{sync::atomic::Ordering::SeqCst, time::Duration};

use futures_util::{
    FutureExt,
    future::{join_all, try_join_all},
    poll,
};
use lock_core::{Acquire, DistributedLock, LockClient, LockKey};
use simulation::{
    Fault, MS, Operation, Process, SECOND, Server,
    load::{Arrivals, Callers, Load, Lock, SlowHolder},
    now, run, sleep, timeout,
};

use super::{callers, load, setup, spawn_waiters};
use crate::support;

fn queued(server: &Server) -> usize {
    server.view(&LockKey::new("k").unwrap()).waiters.len()
}

fn buyers(clients: usize, lock: Lock) -> Callers {
    callers(clients, Arrivals::PerSecond(1200), lock)
}

/// A store that serves 500 requests a second.
fn slow_store(callers: Callers) -> Load {
    Load {
        cost: 2 * MS,
        hold: 20 * MS,
        ..load(callers.clients.end, [callers])
    }
}

/// Asserts that a sale gets at least `percent` of the grants that eight workers get without overload.
#[track_caller]
fn assert_sale_throughput(sale: Load, percent: u32) {
    let calm = Load {
        callers: vec![callers(4, Arrivals::Workers(8), Lock::Exclusive)],
        ..sale.clone()
    };
    let (sale, calm) = (sale.run(0, false), calm.run(0, false));
    assert!(
        sale.total() * 100 >= calm.total() * percent && sale.errors == 0,
        "{sale}; calm: {calm}"
    );
}

/// Spawns a call every millisecond.
async fn spawn_calls(calls: usize, call: impl Fn() -> Acquire) {
    for _ in 0..calls {
        Process::current().spawn(call().acquire());
        sleep(MS).await;
    }
}

#[test]
fn inheritance_avoids_withdrawals_in_overload() {
    run(async || {
        let (server, client) = setup(|it| it);
        let _held = client.acquire("k").await.unwrap();
        spawn_calls(3000, || client.lock("k").wait(500 * MS)).await;
        assert_eq!(server.requests(Operation::Release), 0);
        assert!(server.requests(Operation::Acquire) < 100);
    });
}

#[test]
fn small_start_gives_a_new_client_four_places_in_a_long_queue() {
    run(async || {
        let (server, pool) = setup(|it| it.strict_fifo(true));
        let _held = pool.acquire("k").await.unwrap();
        spawn_waiters(&pool, "k", 100);
        sleep(10 * MS).await;
        let client = LockClient::new(server.connect());
        spawn_calls(900, || client.lock("k")).await;
        assert_eq!(queued(&server), 104);
    });
}

#[test]
fn congestion_keeps_short_waits_out_of_a_long_queue() {
    for (is_congested, wait, expected) in [
        (true, 2 * SECOND, 8),
        (true, 30 * SECOND, 40),
        (false, 2 * SECOND, 40),
    ] {
        run(move || async move {
            let (store, faulty, client) = support::setup();
            faulty.faults.is_congested.store(is_congested, SeqCst);
            let _held = client.acquire("k").await.unwrap();
            spawn_calls(40, || client.lock("k").wait(wait)).await;
            sleep(500 * MS).await;
            let lock = store.inspect(&LockKey::new("k").unwrap()).await.unwrap();
            assert_eq!(lock.unwrap().waiters.len(), expected);
        });
    }
}

#[test]
fn congestion_serves_the_calls_that_it_holds_back_in_order() {
    run(async || {
        let (_store, faulty, client) = support::setup();
        faulty.faults.is_congested.store(true, SeqCst);
        let call = |_| {
            let turn = client.lock("k").wait(SECOND);
            turn.with(async |_| sleep(10 * MS).then(async |()| now()).await)
        };
        let ends = try_join_all((0..30).map(call)).await.unwrap();
        assert!(ends.is_sorted() && now() < 400 * MS, "{ends:?}");
    });
}

/// Calls with explicit owners cannot inherit places, so the slow holder reduces their client to one place.
#[test]
fn catching_up_stops_timeouts_after_slow_holder() {
    for (workers, rate, wait) in [(30, 40, 500 * MS), (10, 100, SECOND)] {
        let pool = Callers {
            wait: 35 * SECOND,
            ..callers(1, Arrivals::Workers(workers), Lock::Exclusive)
        };
        let light = Callers {
            clients: 1..2,
            wait,
            ..callers(0, Arrivals::PerSecond(rate), Lock::Owned)
        };
        let load = Load {
            slow_holder: Some(SlowHolder {
                arrives_at: SECOND,
                hold: 1500 * MS,
            }),
            ..load(2, [pool, light])
        };
        assert_eq!(load.run(0, false).timeouts, 0, "{workers} workers");
    }
}

#[test]
fn catching_up_stops_when_the_queue_is_longer_than_the_wait() {
    let buyers = Callers {
        wait: 200 * MS,
        ..buyers(30, Lock::Exclusive)
    };
    let tally = load(30, [buyers]).run(0, false);
    assert!(tally.queued <= 3 * 30, "{tally}");
}

#[test]
fn withdrawal_keeps_one_place_without_inheritance() {
    for is_shared in [false, true] {
        run(move || async move {
            let (server, client) = setup(|it| it);
            let _held = client.acquire("k").await.unwrap();
            let call = || client.owner().lock("k").wait(500 * MS);
            spawn_calls(3000, || if is_shared { call().shared() } else { call() }).await;
            assert!(queued(&server) <= 1, "{}", queued(&server));
        });
    }
}

#[test]
fn newest_first_keeps_throughput_without_inheritance() {
    assert_sale_throughput(load(4, [buyers(4, Lock::Owned)]), 90);
    assert_sale_throughput(slow_store(buyers(30, Lock::Owned)), 90);
}

#[test]
fn short_queue_fills_immediately_up_to_its_limit() {
    run(async || {
        let (server, client) = setup(|it| it);
        let _held = client.acquire("k").await.unwrap();
        spawn_calls(900, || client.lock("k")).await;
        assert!((64..80).contains(&queued(&server)), "{}", queued(&server));
    });
}

#[test]
fn long_wait_lets_a_stream_of_calls_join_a_long_queue_after_a_second() {
    run(async || {
        let (server, client) = setup(|it| it);
        let _held = client.acquire("k").await.unwrap();
        spawn_calls(1500, || client.lock("k")).await;
        assert!(
            (480..=500).contains(&queued(&server)),
            "{}",
            queued(&server)
        );
    });
}

#[test]
fn end_of_a_burst_lets_its_calls_join_up_to_a_long_queue() {
    run(async || {
        let (server, client) = setup(|it| it);
        let _held = client.acquire("k").await.unwrap();
        spawn_waiters(&client, "k", 2000);
        sleep(900 * MS).await;
        assert!(
            (1024..1030).contains(&queued(&server)),
            "{}",
            queued(&server)
        );
    });
}

#[test]
fn withdrawal_has_no_effect_once_the_overload_has_ended() {
    run(async || {
        let (server, client) = setup(|it| it);
        let _held = client.acquire("k").await.unwrap();
        spawn_waiters(&client, "k", 1);
        spawn_calls(100, || client.lock("k").wait(10 * MS)).await;
        sleep(1100 * MS).await;
        spawn_waiters(&client, "k", 10);
        sleep(10 * MS).await;
        assert_eq!(queued(&server), 11);
    });
}

#[test]
fn increase_gives_a_pool_its_share_of_a_long_queue() {
    let pool = |clients| Callers {
        clients,
        wait: 35 * SECOND,
        ..callers(0, Arrivals::Workers(200), Lock::Exclusive)
    };
    let tally = load(2, [pool(0..1), pool(1..2)]).run(0, false);
    assert!(tally.queued >= 395, "{tally}");
}

#[test]
fn decrease_shrinks_queue_in_overload() {
    for (lock, is_dropped) in [
        (Lock::Exclusive, false),
        (Lock::Permit, false),
        (Lock::Permit, true),
    ] {
        let buyers = Callers {
            is_dropped,
            ..callers(4, Arrivals::PerSecond(3000), lock)
        };
        let sale = Load {
            hold: 20 * MS,
            ..load(4, [buyers])
        };
        let tally = sale.run(0, false);
        assert!(tally.queued <= 16, "{lock:?}: {tally}");
    }
}

#[test]
fn poll_probe_frees_the_places_of_futures_that_are_not_polled() {
    run(async || {
        let (server, client) = setup(|it| it);
        server.set_faults(|_| (now() == Duration::ZERO).then_some(Fault::RequestLost));
        let mut parked = Vec::from_iter((0..4).map(|_| client.lock("k").into_future()));
        for future in &mut parked {
            assert!(poll!(future).is_pending());
        }
        let guard = client.lock("k").wait(100 * MS).await.unwrap();
        assert_eq!(guard.waited(), SECOND + 2 * MS);
    });
}

#[test]
fn spare_limit_caps_spare_places_before_overload() {
    run(async || {
        let (server, client) = setup(|it| it);
        let work = async |client: LockClient| {
            while now() < 2 * SECOND {
                client.lock("k").with(async |_| ()).await.unwrap();
            }
            std::mem::forget(client.acquire("k").await);
        };
        for _ in 0..3 {
            Process::current().spawn(work(client.clone()));
        }
        sleep(2100 * MS).await;
        let before = server.requests(Operation::Acquire);
        spawn_calls(900, || client.lock("k")).await;
        assert!(server.requests(Operation::Acquire) - before < 200);
    });
}

#[test]
fn newest_first_applies_only_when_calls_give_up() {
    run(async || {
        let (_, client) = setup(|it| it);
        let held = client.acquire("k").await.unwrap();
        spawn_waiters(&client, "k", 1);
        sleep(10 * SECOND).await;
        let turn = |wait| client.lock("k").wait(wait).with(async |it| it.token());
        let turns = (0..500).map(|n| turn(if n % 2 == 0 { 2 } else { 35 } * SECOND));
        let tokens = Process::current().spawn(join_all(turns));
        held.release().await.unwrap();
        let tokens = tokens.await.unwrap().into_iter().map(Result::unwrap);
        assert!(tokens.is_sorted());
    });
}

#[test]
fn newest_first_does_not_starve_a_call_that_outlasts_the_dropped_ones() {
    run(async || {
        let (_, client) = setup(|it| it);
        let buyers = client.clone();
        Process::current().spawn(async move {
            loop {
                let buy = buyers.lock("k").with(async |_| sleep(10 * MS).await);
                Process::current().spawn(timeout(200 * MS, buy));
                sleep(2 * MS).await;
            }
        });
        sleep(2 * SECOND).await;
        assert!(client.acquire("k").await.unwrap().waited() < SECOND);
    });
}

#[test]
fn lookups_are_shared_among_many_clients() {
    assert_sale_throughput(load(100, [buyers(100, Lock::Named)]), 90);
}

#[test]
fn lookups_are_not_sent_for_a_new_owner() {
    run(async || {
        let (server, client) = setup(|it| it);
        let _held = client.acquire("k").await.unwrap();
        spawn_calls(2000, || client.owner().lock("k").wait(500 * MS)).await;
        assert_eq!(server.requests(Operation::Inspect), 0);
    });
}

#[test]
fn lookups_find_holder_for_call_prepared_before_its_owner_was_shared() {
    run(async || {
        let (server, client) = setup(|it| it);
        let (owner, other) = (client.owner(), LockClient::new(server.connect()));
        let call = owner.lock("k").shared().wait(5 * SECOND);
        let _held = other.read("k").owner(&owner).await.unwrap();
        spawn_waiters(&client, "k", 2000);
        sleep(100 * MS).await;
        assert!(call.await.unwrap().waited() < 100 * MS);
    });
}

#[test]
fn lookups_find_remote_holder_within_wait() {
    run(async || {
        let (server, pool) = setup(|it| it.strict_fifo(true));
        let owner = pool.owner();
        let writer = pool.acquire("k").await.unwrap();
        let read = Process::current().spawn(owner.lock("k").shared().acquire());
        sleep(10 * MS).await;
        spawn_waiters(&pool, "k", 1100);
        sleep(10 * MS).await;
        let client = LockClient::new(server.connect());
        spawn_waiters(&client, "k", 10);
        sleep(10 * MS).await;
        // The holder lookup for this call uses up the client's lookup budget for three seconds.
        Process::current().spawn(client.lock("k").owner(client.owner().id()).acquire());
        sleep(100 * MS).await;
        writer.release().await.unwrap();
        let _read = read.await.unwrap().unwrap();
        let again = client.read("k").owner(&owner).wait(SECOND).await;
        assert!(again.unwrap().waited() < 520 * MS);
    });
}

#[test]
fn sets_that_hold_a_lock_never_wait_for_a_place() {
    run(async || {
        let (server, client) = setup(|it| it);
        let _held = client.acquire("k").await.unwrap();
        let first = client.acquire("a").await.unwrap();
        Process::current().spawn(client.lock_all(["a", "k"]).acquire());
        sleep(10 * MS).await;
        spawn_waiters(&client, "k", 1000);
        sleep(80 * MS).await;
        let before = queued(&server);
        first.release().await.unwrap();
        sleep(10 * MS).await;
        assert_eq!(queued(&server), before + 1);
    });
}

#[test]
fn group_admits_first_readers_in_one_round_trip() {
    run(async || {
        let (_, client) = setup(|it| it);
        join_all((0..64).map(|_| client.read("k").acquire())).await;
        assert_eq!(now(), 2 * MS);
    });
}
