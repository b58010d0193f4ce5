//! distlock itself.

use std::{sync::Arc, time::Duration};

use async_trait::async_trait;
use distlock::{Acquire, LockClient, LockGuard, Owner, Wait};
use parking_lot::Mutex;

use crate::{Contender, Features, Held, Kind, Locks, Result, Target, floor};

/// The baseline, and distlock on it.
pub fn ours(kind: Kind) -> Vec<Box<dyn Contender>> {
    let mut all: Vec<Box<dyn Contender>> = Vec::new();
    all.extend(floor::of(kind));
    all.push(Box::new(Distlock(kind)));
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
            connections: "a few in all",
            waiting: match kind {
                Kind::Sqlite => "notified by the kernel, or polls",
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
            "ping",
            "role",
        ]
    }

    async fn open(&self, target: &Target) -> Result<Arc<dyn Locks>> {
        let store = distlock::open(&target.url).await?;
        let client = LockClient::builder(store)
            .ttl(target.ttl)
            .wait(Wait::Forever)
            .build()?;
        Ok(Arc::new(Open {
            owner: client.owner(),
            client: Mutex::new(Some(client)),
            prefix: target.prefix.clone(),
        }))
    }
}

struct Open {
    /// `None` after it was closed.
    client: Mutex<Option<LockClient>>,
    owner: Owner,
    prefix: String,
}

impl Open {
    fn lock(&self, key: &str) -> Result<Acquire> {
        let client = self.client.lock().clone().ok_or_else(closed)?;
        Ok(client.lock(format!("{}/{key}", self.prefix)))
    }
}

#[async_trait]
impl Locks for Open {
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

    async fn enter(&self, key: &str) -> Option<Result<Box<dyn Held>>> {
        let lock = self.owner.lock(format!("{}/{key}", self.prefix));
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
    crate::Error::failed("distlock", "it is closed")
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
