//! The conformance suite on a move from Redis to Postgres.

use std::{sync::Arc, thread};

use async_trait::async_trait;
use distlock::{DistributedLock, LockConfig};
use integration_tests::servers::{postgres::PostgresServer, redis::RedisServer};
use lock_core::conformance::{ALL, Subject, run};
use parking_lot::Mutex;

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
    const CONCURRENT: usize = 12;
    let (new, old) = (PostgresServer::start(), RedisServer::start());
    let mut config = super::both(&new.url(), &old.url());
    config.move_name = Some("conformance".into());
    let (pair, remaining) = (Pair(config), Mutex::new(ALL.iter()));
    let next = || remaining.lock().next();
    thread::scope(|scope| {
        for _ in 0..CONCURRENT {
            scope.spawn(|| {
                while let Some((name, behavior)) = next() {
                    let named = thread::Builder::new().name((*name).to_owned());
                    let running = named.spawn_scoped(scope, || run(behavior(&pair)));
                    assert!(running.unwrap().join().is_ok(), "{name} failed");
                }
            });
        }
    });
}
