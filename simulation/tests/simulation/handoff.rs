//! A handoff that is delivered twice yields one guard.

use std::{pin::pin, sync::Arc};

use futures_util::future::{join, join_all};
use lock_core::{DistributedLock, Error, LockClient, LockKey, Majority};
use simulation::{
    Engine, Fault, MS, Operation, SECOND, Server,
    random::{chance, up_to},
    run, simulate, sleep, timeout,
};

use crate::voters::{client, voters};

fn key() -> LockKey {
    LockKey::new("k").unwrap()
}

#[test]
fn concurrent_attach_calls_yield_one_guard() {
    let engines = [Engine::Memory, Engine::Rows, Engine::RowsAndQueue];
    for (engine, lag) in engines.iter().flat_map(|it| (0..24).map(move |n| (*it, n))) {
        run(|| async move {
            let server = Server::new("s", engine);
            let [sender, a, b] = [(); 3].map(|()| LockClient::new(server.connect()));
            let handoff = sender.acquire("k").await.unwrap().detach().unwrap();
            let late = async {
                sleep(lag * MS / 2).await;
                b.attach(&handoff, None).await
            };
            let guard = match join(a.attach(&handoff, None), late).await {
                (Ok(guard), Err(Error::Lost { .. })) | (Err(Error::Lost { .. }), Ok(guard)) => {
                    guard
                }
                both => panic!("{engine:?}, lag {lag}: {both:?}"),
            };
            sleep(60 * SECOND).await;
            assert_eq!(server.view(&key()).members[0].holds, 1);
            guard.release().await.unwrap();
        });
    }
}

/// Each call releases the detached hold on one voter, and the third does not answer.
#[test]
fn concurrent_attach_calls_on_split_voters_yield_no_second_guard() {
    for lag in 0..16 {
        run(|| async move {
            let servers = ["s0", "s1", "s2"].map(|name| Server::new(name, Engine::Voter));
            let [sender, a, b] = [(); 3].map(|()| {
                let stores = Majority::new(servers.iter().map(Server::connect)).unwrap();
                LockClient::new(Arc::new(stores) as Arc<dyn DistributedLock>)
            });
            let handoff = sender.acquire("k").await.unwrap().detach().unwrap();
            servers[2].set_faults(|_| Some(Fault::Refused));
            let mut delay = Some(Fault::Delayed(50 * MS));
            servers[1].set_faults(move |it| delay.take_if(|_| it.operation == Operation::Release));
            let late = async {
                sleep(lag * MS / 2).await;
                b.attach(&handoff, None).await
            };
            let (first, second) = join(a.attach(&handoff, None), late).await;
            assert!(first.is_err() || second.is_err(), "lag {lag}");
        });
    }
}

/// Counting the owner's holds cannot tell the calls apart, because the first guard may be released already.
#[test]
fn concurrent_attach_calls_run_a_short_job_once() {
    let jobs = |seed| {
        let jobs = simulate(seed, false, async move {
            let servers = voters();
            let handoff = client(&servers).acquire("k").await.unwrap().detach();
            let handoff = handoff.unwrap();
            for server in &servers[..2] {
                server.set_faults(|_| chance(0.3).then(|| Fault::Delayed(up_to(20 * MS))));
            }
            servers[2].set_faults(|_| Some(Fault::Refused));
            let job = async || {
                sleep(up_to(10 * MS)).await;
                match client(&servers).attach(&handoff, None).await {
                    Ok(guard) => guard.release().await.map(|_| 1).unwrap(),
                    Err(_) => 0,
                }
            };
            let (first, second) = join(job(), job()).await;
            first + second
        });
        (seed, jobs.0.unwrap())
    };
    let wrong: Vec<_> = (0..300).map(jobs).filter(|(_, jobs)| *jobs != 1).collect();
    assert_eq!(wrong, []);
}

/// The first call stalls until its turn has expired. It then repeats a lost release, whose answer proves nothing.
#[test]
fn attach_that_outlasts_its_turn_yields_no_second_guard() {
    run(async || {
        let server = Server::new("s", Engine::Memory);
        let [sender, a, b] = [(); 3].map(|()| LockClient::new(server.connect()));
        let handoff = sender.acquire("k").await.unwrap().detach().unwrap();
        server.set_latency(100 * MS);
        let mut fault = Some(Fault::RequestLost);
        server.set_faults(move |it| fault.take_if(|_| it.operation == Operation::Release));
        let mut first = pin!(a.attach(&handoff, None));
        assert!(timeout(2 * SECOND, &mut first).await.is_none());
        let _second = loop {
            match b.attach(&handoff, None).await {
                Err(Error::Store { .. }) => {}
                result => break result.unwrap(),
            }
        };
        assert!(matches!(first.await, Err(Error::Lost { .. })));
    });
}

/// The replica has the detached hold, but not the first call's turn.
#[test]
fn failover_during_attach_yields_no_second_guard() {
    for (at, lag) in (0..12).flat_map(|at| (0..12).map(move |lag| (at, lag))) {
        run(|| async move {
            let server = Server::new("s", Engine::Memory);
            let [sender, a, b] = [(); 3].map(|()| LockClient::new(server.connect()));
            let handoff = sender.acquire("k").await.unwrap().detach().unwrap();
            sleep(SECOND).await;
            let late = async {
                sleep(at * MS / 2).await;
                server.fail_over(500 * MS);
                sleep(lag * MS / 2).await;
                b.attach(&handoff, None).await
            };
            let results = <[_; 2]>::from(join(a.attach(&handoff, None), late).await);
            sleep(60 * SECOND).await;
            let held = results.iter().flatten().filter(|it| it.is_held());
            assert!(held.count() < 2, "at {at}, lag {lag}");
        });
    }
}

