//! Calls for free locks, which must be prompt after the faults, and the long queues beside which they could starve.

use std::time::Duration;

use futures_util::future::join_all;
use lock_core::{Error, Wait};

use super::Worker;
use crate::{
    MS, SECOND, now,
    random::{between, pick},
    record::{count, fail},
    sleep, timeout,
};

/// The time within which a free lock must be granted; see "Failover" in docs/stores/redlock.md.
const GRANTED_WITHIN: Duration = SECOND;

/// How long the adaptive limit may delay free locks after a slow link has healed.
const HEALED_AFTER: Duration = Duration::from_secs(10);

impl Worker {
    fn free_key(&self) -> String {
        format!("free/{}/{}", self.instance.process, now().as_nanos())
    }

    /// Fails the run unless a free lock is granted promptly.
    pub(super) async fn expect_free_lock(&self, counter: &'static str) {
        let key = self.free_key();
        let wait = pick(&[
            Wait::No,
            Wait::AtMost(between(MS, 3 * SECOND)),
            Wait::AtMost(SECOND),
            Wait::Forever,
        ]);
        let call = self.instance.client.lock(&key).wait(wait);
        match timeout(GRANTED_WITHIN, call.acquire()).await {
            Some(Ok(_)) => count(counter),
            Some(Err(Error::Closed)) => {}
            other => fail(format_args!(
                "liveness: acquiring the free lock {key} with wait {wait:?} returned {other:?}"
            )),
        }
    }

    /// Keeps this many calls in a moving queue on one lock, and makes ten calls a second for free locks.
    pub(super) async fn keep_long_queue(self, length: usize) {
        let (plan, client) = (&self.fleet.plan, &self.instance.client);
        let healed_at = plan.fault_period.end + HEALED_AFTER;
        let take_turns = async |_| {
            while !client.is_draining() {
                let turn = client.lock("queue").wait(Wait::Forever);
                drop(turn.with(async |_| sleep(100 * MS).await).await);
                sleep(MS).await;
            }
        };
        let call_for_free_locks = async {
            while !client.is_draining() {
                if now() < healed_at {
                    let call = client.lock(self.free_key()).wait(5 * SECOND);
                    self.instance.process.spawn(async { drop(call.await) });
                } else {
                    self.expect_free_lock("free locks beside a long queue")
                        .await;
                }
                sleep(100 * MS).await;
            }
        };
        let load =
            async { tokio::join!(join_all((0..length).map(take_turns)), call_for_free_locks) };
        timeout((healed_at + 5 * SECOND).saturating_sub(now()), load).await;
    }
}
