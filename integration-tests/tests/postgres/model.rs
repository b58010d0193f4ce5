//! The same random history against the store in memory and against Postgres.

use integration_tests::{
    concurrent_model,
    model::{HandOver, compare},
    shared_model,
};

use crate::support::Place;

/// The reference model and Postgres give the same answers, contract clauses 1 to 4, 7 and 8.
#[tokio::test]
async fn postgres_answers_as_the_model_does() {
    let place = Place::shared();
    let (store, other) = (place.store().await, place.store().await);
    compare(&*store, &*other, HandOver::Reserves, 60, 16).await;
}

/// The same for locks that are shared.
#[tokio::test]
async fn postgres_shares_locks_as_the_model_does() {
    let place = Place::shared();
    shared_model::compare(&*place.store().await, 12, 3).await;
}

#[tokio::test]
async fn concurrent_changes_of_a_group_follow_the_model() {
    let place = Place::shared();
    let (store, other) = (place.store().await, place.store().await);
    concurrent_model::check([&*store, &*other], 12).await;
}
