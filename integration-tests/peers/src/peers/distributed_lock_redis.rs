//! distributed-lock-redis: Redlock, here on one server, with a renewal task for each lock.

use std::{sync::Arc, time::Duration};

use async_trait::async_trait;
use distributed_lock_core::{
    LockError,
    traits::{
        DistributedLock, DistributedReaderWriterLock, DistributedSemaphore, LockHandle,
        LockProvider, ReaderWriterLockProvider, SemaphoreProvider,
    },
};
use distributed_lock_redis::RedisLockProvider;
use fred::prelude::{ClientLike, ConnectionConfig, RedisClient, RedisConfig, RedisError};
use lock_bench::{Contender, Error, Features, Held, Locks, Result, Scenario, Target};

pub(crate) struct DistributedLockRedis;

/// On one server, the library's `acquire` makes a single attempt regardless of its timeout, so this adapter polls.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

#[async_trait]
impl Contender for DistributedLockRedis {
    fn name(&self) -> &'static str {
        "distributed-lock-redis"
    }

    fn features(&self) -> Features {
        Features {
            expiry: "yes",
            order: "no",
            token: "no",
            loss: "yes",
            renewal: "yes, one by one",
            connections: "one in total",
            waiting: "fails when busy; the benchmark retries every 10 ms",
        }
    }

    fn commands(&self) -> &'static [&'static str] {
        &["set", "evalsha", "eval"]
    }

    /// The library cannot wait, so the sale would measure the polling loop below.
    fn takes_part(&self, scenario: Scenario, _: &Target) -> bool {
        scenario != Scenario::Rush
    }

    async fn open(&self, target: &Target) -> Result<Arc<dyn Locks>> {
        let client = connect(&target.url).await;
        let provider = RedisLockProvider::builder()
            .client(client.map_err(|error| Error::failed("fred", error))?)
            .expiry(target.ttl)
            .extension_cadence(target.ttl / 3)
            // The same ratio as in the library's defaults (27 s of 30 s). An attempt must finish in the rest of the
            // TTL.
            .min_validity(target.ttl * 9 / 10)
            .build()
            .await
            .map_err(failed)?;
        Ok(Arc::new(Adapter {
            provider,
            prefix: target.prefix.clone(),
        }))
    }
}

/// Connects as the provider does for a URL, but with `TCP_NODELAY`.
async fn connect(url: &str) -> Result<RedisClient, RedisError> {
    let mut connection = ConnectionConfig::default();
    connection.tcp.nodelay = Some(true);
    let client = RedisClient::new(RedisConfig::from_url(url)?, None, Some(connection), None);
    client.init().await?;
    Ok(client)
}

fn failed(error: LockError) -> Error {
    Error::failed("distributed-lock-redis", error)
}

struct Adapter {
    provider: RedisLockProvider,
    prefix: String,
}

#[async_trait]
impl Locks for Adapter {
    async fn acquire(&self, key: &str) -> Result<Box<dyn Held>> {
        let lock = self.provider.create_lock(&format!("{}:{key}", self.prefix));
        poll(|| lock.try_acquire()).await
    }

    async fn acquire_shared(&self, key: &str, permits: Option<u32>) -> Result<Box<dyn Held>> {
        let name = format!("{}:{key}", self.prefix);
        if let Some(permits) = permits {
            let semaphore = self.provider.create_semaphore(&name, permits);
            return poll(|| semaphore.try_acquire()).await;
        }
        let lock = self.provider.create_reader_writer_lock(&name);
        poll(|| lock.try_acquire_read()).await
    }
}

async fn poll<H, F>(attempt: impl Fn() -> F) -> Result<Box<dyn Held>>
where
    H: LockHandle + 'static,
    F: Future<Output = Result<Option<H>, LockError>>,
{
    loop {
        if let Some(handle) = attempt().await.map_err(failed)? {
            return Ok(Box::new(Guard(handle)));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

struct Guard<H>(H);

#[async_trait]
impl<H: LockHandle> Held for Guard<H> {
    async fn release(self: Box<Self>) -> Result<()> {
        self.0.release().await.map_err(failed)
    }
}
