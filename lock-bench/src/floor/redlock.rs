//! The baseline of Redis, on all servers at once.

use std::sync::Arc;

use async_trait::async_trait;
use futures_util::future::{join_all, try_join_all};

use super::redis;
use crate::{Contender, Features, Held, Locks, Result, Scenario, Target, record::FLOOR};

pub(super) struct Floor;

#[async_trait]
impl Contender for Floor {
    fn name(&self) -> &'static str {
        FLOOR
    }

    fn features(&self) -> Features {
        Features {
            connections: "one for each server",
            ..redis::Floor.features()
        }
    }

    fn commands(&self) -> &'static [&'static str] {
        redis::Floor.commands()
    }

    fn takes_part(&self, _: Scenario, target: &Target) -> bool {
        !target.redis_urls().is_empty()
    }

    async fn open(&self, target: &Target) -> Result<Arc<dyn Locks>> {
        let mut servers = Vec::new();
        for url in target.redis_urls() {
            let server = Target {
                url,
                ..target.clone()
            };
            servers.push(redis::Floor.open(&server).await?);
        }
        Ok(Arc::new(Open(servers)))
    }
}

struct Open(Vec<Arc<dyn Locks>>);

#[async_trait]
impl Locks for Open {
    async fn acquire(&self, key: &str) -> Result<Box<dyn Held>> {
        let held = try_join_all(self.0.iter().map(|server| server.acquire(key)));
        Ok(Box::new(held.await?))
    }

    async fn renew(&self, key: &str) -> Option<Result<()>> {
        let renewed = join_all(self.0.iter().map(|server| server.renew(key)));
        renewed.await.into_iter().collect()
    }
}
