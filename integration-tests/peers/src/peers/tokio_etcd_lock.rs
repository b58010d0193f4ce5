//! tokio-etcd-lock: a key on a lease, and a watch on the key for each waiter.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use async_trait::async_trait;
use etcd_client_old::Client;
use lock_bench::{Contender, Error, Features, Held, Locks, Result, Target};
use parking_lot::Mutex;
use tokio::{sync::oneshot, task::JoinHandle, time::timeout};
use tokio_etcd_lock::{Lease, acquire_lease};

use super::etcd_rpc::endpoints;

pub(crate) struct TokioEtcdLock;

#[async_trait]
impl Contender for TokioEtcdLock {
    fn name(&self) -> &'static str {
        "tokio-etcd-lock"
    }

    fn features(&self) -> Features {
        Features {
            expiry: "yes",
            order: "no: all waiters ask at once",
            token: "no",
            loss: "no",
            renewal: "yes, a stream for each lease",
            connections: "one in all",
            waiting: "a watch for each",
        }
    }

    async fn open(&self, target: &Target) -> Result<Arc<dyn Locks>> {
        let client = Client::connect(endpoints(target), None).await;
        Ok(Arc::new(Open {
            client: client.map_err(failed)?,
            leases: Arc::default(),
            prefix: target.prefix.clone(),
            ttl: target.ttl.as_secs() as i64,
        }))
    }
}

fn failed(error: impl std::fmt::Display) -> Error {
    Error::failed("tokio-etcd-lock", error)
}

struct Open {
    client: Client,
    /// Those that nobody uses: a lease is meant to be kept for many locks, one after the other.
    leases: Arc<Mutex<Vec<Lease>>>,
    prefix: String,
    ttl: i64,
}

#[async_trait]
impl Locks for Open {
    async fn acquire(&self, key: &str) -> Result<Box<dyn Held>> {
        let held = self.acquire_within(key, Duration::MAX).await?;
        held.ok_or_else(|| Error::failed("tokio-etcd-lock", "it timed out"))
    }

    async fn acquire_within(&self, key: &str, wait: Duration) -> Result<Option<Box<dyn Held>>> {
        let start = Instant::now();
        let (mut client, leases) = (self.client.clone(), self.leases.clone());
        let kept = leases.lock().pop();
        let mut lease = match kept {
            Some(lease) => lease,
            None => acquire_lease(&mut client, self.ttl).await.map_err(failed)?,
        };
        let name = format!("{}/tokio/{key}", self.prefix);
        let (granted, is_granted) = oneshot::channel();
        let (release, is_released) = oneshot::channel::<()>();
        let (give_up, has_given_up) = oneshot::channel::<()>();
        // Its guard borrows the lease and the name.
        let holding = tokio::spawn(async move {
            let held = lease.with_lock(&mut client, &name, || async {
                let _ = granted.send(());
                let _ = is_released.await;
            });
            let held = tokio::select! {
                held = held => Some(held),
                Ok(()) = has_given_up => None,
            };
            let Some(held) = held else {
                // Deletes the key, even if the lock was granted meanwhile.
                return lease.release(&mut client).await.map_err(failed);
            };
            held.map_err(failed)?;
            leases.lock().push(lease);
            Ok(())
        });
        let Ok(granted) = timeout(wait.saturating_sub(start.elapsed()), is_granted).await else {
            let _ = give_up.send(());
            return Ok(None);
        };
        match granted {
            Ok(()) => Ok(Some(Box::new(Guard { release, holding }))),
            Err(_) => match holding.await.map_err(failed)? {
                Ok(()) => Err(failed("it ended before it was granted")),
                Err(error) => Err(error),
            },
        }
    }

    async fn close(&self) {
        let leases = std::mem::take(&mut *self.leases.lock());
        for lease in leases {
            let _ = lease.release(&mut self.client.clone()).await;
        }
    }
}

struct Guard {
    release: oneshot::Sender<()>,
    holding: JoinHandle<Result<()>>,
}

#[async_trait]
impl Held for Guard {
    async fn release(self: Box<Self>) -> Result<()> {
        let _ = self.release.send(());
        self.holding.await.map_err(failed)?
    }
}
