//! The ZooKeeper store for [distlock](https://docs.rs/distlock).
//!
//! [`ZooKeeperLock`] keeps each lock request in an ephemeral sequential node under the lock's node,
//! and the first one holds the lock. Each waiter watches its predecessor, so a release wakes one
//! process. Locks with the same TTL share sessions, which a background thread keeps alive.
//!
//! It requires ZooKeeper 3.5 or later.
//!
//! # Examples
//!
//! ```no_run
//! use std::sync::Arc;
//! use lock_core::LockClient;
//! use lock_zookeeper::ZooKeeperLock;
//!
//! # async fn example() -> lock_core::Result<()> {
//! let store = ZooKeeperLock::connect("zk://zk1,zk2,zk3").await?;
//! let client = LockClient::new(Arc::new(store));
//! let guard = client.acquire("orders/42").await?;
//! // ... critical section ...
//! guard.release().await?;
//! # Ok(()) }
//! ```

mod builder;
mod claims;
#[doc(hidden)]
pub mod config;
mod connection;
mod error;
mod handle;
mod health;
mod ops;
mod record;
mod settings;
mod store;
mod url;
mod wait;

pub use builder::ZooKeeperLockBuilder;
pub use store::ZooKeeperLock;
