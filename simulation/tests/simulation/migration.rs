//! Switching stores: when the switch is rejected, how tokens continue after it, and how long a failure blocks other
//! clients.

use std::{cell::Cell, iter::repeat, num::NonZeroU32, sync::Arc, time::Duration};

use futures_util::future::join_all;
use lock_core::{
    Both, DistributedLock, Error, Handoff, LockClient, LockKey, SwitchError, TokenOffset, Wait,
    backend::CLAIM_WINDOW,
};
use simulation::{
    Engine, Fault, MS, Operation, Process, SECOND, Server, now, run, simulate, sleep,
};

use crate::support::{assert_within, spawn, with_short_leases};

const LONG: Duration = Duration::from_secs(600);
/// How far clock-based tokens advance in one day.
const DAY: u64 = 86_400_000_000;

type Store = Arc<dyn DistributedLock>;

fn servers() -> [Server; 2] {
    ["new", "old"].map(|name| Server::new(name, Engine::Memory))
}

fn with_offset(server: &Server, offset: u64) -> Store {
    TokenOffset::new(offset).unwrap().apply(server.connect())
}

async fn open_both(new: Store, old: Store) -> Both {
    Both::open(new, old).await.unwrap().with_move("m").unwrap()
}

async fn connect_both(new: &Server, old: &Server) -> Both {
    open_both(new.connect(), old.connect()).await
}

fn client(both: &Both) -> LockClient {
    LockClient::new(Arc::new(both.clone()))
}

fn key() -> LockKey {
    LockKey::new("k").unwrap()
}

async fn token(locks: &LockClient) -> u64 {
    let token = locks.lock("k").run(async |guard| guard.token().as_u64());
    token.await.unwrap()
}

/// Spawns tasks that acquire and release the lock in a tight loop.
fn keep_busy(locks: &LockClient, tasks: usize) {
    for _ in 0..tasks {
        let lock = locks.clone();
        spawn(async move { while lock.lock("k").label("busy").run(async |_| ()).await.is_ok() {} });
    }
}

async fn assert_refused(both: &Both, expected: &[&str]) {
    for refused in [both.check_switch().await, both.switch_tokens().await] {
        let message = refused.unwrap_err().to_string();
        assert!(expected.iter().all(|it| message.contains(it)), "{message}");
    }
}

#[test]
fn switch_tokens_fails_while_outdated_process_uses_lock() {
    run(async || {
        let [new, old] = servers();
        let both = connect_both(&new, &old).await;
        old.set_latency(10 * MS);
        keep_busy(&LockClient::new(old.connect()), 2);
        sleep(100 * MS).await;
        assert_refused(&both, &["lock k", "busy ("]).await;
    });
}

/// The read outlasts the write, and a process without the old store would join it with another token.
#[test]
fn switch_tokens_fails_while_writer_also_reads() {
    run(async || {
        let [new, old] = servers();
        let both = connect_both(&new, &old).await;
        let owner = client(&both).owner();
        let writer = owner.lock("k").await.unwrap();
        let reader = owner.lock("k").shared().await.unwrap();
        let error = both.switch_tokens().await.unwrap_err();
        assert!(matches!(error, SwitchError::SharedAcrossSwitch { .. }));
        reader.release().await.unwrap();
        both.switch_tokens().await.unwrap();
        assert!(writer.is_held());
    });
}

#[test]
fn switch_tokens_succeeds_while_updated_process_uses_lock() {
    for tasks in [1, 8] {
        run(move || async move {
            let [new, old] = servers();
            let both = connect_both(&new, &old).await;
            old.set_latency(10 * MS);
            keep_busy(&client(&both), tasks);
            for _ in 0..5 {
                sleep(7 * MS).await;
                both.check_switch().await.unwrap();
            }
            both.switch_tokens().await.unwrap();
        });
    }
}

#[test]
fn switch_tokens_always_rejects_outdated_waiter_and_holder() {
    for is_switched in [false, true] {
        run(move || async move {
            let [new, old] = servers();
            let both = connect_both(&new, &old).await;
            if is_switched {
                both.switch_tokens().await.unwrap();
            }
            let leader = client(&both).acquire("k").await.unwrap();
            let standby = LockClient::new(old.connect()).lock("k").label("standby");
            let standby = spawn(standby.wait(Wait::Forever).acquire());
            sleep(10 * MS).await;
            assert_refused(&both, &["lock k", "standby ("]).await;
            leader.release().await.unwrap();
            let _leader = standby.await.unwrap().unwrap();
            assert_refused(&both, &["lock k is held only", "standby ("]).await;
            assert_eq!(both.is_switched().await.unwrap(), is_switched);
        });
    }
}

