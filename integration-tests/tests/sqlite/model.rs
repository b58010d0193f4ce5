//! Runs the same random history against the in-memory store and SQLite.

use integration_tests::{
    model::{Handover, compare},
    shared_model,
};

use crate::support::TempDb;

/// Covers clauses 1 to 4, 7 and 8 of the contract.
#[tokio::test]
async fn exclusive_locks_match_model() {
    let file = TempDb::new();
    let (store, other) = (file.store().await, file.store().await);
    compare(&store, &other, Handover::Reserves, 60, 1).await;
}

#[tokio::test]
async fn shared_locks_match_model() {
    let file = TempDb::new();
    shared_model::compare(&file.store().await, 20, 1).await;
}
