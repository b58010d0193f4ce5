//! What version 0.1.5, commit 9b3b2e17, added to the sixth release. Its feature `metrics-0_25` is among this program's
//! required ones.

use std::time::Duration;

use distlock::{
    DistributedLock, LockConfig, MemoryLock, OwnerId, Ttl,
    store::{Attempt, Claim},
};

#[tokio::test]
async fn claim_new_makes_a_request_that_does_not_queue() {
    let ttl = Ttl::from_millis(30_000).unwrap();
    let claim = Claim::new("k".parse().unwrap(), OwnerId::random(), ttl);
    assert!(!claim.queue);
    let attempt = MemoryLock::new().try_acquire(&claim).await.unwrap();
    assert!(matches!(attempt, Attempt::Granted(_)));
}

#[test]
fn postgres_operation_timeout_sets_request_timeout() {
    let loader = LockConfig::loader().set("url", "postgres://h/d", "the test");
    let loader = loader.set("postgres.operation_timeout", "7s", "the test");
    let section = loader.load().unwrap().postgres.unwrap();
    assert_eq!(section.request_timeout, Duration::from_secs(7));
}