#[test]
fn switch_tokens_rejects_limit_set_only_in_old_store() {
    run(async || {
        let [new, old] = servers();
        let both = connect_both(&new, &old).await;
        let (locks, outdated) = (client(&both), LockClient::new(old.connect()));
        outdated.set_limit("k", Some(1)).await.unwrap();
        let _permit = locks.semaphore("k", 5).await.unwrap();
        assert_refused(&both, &["lock k", "limit"]).await;
        locks.set_limit("k", Some(1)).await.unwrap();
        both.check_switch().await.unwrap();
    });
}

#[test]
fn examine_reports_process_without_old_store_before_switch() {
    run(async || {
        let [new, old] = servers();
        let both = connect_both(&new, &old).await;
        let is_reported = async || {
            let findings = both.examine().await.unwrap();
            findings.iter().any(|it| it.what.contains("early ("))
        };
        let _updated = client(&both).lock("other").label("early").await.unwrap();
        assert!(!is_reported().await);
        let early = LockClient::new(new.connect()).lock("k").label("early");
        let _early = early.await.unwrap();
        assert!(is_reported().await);
        both.switch_tokens().await.unwrap();
        assert!(!is_reported().await);
    });
}

#[test]
fn group_spanning_switch_fails_check_switch_but_admits_members() {
    run(async || {
        let [new, old] = servers();
        let both = connect_both(&new, &old).await;
        let (locks, updated) = (client(&both), LockClient::new(new.connect()));
        let first = locks.semaphore("k", 10).label("first").await.unwrap();
        both.switch_tokens().await.unwrap_err();
        assert_refused(&both, &["lock k", "first ("]).await;

        let second = updated.semaphore("k", 10).await.unwrap();
        let before = first.token();
        first.release().await.unwrap();
        let third = locks.semaphore("k", 10).wait(SECOND).await.unwrap();
        let joined = third.token();
        third.renew(LONG).await.unwrap();
        assert!(joined >= before && third.token() == joined);
        assert_refused(&both, &["lock k"]).await;

        second.release().await.unwrap();
        third.release().await.unwrap();
        both.switch_tokens().await.unwrap();
        assert!(token(&updated).await > joined.as_u64());
    });
}

#[test]
fn tokens_increase_if_old_store_is_reset_after_switch() {
    run(async || {
        let [new, old] = servers();
        let both = open_both(with_offset(&new, 2 * DAY), with_offset(&old, DAY)).await;
        both.switch_tokens().await.unwrap();
        let before = token(&client(&both)).await;

        let both = open_both(with_offset(&new, 2 * DAY), old.connect()).await;
        let locks = client(&both);
        let owner = locks.owner();
        let guard = owner.lock("k").await.unwrap();
        assert!(guard.token().as_u64() > before);
        let shown = locks.inspect("k").await.unwrap().unwrap().holder.unwrap();
        assert_eq!(shown.token, guard.token());
        both.switch_tokens().await.unwrap();
    });
}

#[test]
fn request_spanning_switch_gets_no_smaller_token() {
    run(async || {
        let [new, old] = servers();
        let both = open_both(with_offset(&new, 2 * DAY), with_offset(&old, DAY)).await;
        let before = token(&client(&both)).await;
        // The new store grants this request immediately. Its old store has smaller tokens, and replies after the
        // switch.
        let reset = Server::new("reset", Engine::Memory);
        let locks = client(&open_both(with_offset(&new, 2 * DAY), reset.connect()).await);
        let mut delay = Some(Fault::Delayed(1800 * MS));
        reset.set_faults(move |_| delay.take());
        let waiter = spawn(async move { token(&locks).await });
        let started = now();
        both.switch_tokens().await.unwrap();
        assert!(now() - started < 1800 * MS);
        assert!(waiter.await.unwrap() > before);
    });
}

/// A failover can revive a released hold. The owner's attempts join it, get its outdated token, and extend its lease.
#[test]
fn hold_from_before_switch_that_only_new_store_has_is_not_kept_alive_by_its_owner() {
    run(async || {
        let [new, old] = servers();
        let both = connect_both(&new, &old).await;
        let owner = LockClient::new(new.connect()).owner();
        let stale = owner.lock("k").ttl(10 * SECOND).await.unwrap();
        stale.detach().unwrap();
        both.switch_tokens().await.unwrap();
        let call = client(&both).lock("k").owner(owner.id());
        let guard = call.ttl(10 * SECOND).wait(25 * SECOND).await.unwrap();
        assert_eq!(guard.holds(), 1);
    });
}

