//! The embedded SQLite store for [distlock](https://docs.rs/distlock).
//!
//! [`SqliteLock`] keeps locks in one file, for any number of processes on one machine, and needs no
//! server. The file must be on a local disk: SQLite's write-ahead log relies on shared memory, so
//! it does not work on a network file system or across machines.
//!
//! # Examples
//!
//! Applications pass the store to a `LockClient`, which handles waiting, renewal and cleanup. This
//! example calls it directly:
//!
//! ```
//! use lock_core::{Asker, Attempt, Claim, DistributedLock, HoldId, OwnerId, Ttl};
//! use lock_sqlite::SqliteLock;
//!
//! # tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
//! # let directory = tempfile::tempdir()?;
//! # let path = directory.path().join("locks.db");
//! let store = SqliteLock::open(&path).await?;
//! let claim = Claim {
//!     key: "orders/42".parse()?,
//!     owner: OwnerId::random(),
//!     hold: HoldId::random(),
//!     ttl: Ttl::from_millis(30_000)?,
//!     queue: false,
//!     asker: Asker::this_process(None)?.into(),
//! };
//! assert!(matches!(store.try_acquire(&claim).await?, Attempt::Granted(_)));
//! store.release(&claim).await?;
//! # Ok::<(), Box<dyn std::error::Error>>(()) })?;
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```

mod builder;
#[doc(hidden)]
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
