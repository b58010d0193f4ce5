//! Runs the conformance suite, and compares random histories with the model.

use std::sync::Arc;

use async_trait::async_trait;
use integration_tests::{
    model::{Handover, compare},
    servers::mysql::MySqlServer,
    shared_model,
};
use lock_core::{DistributedLock, conformance::Subject};

use crate::support::{Fixture, builder};

/// A subject that uses the default tables for all checks.
struct DefaultTables(Arc<MySqlServer>);

#[async_trait]
impl Subject for DefaultTables {
    async fn open(&self) -> Arc<dyn DistributedLock> {
        Arc::new(builder(&self.0.url()).connect().await.unwrap())
    }
}

mod stock {
    use super::{DefaultTables, MySqlServer};

    lock_core::conformance_tests!(DefaultTables(MySqlServer::shared()));
}

#[tokio::test]
async fn exclusive_locks_match_model() {
    let fixture = Fixture::shared();
    let (store, other) = (fixture.store().await, fixture.store().await);
    compare(&store, &other, Handover::Reserves, 30, 4).await;
}

#[tokio::test]
async fn shared_locks_match_model() {
    let fixture = Fixture::shared();
    shared_model::compare(&fixture.store().await, 12, 3).await;
}