#[test]
fn hold_from_before_switch_that_is_released_delays_its_owner_no_longer() {
    run(async || {
        let [new, old] = servers();
        let both = connect_both(&new, &old).await;
        let owner = LockClient::new(new.connect()).owner();
        let earlier = owner.lock("k").await.unwrap();
        both.switch_tokens().await.unwrap();
        spawn(async move {
            sleep(5 * SECOND).await;
            earlier.release().await.unwrap();
        });
        let call = client(&both).lock("k").owner(owner.id());
        assert_eq!(call.wait(8 * SECOND).await.unwrap().holds(), 1);
    });
}

#[test]
fn call_that_waits_for_switch_gets_lock_and_keeps_it() {
    let switches = (0..60).map(|step| step * 20 * MS);
    let calls = [Duration::ZERO, 500 * MS, LONG].map(|wait| [(500 * MS, wait), (SECOND, wait)]);
    for (switch, (ttl, wait)) in switches.flat_map(|it| repeat(it).zip(calls.concat())) {
        run(move || async move {
            let case = format!("a switch of {switch:?}, a TTL of {ttl:?}, a wait of {wait:?}");
            let [new, old] = servers();
            let locks = client(&connect_both(&new, &old).await);
            let mover = LockClient::new(new.connect());
            let marker = mover.acquire("distlock/moved/m").await.unwrap();
            new.set_latency(20 * MS);
            old.set_latency(20 * MS);
            let guard = spawn(locks.lock("k").ttl(ttl).wait(wait).acquire());
            sleep(switch).await;
            marker.release().await.unwrap();
            let guard = guard.await.unwrap().expect(&case);
            sleep(2 * SECOND).await;
            assert!(guard.is_held(), "{case}");
        });
    }
}

/// The wait is too short for a second attempt, but the lease is long enough without one.
#[test]
fn switch_that_ends_just_before_deadline_does_not_fail_call() {
    for switch in (80..=90).map(|step| step * 20 * MS) {
        run(move || async move {
            let [new, old] = servers();
            let locks = client(&connect_both(&new, &old).await);
            let mover = LockClient::new(new.connect());
            let marker = mover.acquire("distlock/moved/m").await.unwrap();
            new.set_latency(50 * MS);
            old.set_latency(50 * MS);
            let guard = spawn(locks.lock("k").ttl(3 * SECOND).wait(2 * SECOND).acquire());
            sleep(switch).await;
            marker.release().await.unwrap();
            let guard = guard.await.unwrap();
            sleep(6 * SECOND).await;
            assert!(guard.is_ok_and(|it| it.is_held()), "{switch:?}");
        });
    }
}

#[test]
fn call_that_is_refused_after_waiting_for_switch_leaves_old_store() {
    run(async || {
        let [new, old] = servers();
        let locks = client(&connect_both(&new, &old).await);
        let other = LockClient::new(new.connect());
        let marker = other.acquire("distlock/moved/m").await.unwrap();
        let call = spawn(locks.lock("k").ttl(SECOND).wait(Wait::No).acquire());
        sleep(800 * MS).await;
        assert!(new.connect().force_release(&key(), None).await.unwrap());
        let _rival = other.acquire("k").await.unwrap();
        marker.release().await.unwrap();
        assert!(matches!(call.await.unwrap(), Err(Error::Busy { .. })));
        assert!(old.view(&key()).members.is_empty());
    });
}

