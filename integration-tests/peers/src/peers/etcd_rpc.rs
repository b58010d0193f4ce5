//! The server's own locks: a lease, Lock, Unlock, and the end of the lease.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use async_trait::async_trait;
use etcd_client::{Client, LockOptions};
use lock_bench::{Contender, Error, Features, Held, Locks, Result, Target};
use tokio::{task::JoinHandle, time::timeout};

pub(crate) struct EtcdRpc;

#[async_trait]
impl Contender for EtcdRpc {
    fn name(&self) -> &'static str {
        "etcd-lock-rpc"
    }

    fn features(&self) -> Features {
        Features {
            expiry: "yes",
            order: "FIFO",
            token: "the revision of its key",
            loss: "no",
            renewal: "by hand; here by a stream for each",
            connections: "one in all",
            waiting: "notified by the store",
        }
    }

    async fn open(&self, target: &Target) -> Result<Arc<dyn Locks>> {
        Ok(Arc::new(Open {
            client: Client::connect(endpoints(target), None)
                .await
                .map_err(failed)?,
            prefix: target.prefix.clone(),
            ttl: target.ttl,
        }))
    }
}

/// Of a private server, which has neither users nor TLS.
pub(super) fn endpoints(target: &Target) -> Vec<String> {
    let hosts = target.url.trim_start_matches("etcd://");
    hosts.split(',').map(str::to_owned).collect()
}

fn failed(error: etcd_client::Error) -> Error {
    Error::failed("etcd's Lock", error)
}

struct Open {
    client: Client,
    prefix: String,
    ttl: Duration,
}

#[async_trait]
impl Locks for Open {
    async fn acquire(&self, key: &str) -> Result<Box<dyn Held>> {
        let held = self.acquire_within(key, Duration::MAX).await?;
        held.ok_or_else(|| Error::failed("etcd's Lock", "it timed out"))
    }

    async fn acquire_within(&self, key: &str, wait: Duration) -> Result<Option<Box<dyn Held>>> {
        let start = Instant::now();
        let mut client = self.client.clone();
        let lease = client
            .lease_grant(self.ttl.as_secs() as i64, None)
            .await
            .map_err(failed)?
            .id();
        // It has to live while it waits, too.
        let keeping = Keeping(tokio::spawn(keep(client.clone(), lease, self.ttl)));
        let on_lease = LockOptions::new().with_lease(lease);
        let name = format!("{}/rpc/{key}", self.prefix);
        let remaining = wait.saturating_sub(start.elapsed());
        let Ok(locked) = timeout(remaining, client.lock(name, Some(on_lease))).await else {
            // Deletes the key, even if the lock was granted meanwhile.
            tokio::spawn(async move { client.lease_revoke(lease).await.map(drop) });
            return Ok(None);
        };
        Ok(Some(Box::new(Guard {
            key: locked.map_err(failed)?.key().to_owned(),
            client,
            lease,
            keeping,
        })))
    }
}

/// What is left to its user.
async fn keep(mut client: Client, lease: i64, ttl: Duration) {
    tokio::time::sleep(ttl / 3).await;
    let Ok((mut keeper, mut answers)) = client.lease_keep_alive(lease).await else {
        return;
    };
    while keeper.keep_alive().await.is_ok() && answers.message().await.is_ok() {
        tokio::time::sleep(ttl / 3).await;
    }
}

/// Ends when it is dropped.
struct Keeping(JoinHandle<()>);

impl Drop for Keeping {
    fn drop(&mut self) {
        self.0.abort();
    }
}

struct Guard {
    client: Client,
    key: Vec<u8>,
    lease: i64,
    keeping: Keeping,
}

#[async_trait]
impl Held for Guard {
    async fn release(mut self: Box<Self>) -> Result<()> {
        self.keeping.0.abort();
        let key = std::mem::take(&mut self.key);
        self.client.unlock(key).await.map_err(failed)?;
        let ended = self.client.lease_revoke(self.lease).await;
        ended.map(drop).map_err(failed)
    }
}
