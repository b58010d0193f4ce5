//! Mutual exclusion when work outlives the scope that acquired its lock: handoffs, drains, spawned work and leaders.

use std::{cell::RefCell, future::pending, rc::Rc, time::Duration};

use lock_core::{Error, LockClient, LockGuard, LockKey};
use simulation::{Engine, Fault, MS, Operation, Process, SECOND, Server, now, run, sleep, timeout};

fn key() -> LockKey {
    LockKey::new("k").unwrap()
}

fn server() -> Server {
    Server::new("s", Engine::Memory)
}

fn client(server: &Server) -> LockClient {
    LockClient::new(server.connect())
}

/// Applies `fault` to the next request of a kind.
fn fail_once(server: &Server, operation: Operation, fault: Fault) {
    let mut fault = Some(fault);
    server.set_faults(move |request| fault.take_if(|_| request.operation == operation));
}

#[test]
fn handoff_moves_cleanup_of_late_attempt_to_receiver() {
    run(async || {
        let server = server();
        fail_once(&server, Operation::Acquire, Fault::Late(5 * SECOND));
        let (sender, receiver) = (client(&server), client(&server));
        let handoff = sender.acquire("k").await.unwrap().detach().unwrap();
        sleep(SECOND).await;
        assert_eq!(server.requests(Operation::Release), 0);
        let guard = receiver.attach(&handoff, None).await.unwrap();
        sleep(SECOND).await;
        guard.release().await.unwrap();
        // The late attempt acquires the lock for 30 s.
        sleep(8 * SECOND).await;
        assert_eq!(server.view(&key()).members, []);
    });
}

#[test]
fn an_owner_does_not_overtake_its_own_release() {
    for fault in [Fault::Delayed(SECOND), Fault::Refused, Fault::Reset] {
        run(|| async move {
            let server = server();
            let owner = client(&server).owner();
            let guard = owner.lock("k").await.unwrap();
            let turn = client(&server).lock("k").with(async |guard| guard.token());
            let waiter = Process::current().spawn(turn);
            sleep(100 * MS).await;
            fail_once(&server, Operation::Release, fault);
            drop(guard);
            let again = owner.lock("k").await.unwrap();
            assert!(again.token() > waiter.await.unwrap().unwrap());
        });
    }
}

#[test]
fn drain_keeps_lock_until_uncancelable_work_ends() {
    run(async || {
        let (server, here) = (server(), Process::current());
        let locks = client(&server);
        here.spawn(locks.lock("k").with_spawned(move |guard| async move {
            here.spawn(async move {
                sleep(5 * SECOND).await;
                drop(guard);
            });
            pending::<()>().await;
        }));
        sleep(100 * MS).await;
        let report = locks.drain(SECOND).await;
        assert_eq!((report.canceled, report.in_use), (vec![key()], vec![key()]));
        let _next = client(&server).acquire("k").await.unwrap();
        assert!((5 * SECOND..5 * SECOND + 20 * MS).contains(&now()));
        assert_eq!(server.requests(Operation::Release), 1);
    });
}

#[test]
fn clean_drain_removes_leader_and_standby_from_store() {
    let faults = [Fault::Delayed(SECOND), Fault::Refused, Fault::Reset];
    for (fault, leads) in faults.into_iter().flat_map(|it| [(it, true), (it, false)]) {
        run(|| async move {
            let server = server();
            let (locks, other) = (client(&server), client(&server));
            let _leader = if leads {
                None
            } else {
                Some(other.acquire("k").await.unwrap())
            };
            let candidate = locks.lock("k").lead(async |term| term.draining().await);
            Process::current().spawn(candidate);
            sleep(100 * MS).await;
            fail_once(&server, Operation::Release, fault);
            assert!(locks.drain(20 * SECOND).await.is_clean());
            let left = server.view(&key());
            assert_eq!(
                (left.members.len(), left.waiters.len()),
                (usize::from(!leads), 0)
            );
        });
    }
}

#[test]
fn a_drain_during_an_outage_is_not_clean() {
    run(async || {
        let server = server();
        let locks = client(&server);
        let candidate = locks.lock("k").lead(async |term| term.draining().await);
        Process::current().spawn(candidate);
        sleep(100 * MS).await;
        server.set_faults(|_| Some(Fault::Refused));
        let report = locks.drain(20 * SECOND).await;
        assert!(!report.withdrawn && now() < 6 * SECOND, "{report:?}");
    });
}

/// The token of the term, the start time and the end time of each job.
type Jobs = Rc<RefCell<Vec<(u64, Duration, Duration)>>>;

