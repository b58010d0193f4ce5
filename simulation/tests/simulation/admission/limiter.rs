//! The limit on attempts in flight. A test's name begins with the rule that it covers, if any.

use std::{
    cell::RefCell,
    ops::Range,
    pin::pin,
    rc::Rc,
    sync::{Arc, Mutex},
    time::Duration,
};

use futures_util::{StreamExt, future::join_all, pending, poll, stream};
use lock_core::{Error, LockClient, RunError, Wait};
use simulation::{
    Fault, MS, Operation, SECOND, Server,
    load::{Arrivals, Callers, LatencyJump, Load, Lock},
    now,
    random::between,
    run, sleep,
};

use super::{assert_no_worse_than_fifo, callers, load, reporting::Observed, setup};
use crate::support::{settle, spawn};

/// The queue that a client accepts at the store while its locks are free.
const FREE_TOLERANCE: Duration = Duration::from_millis(200);

/// A sale of 1,000 items on a store that can serve 1,000 buyers a second.
fn sale(clients: usize, rate: u32, lock: Lock) -> Load {
    Load {
        keys: 1000,
        skew: 1.0,
        is_sale: true,
        ..load(clients, [callers(clients, Arrivals::PerSecond(rate), lock)])
    }
}

#[track_caller]
fn assert_sale_throughput(clients: usize, rate: u32, lock: Lock) {
    let [best, rush] = [900, rate].map(|rate| sale(clients, rate, lock).run(0, false));
    let what = format!("{clients} clients, {rate} buyers/s: {rush}; below saturation: {best}");
    println!("{what}");
    assert!(rush.total() * 10 >= best.total() * 7, "{what}");
    let calls = rush.total() + rush.timeouts + rush.errors;
    assert!(rush.errors * 100 < calls && rush.late == 0, "{what}");
}

/// The results of calls for free locks, each with a wait of one second.
#[derive(Clone, Default)]
pub(super) struct Buyers(Rc<RefCell<Vec<Result<Duration, Error>>>>);

impl Buyers {
    /// Makes 500 calls a second, for this many seconds.
    fn start(client: &LockClient, seconds: u32) -> Self {
        let (buyers, client) = (Self::default(), client.clone());
        let results = buyers.0.clone();
        spawn(async move {
            for item in 0..500 * seconds {
                let (call, results) = (client.lock(item.to_string()).wait(SECOND), results.clone());
                spawn(async move {
                    let result = call.await.map(|guard| guard.waited());
                    results.borrow_mut().push(result);
                });
                sleep(2 * MS).await;
            }
        });
        buyers
    }

    async fn next_second(&self) -> Vec<Result<Duration, Error>> {
        self.0.take();
        sleep(SECOND).await;
        self.0.take()
    }

    async fn assert_all_served(&self) {
        let results = self.next_second().await;
        let served = results.iter().flatten().count();
        assert!(
            served == results.len() && served >= 450,
            "{served} of {}",
            results.len()
        );
    }
}

/// Offers twice the store's capacity for `seconds`, and returns after the first three seconds.
pub(super) async fn saturate(server: &Server, client: &LockClient, seconds: u32) -> Buyers {
    server.set_cost(2 * MS);
    let buyers = Buyers::start(client, seconds);
    sleep(3 * SECOND).await;
    buyers
}

/// Starts 1,000 calls for free locks, and returns how many are sent at once.
async fn burst_requests_sent(server: &Server, client: &LockClient) -> usize {
    let before = server.requests(Operation::Acquire);
    for index in 0..1000 {
        spawn(client.lock(format!("burst/{:?}/{index}", now())).acquire());
    }
    settle().await;
    server.requests(Operation::Acquire) - before
}

/// Whether a burst would meet the adaptive limit.
async fn has_limit(it: &Observed) -> bool {
    burst_requests_sent(&it.server, &it.client).await;
    it.is_limited()
}

#[test]
fn end_comes_sooner_after_a_shorter_overload() {
    for (seconds, is_limited) in [(1, false), (8, true)] {
        run(move || async move {
            let it = Observed::new();
            it.server.set_cost(2 * MS);
            Buyers::start(&it.client, seconds);
            sleep(seconds * SECOND + 4500 * MS).await;
            assert_eq!(has_limit(&it).await, is_limited, "{seconds} s");
        });
    }
}