#[test]
fn recorded_token_offset_applies_to_running_processes_and_next_move() {
    run(async || {
        let [second, first] = servers();
        let running = client(&open_both(second.connect(), with_offset(&first, DAY)).await);
        let mut tokens = vec![token(&running).await];
        let operator = open_both(with_offset(&second, 2 * DAY), with_offset(&first, DAY)).await;
        operator.switch_tokens().await.unwrap();
        tokens.extend([token(&client(&operator)).await, token(&running).await]);

        let mistaken = open_both(with_offset(&second, 3 * DAY), with_offset(&first, DAY)).await;
        assert_refused(&mistaken, &["token_offset"]).await;

        let third = Server::new("third", Engine::Memory);
        tokens.push(token(&client(&connect_both(&third, &second).await)).await);

        // For a move back to this store, the proposed offset must suffice without the recorded one.
        let back = async |offset| {
            let both =
                Both::open(with_offset(&second, offset), with_offset(&third, 30 * DAY)).await;
            both.unwrap()
                .with_move("back")
                .unwrap()
                .check_switch()
                .await
        };
        let Err(SwitchError::TokensBehind {
            raise_offset_by, ..
        }) = back(0).await
        else {
            panic!("expected `SwitchError::TokensBehind`");
        };
        assert!((37 * DAY - DAY / 24..37 * DAY + DAY / 24).contains(&raise_offset_by));
        back(raise_offset_by).await.unwrap();
        assert!(tokens.is_sorted_by(|a, b| a < b), "{tokens:?}");
    });
}

#[test]
fn set_limit_rejects_switch_marker_key() {
    run(async || {
        let [new, old] = servers();
        connect_both(&new, &old)
            .await
            .switch_tokens()
            .await
            .unwrap();
        let locks = LockClient::new(new.connect());
        for limit in [None, Some(1)] {
            let refused = locks.set_limit("distlock/moved/m", limit).await;
            assert!(matches!(refused, Err(Error::InvalidConfig { .. })));
        }
        assert!(connect_both(&new, &old).await.is_switched().await.unwrap());
    });
}

#[test]
fn switch_tokens_completes_marker_of_previous_release() {
    run(async || {
        let [new, old] = servers();
        let both = open_both(with_offset(&new, 2 * DAY), with_offset(&old, DAY)).await;
        let boundary = token(&client(&both)).await;
        for (key, bits) in [("m/low", boundary % (1 << 30)), ("m", boundary >> 30)] {
            let key = LockKey::new(format!("distlock/moved/{key}")).unwrap();
            let limit = NonZeroU32::new(bits as u32 + 1);
            new.connect().set_limit(&key, limit).await.unwrap();
        }
        both.check_switch().await.unwrap();
        both.switch_tokens().await.unwrap();
        let both = open_both(with_offset(&new, 2 * DAY), old.connect()).await;
        assert!(token(&client(&both)).await > boundary);
    });
}

#[test]
fn switch_tokens_survives_late_duplicate_writes() {
    for late in 0..9 {
        let switch = async move {
            let [new, old] = servers();
            let open =
                async |offset| open_both(with_offset(&new, offset), with_offset(&old, DAY)).await;
            let operator = open(2 * DAY).await;
            let before = token(&client(&operator)).await;
            let mut writes = 0;
            new.set_faults(move |request| {
                let is_write = request.operation == Operation::Override;
                writes += u32::from(is_write);
                (is_write && writes == late + 1).then_some(Fault::LateCopy(20 * SECOND))
            });
            operator.switch_tokens().await.unwrap();
            sleep(30 * SECOND).await;
            let restarted = open(0).await;
            assert!(restarted.is_switched().await.unwrap(), "write {late}");
            assert!(
                token(&client(&restarted)).await > before + DAY / 2,
                "write {late}"
            );
        };
        simulate(0, false, switch).0.unwrap();
    }
}

#[test]
fn switch_tokens_can_be_repeated_after_failover_at_any_point() {
    for delay in (80..140).map(|it| it * MS) {
        let switch = async move {
            let [new, old] = servers();
            let open =
                async |offset| open_both(with_offset(&new, offset), with_offset(&old, DAY)).await;
            let (operator, server) = (open(2 * DAY).await, new.clone());
            let before = token(&client(&operator)).await;
            spawn(async move {
                sleep(delay).await;
                server.fail_over(2 * MS);
            });
            operator.switch_tokens().await.ok();
            sleep(11 * SECOND).await;
            open(2 * DAY).await.switch_tokens().await.unwrap();
            assert!(token(&client(&open(0).await)).await > before + DAY / 2);
        };
        simulate(0, false, switch).0.unwrap();
    }
}

#[test]
fn waiter_frees_new_store_while_old_store_fails() {
    for fault in [Fault::Refused, Fault::RequestLost] {
        for operation_timeout in [300 * MS, 5 * SECOND] {
            run(move || async move {
                let [new, old] = servers();
                let locks = LockClient::builder(Arc::new(connect_both(&new, &old).await));
                let locks = locks.operation_timeout(operation_timeout).build().unwrap();
                old.set_faults(move |_| Some(fault));
                let standby = spawn(locks.lock("k").ttl(LONG).wait(Wait::Forever).acquire());
                sleep(CLAIM_WINDOW + 10 * MS).await;
                for _ in 0..300 {
                    assert_eq!(new.view(&key()).members, []);
                    sleep(100 * MS).await;
                }
                old.set_faults(|_| None);
                assert_eq!(standby.await.unwrap().unwrap().ttl(), LONG);
                assert!(new.view(&key()).members[0].remaining > LONG - SECOND);
            });
        }
    }
}

