//! Reentrant locking.

use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering::Relaxed},
};

use crate::{Acquire, AcquireAll, Error, LockClient, LockKey, OwnerId};

/// An identity that can reacquire the locks it holds, from any task, thread or process.
///
/// Async code has no stable thread or task identity, so reentrancy is explicit: acquire through the
/// same `Owner`. The lock is released when the hold count reaches zero.
///
/// Within one client, reacquiring a lock sends no request, and the store counts a single hold. To
/// share a lock with another process, send it the [`id`](Self::id) for [`LockClient::owner_from`].
///
/// # Examples
///
/// ```
/// # use std::sync::Arc;
/// # use lock_core::*;
/// # tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
/// # let locks = LockClient::new(Arc::new(MemoryLock::new()));
/// let owner = locks.owner();
/// let outer = owner.lock("orders/42").await?;
///
/// // Neither call waits, and both return the same token.
/// let inner = owner.lock("orders/42").await?;
/// let innermost = locks.lock("orders/42").owner(&owner).await?;
/// assert_eq!(inner.token(), outer.token());
/// assert_eq!(innermost.holds(), 3);
///
/// innermost.release().await?;
/// inner.release().await?;
/// assert!(outer.is_held());
/// # Ok::<(), Box<dyn std::error::Error>>(()) })?;
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone, Debug)]
pub struct Owner {
    client: LockClient,
    id: OwnerId,
    /// How often the ID has been used or read. One that is not new starts at one.
    uses: Arc<AtomicU64>,
}

/// Marks the first acquisition of a new owner. Unless it can be reentrant, it may wait for a saturated store, and needs no
/// lookup of the lock's holders.
#[derive(Debug)]
pub(crate) struct FirstUse {
    id: OwnerId,
    uses: Arc<AtomicU64>,
}

impl FirstUse {
    /// Returns the owner, unless its ID has been used or read since the acquisition was prepared.
    pub(crate) fn unused_owner(&self) -> Option<OwnerId> {
        (self.uses.load(Relaxed) == 1).then_some(self.id)
    }
}

impl Owner {
    pub(crate) fn new(client: LockClient, id: OwnerId, is_new: bool) -> Self {
        let uses = Arc::new(AtomicU64::new(u64::from(!is_new)));
        Self { client, id, uses }
    }

    fn count_use(&self) -> Option<FirstUse> {
        (self.uses.fetch_add(1, Relaxed) == 0).then(|| FirstUse {
            id: self.id,
            uses: self.uses.clone(),
        })
    }

    /// Returns the owner's ID, which another process can pass to [`LockClient::owner_from`].
    pub fn id(&self) -> OwnerId {
        self.uses.fetch_add(1, Relaxed);
        self.id
    }

    /// Prepares an acquisition by this owner; see [`LockClient::lock`].
    pub fn lock<K>(&self, key: K) -> Acquire
    where
        K: TryInto<LockKey>,
        Error: From<K::Error>,
    {
        let mut acquire = self.client.lock(key).owner(self.id);
        acquire.options.first_use = self.count_use();
        acquire
    }

    /// Prepares an acquisition of several locks by this owner; see [`LockClient::lock_all`].
    pub fn lock_all<K>(&self, keys: impl IntoIterator<Item = K>) -> AcquireAll
    where
        K: TryInto<LockKey>,
        Error: From<K::Error>,
    {
        let mut acquire = self.client.lock_all(keys).owner(self.id);
        acquire.options.first_use = self.count_use();
        acquire
    }
}

impl From<&Owner> for OwnerId {
    fn from(owner: &Owner) -> Self {
        owner.id()
    }
}
