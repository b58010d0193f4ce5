//! The conformance suite on a move from Redis to Postgres.

use std::sync::Arc;

use async_trait::async_trait;
use distlock::{DistributedLock, LockConfig};
use integration_tests::servers::{postgres::PostgresServer, redis::RedisServer};
use lock_core::conformance::Subject;

use crate::suite::conforms;

struct Pair(LockConfig);

#[async_trait]
impl Subject for Pair {
    async fn open(&self) -> Arc<dyn DistributedLock> {
        Arc::new(self.0.open_both().await.unwrap().unwrap())
    }
}

/// One test, so that all behaviors share the servers. They mostly wait for leases.
#[test]
#[ignore = "slow"]
fn a_pair_of_servers_conforms() {
    let (new, old) = (PostgresServer::start(), RedisServer::start());
    let mut config = super::both(&new.url(), &old.url());
    config.move_name = Some("conformance".into());
    conforms(&Pair(config), 12);
}