/// After an overload, makes one call at a time for `busy`, with a random `delay` added to each, and then none for `idle`.
async fn is_limited_after(delay: Range<Duration>, busy: Duration, idle: Duration) -> bool {
    let it = Observed::new();
    saturate(&it.server, &it.client, 8).await;
    sleep(5 * SECOND).await;
    it.server.set_cost(Duration::ZERO);
    it.server
        .set_faults(move |_| Some(Fault::Delayed(between(delay.start, delay.end))));
    let end = now() + busy;
    while now() < end {
        sleep(30 * MS).await;
        drop(it.client.acquire(format!("few/{:?}", now())).await.unwrap());
    }
    sleep(idle).await;
    has_limit(&it).await
}

/// Other clients keep the store saturated, while this one has room for all of its calls.
#[test]
fn end_waits_for_the_queue_to_drain() {
    run(async || assert!(is_limited_after(200 * MS..600 * MS, 7 * SECOND, MS).await));
    run(async || assert!(!is_limited_after(MS / 10..MS, 7 * SECOND, MS).await));
}

#[test]
fn end_comes_on_a_link_that_stays_a_little_slower() {
    run(async || assert!(!is_limited_after(25 * MS..25 * MS, 12 * SECOND, MS).await));
}

#[test]
fn end_comes_soon_after_a_stall_on_a_link_that_looks_queued() {
    run(async || {
        let it = Observed::new();
        let stall = SECOND..5 * SECOND;
        it.server.set_faults(move |_| match now() {
            now if now < stall.start => None,
            now => Some(Fault::Delayed(25 * MS + stall.end.saturating_sub(now))),
        });
        while now() < 8 * SECOND {
            let call = it.client.lock(format!("few/{:?}", now())).wait(SECOND);
            spawn(async { drop(call.await) });
            sleep(50 * MS).await;
        }
        assert!(!has_limit(&it).await);
    });
}

#[test]
fn end_comes_while_the_client_is_idle() {
    run(async || assert!(!is_limited_after(25 * MS..50 * MS, 3 * SECOND, 6500 * MS).await));
}

#[test]
fn strict_fifo_disables_limiter() {
    run(async || {
        let (server, client) = setup(|it| it.strict_fifo(true));
        saturate(&server, &client, 3).await;
        assert_eq!(burst_requests_sent(&server, &client).await, 1000);
    });
}

#[test]
fn gradient_holds_no_call_back_during_or_after_a_stall() {
    for (latency, stall) in [(MS, 400 * MS), (25 * MS, 1500 * MS), (100 * MS, 1500 * MS)] {
        run(move || async move {
            let (server, client) = setup(|it| it);
            Buyers::start(&client, 6);
            sleep(SECOND).await;
            server.set_latency(latency);
            let window = 2 * SECOND..2 * SECOND + stall;
            server.set_faults(move |_| {
                (window.contains(&now())).then(|| Fault::Delayed(window.end - now()))
            });
            while now() < 5 * SECOND {
                let before = server.requests(Operation::Acquire);
                sleep(100 * MS).await;
                assert!(
                    server.requests(Operation::Acquire) - before >= 49,
                    "{:?}",
                    now()
                );
            }
        });
    }
}

/// Half of the replies are missing, and the others are slow, but not slower and slower.
#[test]
fn abandonment_begins_a_limit_without_a_gradient() {
    run(async || {
        let (server, client) = setup(|it| it);
        Buyers::start(&client, 4);
        sleep(SECOND).await;
        server.set_faults(|_| {
            let is_late = (now().as_millis() / 100).is_multiple_of(2);
            Some(if is_late {
                Fault::ReplyLost
            } else {
                Fault::Delayed(400 * MS)
            })
        });
        sleep(2500 * MS).await;
        assert!(burst_requests_sent(&server, &client).await < 100);
    });
}

#[test]
fn saturation_is_not_inferred_from_a_jump_in_latency() {
    for to in [100 * MS, 200 * MS] {
        assert_no_worse_than_fifo(&Load {
            keys: 100_000,
            skew: 0.0,
            is_sale: false,
            latency_jump: Some(LatencyJump { at: 6 * SECOND, to }),
            ..sale(1, 250, Lock::Exclusive)
        });
    }
}

