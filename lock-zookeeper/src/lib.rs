//! The ZooKeeper store for [distlock](https://docs.rs/distlock).
//!
//! [`ZooKeeperLock`] keeps each lock request in an ephemeral sequential node under the lock's node,
//! and the first one holds the lock. Each waiter watches its predecessor, so a release wakes one
//! process. Locks with the same TTL share sessions, which a background thread keeps alive.
//!
//! It requires ZooKeeper 3.5 or later. The manual's page "ZooKeeper" covers setup, failover and limits.
//!
//! # Displayed times
//!
//! Hold, wait and remaining times come from the server's timestamps. A process corrects for the offset of its own clock
//! once it has requested a lock; `inspect` and `list` alone do not. A dead holder or waiter whose TTL has passed is
//! shown with a full TTL remaining until its session expires.
//!
//! # Examples
//!
//! ```no_run
//! # mod distlock { pub use {lock_core::*, lock_zookeeper as zookeeper}; }
//! use std::sync::Arc;
//! use distlock::LockClient;
//! use distlock::zookeeper::ZooKeeperLock;
//!
//! # async fn example() -> lock_core::Result<()> {
//! let store = ZooKeeperLock::connect("zk://zk1,zk2,zk3").await?;
//! let client = LockClient::new(Arc::new(store));
//! let guard = client.acquire("orders/42").await?;
//! // ... critical section ...
//! guard.release().await?;
//! # Ok(()) }
//! ```

#![warn(clippy::disallowed_methods)]

mod builder;
mod claims;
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
