//! The Redis and Valkey store for [distlock](https://docs.rs/distlock).
//!
//! [`RedisLock`] runs an uncontended acquisition, renewal or release as one script in one round
//! trip. Waiters queue on the server in FIFO order. A release notifies only those whose turn has come,
//! so waiters do not poll. All locks of a client share a few connections.
//!
//! It requires Redis 6.2 or Valkey 7.2 or later, as a single server, a master with Sentinels, a
//! cluster or independent servers (Redlock). The guarantees after a crash, a clock step or a
//! failover depend on the server's settings;
//! [`capabilities`](lock_core::DistributedLock::capabilities) reports those that weaken them.
//!
//! The manual's pages "Redis and Valkey" and "Redlock" cover setup, failover and limits.
//!
//! # Errors
//!
//! | Kind | Causes |
//! | --- | --- |
//! | Transient | `LOADING`, `READONLY`, `MASTERDOWN`, `BUSY`, `CLUSTERDOWN`, `TRYAGAIN`, `OOM`, `MISCONF`, `NOREPLICAS`, too many clients, network errors |
//! | Permanent | `NOAUTH`, `WRONGPASS`, `NOPERM`, `WRONGTYPE`, protected mode, certificate errors, foreign data in a distlock key |
//! | Not supported | A `redis:` URL for a Sentinel or cluster node (`MOVED`); Redis 6.2 with `lua-replicate-commands no` |
//!
//! # Examples
//!
//! ```no_run
//! # mod distlock { pub use {lock_core::*, lock_redis as redis}; }
//! use std::sync::Arc;
//! use distlock::LockClient;
//! use distlock::redis::RedisLock;
//!
//! # async fn example() -> lock_core::Result<()> {
//! let store = RedisLock::connect("redis://127.0.0.1/").await?;
//! let client = LockClient::new(Arc::new(store));
//! let guard = client.acquire("orders/42").await?;
//! // ... critical section ...
//! guard.release().await?;
//! # Ok(()) }
//! ```

// Shows required features on docs.rs, which builds with a nightly compiler.
#![cfg_attr(docsrs, feature(doc_cfg))]
#![warn(clippy::disallowed_methods)]

mod builder;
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
