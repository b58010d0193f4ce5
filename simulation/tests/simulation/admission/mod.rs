//! Admission control performs no worse than strict FIFO, and preserves the throughput of an overloaded lock.

mod inheritance;
mod limiter;
mod max_in_flight;
mod reporting;
mod rules;
mod rush;

use std::{cell::RefCell, rc::Rc};

use futures_util::{FutureExt, future::join_all};
use lock_core::{Error, LockClient, LockClientBuilder};
use simulation::{
    Engine, Fault, MS, Operation, Process, SECOND, Server,
    load::{Arrivals, Callers, Load, Lock, SlowHolder},
    now, run, sleep, timeout,
};

fn callers(clients: usize, arrivals: Arrivals, lock: Lock) -> Callers {
    Callers {
        clients: 0..clients,
        arrivals,
        lock,
        wait: SECOND,
        is_dropped: false,
    }
}

fn load(clients: usize, callers: impl Into<Vec<Callers>>) -> Load {
    Load {
        clients,
        keys: 1,
        latency: MS / 10,
        cost: MS / 2,
        hold: 5 * MS,
        callers: callers.into(),
        ..Load::default()
    }
}

#[track_caller]
fn assert_no_worse_than_fifo(load: &Load) {
    let regression = load.compare(0);
    assert!(regression.is_none(), "{regression:?}");
}

fn assert_sale_keeps_its_throughput(clients: usize, lock: Lock, is_dropped: bool) {
    // With a 5 ms hold, the four permits of the semaphore would saturate the store even without overload.
    let hold = 5 * MS * if lock == Lock::Permit { 4 } else { 1 };
    let load = |clients, callers: [Callers; 1]| Load {
        hold,
        ..load(clients, callers)
    };
    let calm = load(4, [callers(4, Arrivals::Workers(8), lock)]).run(0, false);
    let buyers = Callers {
        is_dropped,
        ..callers(clients, Arrivals::PerSecond(3000), lock)
    };
    let sale = load(clients, [buyers]).run(0, false);
    println!("{clients} clients, {lock:?}, dropped {is_dropped}: {sale}; calm: {calm}");
    assert!(
        sale.total() * 10 >= calm.total() * 9 && sale.errors == 0,
        "{sale}; calm: {calm}"
    );
}

#[test]
fn overloaded_lock_keeps_throughput() {
    assert_sale_keeps_its_throughput(4, Lock::Exclusive, false);
    assert_sale_keeps_its_throughput(4, Lock::Exclusive, true);
}

/// The store serves 500 requests a second. From about 100 clients on, its queue is longer than the wait.
fn assert_throughput_on_slow_store(clients: usize, is_dropped: bool) {
    let run = |clients, callers| {
        Load {
            cost: 2 * MS,
            ..load(clients, [callers])
        }
        .run(0, false)
    };
    let calm = run(4, callers(4, Arrivals::Workers(8), Lock::Exclusive));
    let buyers = callers(clients, Arrivals::PerSecond(3000), Lock::Exclusive);
    let sale = run(
        clients,
        Callers {
            is_dropped,
            ..buyers
        },
    );
    let what = format!("{clients} clients: {sale}; calm: {calm}");
    assert!(
        sale.total() * 10 >= calm.total() * 9 && sale.errors == 0,
        "{what}"
    );
    assert!(sale.requests <= 4 * sale.total() as usize, "{what}");
}

#[test]
fn overloaded_lock_keeps_throughput_with_100_clients_on_slow_store() {
    assert_throughput_on_slow_store(100, false);
}

#[test]
#[ignore = "slow"]
fn overloaded_lock_keeps_throughput_for_any_client_count_on_slow_store() {
    for (clients, is_dropped) in [
        (4, false),
        (30, false),
        (100, true),
        (300, false),
        (300, true),
    ] {
        assert_throughput_on_slow_store(clients, is_dropped);
    }
}

#[test]
fn local_waiters_stay_fifo_during_long_hold() {
    run(async || {
        let (_, client) = setup(|it| it);
        let held = client.acquire("k").await.unwrap();
        let turn = |_| client.lock("k").with(async |guard| guard.token());
        let tokens = Process::current().spawn(join_all((0..1000).map(turn)));
        sleep(5 * SECOND).await;
        held.release().await.unwrap();
        let tokens = tokens.await.unwrap().into_iter().map(Result::unwrap);
        assert!(tokens.is_sorted());
    });
}

#[test]
#[ignore = "slow"]
fn overloaded_lock_keeps_throughput_in_every_mode() {
    for lock in [Lock::Exclusive, Lock::Permit, Lock::Owned] {
        for (clients, is_dropped) in [
            (1, false),
            (4, true),
            (30, false),
            (100, false),
            (100, true),
        ] {
            assert_sale_keeps_its_throughput(clients, lock, is_dropped);
        }
    }
}

