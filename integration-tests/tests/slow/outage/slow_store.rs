//! A store that answers later than every timeout, with the default settings.

use std::time::Duration;

use integration_tests::{
    claims::{eventually, ms},
    deployment::{Deployment, Network},
    test_deployments,
};
use lock_core::LockGuard;
use tokio::time::{Instant, sleep, timeout};

test_deployments! {
    holders_survive_slow_replies, except Sqlite: "it has no network";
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
