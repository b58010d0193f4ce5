//! Locks in any database that can replace a record by compare-and-swap, and report its time.
//!
//! Implement [`RecordStore`], and pass it to [`RecordLock::new`]. The result has FIFO order, reentrancy, read-write
//! locks, semaphores and fencing tokens. Each operation reads the lock's record and writes it back, so it suits
//! elections and jobs, not hot locks. The manual's page "Writing a store" has the costs, the limits and examples.
//!
//! In the source, read `rows.rs` first: it loads and writes the record of a lock.

mod format;
mod lock;
mod rows;
mod waiters;

use std::time::{Duration, SystemTime};

use async_trait::async_trait;

#[cfg(feature = "simulation")]
#[doc(hidden)]
pub use self::format::decode;
pub use self::lock::RecordLock;
use crate::{Capabilities, LockKey, StoreError};

/// A database that keeps one opaque record per lock, and replaces it by compare-and-swap.
///
/// # Connections
///
/// [`RecordLock`] never reconnects. The driver must detect a silently dropped connection within seconds and replace it,
/// for example with pings or a read timeout. Its defaults may take minutes.
///
/// # Errors
///
/// Return [`StoreError::transient`] unless only an operator can remove the cause. A request that fails may still take
/// effect, even much later. [`RecordLock`] allows for that, and gives each request a timeout.
///
/// # Cancel safety
///
/// Every future can be dropped at any await point.
#[async_trait]
pub trait RecordStore: Send + Sync + Sized + 'static {
    /// The version of a record, such as a revision or an ETag.
    ///
    /// It must never repeat for a key, even after the record was deleted or the database has lost its latest writes, which
    /// can reset a counter. Records do not repeat, so their content or its hash will do.
    type Version: Send + Sync;

    /// Returns the store's name, durability, TTL limits and warnings. [`RecordLock`] sets the other fields.
    fn capabilities(&self) -> Capabilities;

    /// Returns the resolution of [`Snapshot::time`], plus the most by which the servers' clocks can differ.
    ///
    /// That is zero for one server that reports milliseconds, and over a second for HTTP's `Date` header. Leases last
    /// up to twice this much longer. If the value is too small, they can expire early and allow two holders.
    fn clock_error(&self) -> Duration;

    /// Reads a lock's record and the server's clock.
    ///
    /// Use the database's consistent read. An outdated record never causes two holders, but can make a call find the
    /// lock busy. The read must not show a write that can still be rolled back.
    async fn read(&self, key: &LockKey) -> Result<Snapshot<Self::Version>, StoreError>;

    /// Atomically writes a lock's record if it has the version `expected`, or with `None`, if there is no record.
    ///
    /// Returns `false` if that condition fails. It does no harm if the driver resends the request, and then reports
    /// a conflict with the first copy. The record is UTF-8 text.
    async fn replace(
        &self,
        key: &LockKey,
        expected: Option<&Self::Version>,
        record: Vec<u8>,
    ) -> Result<bool, StoreError>;

    /// Returns the keys that start with `prefix` and have a record, in any order. It may include other keys.
    ///
    /// Only listing locks needs this.
    async fn keys(&self, prefix: &str) -> Result<Vec<LockKey>, StoreError>;

    /// Opens another handle with its own connections, on the current runtime.
    ///
    /// The client renews locks through it on a background thread. If it shared a connection with this handle, a blocked
    /// application would lose its locks. Cloning a driver's client usually shares its connections.
    async fn dedicated(&self) -> Result<Self, StoreError>;
}

/// The result of [`RecordStore::read`].
#[derive(Clone)]
#[non_exhaustive]
pub struct Snapshot<V> {
    /// The record and its version, if there is one. An empty record, such as a deletion marker, is an unused lock.
    pub record: Option<(Vec<u8>, V)>,
    /// The server's time at any moment during the read. It must not come from the client's clock or from a cache.
    pub time: SystemTime,
}

impl<V> Snapshot<V> {
    /// Creates a snapshot.
    pub fn new(record: Option<(Vec<u8>, V)>, time: SystemTime) -> Self {
        Self { record, time }
    }
}

impl<V> std::fmt::Debug for Snapshot<V> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Snapshot")
            .field("bytes", &self.record.as_ref().map(|(bytes, _)| bytes.len()))
            .field("time", &self.time)
            .finish_non_exhaustive()
    }
}