#[test]
fn acquire_succeeds_if_old_store_is_slower_than_claim_window() {
    run(async || {
        let [new, old] = servers();
        let locks = client(&connect_both(&new, &old).await);
        old.set_latency(CLAIM_WINDOW * 3 / 4);
        let _guard = locks.acquire("k").await.unwrap();
    });
}

#[test]
fn a_dead_waiter_blocks_the_new_store_for_one_claim_window() {
    run(async || {
        let [new, old] = servers();
        let _holder = LockClient::new(old.connect()).acquire("k").await.unwrap();
        let (process, stores) = (Process::start(), (new.clone(), old.clone()));
        process.spawn(async move {
            let locks = client(&connect_both(&stores.0, &stores.1).await);
            let _guard = locks.lock("k").ttl(LONG).await.unwrap();
        });
        sleep(10 * SECOND).await;
        assert_eq!(new.view(&key()).members.len(), 1);
        process.crash();
        let is_free = async || new.view(&key()).members.is_empty();
        assert_within(CLAIM_WINDOW + 10 * MS, "the lease expires", is_free).await;
    });
}

#[test]
fn processes_with_swapped_stores_do_not_deadlock() {
    run(async || {
        let [a, b] = servers();
        let sides = [
            client(&connect_both(&a, &b).await),
            client(&connect_both(&b, &a).await),
        ];
        let last_grant = Cell::new(now());
        let work = async |index: usize| {
            for round in 0..20 {
                let lock = sides[index % 2].lock("k").wait(Wait::Forever);
                let lock = if round % 3 == 0 { lock.limit(1) } else { lock };
                lock.run(async |_| sleep(5 * MS).await).await.unwrap();
                let idle = now() - last_grant.replace(now());
                assert!(idle < SECOND, "{idle:?}");
            }
        };
        join_all((0..6).map(work)).await;
    });
}

#[test]
fn attach_with_different_stores_succeeds_or_keeps_lock() {
    run(async || {
        let [new, old] = servers();
        let both = connect_both(&new, &old).await;
        let locks = client(&both);
        let [after, before] = [&new, &old].map(|server| LockClient::new(server.connect()));
        let assert_kept = async |handoff: Handoff, from: &LockClient, to: &LockClient| {
            let refused = to.attach(&handoff, None).await;
            assert!(
                matches!(refused, Err(Error::InvalidConfig { .. })),
                "{refused:?}"
            );
            let guard = from.attach(&handoff, None).await.unwrap();
            guard.release().await.unwrap();
        };
        let assert_adopted = async |from: &LockClient| {
            for request in [from.write("k"), from.read("k")] {
                let handoff = request.await.unwrap().detach().unwrap();
                let guard = locks.attach(&handoff, None).await.unwrap();
                assert_eq!(guard.token(), handoff.token());
                let holders = || [&new, &old].map(|it| it.view(&key()).members.len());
                assert_eq!(holders(), [1, 1]);
                guard.release().await.unwrap();
                let stale = locks.attach(&handoff, None).await;
                assert!(matches!(stale, Err(Error::Lost { .. })), "{stale:?}");
                assert_eq!(holders(), [0, 0]);
            }
        };
        let detached = async |from: &LockClient| from.acquire("k").await.unwrap().detach().unwrap();
        assert_adopted(&before).await;
        assert_kept(detached(&after).await, &after, &locks).await;
        let (handoff, rival) = (detached(&before).await, after.acquire("k").await.unwrap());
        assert_kept(handoff, &before, &locks).await;
        rival.release().await.unwrap();

        let held = detached(&locks).await;
        both.switch_tokens().await.unwrap();
        assert_kept(held, &locks, &after).await;
        assert_adopted(&after).await;
        assert_kept(detached(&before).await, &before, &locks).await;

        // A handoff from the previous release does not include the number of stores.
        let handoff = locks.acquire("k").await.unwrap().detach().unwrap();
        let mut released = serde_json::to_value(handoff).unwrap();
        let members = released.as_object_mut().unwrap();
        members.retain(|name, _| ["claim", "token"].contains(&name.as_str()));
        let handoff = serde_json::from_value(released).unwrap();
        let _guard = locks.attach(&handoff, None).await.unwrap();
    });
}