/// Leads with a task that nothing joins or cancels, and steps down after every second.
async fn run_candidate(locks: LockClient, jobs: Jobs) {
    let serve = async |term: &LockGuard| {
        let (owned, jobs, end) = (term.owned(), jobs.clone(), now() + SECOND);
        Process::current().spawn(async move {
            while now() < end && owned.is_held() && !owned.is_draining() {
                let begin = now();
                sleep(300 * MS).await;
                jobs.borrow_mut()
                    .push((owned.token().as_u64(), begin, now()));
            }
        });
        timeout(SECOND, term.draining()).await;
    };
    while !matches!(locks.lock("k").lead(serve).await, Err(Error::Closed)) {
        sleep(100 * MS).await;
    }
}

#[test]
fn lead_terms_have_no_overlap_or_gap_across_restarts() {
    run(async || {
        let (server, jobs) = (server(), Jobs::default());
        let start = async || {
            let (process, server, jobs) = (Process::start(), server.clone(), jobs.clone());
            let locks = process.spawn(async move { client(&server) });
            let locks = locks.await.unwrap();
            process.spawn(run_candidate(locks.clone(), jobs));
            (process, locks)
        };
        let mut instances = vec![start().await, start().await, start().await];
        for _ in 0..30 {
            sleep(730 * MS).await;
            let (process, locks) = instances.remove(0);
            let report = process.spawn(locks.drain(20 * SECOND)).await.unwrap();
            assert!(report.is_clean(), "{report:?}");
            process.crash();
            instances.push(start().await);
        }
        let jobs = jobs.borrow();
        assert!(jobs.len() > 60);
        for ((term, _, end), (next_term, begin, _)) in jobs.iter().zip(&jobs[1..]) {
            assert!(term <= next_term && (*end..*end + 20 * MS).contains(begin));
        }
    });
}

#[test]
fn canceled_observer_next_reuses_request_in_flight() {
    run(async || {
        let server = server();
        server.set_latency(10 * MS);
        let term = client(&server).acquire("k").await.unwrap();
        let (mut observer, begin) = (client(&server).observe("k"), now());
        let leader = loop {
            if let Some(leader) = timeout(2 * MS, observer.next()).await {
                break leader.unwrap().unwrap();
            }
            assert!(now() < begin + 25 * MS);
        };
        assert_eq!(leader.token, term.token());
        assert_eq!(server.requests(Operation::Inspect), 1);
    });
}

#[test]
fn an_upgrade_does_not_outlast_max_hold() {
    run(async || {
        let request = client(&server()).read("k").max_hold(5 * SECOND);
        let mut guard = request.await.unwrap();
        guard.upgrade().await.unwrap();
        sleep(5 * SECOND).await;
        assert!(!guard.is_held());
    });
}

#[test]
fn an_upgrade_fails_if_its_lock_is_lost_while_it_releases_the_shared_hold() {
    run(async || {
        let server = server();
        let mut guard = client(&server).read("k").ttl(SECOND).await.unwrap();
        let mut is_cut_off = false;
        server.set_faults(move |it| {
            is_cut_off |= it.operation == Operation::Release;
            is_cut_off.then_some(Fault::RequestLost)
        });
        assert!(matches!(guard.upgrade().await, Err(Error::Lost { .. })));
    });
}

#[test]
fn lock_all_fails_if_earlier_lock_is_lost_while_waiting() {
    run(async || {
        let server = server();
        let rival = client(&server).acquire("b").await.unwrap();
        let set = client(&server).lock_all(["a", "b"]).max_hold(SECOND);
        let set = Process::current().spawn(set.acquire());
        sleep(2 * SECOND).await;
        rival.release().await.unwrap();
        assert!(matches!(set.await.unwrap(), Err(Error::Lost { .. })));
    });
}

#[test]
fn lock_all_honors_min_hold() {
    run(async || {
        let server = server();
        let locks = client(&server);
        let set = locks.lock_all(["j", "k"]).min_hold(5 * SECOND);
        set.with(async |_| ()).await.unwrap();
        sleep(4 * SECOND).await;
        assert_eq!(server.view(&key()).members.len(), 1);
    });
}

#[test]
fn with_lock_returns_lost_if_release_detects_loss() {
    run(async || {
        let locks = client(&server());
        let work = locks
            .lock("k")
            .with(async |_| locks.force_release("k", None).await);
        assert!(matches!(work.await, Err(Error::Lost { .. })));
    });
}

#[test]
fn shutdown_keeps_lock_of_task_detached_by_with_spawned() {
    run(async || {
        let server = server();
        let (locks, process) = (client(&server), Process::current());
        process.spawn(locks.lock("k").with_spawned(move |guard| async move {
            let task = async move {
                sleep(10 * SECOND).await;
                drop(guard);
            };
            process.spawn(task);
        }));
        sleep(SECOND).await;
        process.spawn(async move { locks.shutdown().await });
        sleep(8 * SECOND).await;
        assert_eq!(server.view(&key()).members.len(), 1);
    });
}
