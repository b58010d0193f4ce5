//! Locks that a client holds throughout maintenance, as a leader or a long job does.

use std::{
    convert::Infallible,
    sync::atomic::{AtomicU64, Ordering},
    time::Duration,
};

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

/// The pause between two requests of other owners for the key of a long hold.
const VISIT_PAUSE: Duration = Duration::from_millis(200);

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
            let visited_at = AtomicU64::new(0);
            let held_until = tokio::select! {
                held_until = self.hold(&guard, &orders, &mut confirmed, &visited_at) => held_until,
                never = self.keep_visiting(&client, &guard, id, &visited_at) => match never {},
            };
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

    /// Contends for the held lock, and records when the last visit began that found the store in order.
    async fn keep_visiting(
        self,
        client: &LockClient,
        guard: &LockGuard,
        id: u64,
        visited_at: &AtomicU64,
    ) -> Infallible {
        let mut id = id + (1 << 62);
        loop {
            sleep(VISIT_PAUSE).await;
            id += 1;
            let begin = now();
            if let Ok(true) = self.visit(client, guard, id).await {
                visited_at.store(begin, Ordering::Relaxed);
            }
        }
    }

    /// Returns whether another reader is admitted or another writer refused, and `inspect` shows the guard's token.
    async fn visit(self, client: &LockClient, guard: &LockGuard, id: u64) -> Result<bool, Error> {
        let (key, name, at) = (self.key, guard.key(), now());
        if self.is_reader {
            client.read(name).try_acquire().await?.release().await?;
        } else {
            // Every other rival waits, as a standby does.
            match client.lock(name).wait(VISIT_PAUSE * (id % 2) as u32).await {
                Err(Error::Busy { .. } | Error::Timeout { .. }) => {}
                Err(error) => return Err(error),
                // The checker reports this hold if it overlaps the long one.
                Ok(rival) => {
                    tell(&Event::Asked {
                        id,
                        key,
                        permits: 0,
                        at,
                    });
                    tell_granted(id, &rival);
                    tell(&Event::Ended {
                        id,
                        held_until: held(&rival).unwrap_or(0),
                        at: now(),
                        how: "released".to_owned(),
                        refused: 0,
                    });
                    return Ok(false);
                }
            }
        }
        let holder = client.inspect(name).await?.and_then(|info| info.holder);
        Ok(holder.is_some_and(|holder| holder.token == guard.token()))
    }

    /// Returns the last time at which the lock was certainly held. The last order also needs a successful visit.
    async fn hold(
        self,
        guard: &LockGuard,
        orders: &watch::Receiver<Orders>,
        confirmed: &mut u32,
        visited_at: &AtomicU64,
    ) -> u64 {
        let deadline = || Instant::now() + guard.valid_for();
        let mut held_until = 0;
        let mut deadline_at_order = deadline();
        let mut ordered_at = now();
        while let Some(now) = held(guard) {
            held_until = now;
            let orders = *orders.borrow();
            if orders.stop {
                break;
            }
            let is_confirmed = if *confirmed > orders.confirmations {
                deadline_at_order = deadline();
                ordered_at = now;
                false
            } else if *confirmed == 0 {
                true
            } else if orders.needs_renewal && visited_at.load(Ordering::Relaxed) < ordered_at {
                false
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
