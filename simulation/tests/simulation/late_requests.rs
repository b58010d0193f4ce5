//! A late or repeated request never undoes a later one, and voters keep no stale waiters.

use std::sync::Arc;

use futures_util::future::{join_all, try_join_all};
use lock_core::{Both, LockClient, LockGuard, LockKey, LostReason, Majority, MemoryLock, Wait};
use simulation::{Engine, Fault, MS, Operation, Process, SECOND, Server, now, run, sleep};

use crate::support::assert_within;

fn key() -> LockKey {
    LockKey::new("k").unwrap()
}

fn voters() -> [Server; 3] {
    ["s0", "s1", "s2"].map(|name| Server::new(name, Engine::Voter))
}

fn majority(servers: &[Server]) -> LockClient {
    LockClient::new(Arc::new(
        Majority::new(servers.iter().map(Server::connect)).unwrap(),
    ))
}

/// The first copy of every release arrives five seconds after its resent copy.
fn late_copy(operation: Operation) -> Option<Fault> {
    (operation == Operation::Release).then_some(Fault::LateCopy(5 * SECOND))
}

/// Makes the next attempt fail, although the server applies it five seconds later. Lookups take a second.
fn delay_next_attempt(server: &Server) {
    let mut is_first = true;
    server.set_faults(move |request| match request.operation {
        Operation::Acquire if std::mem::take(&mut is_first) => Some(Fault::Late(5 * SECOND)),
        Operation::Inspect => Some(Fault::Delayed(SECOND)),
        _ => None,
    });
}

#[test]
fn guard_is_lost_if_late_attempt_acquires_lock_again() {
    for is_manual in [false, true] {
        run(|| async move {
            let server = Server::new("s", Engine::Memory);
            let [client, other] = [(); 2].map(|()| LockClient::new(server.connect()));
            delay_next_attempt(&server);
            let lock = client.lock("k");
            let lock = if is_manual {
                lock.manual_renewal()
            } else {
                lock
            };
            let guard = lock.await.unwrap();
            // The loss follows the early renewal that opens a connection.
            sleep(4 * SECOND).await;
            assert!(other.force_release("k", None).await.unwrap());
            other.acquire("k").await.unwrap().release().await.unwrap();
            sleep(2 * SECOND).await;
            assert_eq!(server.view(&key()).members[0].owner, guard.owner());
            if is_manual {
                guard.renew(30 * SECOND).await.unwrap();
            }
            sleep(10 * SECOND).await;
            assert!(!guard.is_held());
            assert_eq!(guard.lost().await, LostReason::ForceReleased);
            drop(guard);
            sleep(SECOND).await;
            assert_eq!(server.view(&key()).members, []);
        });
    }
}

#[test]
fn only_late_attempt_causes_lookups_and_they_end() {
    run(async || {
        let server = Server::new("s", Engine::Memory);
        let client = LockClient::new(server.connect());
        let _ordinary = client.acquire("ordinary").await.unwrap();
        sleep(60 * SECOND).await;
        assert_eq!(server.requests(Operation::Inspect), 0);
        let connections = server.connections();

        delay_next_attempt(&server);
        let guard = client.acquire("k").await.unwrap();
        sleep(660 * SECOND).await;
        let lookups = server.requests(Operation::Inspect);
        assert!((50..70).contains(&lookups), "{lookups}");
        sleep(60 * SECOND).await;
        assert_eq!(server.requests(Operation::Inspect), lookups);
        assert_eq!(server.connections(), connections);
        assert!(guard.is_held());
    });
}

#[test]
fn lookup_ignores_token_of_upgrade_after_downgrade() {
    run(async || {
        let server = Server::new("s", Engine::Memory);
        let client = LockClient::new(server.connect());
        let owner = client.owner();
        delay_next_attempt(&server);
        let mut guard = owner.lock("k").await.unwrap();
        let has_begun = async || server.requests(Operation::Inspect) > 0;
        assert_within(15 * SECOND, "a lookup", has_begun).await;
        guard.downgrade().await.unwrap();
        // In another process, so that the guard keeps its token until its next renewal.
        let other = LockClient::new(server.connect());
        let writer = other.lock("k").owner(guard.owner()).await.unwrap();
        sleep(2 * SECOND).await;
        assert!(guard.is_held() && writer.is_held());
    });
}

