//! Workloads that must succeed while only a minority of the voters is faulty: free locks, and a leader with standbys.

use lock_core::{Error, LostReason, Wait};

use super::Worker;
use crate::{SECOND, now, random::up_to, record::fail, sleep, sleep_until, timeout};

impl Worker {
    pub(super) async fn acquire_free_locks(self) {
        while self.pause().await {
            self.expect_free_lock("free locks beside a failed minority")
                .await;
            sleep(up_to(5 * SECOND)).await;
        }
    }

    /// One instance leads throughout the faults, with the longest TTL. The others wait.
    pub(super) async fn lead_throughout(self) {
        let (plan, client) = (&self.fleet.plan, &self.instance.client);
        let lead = client
            .lock("permanent")
            .ttl(plan.max_ttl())
            .wait(Wait::Forever);
        let led = lead.with(async |term| {
            let token = term.token();
            sleep_until(plan.recovered_at).await;
            let holder = client
                .inspect(term.key())
                .await
                .ok()
                .flatten()
                .and_then(|it| it.holder);
            holder.is_none_or(|it| it.token == token)
        });
        match timeout((plan.recovered_at + SECOND).saturating_sub(now()), led).await {
            None
            | Some(
                Ok(true)
                | Err(
                    Error::Closed
                    | Error::Lost {
                        reason: LostReason::Closed,
                        ..
                    },
                ),
            ) => {}
            Some(Ok(false)) => fail(format_args!("clause 4: the leader's token has changed")),
            Some(Err(error)) => fail(format_args!("liveness: the leader failed: {error}")),
        }
    }
}
