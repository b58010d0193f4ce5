//! The MySQL and MariaDB store for [distlock](https://docs.rs/distlock).
//!
//! [`MySqlLock`] keeps each lock in a row of an InnoDB table, and its waiters in a second table. A
//! lock needs no connection, session or transaction: every write is one conditional statement.
//! Requests that arrive while a statement is in flight are batched into the next one.
//!
//! Leases expire by the server's clock. Waiters queue in FIFO order, and one poller per store checks
//! whose turn it is.
//!
//! The manual's page "MySQL and MariaDB" covers setup, failover and limits.
//!
//! # Examples
//!
//! ```no_run
//! # mod distlock { pub use {lock_core::*, lock_mysql as mysql}; }
//! use std::sync::Arc;
//! use distlock::LockClient;
//! use distlock::mysql::MySqlLock;
//!
//! # async fn example() -> lock_core::Result<()> {
//! let store = MySqlLock::connect("mysql://app@localhost/shop").await?;
//! let client = LockClient::new(Arc::new(store));
//! let guard = client.acquire("orders/42").await?;
//! // ... critical section ...
//! guard.release().await?;
//! # Ok(()) }
//! ```

// docs.rs shows which feature an item needs; that takes a nightly compiler.
#![cfg_attr(docsrs, feature(doc_cfg))]
#![warn(clippy::disallowed_methods)]

mod builder;
pub mod config;
mod connection;
mod error;
mod handle;
mod health;
mod ops;
mod record;
mod schema;
mod settings;
mod statements;
mod store;
mod sweeper;
mod url;
mod wait;

pub use builder::{MySqlLockBuilder, SchemaMode};
pub use handle::MySqlLock;
