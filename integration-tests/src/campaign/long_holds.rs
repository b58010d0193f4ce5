//! Locks that a client holds throughout maintenance, as a leader or a long job does.

use std::time::Duration;

use lock_core::{Error, LockClient, LockGuard};
use tokio::{
    sync::watch,
    time::{Instant, sleep},
};

use super::{
    client::{Orders, READER, SHARED, held, kind, tell, tell_granted},
    lock_name,
};
use crate::history::{Event, now};

/// How many long holds a client has: exclusive and shared, with and without renewal on demand.
pub(super) const PER_CLIENT: u32 = 4;

const POLL: Duration = Duration::from_millis(10);

#[derive(Clone, Copy, Debug)]
pub(super) struct LongHold {
    pub(super) key: u32,
    pub(super) is_reader: bool,
    /// Whether it is also renewed on demand. That reveals a loss at once, but would hide a stalled watchdog.
    on_demand: bool,
}

impl LongHold {
    /// The long holds of one client. Their keys follow the workers' exclusive and shared ones.
    pub(super) fn group(keys: u32, group: u32) -> impl Iterator<Item = Self> {
        (0..PER_CLIENT).map(move |n| Self {
            key: keys + SHARED + PER_CLIENT * group + n,
            is_reader: n % 2 == 1,
            on_demand: n < 2,
        })
    }

    /// Holds the lock until the order to stop, and acquires it again after a loss. Confirms the first grant and each
    /// order.
    pub(super) async fn keep(self, client: LockClient, orders: watch::Receiver<Orders>) {
        let mut confirmed = 0;
        let mut id = (1 << 63) + (u64::from(self.key) << 32);
        while !orders.borrow().stop {
            id += 1;
            let Some(guard) = self.acquire(&client, id).await else {
                sleep(POLL).await;
                continue;
            };
            let held_until = self.hold(&guard, &orders, &mut confirmed).await;
            let released = guard.release().await;
            tell(&Event::Ended {
                id,
                held_until,
                at: now(),
                how: released.map_or_else(kind, |()| "released".to_owned()),
                refused: 0,
            });
        }
    }

    async fn acquire(self, client: &LockClient, id: u64) -> Option<LockGuard> {
        let (key, name) = (self.key, lock_name(self.key));
        let (acquire, permits) = if self.is_reader {
            (client.read(name), READER)
        } else {
            (client.lock(name), 0)
        };
        tell(&Event::Asked {
            id,
            key,
            permits,
            at: now(),
        });
        match acquire.acquire().await {
            Ok(guard) => {
                tell_granted(id, &guard);
                Some(guard)
            }
            Err(error) => {
                tell(&Event::Refused {
                    id,
                    at: now(),
                    why: kind(error),
                });
                None
            }
        }
    }

    /// Returns the last time at which the lock was certainly held.
    async fn hold(
        self,
        guard: &LockGuard,
        orders: &watch::Receiver<Orders>,
        confirmed: &mut u32,
    ) -> u64 {
        let deadline = || Instant::now() + guard.valid_for();
        let mut held_until = 0;
        let mut deadline_at_order = deadline();
        while let Some(now) = held(guard) {
            held_until = now;
            let orders = *orders.borrow();
            if orders.stop {
                break;
            }
            let is_confirmed = if *confirmed > orders.confirmations {
                deadline_at_order = deadline();
                false
            } else if *confirmed == 0 {
                true
            } else if self.on_demand {
                match guard.renew(guard.ttl()).await {
                    Err(Error::Lost { .. }) => break,
                    renewed => renewed.is_ok(),
                }
            } else if orders.needs_renewal {
                deadline() > deadline_at_order + Duration::from_secs(1)
            } else {
                // Rounds follow each other without a break. They must leave time for an overdue renewal.
                guard.valid_for() > guard.ttl().mul_f64(0.6)
            };
            if is_confirmed {
                *confirmed += 1;
                tell(&Event::Confirmed);
            }
            sleep(POLL).await;
        }
        held_until
    }
}