#[test]
fn saturation_is_not_inferred_from_pool_with_long_wait() {
    let pool = Callers {
        wait: 35 * SECOND,
        ..callers(20, Arrivals::Workers(800), Lock::Exclusive)
    };
    let load = Load {
        keys: 1000,
        ..load(20, [pool])
    };
    // A request takes 400 ms.
    assert!(load.run(0, false).overtaken_by < 100 * MS);
}

#[test]
fn limiter_keeps_throughput_at_three_times_capacity() {
    assert_sale_throughput(4, 3000, Lock::Exclusive);
    assert_sale_throughput(4, 3000, Lock::Owned);
}

#[test]
fn decrease_lowers_limit_when_store_slows_down() {
    run(async || {
        let (server, client) = setup(|it| it);
        let buyers = saturate(&server, &client, 6).await;
        server.set_cost(20 * MS);
        sleep(2 * SECOND).await;
        let longest = buyers.next_second().await.into_iter().flatten().max();
        assert!(longest.unwrap() < 2 * FREE_TOLERANCE, "{longest:?}");
    });
}

#[test]
fn increase_raises_limit_when_store_speeds_up() {
    run(async || {
        let (server, client) = setup(|it| it);
        server.set_latency(15 * MS);
        let buyers = saturate(&server, &client, 10).await;
        server.set_cost(Duration::ZERO);
        sleep(2 * SECOND).await;
        buyers.assert_all_served().await;
    });
}

#[test]
fn pacing_keeps_throughput_with_100_clients() {
    assert_sale_throughput(100, 3000, Lock::Exclusive);
}

#[test]
fn pacing_is_not_reported_as_a_silent_store() {
    run(async || {
        let (server, client) = setup(|it| it);
        let buyers = saturate(&server, &client, 10).await;
        server.set_faults(|_| Some(Fault::ReplyDelayed(between(400 * MS, 900 * MS))));
        sleep(2 * SECOND).await;
        for _ in 0..4 {
            let results = buyers.next_second().await;
            assert!(results.iter().any(Result::is_err), "no call is held back");
            for error in results.into_iter().filter_map(Result::err) {
                assert!(matches!(error, Error::Timeout { .. }), "{error}");
            }
        }
    });
}

#[test]
fn pacing_does_not_hide_a_store_that_falls_silent_during_a_pause() {
    run(async || {
        let (server, client) = setup(|it| it);
        saturate(&server, &client, 20).await;
        let last_reply = Arc::new(Mutex::new(now()));
        let due = last_reply.clone();
        server.set_faults(move |request| {
            let delay = between(400 * MS, 900 * MS);
            if request.operation == Operation::Acquire {
                let mut due = due.lock().unwrap();
                *due = (now() + delay).max(*due);
            }
            Some(Fault::ReplyDelayed(delay))
        });
        sleep(3 * SECOND).await;
        server.set_faults(|_| Some(Fault::RequestLost));
        let last_reply = *last_reply.lock().unwrap();
        sleep(last_reply.saturating_sub(now()) + 20 * MS).await;
        let error = client.lock("k").wait(3 * SECOND).await.unwrap_err();
        assert!(matches!(error, Error::Store { .. }), "{error}");
    });
}

/// The rush ends while replies are slow. As on a real link, the latency then stays a little above its minimum.
#[test]
fn pacing_ends_after_a_lull() {
    run(async || {
        let (server, client) = setup(|it| it);
        saturate(&server, &client, 5).await;
        server.set_cost(Duration::ZERO);
        server.set_latency(200 * MS);
        sleep(700 * MS).await;
        // These wait for their lock first, and some reach the limiter only during the lull.
        for _ in 0..65 {
            let call = client.lock("popular").wait(SECOND);
            spawn(async { drop(call.await) });
            sleep(20 * MS).await;
        }
        server.set_latency(2 * MS);
        sleep(SECOND).await;
        let calls = (0..10).map(|index| client.acquire(format!("after/{index}")));
        for guard in join_all(calls).await {
            let waited = guard.unwrap().waited();
            assert!(waited < 200 * MS, "{waited:?}");
        }
    });
}

#[test]
#[ignore = "slow"]
fn limiter_keeps_throughput_at_ten_times_capacity() {
    for clients in [1, 4, 25, 100] {
        assert_sale_throughput(clients, 10_000, Lock::Exclusive);
    }
}