/// The other call has the turn, and is not being polled.
#[test]
fn drain_ends_the_wait_for_a_turn() {
    run(async || {
        let server = Server::new("s", Engine::Memory);
        let [sender, a, b] = [(); 3].map(|()| LockClient::new(server.connect()));
        let handoff = sender.acquire("k").await.unwrap().detach().unwrap();
        let mut first = pin!(a.attach(&handoff, None));
        assert!(timeout(MS, &mut first).await.is_none());
        let drain = async {
            sleep(100 * MS).await;
            b.clone().drain(SECOND).await
        };
        let (second, _) = join(timeout(SECOND, b.attach(&handoff, None)), drain).await;
        assert!(matches!(second, Some(Err(Error::Closed))), "{second:?}");
        assert!(first.await.unwrap().is_held());
    });
}

/// The sixth request would release the detached hold.
#[test]
fn drain_during_attach_leaves_the_handoff_for_another_client() {
    for request in 0..5 {
        run(|| async move {
            let server = Server::new("s", Engine::Memory);
            let [sender, a, b] = [(); 3].map(|()| LockClient::new(server.connect()));
            let handoff = sender.acquire("k").await.unwrap().detach().unwrap();
            server.set_latency(50 * MS);
            let drain = async {
                sleep(50 * MS + request * 100 * MS).await;
                a.clone().drain(SECOND).await
            };
            let (first, report) = join(a.attach(&handoff, None), drain).await;
            assert!(matches!(first, Err(Error::Closed)) && report.is_clean());
            let guard = b.attach(&handoff, None).await.unwrap();
            assert_eq!((guard.token(), guard.holds()), (handoff.token(), 1));
        });
    }
}

#[test]
fn attach_succeeds_on_a_distant_store() {
    run(async || {
        let server = Server::new("s", Engine::Memory);
        let [sender, receiver] = [(); 2].map(|()| LockClient::new(server.connect()));
        let handoff = sender.lock("k").ttl(5 * SECOND).await.unwrap().detach();
        server.set_latency(450 * MS);
        let guard = receiver.attach(&handoff.unwrap(), None).await.unwrap();
        sleep(20 * SECOND).await;
        assert!(guard.is_held());
    });
}

/// Some of the handoffs share a turn, and each turn lasts longer than an operation timeout.
#[test]
fn many_handoffs_are_attached_at_once_on_a_slow_store() {
    run(async || {
        let server = Server::new("s", Engine::Memory);
        let [sender, receiver] = [(); 2].map(|()| LockClient::new(server.connect()));
        let detach = async |_| sender.read("k").await.unwrap().detach().unwrap();
        let handoffs = join_all((0..1000).map(detach)).await;
        server.set_cost(2 * MS);
        let attach = async |handoff| receiver.attach(handoff, None).await.unwrap();
        let guards = join_all(handoffs.iter().map(attach)).await;
        assert!(guards.iter().all(|guard| guard.is_held()));
    });
}

#[test]
fn attach_succeeds_despite_one_failed_release() {
    for fault in [Fault::Refused, Fault::Reset, Fault::Duplicated] {
        run(|| async move {
            let server = Server::new("s", Engine::Memory);
            let [sender, receiver] = [(); 2].map(|()| LockClient::new(server.connect()));
            let handoff = sender.acquire("k").await.unwrap().detach().unwrap();
            let mut fault = Some(fault);
            server.set_faults(move |it| fault.take_if(|_| it.operation == Operation::Release));
            let guard = receiver.attach(&handoff, None).await.unwrap();
            assert_eq!((guard.token(), guard.holds()), (handoff.token(), 1));
            guard.release().await.unwrap();
            assert_eq!(server.view(&key()).members, []);
        });
    }
}

/// The first voter then has both the detached hold and the new one, as it would have the hold of a second call.
#[test]
fn attach_succeeds_although_one_voter_has_missed_its_release() {
    run(async || {
        let servers = voters();
        let handoff = client(&servers).read("k").await.unwrap().detach().unwrap();
        let mut fault = Some(Fault::Refused);
        servers[0].set_faults(move |it| fault.take_if(|_| it.operation == Operation::Release));
        servers[2].set_faults(|it| (it.operation == Operation::Acquire).then_some(Fault::Refused));
        let guard = client(&servers).attach(&handoff, None).await.unwrap();
        assert_eq!((guard.token(), guard.holds()), (handoff.token(), 1));
    });
}

#[test]
fn canceled_attach_leaves_no_hold_of_its_own() {
    for limit in 0..10 {
        run(|| async move {
            let server = Server::new("s", Engine::Memory);
            let [sender, receiver] = [(); 2].map(|()| LockClient::new(server.connect()));
            let handoff = sender.acquire("k").await.unwrap().detach().unwrap();
            drop(timeout(limit * MS + MS / 2, receiver.attach(&handoff, None)).await);
            sleep(SECOND).await;
            match receiver.attach(&handoff, None).await {
                Ok(guard) => guard.release().await.unwrap(),
                Err(error) => assert!(matches!(error, Error::Lost { .. }), "{error}"),
            }
            assert_eq!(server.view(&key()).members, []);
        });
    }
}