#[test]
#[ignore = "slow"]
fn overloaded_lock_keeps_half_its_throughput_for_any_wait() {
    let calm = load(4, [callers(4, Arrivals::Workers(8), Lock::Exclusive)]).run(0, false);
    for wait in [MS / 10, 3 * SECOND, 35 * SECOND] {
        let buyers = Callers {
            wait,
            is_dropped: true,
            ..callers(4, Arrivals::PerSecond(3000), Lock::Exclusive)
        };
        let sale = load(
            4,
            [buyers, callers(4, Arrivals::Workers(8), Lock::Exclusive)],
        )
        .run(0, false);
        println!("4 clients, {wait:?}: {sale}; calm: {calm}");
        assert!(sale.total() * 2 >= calm.total(), "{sale}; calm: {calm}");
    }
}

#[test]
fn one_canceled_call_keeps_fifo_order_across_clients() {
    for pause in [10 * MS, 700 * MS] {
        run(move || async move {
            let (server, a) = setup(|it| it);
            let b = LockClient::new(server.connect());
            let held = b.acquire("k").await.unwrap();
            let mut calls = Vec::new();
            for client in [&a, &a, &a, &a, &b, &b, &b, &b] {
                calls.push(Process::current().spawn(client.lock("k").with(async |it| it.token())));
                sleep(pause).await;
                if calls.len() == 1 {
                    assert!(timeout(300 * MS, a.acquire("k")).await.is_none());
                }
            }
            held.release().await.unwrap();
            let tokens = join_all(calls)
                .await
                .into_iter()
                .map(|it| it.unwrap().unwrap());
            assert!(tokens.is_sorted());
        });
    }
}

#[test]
fn one_canceled_call_does_not_move_the_last_waiter_to_the_front() {
    for canceled_after in [MS, 50 * MS, 2 * SECOND] {
        run(move || async move {
            let (_, client) = setup(|it| it);
            let held = client.acquire("k").await.unwrap();
            Process::current().spawn(timeout(canceled_after, client.lock("k").acquire()));
            sleep(MS / 2).await;
            let turn = |_| client.lock("k").with(async |guard| guard.token());
            let tokens = Process::current().spawn(join_all((0..100).map(turn)));
            sleep(canceled_after).await;
            held.release().await.unwrap();
            assert!(
                tokens
                    .await
                    .unwrap()
                    .into_iter()
                    .map(Result::unwrap)
                    .is_sorted()
            );
        });
    }
}

/// FIFO order serves the burst in 0.8 s.
#[test]
fn a_burst_behind_a_long_queue_does_not_time_out() {
    let pool = Callers {
        wait: 35 * SECOND,
        ..callers(1, Arrivals::Workers(80), Lock::Exclusive)
    };
    let burst = Callers {
        clients: 1..2,
        ..callers(0, Arrivals::Burst(40, 6 * SECOND), Lock::Exclusive)
    };
    assert_eq!(load(2, [pool, burst]).run(0, false).timeouts, 0);
}

#[test]
fn select_loop_does_not_reduce_client_share() {
    let select_loop = Callers {
        wait: 100 * MS,
        is_dropped: true,
        ..callers(1, Arrivals::Workers(1), Lock::Exclusive)
    };
    let workers = callers(2, Arrivals::Workers(40), Lock::Exclusive);
    assert_no_worse_than_fifo(&load(2, [workers, select_loop]));
}

#[test]
fn select_loop_does_not_reduce_client_share_with_long_holds() {
    let select_loop = Callers {
        wait: 100 * MS,
        is_dropped: true,
        ..callers(1, Arrivals::Workers(1), Lock::Exclusive)
    };
    let pool = |clients, workers| Callers {
        clients,
        wait: 35 * SECOND,
        ..callers(0, Arrivals::Workers(workers), Lock::Exclusive)
    };
    let load = Load {
        hold: 30 * MS,
        ..load(2, [pool(0..1, 5), pool(1..2, 20), select_loop])
    };
    let [default, strict] = [false, true].map(|strict_fifo| load.run(0, strict_fifo).grants[0]);
    assert!(
        default * 10 >= strict * 9,
        "{default} grants instead of {strict}"
    );
}

#[test]
fn timeouts_stop_after_slow_holder_releases() {
    for workers in [15, 30, 120] {
        assert_no_worse_than_fifo(&Load {
            slow_holder: Some(SlowHolder {
                arrives_at: SECOND,
                hold: 1200 * MS,
            }),
            ..load(1, [callers(1, Arrivals::Workers(workers), Lock::Exclusive)])
        });
    }
}

#[test]
fn large_pool_keeps_share_against_small_pool() {
    let pool = |clients, workers| Callers {
        wait: 35 * SECOND,
        ..callers(clients, Arrivals::Workers(workers), Lock::Exclusive)
    };
    assert_no_worse_than_fifo(&load(2, [pool(1, 300), pool(2, 20)]));
}