#[test]
fn slower_link_becomes_the_base_during_an_overload() {
    run(async || {
        let (server, client) = setup(|it| it);
        let buyers = saturate(&server, &client, 16).await;
        server.set_cost(Duration::ZERO);
        server.set_latency(100 * MS);
        sleep(11 * SECOND).await;
        buyers.assert_all_served().await;
    });
}

#[test]
fn saturation_is_not_inferred_from_a_link_that_slows_down_in_steps() {
    for steps in [[75, 200, 200], [30, 200, 200], [30, 300, 100]] {
        run(move || async move {
            let (server, client) = setup(|it| it);
            let buyers = Buyers::start(&client, 8);
            for latency in steps {
                sleep(SECOND).await;
                server.set_latency(latency * MS);
            }
            sleep(4 * SECOND).await;
            assert!(buyers.0.take().iter().all(Result::is_ok));
        });
    }
}

#[test]
fn slower_link_with_much_jitter_becomes_the_base() {
    run(async || {
        let (server, client) = setup(|it| it);
        let buyers = saturate(&server, &client, 30).await;
        server.set_cost(Duration::ZERO);
        spawn(async move {
            loop {
                server.set_latency(between(40 * MS, 110 * MS));
                sleep(100 * MS).await;
            }
        });
        sleep(20 * SECOND).await;
        assert!(buyers.next_second().await.iter().all(Result::is_ok));
    });
}

#[test]
fn saturation_is_not_inferred_from_a_short_stall_on_a_slow_link() {
    run(async || {
        let (server, client) = setup(|it| it);
        let buyers = Buyers::start(&client, 8);
        for (latency, time) in [
            (MS, SECOND),
            (100 * MS, 3 * SECOND),
            (300 * MS, 50 * MS),
            (100 * MS, 3 * SECOND),
        ] {
            server.set_latency(latency);
            sleep(time).await;
        }
        assert!(buyers.0.take().iter().all(Result::is_ok));
    });
}

/// Starts with a fast link, which then cycles through `latencies` and stalls once. Returns when the stall ends.
async fn stall_slow_link(latencies: &'static [u32], stall: Duration) -> Buyers {
    let (server, client) = setup(|it| it);
    let buyers = Buyers::start(&client, 12);
    server.set_latency(10 * MS);
    sleep(SECOND).await;
    let window = 3 * SECOND..3 * SECOND + stall;
    server
        .set_faults(move |_| (window.contains(&now())).then(|| Fault::Delayed(window.end - now())));
    spawn(async move {
        for latency in latencies.iter().cycle() {
            server.set_latency(*latency * MS);
            sleep(100 * MS).await;
        }
    });
    sleep(2 * SECOND + stall).await;
    buyers
}

#[test]
fn short_stall_on_a_slow_link_causes_no_timeouts() {
    for latencies in [&[35][..], &[30, 60, 45]] {
        run(move || async move {
            let buyers = stall_slow_link(latencies, 500 * MS).await;
            sleep(3 * SECOND).await;
            let failed = buyers.0.take().iter().filter(|it| it.is_err()).count();
            assert_eq!(failed, 0, "{latencies:?}");
        });
    }
}

#[test]
fn rate_recovers_after_a_stall_that_fails_calls() {
    for latencies in [&[35][..], &[30, 60, 45]] {
        run(move || async move {
            let buyers = stall_slow_link(latencies, 1500 * MS).await;
            sleep(5 * SECOND).await;
            buyers.assert_all_served().await;
        });
    }
}

#[test]
fn saturation_is_not_inferred_from_jitter_that_the_waits_allow() {
    run(async || {
        let (server, client) = setup(|it| it);
        let buyers = Buyers::start(&client, 10);
        for latency in [30, 150, 60, 120, 40].repeat(10) {
            sleep(200 * MS).await;
            server.set_latency(latency * MS);
        }
        assert!(buyers.0.take().iter().all(Result::is_ok));
    });
}

#[test]
fn gradient_keeps_throughput_with_dropped_futures() {
    let mut load = sale(25, 2000, Lock::Exclusive);
    load.callers[0].is_dropped = true;
    let tally = load.run(0, false);
    assert!(tally.total() > 25 * 600, "{tally}");
}

