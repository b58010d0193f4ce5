//! A store whose replies exceed its timeout, which must not cost a lock with the default TTL.

use std::time::Duration;

use lock_core::{Error, LockClient, LockGuard, LostReason};
use tokio::time::{Instant, sleep};

use super::{Harness, schedule::PlannedFault};
use crate::{
    checker::Violation,
    deployment::{Deployment, Network},
};

/// Short enough that the fault need not wait for a renewal.
const RENEW_EVERY: Duration = Duration::from_millis(200);

impl Harness {
    /// Slows down the replies to a holder of its own, because the clients' leases are shorter than any timeout. Returns
    /// how many locks it had.
    pub(super) async fn slow_down_store(&mut self, fault: &PlannedFault) -> u64 {
        let network = Network::to(&self.server).await;
        // The store may still be recovering from the previous fault.
        let Ok(guards) = hold_locks(&network, fault.dice).await else {
            return 0;
        };
        let timeout = match self.store {
            Deployment::Postgres | Deployment::Pair | Deployment::Mysql | Deployment::MysqlPair => {
                5000
            }
            _ => 3000,
        };
        let delay = Duration::from_millis(timeout + 100 + fault.dice % 200);
        network.faults().delay_replies(delay);
        let since = Instant::now() + RENEW_EVERY / 2;
        for guard in &guards {
            renewal(guard, since).await;
            if !guard.is_held() && guard.lost().await == LostReason::Unreachable {
                let millis = delay.as_millis() as u64;
                self.violations.push(Violation::LostToSlowStore { millis });
            }
        }
        network.faults().heal();
        guards.len() as u64
    }
}

/// Acquires an exclusive and a shared lock, and waits until the watchdog has renewed them.
async fn hold_locks(network: &Network, id: u64) -> Result<[LockGuard; 2], Error> {
    let store = distlock::open(network.url()).await?;
    let client = LockClient::builder(store)
        .renew_every(RENEW_EVERY)
        .build()?;
    let guards = [
        client.acquire(format!("slow/{id}/exclusive")).await?,
        client.read(format!("slow/{id}/shared")).await?,
    ];
    let since = Instant::now();
    for guard in &guards {
        renewal(guard, since).await;
    }
    Ok(guards)
}

/// Waits until a renewal that was sent after `since` has extended the lease, or the lock is lost.
async fn renewal(guard: &LockGuard, since: Instant) {
    // The local deadline has a margin of 1% for clock drift.
    let end = since + guard.ttl().mul_f64(0.99);
    while guard.is_held() && Instant::now() + guard.valid_for() <= end {
        sleep(Duration::from_millis(10)).await;
    }
}
