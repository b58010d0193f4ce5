//! distributed-lock-postgres. Locks belong to a session, so each holder and waiter needs a connection.

use std::{sync::Arc, time::Duration};

use async_trait::async_trait;
use distributed_lock_core::{
    LockError,
    traits::{
        DistributedLock, DistributedReaderWriterLock, LockHandle, LockProvider,
        ReaderWriterLockProvider,
    },
};
use distributed_lock_postgres::PostgresLockProvider;
use lock_bench::{Contender, Error, Features, Held, Locks, Result, Target};
use sqlx_old::{PgPool, postgres::PgPoolOptions};
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore},
    time::{Instant, timeout_at},
};

use super::advisory::{MAX_SESSIONS, pool_size};

pub(crate) struct DistributedLockPostgres;

#[async_trait]
impl Contender for DistributedLockPostgres {
    fn name(&self) -> &'static str {
        "distributed-lock-postgres"
    }

    fn features(&self) -> Features {
        Features {
            expiry: "when its connection breaks",
            order: "FIFO",
            token: "no",
            loss: "no: its signal never fires",
            renewal: "none needed; not behind a pooler",
            connections: "one for each lock and each waiter",
            waiting: "notified by the store",
        }
    }

    fn most(&self) -> Option<usize> {
        Some(MAX_SESSIONS)
    }

    async fn open(&self, target: &Target) -> Result<Arc<dyn Locks>> {
        let pool = PgPoolOptions::new()
            .max_connections(pool_size(target))
            .test_before_acquire(false)
            .connect(&target.url)
            .await
            .map_err(|error| Error::failed("sqlx", error))?;
        let provider = PostgresLockProvider::builder().pool(pool.clone());
        Ok(Arc::new(Adapter {
            provider: provider.build().await.map_err(failed)?,
            pool,
            connections: Arc::new(Semaphore::new(target.size)),
            prefix: target.prefix.clone(),
        }))
    }
}

fn failed(error: LockError) -> Error {
    Error::failed("distributed-lock-postgres", error)
}

struct Adapter {
    provider: PostgresLockProvider,
    pool: PgPool,
    /// Limits the waiters, so that none of them waits for the pool.
    connections: Arc<Semaphore>,
    prefix: String,
}

#[async_trait]
impl Locks for Adapter {
    async fn acquire(&self, key: &str) -> Result<Box<dyn Held>> {
        let lock = self.provider.create_lock(&format!("{}:{key}", self.prefix));
        let handle = lock.acquire(None).await.map_err(failed)?;
        Ok(Box::new(Guard {
            handle,
            _connection: None,
        }))
    }

    /// The library's timeout excludes the wait for a connection, so that wait is limited here.
    async fn acquire_within(&self, key: &str, wait: Duration) -> Result<Option<Box<dyn Held>>> {
        let deadline = Instant::now() + wait;
        let Ok(Ok(connection)) =
            timeout_at(deadline, self.connections.clone().acquire_owned()).await
        else {
            return Ok(None);
        };
        // Postgres treats 0 ms as no timeout.
        let remaining = (deadline - Instant::now()).max(Duration::from_millis(1));
        let lock = self.provider.create_lock(&format!("{}:{key}", self.prefix));
        match lock.acquire(Some(remaining)).await {
            Ok(handle) => Ok(Some(Box::new(Guard {
                handle,
                _connection: Some(connection),
            }))),
            Err(LockError::Timeout(_)) => Ok(None),
            Err(error) => Err(failed(error)),
        }
    }

    async fn acquire_shared(&self, key: &str, permits: Option<u32>) -> Result<Box<dyn Held>> {
        if permits.is_some() {
            return Err(Error::failed("contender", "semaphores are not supported"));
        }
        let name = format!("{}:{key}", self.prefix);
        let lock = self.provider.create_reader_writer_lock(&name);
        Ok(Box::new(Guard {
            handle: lock.acquire_read(None).await.map_err(failed)?,
            _connection: None,
        }))
    }

    async fn close(&self) {
        self.pool.close().await;
    }
}

struct Guard<H> {
    handle: H,
    _connection: Option<OwnedSemaphorePermit>,
}

#[async_trait]
impl<H: LockHandle + Send> Held for Guard<H> {
    async fn release(self: Box<Self>) -> Result<()> {
        self.handle.release().await.map_err(failed)
    }
}
