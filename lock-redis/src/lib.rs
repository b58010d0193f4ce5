//! The Redis and Valkey store for [distlock](https://docs.rs/distlock).
//!
//! [`RedisLock`] runs each operation as one script in one round trip. Waiters queue on the server
//! in FIFO order. A release hands the lock to the first waiter and notifies only that one, so
//! waiters do not poll. For any number of locks, a store uses one connection for commands and,
//! while there are waiters, one for notifications. In a cluster, it uses these per node.
//!
//! It requires Redis 6.2 or Valkey 7.2 or later, as a single server, a master with Sentinels, a
//! cluster or independent servers (Redlock). The guarantees after a crash, a clock step or a
//! failover depend on the server's settings;
//! [`capabilities`](lock_core::DistributedLock::capabilities) reports those that weaken them.
//!
//! # Examples
//!
//! ```no_run
//! use std::sync::Arc;
//! use lock_core::LockClient;
//! use lock_redis::RedisLock;
//!
//! # async fn example() -> lock_core::Result<()> {
//! let store = RedisLock::connect("redis://127.0.0.1/").await?;
//! let client = LockClient::new(Arc::new(store));
//! let guard = client.acquire("orders/42").await?;
//! // ... critical section ...
//! guard.release().await?;
//! # Ok(()) }
//! ```

// docs.rs shows which feature an item needs; that takes a nightly compiler.
#![cfg_attr(docsrs, feature(doc_cfg))]

mod builder;
#[doc(hidden)]
pub mod config;
mod connection;
mod error;
mod fence;
mod health;
mod node;
mod ops;
mod plain;
mod record;
mod settings;
mod store;
mod topology;
mod url;
mod wait;

pub use builder::RedisLockBuilder;
pub use fence::ScriptFence;
pub use plain::PlainLock;
pub use redis;
pub use store::RedisLock;
