//! The etcd store for [distlock](https://docs.rs/distlock).
//!
//! [`EtcdLock`] keeps each lock request in a key that lives as long as its lease. The oldest key
//! holds the lock, and the others form a FIFO queue. Leases are reused, so acquiring a free lock
//! takes one transaction, and so does releasing it. Waiters watch the keys, and a release wakes
//! only those whose turn has come. Renewals are keep-alives, which write nothing.
//!
//! It requires etcd 3.4 or later, with one or more members, and `protoc` to build. The manual's page
//! "etcd" covers setup, failover and limits.
//!
//! # Errors
//!
//! | Kind | Causes |
//! | --- | --- |
//! | Transient | No leader, timeouts, too many requests, `NOSPACE`, network errors |
//! | Permanent | Rejected credentials, missing permissions, an oversized request, certificate errors, foreign data in a distlock key |
//!
//! # Examples
//!
//! ```no_run
//! # mod distlock { pub use {lock_core::*, lock_etcd as etcd}; }
//! use std::sync::Arc;
//! use distlock::LockClient;
//! use distlock::etcd::EtcdLock;
//!
//! # async fn example() -> lock_core::Result<()> {
//! let store = EtcdLock::connect("etcd://one:2379,two:2379,three:2379").await?;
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
mod handle;
mod health;
mod lease;
mod ops;
mod record;
mod settings;
mod store;
mod url;
mod wait;

pub use builder::EtcdLockBuilder;
pub use etcd_client;
pub use fence::TxnFence;
pub use store::EtcdLock;