#[test]
fn lookups_are_sent_one_at_a_time_and_delay_no_renewal() {
    run(async || {
        let server = Server::new("s", Engine::Memory);
        let client = LockClient::new(server.connect());
        server.set_faults(|request| match request.operation {
            Operation::Acquire if now() < MS => Some(Fault::Refused),
            Operation::Inspect => Some(Fault::RequestLost),
            _ => None,
        });
        let locks = (0..50).map(|index| client.lock(format!("k{index}")).ttl(SECOND).acquire());
        let guards = try_join_all(locks).await.unwrap();
        sleep(30 * SECOND).await;
        assert!(guards.iter().all(LockGuard::is_held));
        // Each one takes an operation timeout.
        let lookups = server.requests(Operation::Inspect);
        assert!((1..=7).contains(&lookups), "{lookups}");
    });
}

/// Their stores can disagree on the token of a lock that is still held.
#[test]
fn combined_stores_get_no_lookups() {
    for is_majority in [false, true] {
        run(|| async move {
            let servers = voters();
            let client = if is_majority {
                majority(&servers)
            } else {
                let both = Both::open(servers[0].connect(), servers[1].connect());
                LockClient::new(Arc::new(both.await.unwrap()))
            };
            for server in &servers {
                server.set_faults(|_| (now() < SECOND).then_some(Fault::Refused));
            }
            let guard = client.acquire("k").await.unwrap();
            let lookups = servers[1].requests(Operation::Inspect);
            sleep(60 * SECOND).await;
            assert_eq!(servers[1].requests(Operation::Inspect), lookups);
            assert!(guard.is_held());
        });
    }
}

#[test]
fn a_vote_after_a_failed_attempt_survives_late_releases() {
    run(async || {
        let servers = voters();
        servers[1].set_faults(|_| (now() < SECOND).then_some(Fault::Refused));
        let mut is_first = true;
        servers[2].set_faults(move |request| {
            let fails = request.operation == Operation::Acquire && std::mem::take(&mut is_first);
            late_copy(request.operation).or(fails.then_some(Fault::Refused))
        });
        let guard = majority(&servers).acquire("k").await.unwrap();
        assert!(
            majority(&servers)
                .lock("k")
                .wait(20 * SECOND)
                .await
                .is_err()
        );
        assert!(guard.is_held());
    });
}

#[test]
fn a_waiter_that_has_returned_its_votes_survives_late_releases() {
    run(async || {
        let servers = voters();
        // The holder lacks the first server's vote, so the waiter gets that vote and must return it.
        servers[0].set_faults(|_| Some(Fault::Refused));
        let holder = majority(&servers).acquire("k").await.unwrap();
        for server in &servers {
            server.set_faults(|request| late_copy(request.operation));
        }
        let waiter = Process::current().spawn(majority(&servers).lock("k").acquire());
        sleep(2 * SECOND).await;
        holder.release().await.ok();
        let guard = waiter.await.unwrap().unwrap();
        assert!(
            majority(&servers)
                .lock("k")
                .wait(20 * SECOND)
                .await
                .is_err()
        );
        assert!(guard.is_held());
    });
}

#[test]
fn both_survives_late_release_of_partial_grant() {
    run(async || {
        let [new, old] = ["new", "old"].map(|name| Server::new(name, Engine::Memory));
        let both = Both::open(new.connect(), old.connect()).await.unwrap();
        let outdated = LockClient::new(old.connect()).acquire("k").await.unwrap();
        let waiter = LockClient::new(Arc::new(both))
            .lock("k")
            .wait(Wait::Forever);
        let waiter = Process::current().spawn(waiter.acquire());
        sleep(100 * MS).await;
        // Another owner takes over the waiter's grant in the new store.
        let updated = LockClient::new(new.connect());
        assert!(updated.force_release("k", None).await.unwrap());
        let other = updated.acquire("k").await.unwrap();
        old.set_faults(|request| late_copy(request.operation));
        outdated.release().await.unwrap();
        sleep(100 * MS).await;
        other.release().await.unwrap();
        let guard = waiter.await.unwrap().unwrap();
        let outdated = LockClient::new(old.connect());
        assert!(outdated.lock("k").wait(20 * SECOND).await.is_err());
        assert!(guard.is_held());
    });
}