#[test]
fn retries_do_not_count_against_limit() {
    run(async || {
        let (server, client) = setup(|it| it);
        server.set_faults(|_| Some(Fault::RequestLost));
        burst_requests_sent(&server, &client).await;
        sleep(5200 * MS).await;
        server.set_faults(|_| None);
        assert_eq!(burst_requests_sent(&server, &client).await, 1000);
    });
}

/// The waiters' further attempts never wait for the limit, so they would leave no room for a call that could raise it.
#[test]
fn free_locks_are_granted_beside_a_moving_queue_after_a_slow_link_heals() {
    run(async || {
        let (server, client) = setup(|it| it);
        for _ in 0..300 {
            let turn = client.lock("busy").wait(Wait::Forever);
            spawn(turn.with(async |_| sleep(100 * MS).await));
        }
        for tick in 0..200 {
            let slowdown = if (50..90).contains(&tick) {
                25.0 * 1.085_f64.powi(tick - 50)
            } else {
                0.1
            };
            server.set_latency(MS.mul_f64(slowdown));
            let call = client.lock(format!("free/{tick}")).wait(5 * SECOND);
            spawn(async { drop(call.await) });
            sleep(100 * MS).await;
        }
        let guard = client.lock("free").wait(SECOND).await.unwrap();
        assert!(guard.waited() < 100 * MS, "{:?}", guard.waited());
    });
}

#[test]
fn abandonment_throttles_unresponsive_store_until_it_recovers() {
    run(async || {
        let (server, client) = setup(|it| it);
        let buyers = Buyers::start(&client, 13);
        sleep(SECOND).await;
        server.set_faults(|_| Some(Fault::RequestLost));
        sleep(7 * SECOND).await;
        let before = server.requests(Operation::Acquire);
        for result in buyers.next_second().await {
            assert!(matches!(result, Err(Error::Store { .. })), "{result:?}");
        }
        assert!(server.requests(Operation::Acquire) - before < 100);
        server.set_faults(|_| None);
        server.set_latency(10 * MS);
        sleep(1200 * MS).await;
        buyers.assert_all_served().await;
    });
}

#[test]
fn store_that_falls_silent_during_an_overload_gives_store_errors() {
    run(async || {
        let (server, client) = setup(|it| it);
        let buyers = saturate(&server, &client, 8).await;
        server.set_faults(|_| Some(Fault::RequestLost));
        sleep(1300 * MS).await;
        for result in buyers.next_second().await {
            assert!(matches!(result, Err(Error::Store { .. })), "{result:?}");
        }
    });
}

#[test]
fn outage_during_overload_returns_store_error_promptly() {
    run(async || {
        let (server, client) = setup(|it| it);
        let buyers = saturate(&server, &client, 6).await;
        server.set_latency(50 * MS);
        server.set_faults(|_| Some(Fault::Refused));
        sleep(1200 * MS).await;
        for result in buyers.next_second().await {
            let error = result.unwrap_err().to_string();
            assert!(error.ends_with("the connection broke"), "{error}");
        }
        let start = now();
        client.try_acquire("k").await.unwrap_err();
        assert_eq!(now() - start, 200 * MS);
    });
}

#[test]
fn outage_ends_when_the_errors_give_way_to_silence() {
    run(async || {
        let (server, client) = setup(|it| it);
        saturate(&server, &client, 10).await;
        server.set_faults(|_| Some(Fault::Refused));
        sleep(500 * MS).await;
        server.set_faults(|_| Some(Fault::ReplyLost));
        sleep(2 * SECOND).await;
        let before = server.requests(Operation::Acquire);
        sleep(2 * SECOND).await;
        let sent = server.requests(Operation::Acquire) - before;
        assert!(sent < 100, "{sent} requests for 1,000 calls");
    });
}

#[test]
fn bypass_exempts_calls_of_holders() {
    run(async || {
        let (server, client) = setup(|it| it.ttl(3 * SECOND));
        let (owner, other) = (client.owner(), LockClient::new(server.connect()));
        let _elsewhere = other.lock("k").owner(owner.id()).await.unwrap();
        let mut read = client.read("r").await.unwrap();
        let blocker = other.acquire("a").await.unwrap();
        let set = spawn(client.lock_all(["a", "b", "c", "d"]).acquire());
        saturate(&server, &client, 3).await;
        // These calls would be ahead of the holders' calls if those had to wait for the limiter.
        assert!(burst_requests_sent(&server, &client).await < 50);
        sleep(2 * SECOND).await;
        assert!(burst_requests_sent(&server, &client).await < 200);
        let before = server.requests(Operation::Acquire);
        let (mut again, mut upgrade) = (
            Box::pin(owner.lock("k").acquire()),
            Box::pin(read.upgrade()),
        );
        assert!(poll!(&mut again).is_pending() && poll!(&mut upgrade).is_pending());
        assert_eq!(server.requests(Operation::Acquire), before + 2);
        let start = now();
        blocker.release().await.unwrap();
        again.await.unwrap().release().await.unwrap();
        upgrade.await.unwrap();
        let _set = set.await.unwrap().unwrap();
        assert!(now() - start < 3 * SECOND, "{:?}", now() - start);
    });
}

