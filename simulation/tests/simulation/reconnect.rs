//! After a closed connection or a change of server, the client checks its locks at once, but at a bounded rate.

use std::time::Duration;

use lock_core::{LockClient, LockKey};
use simulation::{Engine, Fault, MS, Operation, SECOND, Server, run, sleep, timeout};

fn setup() -> (Server, LockClient) {
    let server = Server::new("s", Engine::Memory);
    let client = LockClient::new(server.connect());
    (server, client)
}

#[test]
fn loss_is_reported_within_a_second_of_restart() {
    for (is_manual, downtime) in [(false, 100), (false, 2500), (false, 14_000), (true, 2500)] {
        run(|| async move {
            let (server, client) = setup();
            let lock = match client.lock("k") {
                lock if is_manual => lock.manual_renewal(),
                lock => lock,
            };
            let guard = lock.await.unwrap();
            sleep(4 * SECOND).await;
            server.set_faults(|_| Some(Fault::Refused));
            server.wipe(Duration::ZERO, Duration::ZERO);
            sleep(downtime * MS).await;
            server.set_faults(|_| None);
            let lost = timeout(SECOND, guard.lost()).await;
            assert!(lost.is_some(), "manual: {is_manual}, down: {downtime} ms");
        });
    }
}

#[test]
fn loss_is_reported_if_restart_overtakes_reply_with_grant() {
    run(async || {
        let (server, client) = setup();
        let mut delay = Some(Fault::ReplyDelayed(100 * MS));
        server.set_faults(move |_| delay.take());
        let restart = async {
            sleep(50 * MS).await;
            server.wipe(Duration::ZERO, Duration::ZERO);
        };
        let (guard, ()) = futures_util::future::join(client.acquire("k"), restart).await;
        assert!(timeout(SECOND, guard.unwrap().lost()).await.is_some());
    });
}

#[test]
fn check_after_restart_does_not_extend_manual_lease() {
    run(async || {
        let (server, client) = setup();
        let guard = client.lock("k").manual_renewal().await.unwrap();
        sleep(20 * SECOND).await;
        server.restart(Duration::ZERO);
        sleep(10 * SECOND + MS).await;
        assert!(!guard.is_held());
        assert_eq!(server.view(&LockKey::new("k").unwrap()).members, []);
    });
}

#[test]
fn renewals_are_paced_while_connections_keep_closing() {
    for fault in [None, Some(Fault::Refused)] {
        run(|| async move {
            let (server, client) = setup();
            let guard = client.acquire("k").await.unwrap();
            server.set_faults(move |_| fault);
            for _ in 0..1000 {
                sleep(10 * MS).await;
                server.restart(Duration::ZERO);
            }
            let renewals = server.requests(Operation::Renew);
            assert!(renewals <= 40, "{renewals} renewals in 10 s");
            assert!(guard.is_held());
        });
    }
}
