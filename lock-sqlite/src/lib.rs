//! The embedded SQLite store for [distlock](https://docs.rs/distlock).
//!
//! [`SqliteLock`] keeps locks in one file, for any number of processes on one machine, and needs no
//! server. The file must be on a local disk: SQLite's write-ahead log relies on shared memory, so
//! it does not work on a network file system or across machines.
//!
//! # Examples
//!
//! ```
//! # mod distlock { pub use {lock_core::*, lock_sqlite as sqlite}; }
//! use std::sync::Arc;
//! use distlock::LockClient;
//! use distlock::sqlite::SqliteLock;
//!
//! # tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
//! # let directory = tempfile::tempdir()?;
//! # let path = directory.path().join("locks.db");
//! let store = SqliteLock::open(&path).await?;
//! let client = LockClient::new(Arc::new(store));
//! let guard = client.acquire("orders/42").await?;
//! // ... critical section ...
//! guard.release().await?;
//! # Ok::<(), Box<dyn std::error::Error>>(()) })?;
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```

#![warn(clippy::disallowed_methods)]

mod builder;
pub mod config;
mod connection;
mod disk;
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
mod wait;

pub use builder::SqliteLockBuilder;
pub use handle::SqliteLock;