#[test]
fn newest_first_serves_new_calls_without_starving_long_waits() {
    run(async || {
        let (server, client) = setup(|it| it);
        let buyers = saturate(&server, &client, 10).await;
        let results = buyers.next_second().await;
        assert!(
            results
                .iter()
                .flatten()
                .filter(|waited| **waited < 2 * FREE_TOLERANCE)
                .count()
                > 200
        );
        let patient = (0..20).map(|index| client.acquire(format!("patient/{index}")));
        for guard in join_all(patient).await {
            assert!(guard.unwrap().waited() < 2500 * MS);
        }
    });
}

#[test]
fn expiry_frees_the_slots_of_unpolled_futures() {
    run(async || {
        let (server, client) = setup(|it| it);
        saturate(&server, &client, 3).await;
        let call = |index| client.lock(format!("parked/{index}")).into_future();
        let mut parked = Vec::from_iter((0..5000).map(call));
        for future in &mut parked {
            assert!(poll!(future).is_pending());
        }
        for pause in [200 * MS, 2 * SECOND] {
            sleep(pause).await;
            assert!(client.acquire("k").await.unwrap().waited() < 1100 * MS);
        }
    });
}

/// `buffer_unordered` polls its calls only between two items, so most replies wait for their poll.
#[test]
fn poll_delay_of_a_slow_consumer_does_not_count_as_latency() {
    for (width, work) in [(64, 20 * MS), (32, 40 * MS)] {
        run(|| async move {
            let (_server, client) = setup(|it| it);
            let call = |item: u32| client.lock(item.to_string()).wait(SECOND).acquire();
            let mut guards = stream::iter(0..300).map(call).buffer_unordered(width);
            while let Some(guard) = guards.next().await {
                let guard = guard.unwrap();
                sleep(work).await;
                guard.release().await.unwrap();
            }
        });
    }
}

/// Polls `future` only `delay` after each wakeup, like a saturated runtime.
async fn poll_late(future: impl Future, delay: Duration) {
    let mut future = pin!(future);
    while poll!(&mut future).is_pending() {
        pending!();
        sleep(delay).await;
    }
}

#[test]
fn poll_delay_counts_as_latency_under_a_limit() {
    for (delay, is_limited) in [(Duration::ZERO, false), (300 * MS, true)] {
        run(move || async move {
            let (server, client) = setup(|it| it);
            saturate(&server, &client, 3).await;
            server.set_cost(Duration::ZERO);
            for item in 0..1000 {
                let call = client.lock(format!("late/{item}")).wait(SECOND).acquire();
                spawn(poll_late(call, delay));
                sleep(2 * MS).await;
            }
            let sent = burst_requests_sent(&server, &client).await;
            assert_eq!(sent < 3, is_limited, "{sent}");
        });
    }
}

#[test]
fn run_once_fails_instead_of_skipping_a_job_whose_request_was_not_sent() {
    run(async || {
        let (server, client) = setup(|it| it);
        saturate(&server, &client, 10).await;
        let start = now();
        let job = |index| client.lock(format!("job/{index}")).run_once(async |_| ());
        let mut shed = 0;
        for outcome in join_all((0..3000).map(job)).await {
            match outcome {
                Ok(lock_core::Outcome::Done(())) => {}
                Err(RunError::NotAcquired(error @ Error::Store { .. })) if error.is_retryable() => {
                    shed += usize::from(error.to_string().ends_with("the store is overloaded"));
                }
                other => panic!("{other:?}"),
            }
        }
        assert!(shed > 1000, "{shed}");
        assert!(now() - start < 5 * SECOND + 2 * FREE_TOLERANCE);
    });
}