#[test]
fn light_clients_do_not_time_out_behind_pool() {
    // A grant takes about 6.5 ms, so the queue takes two thirds of the light clients' wait.
    for workers in [24, 100] {
        let pool = Callers {
            wait: 35 * SECOND,
            ..callers(1, Arrivals::Workers(workers), Lock::Exclusive)
        };
        let light = Callers {
            clients: 1..5,
            wait: 10 * MS * workers as u32,
            ..callers(0, Arrivals::PerSecond(8), Lock::Exclusive)
        };
        let tally = load(5, [pool, light]).run(0, false);
        assert_eq!(tally.timeouts, 0, "{workers} workers: {tally}");
    }
}

#[test]
fn readers_do_not_time_out_after_slow_writer_releases() {
    for wait in [500 * MS, SECOND] {
        let readers = Callers {
            wait,
            ..callers(20, Arrivals::PerSecond(200), Lock::Read)
        };
        let load = Load {
            slow_holder: Some(SlowHolder {
                arrives_at: 4 * SECOND,
                hold: 1500 * MS,
            }),
            ..load(20, [readers])
        };
        let tally = load.run(0, false);
        assert_eq!((tally.timeouts, tally.late), (0, 0), "{wait:?}");
    }
}

#[test]
fn short_wait_meets_deadline_in_overload() {
    for lock in [Lock::Exclusive, Lock::Owned, Lock::Named] {
        let buyers = Callers {
            wait: 200 * MS,
            ..callers(30, Arrivals::PerSecond(600), lock)
        };
        let tally = load(30, [buyers]).run(0, false);
        assert!(tally.late == 0 && tally.total() > 0, "{lock:?}: {tally}");
    }
}

#[test]
fn overlapping_lock_all_is_no_worse_than_strict_fifo() {
    let transfers = Callers {
        wait: 35 * SECOND,
        ..callers(1, Arrivals::Workers(300), Lock::Pair)
    };
    assert_no_worse_than_fifo(&Load {
        keys: 10,
        ..load(1, [transfers])
    });
}

fn setup(configure: fn(LockClientBuilder) -> LockClientBuilder) -> (Server, LockClient) {
    let server = Server::new("store", Engine::Memory);
    let client = configure(LockClient::builder(server.connect()));
    (server, client.build().unwrap())
}

/// Makes the lock "k" count as overloaded for a second, if the client has other calls for it.
fn cancel_two_calls(client: &LockClient) {
    for _ in 0..2 {
        assert!(client.acquire("k").now_or_never().is_none());
    }
}

fn spawn_waiters(client: &LockClient, key: &str, count: usize) {
    for _ in 0..count {
        Process::current().spawn(client.lock(key).with(async |_| ()));
    }
}

#[test]
fn lock_all_waiting_for_one_lock_does_not_block_another() {
    run(async || {
        let (_, client) = setup(|it| it);
        let (_a, b) = (
            client.acquire("a").await.unwrap(),
            client.acquire("b").await.unwrap(),
        );
        spawn_waiters(&client, "b", 200);
        sleep(50 * MS).await;
        for _ in 0..30 {
            Process::current().spawn(client.lock_all(["a", "b"]).acquire());
        }
        b.release().await.unwrap();
        sleep(SECOND).await;
        assert_eq!(client.acquire("b").await.unwrap().waited(), 2 * MS);
    });
}

#[test]
fn lock_all_has_one_deadline_and_reports_total_wait() {
    run(async || {
        let (server, client) = setup(|it| it);
        server.set_latency(5 * MS);
        let (other, keys) = (LockClient::new(server.connect()), 100..300);
        let (early, _last) = (
            other.acquire("101").await.unwrap(),
            other.acquire("299").await.unwrap(),
        );
        Process::current().spawn(async {
            sleep(1800 * MS).await;
            early.release().await
        });
        let start = now();
        let set = client
            .lock_all(keys.map(|key| key.to_string()))
            .wait(2 * SECOND);
        let Err(Error::Timeout { key, waited, .. }) = set.await else {
            panic!("expected a timeout for the last lock");
        };
        assert_eq!((key.as_str(), waited), ("299", now() - start));
        assert!((2 * SECOND..=2100 * MS).contains(&waited), "{waited:?}");
    });
}

#[test]
fn read_with_short_wait_succeeds_without_writer() {
    run(async || {
        let (server, client) = setup(|it| it);
        server.set_latency(30 * MS);
        let readers = (0..2000).map(|_| client.read("k").wait(100 * MS).acquire());
        assert!(join_all(readers).await.iter().all(Result::is_ok));
    });
}

