//! A store that answers later than every timeout, with the default settings.

use std::time::Duration;

use integration_tests::{
    claims::{eventually, ms},
    deployment::{Deployment, Network},
    test_deployments,
};
use lock_core::LockGuard;
use tokio::time::{Instant, interval, sleep, timeout};

test_deployments! {
    holders_survive_slow_replies, except Sqlite: "it has no network";
    stall_opens_few_connections, except Sqlite: "it has no network",
        except Sentinel | Cluster | Redlock | Pair | MysqlPair | Etcd3: "one deployment of each store is enough";
}

/// The client's other calls time out meanwhile, and their connections are closed.
#[tokio::main(worker_threads = 2)]
async fn holders_survive_slow_replies(deployment: Deployment) {
    let servers = deployment.shared();
    let network = Network::to(&servers).await;
    let client = distlock::connect(network.url()).await.unwrap();
    let guards = [
        client.acquire("slow/exclusive").await.unwrap(),
        client.read("slow/shared").await.unwrap(),
    ];
    let deadline = |guard: &LockGuard| Instant::now() + guard.valid_for();
    let first = deadline(&guards[0]);
    eventually("the watchdog has connected", async || {
        deadline(&guards[0]) > first + ms(1000)
    })
    .await;

    network.faults().delay_replies(ms(5100));
    let other_calls = async {
        loop {
            drop(client.try_acquire("slow/other").await);
            sleep(ms(100)).await;
        }
    };
    // Longer than any lease that began before.
    timeout(Duration::from_secs(31), other_calls).await.ok();
    for guard in &guards {
        assert!(guard.is_held(), "{guard:?}: {:?}", guard.renewal_error());
    }
    network.faults().heal();
}

/// The stalled proxy keeps the connections that the client has closed, so this counts all that it opens. They never get a
/// reply, so the last call shows that a hung attempt to connect ends.
#[tokio::main(worker_threads = 2)]
async fn stall_opens_few_connections(deployment: Deployment) {
    const LOCKS: u32 = 200;
    let servers = deployment.shared();
    let network = Network::to(&servers).await;
    let client = distlock::connect(network.url()).await.unwrap();
    let mut guards = Vec::new();
    let mut spacing = interval(Duration::from_secs(10) / LOCKS);
    for number in 0..LOCKS {
        spacing.tick().await;
        let lock = client.lock(format!("stall/{number}"));
        let lock = if number % 4 == 0 { lock.shared() } else { lock };
        guards.push(lock.await.unwrap());
    }

    network.faults().blackhole(true);
    for number in 0..15 {
        tokio::spawn(
            client
                .lock(format!("stall/other/{number}"))
                .wait(ms(5000))
                .acquire(),
        );
        sleep(ms(1000)).await;
    }
    let opened = network.connections().len();
    network.forget_all();
    network.faults().heal();
    assert!(opened < 100, "{opened} connections");
    drop(client.acquire("stall/after").await.unwrap());
}
