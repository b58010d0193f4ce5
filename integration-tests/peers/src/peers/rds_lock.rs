//! rds_lock: Lua scripts on one Redis server, with a renewal task for each lock.

use std::{pin::Pin, sync::Arc, time::Duration};

use async_trait::async_trait;
use lock_bench::{Contender, Error, Features, Held, Locks, Result, Target};
use rds_lock::{Locker, Mode};
use redis_old::{AsyncConnectionConfig, aio::MultiplexedConnection, io::tcp::TcpSettings};

pub(crate) struct RdsLock;

#[async_trait]
impl Contender for RdsLock {
    fn name(&self) -> &'static str {
        "rds_lock"
    }

    fn features(&self) -> Features {
        Features {
            expiry: "yes",
            order: "no",
            token: "no",
            loss: "no: its task panics",
            renewal: "yes, one by one",
            connections: "one in total",
            waiting: "retries every 100 ms",
        }
    }

    fn commands(&self) -> &'static [&'static str] {
        &["evalsha", "eval"]
    }

    async fn open(&self, target: &Target) -> Result<Arc<dyn Locks>> {
        let client = redis_old::Client::open(target.url.as_str()).map_err(failed)?;
        let tcp = TcpSettings::default().set_nodelay(true);
        let config = AsyncConnectionConfig::new().set_tcp_settings(tcp);
        let connection = client
            .get_multiplexed_async_connection_with_config(&config)
            .await
            .map_err(failed)?;
        Ok(Arc::new(Adapter {
            connection,
            prefix: target.prefix.clone(),
            ttl: target.ttl.as_millis() as u64,
        }))
    }
}

fn failed(error: impl std::fmt::Display) -> Error {
    Error::failed("rds_lock", error)
}

struct Adapter {
    connection: MultiplexedConnection,
    prefix: String,
    ttl: u64,
}

impl Adapter {
    /// `timeout` is in milliseconds; -1 waits forever.
    async fn lock(&self, key: &str, mode: Mode, timeout: i64) -> Result<Option<Box<dyn Held>>> {
        let locker = Locker::new(self.connection.clone())
            .mode(&mode)
            .to(self.ttl)
            .ext_int(self.ttl / 3)
            .rty_to(timeout);
        match locker.lock(format!("{}:rds:{key}", self.prefix)).await {
            Ok(unlock) => Ok(Some(Box::new(Guard(Box::pin(unlock))))),
            // The library's errors are untyped, so match the message.
            Err(error) if error.to_string() == "Timed out" => Ok(None),
            Err(error) => Err(failed(error)),
        }
    }

    async fn wait_for(&self, key: &str, mode: Mode) -> Result<Box<dyn Held>> {
        let held = self.lock(key, mode, -1).await?;
        held.ok_or_else(|| failed("the acquisition timed out"))
    }
}

#[async_trait]
impl Locks for Adapter {
    async fn acquire(&self, key: &str) -> Result<Box<dyn Held>> {
        self.wait_for(key, Mode::W).await
    }

    async fn acquire_within(&self, key: &str, wait: Duration) -> Result<Option<Box<dyn Held>>> {
        self.lock(key, Mode::W, wait.as_millis() as i64).await
    }

    async fn acquire_shared(&self, key: &str, permits: Option<u32>) -> Result<Box<dyn Held>> {
        match permits {
            None => self.wait_for(key, Mode::R).await,
            Some(_) => Err(failed("semaphores are not supported")),
        }
    }
}

/// The future that unlocks.
struct Guard<U>(Pin<Box<U>>);

#[async_trait]
impl<U, E> Held for Guard<U>
where
    U: Future<Output = Result<(), E>> + Send,
    E: std::fmt::Display + Send + Sync,
{
    async fn release(self: Box<Self>) -> Result<()> {
        self.0.await.map_err(failed)
    }
}