#[test]
fn waiters_leave_a_voter_after_a_partition_that_outlasts_their_ttl() {
    run(async || {
        let servers = voters();
        let _holder = majority(&servers)
            .lock("k")
            .ttl(600 * SECOND)
            .await
            .unwrap();
        let client = majority(&servers);
        let waiters = (0..20).map(|_| client.lock("k").ttl(SECOND).wait(2 * SECOND).acquire());
        servers[0].set_faults(|_| {
            (SECOND..60 * SECOND)
                .contains(&now())
                .then_some(Fault::Refused)
        });
        assert!(join_all(waiters).await.iter().all(Result::is_err));
        assert_eq!(servers[0].view(&key()).waiters.len(), 20);
        sleep(61 * SECOND).await;
        assert_eq!(servers[0].view(&key()).waiters, []);
    });
}

#[test]
fn late_renewal_reply_does_not_restore_old_read_ticket() {
    run(async || {
        let server = Server::new("store", Engine::Memory);
        let owner = LockClient::new(server.connect()).owner();
        let read = owner.lock("k").shared().await.unwrap();
        let mut is_first = true;
        server.set_faults(move |request| {
            let is_late = request.operation == Operation::Renew && std::mem::take(&mut is_first);
            is_late.then_some(Fault::ReplyDelayed(SECOND))
        });
        while server.requests(Operation::Renew) == 0 {
            sleep(100 * MS).await;
        }
        let write = owner.lock("k").await.unwrap();
        sleep(2 * SECOND).await;
        assert_eq!(read.ticket(), write.ticket());
    });
}

#[test]
fn attach_reports_no_loss_if_another_majority_answers_its_second_request() {
    run(async || {
        let servers = voters();
        servers[0].set_faults(|_| (now() < SECOND).then_some(Fault::Refused));
        let handoff = majority(&servers)
            .acquire("k")
            .await
            .unwrap()
            .detach()
            .unwrap();
        servers[0].set_faults(|it| (it.operation == Operation::Acquire).then_some(Fault::Refused));
        servers[2].set_faults(|it| (it.operation == Operation::Inspect).then_some(Fault::Refused));
        let client = majority(&servers);
        assert!(
            client
                .attach(&handoff, None)
                .await
                .unwrap_err()
                .is_retryable()
        );
        servers[2].set_faults(|_| None);
        assert_eq!(
            client.attach(&handoff, None).await.unwrap().token(),
            handoff.token()
        );
    });
}

#[test]
fn guard_expires_while_renewals_fail_immediately() {
    run(async || {
        let store = Arc::new(MemoryLock::new());
        let guard = LockClient::new(store.clone()).acquire("k").await.unwrap();
        store.set_reachable(false);
        sleep(30 * SECOND).await;
        assert!(!guard.is_held());
    });
}

#[test]
fn attach_ignores_token_of_stale_group_on_one_voter() {
    run(async || {
        let servers = voters();
        let _earlier = LockClient::new(servers[0].connect())
            .read("k")
            .await
            .unwrap();
        servers[0].set_faults(|_| Some(Fault::Refused));
        majority(&servers)
            .lock("k")
            .with(async |_| ())
            .await
            .unwrap();
        let later = majority(&servers).read("k").await.unwrap();
        servers[0].set_faults(|_| None);
        let handoff = majority(&servers)
            .read("k")
            .await
            .unwrap()
            .detach()
            .unwrap();
        servers[2].set_faults(|_| Some(Fault::Refused));
        let guard = majority(&servers).attach(&handoff, None).await.unwrap();
        assert_eq!(guard.ticket(), later.ticket());
    });
}

/// The copy arrives while the client still repeats its release, or long after that.
#[test]
fn later_holds_of_owner_do_not_keep_late_copy_alive() {
    for delay in [2 * SECOND, 100 * SECOND] {
        run(|| async move {
            let server = Server::new("s", Engine::Memory);
            let client = LockClient::new(server.connect());
            let (owner, end) = (client.owner(), now() + delay + 30 * SECOND);
            let mut fault = Some(Fault::LateCopy(delay));
            server.set_faults(move |_| fault.take());
            while now() < end {
                owner.lock("k").await.unwrap().release().await.unwrap();
                sleep(SECOND).await;
            }
            assert_eq!(server.view(&key()).members, [], "after {delay:?}");
        });
    }
}
