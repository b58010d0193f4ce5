//! When a minority of the voters fails, holders keep their locks and free locks stay available.

use lock_core::{Mode, Wait};
use simulation::{Engine, Fault, MS, Operation, SECOND, Server, run, sleep, timeout};

use crate::support::spawn;
use crate::voters::{TTL, claim, client, key, token_in, vote, voters};

#[test]
fn unresponsive_first_server_delays_acquire_by_under_a_second() {
    for wait in [0, 100, 1000, 1500, 30_000] {
        run(|| async move {
            let servers = voters();
            let locks = client(&servers);
            servers[0].stop(Fault::RequestLost);
            let granted = timeout(SECOND, locks.lock("k").wait(wait * MS).acquire()).await;
            drop(granted.expect("the lock is granted in time").unwrap());
        });
    }
}

#[test]
fn second_unresponsive_server_of_five_adds_no_delay() {
    run(async || {
        let mut times = Vec::new();
        for silent in [1, 2] {
            let servers = ["s0", "s1", "s2", "s3", "s4"].map(|it| Server::new(it, Engine::Voter));
            let locks = client(&servers);
            for server in &servers[..silent] {
                server.stop(Fault::RequestLost);
            }
            times.push(locks.acquire("k").await.unwrap().waited());
        }
        assert!(times[1] <= times[0] && times[0] < SECOND, "{times:?}");
    });
}

#[test]
fn acquire_skips_unresponsive_server_after_canceled_call() {
    run(async || {
        let servers = voters();
        let locks = client(&servers);
        servers[0].stop(Fault::RequestLost);
        assert!(timeout(100 * MS, locks.acquire("a")).await.is_none());
        sleep(SECOND).await;
        let granted = timeout(300 * MS, locks.acquire("b")).await;
        drop(granted.expect("the lock is granted in time").unwrap());
    });
}

#[test]
fn the_first_server_keeps_the_queue_if_all_are_slow() {
    run(async || {
        let servers = voters();
        let _guard = client(&servers).acquire("k").await.unwrap();
        for (server, delay) in servers.iter().zip([1500, 300, 300]) {
            server.set_faults(move |_| Some(Fault::Delayed(delay * MS)));
        }
        let mut waiter = Box::pin(client(&servers).lock("k").acquire());
        assert!(timeout(5 * SECOND, &mut waiter).await.is_none());
        let queues = servers.each_ref().map(|it| it.view(&key()).waiters.len());
        assert_eq!(queues, [1, 0, 0]);
    });
}

#[test]
fn vote_blocked_by_late_release_is_restored_promptly() {
    run(async || {
        let (servers, former) = (voters(), claim());
        vote(&servers[2], &former, Mode::Exclusive, 10).await;
        let guard = client(&servers).acquire("k").await.unwrap();
        sleep(100 * MS).await;
        servers[2].connect().release(&former).await.unwrap();
        sleep(500 * MS).await;
        assert_eq!(token_in(&servers[2]).await, Some(guard.token()));
    });
}

#[test]
fn short_hold_does_not_restore_votes() {
    run(async || {
        let servers = voters();
        vote(&servers[2], &claim(), Mode::Exclusive, 10).await;
        servers[0].set_faults(|request| {
            assert_ne!(request.operation, Operation::Renew);
            None
        });
        let locks = client(&servers);
        locks.lock("k").with(async |_| ()).await.unwrap();
        sleep(SECOND).await;
    });
}

/// The last server has the hold with a larger token, so no two servers agree after another one restarts.
#[test]
fn a_restored_vote_has_the_holders_token() {
    run(async || {
        let (servers, earlier) = (voters(), claim());
        vote(&servers[2], &earlier, Mode::Exclusive, 1 << 50).await;
        servers[2].connect().release(&earlier).await.unwrap();
        let guard = client(&servers).acquire("k").await.unwrap();
        sleep(2 * TTL).await;
        servers[0].wipe(MS, TTL);
        sleep(TTL).await;
        let holder = client(&servers).inspect("k").await.unwrap().unwrap().holder;
        assert_eq!(holder.unwrap().token, guard.token());
        let handoff = guard.detach().unwrap();
        drop(client(&servers).attach(&handoff, None).await.unwrap());
    });
}

#[test]
fn standbys_do_not_block_restoring_leader_vote() {
    run(async || {
        let servers = voters();
        let guard = client(&servers).acquire("k").await.unwrap();
        let _standbys =
            [(); 10].map(|()| spawn(client(&servers).lock("k").wait(Wait::Forever).acquire()));
        sleep(SECOND).await;
        servers[0].set_faults(|_| Some(Fault::RequestLost));
        sleep(TTL).await;
        servers[0].set_faults(|_| None);
        sleep(2 * TTL).await;
        assert_eq!(token_in(&servers[0]).await, Some(guard.token()));
        for server in &servers[1..] {
            let waiters = |server: &simulation::Server| server.view(&key()).waiters.len();
            assert!(waiters(&servers[0]) + waiters(server) <= 10);
        }
    });
}
