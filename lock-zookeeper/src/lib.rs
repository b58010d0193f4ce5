//! The ZooKeeper store for [distlock](https://docs.rs/distlock).
//!
//! [`ZooKeeperLock`] keeps each lock request in an ephemeral sequential node under the lock's node,
//! and the first one holds the lock. Each waiter watches its predecessor, so a release wakes one
//! process. Locks with the same TTL share sessions, which a background thread keeps alive.
//!
//! It requires ZooKeeper 3.5 or later.
//!
//! # Sessions
//!
//! ZooKeeper expires sessions, not individual nodes. A session is a few seconds longer than the TTL of its locks, and a
//! live process expires each of its unrenewed locks itself. Further sessions are closed after 5 s without locks or
//! waiters. A connection that is silent for half of the operation timeout is replaced, and the operation is repeated.
//!
//! A session holds at most 512 KiB of node paths, about 3,800 locks and waiters with 40-byte keys; more get another
//! session. ZooKeeper ends a session in one transaction, and members fail if that exceeds their packet limit
//! (ZOOKEEPER-4306).
//!
//! A session reconnects with its original password. If that is rejected, pending requests fail with a transient error.
//! With a `credentials` callback, the next renewal then moves each lock to a new session with the same token.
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
