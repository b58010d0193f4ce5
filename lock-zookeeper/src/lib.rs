//! Distributed locks in ZooKeeper: the store [`ZooKeeperLock`].
//!
//! A claim is an ephemeral sequential node below the node of its lock, and the first one holds it. Each
//! waiter watches the one before it, so that a release wakes one process. Locks with the same ttl share a
//! session, which this store keeps alive on a thread of its own.
//!
//! It needs ZooKeeper 3.5 or newer.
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
//! // ... work that nobody else may do meanwhile ...
//! guard.release().await?;
//! # Ok(()) }
//! ```

mod attempt;
mod claims;
mod config;
mod entry;
mod error;
mod group;
mod health;
mod queue;
mod record;
mod session;
#[doc(hidden)]
pub mod settings;
mod store;
#[cfg(feature = "tls")]
mod tls;
mod view;
mod wait;

pub use config::ZooKeeperLockBuilder;
pub use store::ZooKeeperLock;