#[test]
fn valid_for_uses_shorter_lease_of_two_stores() {
    run(async || {
        let [new, old] = servers();
        let both = open_both(new.connect(), with_short_leases(old.connect())).await;
        let guard = client(&both).acquire("k").await.unwrap();
        assert!(guard.valid_for() < SECOND);
        guard.renew(LONG).await.unwrap();
        assert!(guard.valid_for() < SECOND);
    });
}

/// The first read of the record after the switch takes several round trips, which together last longer than the lease.
#[test]
fn slow_read_of_the_switch_does_not_cost_a_reader_its_lock() {
    run(async || {
        let [new, old] = servers();
        let locks = client(&connect_both(&new, &old).await);
        let guard = locks.lock("k").shared().ttl(5 * SECOND).await.unwrap();
        new.set_faults(|it| (it.operation == Operation::Inspect).then_some(Fault::Slow(SECOND)));
        let operator = open_both(new.connect(), old.connect()).await;
        // The switch is recorded, and then reports the reader that spans it.
        let spanned = operator.switch_tokens().await;
        assert!(operator.is_switched().await.unwrap(), "{spanned:?}");
        sleep(30 * SECOND).await;
        guard.release().await.unwrap();
    });
}

#[test]
fn renew_and_release_need_both_stores() {
    for index in 0..2 {
        run(|| async move {
            let servers = servers();
            let both = connect_both(&servers[0], &servers[1]).await;
            let guard = client(&both).acquire("k").await.unwrap();
            servers[index].set_faults(|_| Some(Fault::Refused));
            assert!(guard.renew(LONG).await.unwrap_err().is_retryable());
            servers[index].set_faults(|_| None);
            servers[index]
                .connect()
                .force_release(&key(), None)
                .await
                .unwrap();
            let released = guard.release().await;
            assert!(matches!(released, Err(Error::Lost { .. })), "{released:?}");
        });
    }
}

/// The downgrade overtakes the watchdog's exclusive renewal on the way to the old store.
#[test]
fn renewal_racing_with_downgrade_keeps_lock() {
    run(async || {
        let [new, old] = servers();
        let mut guard = client(&connect_both(&new, &old).await)
            .acquire("k")
            .await
            .unwrap();
        let mut delay = Some(Fault::Delayed(SECOND));
        old.set_faults(move |it| delay.take_if(|_| it.operation == Operation::Renew));
        let is_renewing = async || old.requests(Operation::Renew) > 0;
        assert_within(LONG, "a renewal is sent", is_renewing).await;
        sleep(100 * MS).await;
        guard.downgrade().await.unwrap();
        sleep(2 * SECOND).await;
        assert!(guard.is_held());
        assert_eq!(new.view(&key()).members.len(), 1);
    });
}

/// The clocks of the old store's servers may differ by up to a second.
#[test]
fn switch_tokens_waits_for_old_tokens_to_advance_one_second() {
    run(async || {
        let [new, old] = servers();
        let both = open_both(with_offset(&new, DAY), old.connect()).await;
        let (report, written_at) = std::sync::mpsc::channel();
        new.set_faults(move |request| {
            if request.operation == Operation::Override {
                report.send(now()).unwrap();
            }
            None
        });
        both.switch_tokens().await.unwrap();
        assert!(now() > written_at.try_recv().unwrap() + 900 * MS);
    });
}

#[test]
fn switch_tokens_needs_marker_lock_until_commit() {
    run(async || {
        let [new, old] = servers();
        let both = connect_both(&new, &old).await;
        let other = LockClient::new(new.connect())
            .acquire("distlock/moved/m")
            .await;
        let refused = both.switch_tokens().await.unwrap_err();
        assert!(refused.to_string().contains("another process"), "{refused}");
        other.unwrap().release().await.unwrap();

        let mut pause = Some(LONG);
        new.set_faults(move |request| {
            if let Some(pause) = pause.take_if(|_| request.operation == Operation::Override) {
                request.process.pause(pause);
            }
            None
        });
        let refused = both.switch_tokens().await.unwrap_err();
        assert!(refused.to_string().contains("took too long"), "{refused}");
        assert!(!both.is_switched().await.unwrap());
    });
}
