//! The offset of a store's fencing tokens, from the settings or from the record of a move.

use std::sync::Arc;

use super::record::Record;
use crate::{
    DistributedLock, Error, Result, Sharing,
    host::Instant,
    store::offset::{OffsetDecorator, at_least},
};

/// A constant that is added to every fencing token of a store.
///
/// It lets a store continue above the tokens of [another one](crate::Both), or above its own after a
/// restore from a backup. Every client of the store must use the same offset from then on.
/// [`Both::switch_tokens`](crate::Both::switch_tokens) records it in the store. The built-in stores
/// read it when they are opened, and their clients apply it.
///
/// # Examples
///
/// ```
/// # use std::sync::Arc;
/// # use lock_core::*;
/// # tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
/// let offset = 1_800_000_000_000_000;
/// let locks = LockClient::new(TokenOffset::new(offset)?.apply(Arc::new(MemoryLock::new())));
/// assert!(locks.acquire("stock").await?.token().as_u64() > offset);
/// # Ok::<(), Box<dyn std::error::Error>>(()) })?;
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TokenOffset(u64);

impl TokenOffset {
    /// The largest offset, 2<sup>52</sup>. It keeps tokens exact in JSON parsers that use doubles.
    pub const MAX: u64 = 1 << 52;

    /// Creates an offset.
    ///
    /// # Errors
    ///
    /// Returns [`Error::InvalidConfig`] if `offset` exceeds [`MAX`](Self::MAX).
    pub fn new(offset: u64) -> Result<Self> {
        if offset > Self::MAX {
            let what = format!("token_offset is {offset}; it must be at most {}", Self::MAX);
            return Err(Error::InvalidConfig { what });
        }
        Ok(Self(offset))
    }

    /// Returns the offset as a number.
    pub fn get(self) -> u64 {
        self.0
    }

    /// Returns `store` with this offset added to its tokens.
    ///
    /// If the store already adds a recorded offset, the larger of the two applies.
    pub fn apply(self, store: Arc<dyn DistributedLock>) -> Arc<dyn DistributedLock> {
        let capabilities = store.capabilities();
        let recorded = capabilities.token_offset - capabilities.configured_offset;
        match self.0.saturating_sub(recorded) {
            0 => store,
            missing => OffsetDecorator::apply(store, missing, self.0),
        }
    }

    /// Returns `store` with the offset that a move has recorded in it, unless it already has a larger one.
    ///
    /// Only a store from another crate needs this, unless it is part of a [`Both`](crate::Both). If the
    /// store permanently refuses to show limit overrides, it is returned unchanged.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Store`] if the store is unreachable, or answers with an unknown error.
    ///
    /// # Cancel safety
    ///
    /// This function is cancel safe.
    pub async fn apply_recorded(
        store: Arc<dyn DistributedLock>,
    ) -> Result<Arc<dyn DistributedLock>> {
        Ok(at_least(read_record(&*store).await?, store))
    }
}

/// Reads the offset that a move has recorded, for [`with_recorded_offset`](crate::with_recorded_offset). A store calls this when it is opened.
///
/// # Errors
///
/// Same as [`TokenOffset::apply_recorded`].
pub async fn read_recorded_offset<S: DistributedLock>(store: S) -> Result<S> {
    let sent = Instant::now();
    let recorded = read_record(&store).await?;
    let capabilities = store.capabilities();
    capabilities.reply_time.record(sent.elapsed());
    capabilities.recorded_offset.get_or_init(|| recorded);
    Ok(store)
}

async fn read_record(store: &dyn DistributedLock) -> Result<u64> {
    if store.capabilities().sharing != Sharing::Full {
        return Ok(0);
    }
    let record = Record::offset();
    let recorded = match store.inspect_group(&record.key).await.map(|it| it.limit) {
        Ok(Some(high)) => record.read_rest(store, high).await,
        Err(error) if error.is_transient() => Err(error),
        // A client may have only the permissions for exclusive locks.
        Ok(None) | Err(_) => Ok(None),
    };
    let recorded = recorded.map_err(|source| Error::Store {
        operation: "read the token offset",
        key: None,
        source,
    })?;
    Ok(recorded.unwrap_or(0))
}
