//! Shows that a leader of etcd which stood still ends leases that its successor keeps alive, with
//! nothing but the bare client. docs/stores/etcd.md says what that means for locks.
//!
//! ```console
//! $ cargo run --release -p integration-tests --bin campaign former-leader
//! ```

use std::time::Duration;

use etcd_client::{Client, Error};
use integration_tests::servers::etcd::EtcdCluster;
use tokio::{
    task::JoinSet,
    time::{Instant, sleep, timeout},
};

const ROUNDS: usize = 20;
const LEASES: usize = 50;
const TTL: Duration = Duration::from_secs(1);
/// Longer than an election takes, and than a lease that nobody keeps alive.
const PAUSE: Duration = Duration::from_millis(1400);

#[tokio::main]
pub(crate) async fn main() -> Result<(), Error> {
    let cluster = EtcdCluster::three();
    let version = cluster.admin().await.status().await?.version().to_owned();
    let mut all = 0;
    for round in 1..=ROUNDS {
        let leader = cluster.leader();
        let other = (leader + 1) % cluster.size();
        let ended_by = |member| {
            const ENDED: &str = "etcd_debugging_server_lease_expired_total";
            cluster.metric(member, ENDED, &[]) as u64
        };
        let before = ended_by(leader);
        let end = Instant::now() + PAUSE + 3 * TTL;
        let mut leases = JoinSet::new();
        for _ in 0..LEASES {
            leases.spawn(keep_alive(cluster.admin_of(other).await, end));
        }
        sleep(TTL / 2).await;
        cluster.pause(leader);
        sleep(PAUSE).await;
        cluster.resume(leader);
        let early = leases.join_all().await;
        let early = early.into_iter().collect::<Result<Vec<_>, _>>()?;
        if let Some(youngest) = early.iter().flatten().min() {
            let early = early.iter().flatten().count();
            let by_it = ended_by(leader) - before;
            println!(
                "round {round:2}: {early} leases of {TTL:?} ended too early, one of them {youngest:?} \
                 after it was kept alive; the former leader has ended {by_it}"
            );
            all += early;
        }
    }
    let leases = ROUNDS * LEASES;
    println!("etcd {version}: {all} of {leases} leases ended too early");
    Ok(())
}

/// Keeps a new lease alive; how long after the last time it ended, if that was too early.
async fn keep_alive(mut client: Client, end: Instant) -> Result<Option<Duration>, Error> {
    let mut renewed = Instant::now();
    let lease = client.lease_grant(TTL.as_secs() as i64, None).await?.id();
    while Instant::now() < end {
        let sent = Instant::now();
        match timeout(TTL, client.lease_keep_alive(lease)).await {
            Ok(Ok(_)) => renewed = sent,
            // The client library's word for a lease that is gone.
            Ok(Err(Error::LeaseKeepAliveError(_))) => {
                return Ok(Some(renewed.elapsed()).filter(|age| *age < TTL));
            }
            // No leader yet.
            Ok(Err(_)) | Err(_) => {}
        }
        sleep(TTL / 10).await;
    }
    client.lease_revoke(lease).await?;
    Ok(None)
}
