//! The Postgres store for [distlock](https://docs.rs/distlock).
//!
//! [`PostgresLock`] keeps each lock in a row. A lock needs no connection or session, so it works
//! behind a transaction pooler, and all locks of a client share a few connections. Requests that
//! arrive while a statement is in flight are batched into the next one.
//!
//! Leases expire by the server's clock, which is read after the row is locked. Waiters queue in a
//! table in FIFO order. `NOTIFY` wakes them, or they poll if `LISTEN` is unavailable.
//!
//! If your data is in the same database, you can tie a lock to a transaction with
//! [`PostgresLock::lock_in_transaction`] or [`PostgresLock::verify_in`].
//!
//! The manual's page "Postgres" covers setup, failover and limits.
//!
//! # Examples
//!
//! ```no_run
//! # mod distlock { pub use {lock_core::*, lock_postgres as postgres}; }
//! use std::sync::Arc;
//! use distlock::LockClient;
//! use distlock::postgres::PostgresLock;
//!
//! # async fn example() -> lock_core::Result<()> {
//! let store = PostgresLock::connect("postgres://app@localhost/shop").await?;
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
mod fence;
mod handle;
mod health;
mod ops;
mod record;
mod schema;
mod settings;
mod store;
mod sweeper;
mod transaction;
mod url;
mod wait;

pub use builder::{Pooler, PostgresLockBuilder, SchemaMode, SynchronousCommit};
pub use fence::RowFence;
pub use handle::PostgresLock;
