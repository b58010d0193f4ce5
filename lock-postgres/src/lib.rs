//! The Postgres store for [distlock](https://docs.rs/distlock).
//!
//! [`PostgresLock`] keeps each lock in a row. A lock needs no connection or session, so it works
//! behind a transaction pooler. A process uses one connection for requests, one for renewals and
//! one for notifications. Requests that arrive while a statement is in flight are batched into the
//! next one.
//!
//! Leases expire by the server's clock, which is read after the row is locked. Waiters queue in a
//! table in FIFO order. `NOTIFY` wakes them, or they poll if `LISTEN` is unavailable.
//!
//! If your data is in the same database, you can tie a lock to a transaction with
//! [`PostgresLock::lock_in_transaction`] or [`PostgresLock::verify_in`].
//!
//! # Connections
//!
//! * A connection that was idle for 5 s is tested with a ping before the next request.
//! * A request on a closed connection is retried up to three times. A retried release that finds nothing returns a
//!   transient error, but the lock is free. A force-release or release request reads the token first, so its retry
//!   never reaches the next holder.
//! * The last working host is tried first. An unresponsive host costs its `connect_timeout` or its share of the
//!   operation timeout, and is then tried last. A new process compares the timelines of the hosts that reply within 0.3
//!   s.
//! * Behind a transaction pooler, each transaction is one message with its values in the text, so a slow or paused
//!   client keeps no row locked.
//! * The sessions override `statement_timeout`, `lock_timeout`, `idle_in_transaction_session_timeout`,
//!   `idle_session_timeout` and `transaction_timeout`. The server drops a vanished client's connections after two
//!   minutes.
//!
//! # Waiting and contention
//!
//! * A process with waiters sends a heartbeat every 600 ms, which also bounds the cost of a lost notification. After 2
//!   s of silence its waiters are skipped; downtime from a restart or promotion does not count. If a standby that
//!   lagged has waiters that have left since, their process removes them after three heartbeats.
//! * Postgres serializes commits that notify, and through version 18 each wakes every listener in the database. A
//!   release that stalls there for a second is retried without notifying.
//! * Requests for the same lock wait for each other in the server, in the order of arrival. For that, a statement takes
//!   one advisory lock per key until it commits.
//! * A member renews its lease in one statement. To join or leave, a client loads the lock and writes its decision,
//!   which the server merges with concurrent changes of other members. No client keeps a lock waiting for its round trip.

// docs.rs shows which feature an item needs; that takes a nightly compiler.
#![cfg_attr(docsrs, feature(doc_cfg))]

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
