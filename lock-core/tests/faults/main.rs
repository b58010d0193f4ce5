//! The client with a store that fails: the memory store behind one that causes faults.

#![allow(clippy::unwrap_used)]

mod acquire;
#[path = "../common/mod.rs"]
mod common;
mod deadline;
mod lifecycle;
mod majority;
mod release;
mod renew;
mod watchdog;

use std::sync::Arc;

use common::{Faulty, MS};
use lock_core::{DistributedLock, Error, LockClient, MemoryLock, StoreError};

fn setup() -> (MemoryLock, Faulty, LockClient) {
    let store = MemoryLock::new();
    let faulty = Faulty::new(&store);
    let client = LockClient::builder(faulty.store())
        .operation_timeout(300 * MS)
        .build()
        .unwrap();
    (store, faulty, client)
}

fn rival(store: &MemoryLock) -> LockClient {
    LockClient::new(Arc::new(store.handle()))
}

fn store_error(error: &Error) -> &StoreError {
    error
        .store_error()
        .unwrap_or_else(|| panic!("not a store error: {error}"))
}

async fn store_holder(store: &MemoryLock) -> Option<lock_core::Holder> {
    let key = "k".parse().unwrap();
    store
        .inspect(&key)
        .await
        .unwrap()
        .and_then(|info| info.holder)
}
