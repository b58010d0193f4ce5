//! distlock as a contender.

use std::{sync::Arc, time::Duration};

use async_trait::async_trait;
use distlock::{Acquire, GuardSet, LockClient, LockClientBuilder, LockGuard, Owner, Wait};
use parking_lot::Mutex;

use crate::{
    Contender, Features, Held, Kind, Locks, Result, Scenario, Target, baseline,
    record::{MANY_CLIENTS, MUTEX},
};

/// Returns the baseline and the distlock contenders for a kind of store.
pub fn ours(kind: Kind) -> Vec<Box<dyn Contender>> {
    let mut all: Vec<Box<dyn Contender>> = Vec::new();
    all.extend(baseline::for_store(kind));
    all.push(Box::new(Distlock(kind)));
    #[cfg(feature = "postgres")]
    if kind == Kind::Postgres {
        all.push(Box::new(AsyncCommit));
    }
    all.push(Box::new(Variant(kind, MUTEX, Scenario::Semaphore)));
    all.push(Box::new(Variant(kind, MANY_CLIENTS, Scenario::Rush)));
    all
}

struct Distlock(Kind);

#[async_trait]
impl Contender for Distlock {
    fn name(&self) -> &'static str {
        "distlock"
    }

    fn features(&self) -> Features {
        let Self(kind) = self;
        Features {
            expiry: "yes",
            order: "FIFO",
            token: "yes",
            loss: "yes",
            renewal: "yes, in batches",
            connections: "a few in total",
            waiting: match kind {
                Kind::Sqlite => "notified by the kernel, or polls",
                Kind::MySql => "polls",
                _ => "notified by the store",
            },
        }
    }

    fn commands(&self) -> &'static [&'static str] {
        &[
            "evalsha",
            "eval",
            "script|load",
            "subscribe",
            "blpop",
            "ping",
            "role",
        ]
    }

    async fn open(&self, target: &Target) -> Result<Arc<dyn Locks>> {
        open(
            LockClient::builder(distlock::open(&target.url).await?),
            target,
        )
    }
}

/// distlock under another name. It runs in only one scenario, with a different workload.
struct Variant(Kind, &'static str, Scenario);

#[async_trait]
impl Contender for Variant {
    fn name(&self) -> &'static str {
        self.1
    }

    fn features(&self) -> Features {
        Distlock(self.0).features()
    }

    fn takes_part(&self, scenario: Scenario, _: &Target) -> bool {
        scenario == self.2
    }

    async fn open(&self, target: &Target) -> Result<Arc<dyn Locks>> {
        Distlock(self.0).open(target).await
    }
}

/// distlock with `postgres.synchronous_commit = off`. Like an advisory lock, it does not wait for the disk.
#[cfg(feature = "postgres")]
struct AsyncCommit;

#[cfg(feature = "postgres")]
#[async_trait]
impl Contender for AsyncCommit {
    fn name(&self) -> &'static str {
        crate::record::ASYNC_COMMIT
    }

    fn features(&self) -> Features {
        Distlock(Kind::Postgres).features()
    }

    fn takes_part(&self, scenario: Scenario, _: &Target) -> bool {
        scenario == Scenario::Pairs
    }

    async fn open(&self, target: &Target) -> Result<Arc<dyn Locks>> {
        use distlock::postgres::{PostgresLock, SynchronousCommit};
        let builder = PostgresLock::builder(&target.url)?;
        let builder = builder.synchronous_commit(SynchronousCommit::Off);
        open(
            LockClient::builder(Arc::new(builder.connect().await?)),
            target,
        )
    }
}

fn open(client: LockClientBuilder, target: &Target) -> Result<Arc<dyn Locks>> {
    // These locks protect nothing. The peers' sqlx 0.8 also limits their workspace to a SQLite that distlock refuses.
    let client = distlock::Finding::RISKS
        .into_iter()
        .fold(client, |client, risk| client.allow(risk));
    let client = client.ttl(target.ttl).wait(Wait::Forever).build()?;
    Ok(adapt(client, &target.prefix))
}

/// Offers the locks of `client` below `prefix`.
pub fn adapt(client: LockClient, prefix: &str) -> Arc<dyn Locks> {
    Arc::new(Adapter {
        owner: client.owner(),
        client: Mutex::new(Some(client)),
        prefix: prefix.to_owned(),
    })
}

struct Adapter {
    /// `None` after `close`.
    client: Mutex<Option<LockClient>>,
    owner: Owner,
    prefix: String,
}

impl Adapter {
    fn client(&self) -> Result<LockClient> {
        self.client.lock().clone().ok_or_else(closed)
    }

    fn name(&self, key: &str) -> String {
        format!("{}/{key}", self.prefix)
    }

    fn lock(&self, key: &str) -> Result<Acquire> {
        Ok(self.client()?.lock(self.name(key)))
    }
}

#[async_trait]
impl Locks for Adapter {
    async fn acquire(&self, key: &str) -> Result<Box<dyn Held>> {
        Ok(Box::new(Guard(self.lock(key)?.acquire().await?)))
    }

    async fn acquire_within(&self, key: &str, wait: Duration) -> Result<Option<Box<dyn Held>>> {
        match self.lock(key)?.wait(wait).acquire().await {
            Ok(guard) => Ok(Some(Box::new(Guard(guard)))),
            Err(distlock::Error::Timeout { .. }) => Ok(None),
            Err(error) => Err(error.into()),
        }
    }

    async fn acquire_shared(&self, key: &str, permits: Option<u32>) -> Result<Box<dyn Held>> {
        let lock = match permits {
            Some(permits) => self.client()?.semaphore(self.name(key), permits),
            None => self.client()?.read(self.name(key)),
        };
        Ok(Box::new(Guard(lock.acquire().await?)))
    }

    async fn acquire_all(&self, keys: &[String]) -> Result<Box<dyn Held>> {
        let locks = self
            .client()?
            .lock_all(keys.iter().map(|key| self.name(key)));
        Ok(Box::new(Guards(locks.acquire().await?)))
    }

    async fn enter(&self, key: &str) -> Option<Result<Box<dyn Held>>> {
        let lock = self.owner.lock(self.name(key));
        let guard = lock.acquire().await;
        Some(match guard {
            Ok(guard) => Ok(Box::new(Guard(guard))),
            Err(error) => Err(error.into()),
        })
    }

    async fn close(&self) {
        let client = self.client.lock().take();
        if let Some(client) = client {
            let store = client.store().clone();
            client.shutdown().await;
            let _ = store.close().await;
        }
    }
}

fn closed() -> crate::Error {
    crate::Error::failed("distlock", "the client is closed")
}

struct Guard(LockGuard);

#[async_trait]
impl Held for Guard {
    async fn release(self: Box<Self>) -> Result<()> {
        Ok(self.0.release().await?)
    }

    fn is_held(&self) -> bool {
        self.0.is_held()
    }
}

struct Guards(GuardSet);

#[async_trait]
impl Held for Guards {
    async fn release(self: Box<Self>) -> Result<()> {
        Ok(self.0.release().await?)
    }

    fn is_held(&self) -> bool {
        self.0.is_held()
    }
}
