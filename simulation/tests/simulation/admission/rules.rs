//! Each test fails without the rule of admission control that begins its name.

use std::time::Duration;

use futures_util::{future::join_all, poll};
use lock_core::{LockClient, LockKey};
use simulation::{
    Fault, MS, Operation, Process, SECOND, Server,
    load::{Arrivals, Callers, Load, Lock, SlowHolder},
    now, run, sleep, timeout,
};

use super::{callers, load, setup, spawn_waiters};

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

/// Asserts that a sale has at least `percent` of the grants that eight patient workers get.
#[track_caller]
fn assert_sells(sale: Load, percent: u32) {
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

/// One waiter of each client is already more than this store can serve within a wait. The test also fails if
/// withdrawals are repeated without regard to the store's reply time.
#[test]
fn small_start_keeps_100_clients_from_swamping_a_slow_store() {
    assert_sells(slow_store(buyers(100, Lock::Exclusive)), 30);
}

#[test]
fn pacing_limits_the_calls_without_a_reply() {
    run(async || {
        let (server, client) = setup(|it| it);
        let _held = client.acquire("k").await.unwrap();
        spawn_waiters(&client, "k", 30);
        sleep(1100 * MS).await;
        server.set_latency(200 * MS);
        let before = server.requests(Operation::Acquire);
        spawn_waiters(&client, "k", 30);
        sleep(300 * MS).await;
        assert_eq!(server.requests(Operation::Acquire) - before, 8);
    });
}

#[test]
fn short_queue_fills_at_once_but_no_further() {
    run(async || {
        let (server, client) = setup(|it| it);
        let _held = client.acquire("k").await.unwrap();
        spawn_waiters(&client, "k", 1000);
        sleep(SECOND / 2).await;
        assert!((64..80).contains(&queued(&server)), "{}", queued(&server));
    });
}

#[test]
fn skipping_learns_from_withdrawals_how_long_calls_need() {
    assert_sells(slow_store(buyers(30, Lock::Exclusive)), 90);
}

#[test]
fn increase_gives_a_pool_its_share_of_a_long_queue() {
    let pool = |clients| Callers {
        clients,
        wait: 35 * SECOND,
        ..callers(0, Arrivals::Workers(70), Lock::Exclusive)
    };
    let tally = load(2, [pool(0..1), pool(1..2)]).run(0, false);
    assert!(tally.queued >= 135, "{tally}");
}

/// The test also fails if the short queue is refilled while calls give up.
#[test]
fn decrease_leaves_one_waiter_at_a_lock_that_serves_none() {
    run(async || {
        let (server, client) = setup(|it| it);
        let _held = client.acquire("k").await.unwrap();
        for _ in 0..3000 {
            Process::current().spawn(client.lock("k").wait(500 * MS).acquire());
            sleep(MS).await;
        }
        assert!(queued(&server) <= 1, "{}", queued(&server));
    });
}

#[test]
fn standing_queue_is_drained_in_a_sale() {
    for is_dropped in [false, true] {
        let buyers = Callers {
            is_dropped,
            ..callers(4, Arrivals::PerSecond(3000), Lock::Permit)
        };
        let sale = Load {
            hold: 20 * MS,
            ..load(4, [buyers])
        };
        let tally = sale.run(0, false);
        assert!(tally.queued <= 16, "{tally}");
    }
}

#[test]
fn standing_queue_keeps_enough_waiters_for_a_semaphore() {
    let run = |callers| {
        let load = Load {
            hold: 20 * MS,
            ..load(4, [callers])
        };
        load.run(0, false)
    };
    let calm = run(callers(4, Arrivals::Workers(8), Lock::Permit));
    let sale = run(Callers {
        is_dropped: true,
        ..callers(4, Arrivals::PerSecond(3000), Lock::Permit)
    });
    assert!(
        sale.total() * 100 >= calm.total() * 96,
        "{sale}; calm: {calm}"
    );
}

/// FIFO order would take 1.4 times the wait. Draining the queue would leave the lock to the patient client.
#[test]
fn standing_queue_is_left_alone_at_a_lock_near_its_limit() {
    let hurried = callers(1, Arrivals::Workers(200), Lock::Exclusive);
    let patient = Callers {
        clients: 1..2,
        wait: 35 * SECOND,
        ..callers(0, Arrivals::Workers(20), Lock::Exclusive)
    };
    let grants = load(2, [hurried, patient]).run(0, false).grants;
    assert!(grants[0] > grants[1], "{grants:?}");
}

#[test]
fn standing_queue_of_readers_is_not_drained() {
    let writers = Callers {
        clients: 1..2,
        wait: 35 * SECOND,
        ..callers(0, Arrivals::Workers(2), Lock::Exclusive)
    };
    let load = Load {
        hold: 50 * MS,
        cost: MS / 50,
        slow_holder: Some(SlowHolder {
            arrives_at: SECOND,
            hold: 1500 * MS,
        }),
        ..load(2, [buyers(1, Lock::Read), writers])
    };
    let tally = load.run(0, false);
    assert!(tally.total() > 5000, "{tally}");
}

#[test]
fn expiry_lets_patient_waiters_reach_the_store_in_order_while_the_lock_is_held() {
    run(async || {
        let (server, client) = setup(|it| it);
        let held = client.acquire("k").await.unwrap();
        let turn = |_| client.lock("k").with(async |guard| guard.token());
        let tokens = Process::current().spawn(join_all((0..1000).map(turn)));
        sleep(5 * SECOND).await;
        assert_eq!(server.view(&LockKey::new("k").unwrap()).waiters.len(), 1000);
        held.release().await.unwrap();
        let tokens = tokens.await.unwrap().into_iter().map(Result::unwrap);
        assert!(tokens.is_sorted());
    });
}

#[test]
fn expiry_frees_the_slots_of_futures_that_are_not_polled() {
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
fn no_savings_are_left_for_a_rush_after_a_calm_time() {
    run(async || {
        let (server, client) = setup(|it| it);
        let work = async |client: LockClient| {
            while now() < 2 * SECOND {
                client.with_lock("k", async |_| ()).await.unwrap();
            }
            std::mem::forget(client.acquire("k").await);
        };
        for _ in 0..3 {
            Process::current().spawn(work(client.clone()));
        }
        sleep(2100 * MS).await;
        let before = server.requests(Operation::Acquire);
        spawn_waiters(&client, "k", 1000);
        sleep(SECOND / 2).await;
        assert!(server.requests(Operation::Acquire) - before < 200);
    });
}

#[test]
fn skipping_keeps_a_sale_going() {
    assert_sells(load(4, [buyers(4, Lock::Exclusive)]), 90);
}

/// Calls have needed 200 ms. When the only slot is freed, the older call has about 300 ms left.
#[test]
fn skipping_passes_over_a_call_that_would_only_just_be_served() {
    run(async || {
        let (_, client) = setup(|it| it);
        let held = client.acquire("k").await.unwrap();
        let turn = |wait| {
            let turn = client.lock("k").wait(wait).with(async |it| it.token());
            Process::current().spawn(turn)
        };
        let first = join_all((0..30).map(|_| turn(200 * MS)));
        sleep(190 * MS).await;
        turn(200 * MS);
        first.await;
        sleep(10 * MS).await;
        let older = turn(500 * MS);
        sleep(MS).await;
        let newer = turn(2 * SECOND);
        sleep(250 * MS).await;
        held.release().await.unwrap();
        assert!(newer.await.unwrap().unwrap() < older.await.unwrap().unwrap());
    });
}

#[test]
fn skipping_ends_when_no_call_gives_up() {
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
fn patience_keeps_a_sale_of_dropped_futures_going() {
    let buyers = Callers {
        is_dropped: true,
        ..buyers(4, Lock::Exclusive)
    };
    assert_sells(load(4, [buyers]), 90);
}

/// The ages of dropped futures scatter, and so do the times that calls need.
#[test]
fn patience_and_skipping_rely_on_more_than_the_last_call() {
    let buyers = Callers {
        is_dropped: true,
        wait: 3 * SECOND,
        ..callers(4, Arrivals::PerSecond(3000), Lock::Exclusive)
    };
    assert_sells(load(4, [buyers]), 97);
}

#[test]
fn patience_does_not_starve_a_call_that_outlasts_the_dropped_ones() {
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
    assert_sells(load(100, [buyers(100, Lock::Owned)]), 90);
}

#[test]
fn sets_that_hold_a_lock_need_no_slot() {
    run(async || {
        let (server, client) = setup(|it| it);
        let _held = client.acquire("k").await.unwrap();
        let first = client.acquire("a").await.unwrap();
        Process::current().spawn(client.lock_all(["a", "k"]).acquire());
        sleep(10 * MS).await;
        spawn_waiters(&client, "k", 1000);
        sleep(100 * MS).await;
        let before = queued(&server);
        first.release().await.unwrap();
        sleep(10 * MS).await;
        assert_eq!(queued(&server), before + 1);
    });
}

#[test]
fn first_readers_need_no_slot() {
    run(async || {
        let (_, client) = setup(|it| it);
        join_all((0..64).map(|_| client.read("k").acquire())).await;
        assert_eq!(now(), 2 * MS);
    });
}