#[test]
fn short_wait_overruns_by_at_most_operation_timeout() {
    run(async || {
        let (server, client) = setup(|it| it);
        server.set_faults(|_| Some(Fault::RequestLost));
        let calls = (0..100).map(|_| client.lock("k").wait(200 * MS).acquire());
        assert!(join_all(calls).await.iter().all(Result::is_err));
        assert!(now() <= 5200 * MS, "{:?}", now());
    });
}

#[test]
fn lock_all_is_shed_before_acquiring_free_first_lock() {
    run(async || {
        let (server, client) = setup(|it| it);
        let _stock = client.acquire("stock").await.unwrap();
        for buyer in 0..3000 {
            let set = client.lock_all([format!("buyer/{buyer}"), "stock".into()]);
            Process::current().spawn(set.wait(SECOND).acquire());
            sleep(MS).await;
        }
        assert!(server.requests(Operation::Acquire) < 300);
    });
}

/// The queue grows until the first wait is over, and then many waiters of each client give up together.
#[test]
fn simultaneous_timeouts_do_not_leave_lock_idle() {
    for clients in [2, 4, 8] {
        run(move || async move {
            let server = Server::new("store", Engine::Memory);
            server.set_latency(MS / 2);
            let clients = Vec::from_iter((0..clients).map(|_| LockClient::new(server.connect())));
            let sales = Rc::new(RefCell::new(Vec::new()));
            for client in clients.iter().cycle().take(4000) {
                let sales = sales.clone();
                Process::current().spawn(client.lock("k").wait(SECOND).with(async move |_| {
                    sales.borrow_mut().push(now());
                    sleep(5 * MS).await;
                }));
                sleep(MS).await;
            }
            let mut sales = sales.take();
            sales.push(now());
            let gap = sales.windows(2).map(|it| it[1] - it[0]).max().unwrap();
            assert!(gap < 50 * MS, "{} clients: {gap:?}", clients.len());
        });
    }
}

#[test]
fn long_wait_and_reentrant_call_succeed_in_overload() {
    run(async || {
        let (server, client) = setup(|it| it);
        let owner = LockClient::new(server.connect()).owner();
        let read = owner.lock("k").shared().await.unwrap();
        let buyers = client.clone();
        Process::current().spawn(async move {
            loop {
                let buy = buyers
                    .lock("k")
                    .wait(200 * MS)
                    .with(async |_| sleep(20 * MS).await);
                Process::current().spawn(buy);
                sleep(MS).await;
            }
        });
        sleep(2 * SECOND).await;
        let again = client.read("k").owner(&owner).wait(MS).await.unwrap();
        assert_eq!(again.token(), read.token());
        drop((again, read));
        sleep(SECOND).await;
        assert!(client.acquire("k").await.unwrap().waited() < SECOND / 2);
    });
}

#[test]
fn shared_release_sends_no_inspect() {
    run(async || {
        let (server, client) = setup(|it| it);
        let readers = join_all((0..200).map(|_| client.read("k").acquire())).await;
        sleep(2 * SECOND).await;
        join_all(readers.into_iter().map(|it| it.unwrap().release())).await;
        assert_eq!(server.requests(Operation::Inspect), 0);
    });
}

#[test]
fn max_waiters_counts_only_calls_that_have_to_wait() {
    run(async || {
        let (server, client) = setup(|it| it.max_waiters(10));
        let readers = join_all((0..50).map(|_| client.read("k").acquire())).await;
        assert!(readers.iter().all(Result::is_ok));

        let permit = |_| client.semaphore("permits", 30).wait(SECOND).acquire();
        let results = join_all((0..50).map(permit)).await;
        let count = |is_kind: fn(&Error) -> bool| {
            results
                .iter()
                .filter(|it| it.as_ref().is_err_and(is_kind))
                .count()
        };
        assert_eq!(count(|it| matches!(it, Error::Timeout { .. })), 10);
        assert_eq!(count(|it| matches!(it, Error::Busy { .. })), 10);

        let owner = client.owner();
        let _read = owner.lock("rates").shared().await.unwrap();
        spawn_waiters(&client, "rates", 10);
        sleep(SECOND).await;
        let before = server.requests(Operation::Acquire);
        assert!(matches!(
            client.acquire("rates").await,
            Err(Error::Busy { .. })
        ));
        assert_eq!(server.requests(Operation::Acquire), before);
        let _set = owner.lock_all(["account"]).read("rates").await.unwrap();
    });
}

/// FIFO order would take 1.4 times the wait.
#[test]
fn slightly_overloaded_client_keeps_its_share() {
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
fn read_throughput_recovers_after_slow_holder() {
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
        ..load(
            2,
            [callers(1, Arrivals::PerSecond(1200), Lock::Read), writers],
        )
    };
    let tally = load.run(0, false);
    assert!(tally.total() > 5000, "{tally}");
}

#[test]
fn overloaded_semaphore_keeps_throughput() {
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
