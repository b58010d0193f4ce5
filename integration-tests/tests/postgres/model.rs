//! Runs the same random history against the in-memory store and Postgres.

use integration_tests::{
    model::{Handover, compare},
    shared_model,
};

use crate::support::Fixture;

/// Covers clauses 1 to 4, 7 and 8 of the contract.
#[tokio::test]
async fn exclusive_locks_match_model() {
    let fixture = Fixture::shared();
    let (store, other) = (fixture.store().await, fixture.store().await);
    compare(&*store, &*other, Handover::Reserves, 60, 16).await;
}

#[tokio::test]
async fn shared_locks_match_model() {
    let fixture = Fixture::shared();
    shared_model::compare(&*fixture.store().await, 12, 3).await;
}
