//! The interface that stores implement.
//!
//! A store implements [`DistributedLock`] with the types in this module, along with some that
//! applications also use, such as [`LockKey`] and [`StoreError`]. Read the trait first, and then [`Claim`], the request
//! that its methods take.
//!
//! ```
//! # use lock_core as distlock;
//! use distlock::{LockKey, OwnerId, Ttl, store::{Claim, HoldId}};
//!
//! /// The columns that store a lock request.
//! fn row_of(claim: &Claim) -> (&LockKey, OwnerId, HoldId, Ttl) {
//!     (&claim.key, claim.owner, claim.hold, claim.ttl)
//! }
//! ```

pub(crate) mod answer;
pub(crate) mod capabilities;
pub(crate) mod claim;
mod composition;
pub(crate) mod decorator;
pub(crate) mod exemption;
pub(crate) mod finding;
pub(crate) mod offset;
pub(crate) mod renewals;

use std::{fmt, num::NonZeroU32, sync::Arc};

#[doc(no_inline)]
pub use async_trait::async_trait;

use crate::{
    Busy, Capabilities, FencingToken, Finding, GroupInfo, LockInfo, LockKey, LockPage, OwnerId,
    Page, Sharing, StoreError, StoreErrorKind,
};

pub use crate::{
    store::{
        answer::{Attempt, Grant, Release, Renewal},
        claim::Claim,
        composition::Composition,
        decorator::{Decorated, Decorator},
    },
    types::{id::HoldId, mode::admitted},
};

/// A lock store: acquires, renews and releases locks, each in one atomic step.
///
/// Applications use [`LockClient`](crate::LockClient), which adds waiting, retries, renewal and
/// cleanup. A store decides only what must be atomic: who holds a lock, until when, with which
/// token, and who is next.
///
/// # Contract
///
/// Each request is a [`Claim`]. It names the lock, the *owner* that wants it, and the *hold*, which
/// is one acquisition by that owner.
///
/// * **Acquire.** [`try_acquire`](Self::try_acquire) grants a lock to one owner at a time, for a
///   lease that only the store's clock expires. Each grant of a key has a larger fencing token than
///   all earlier ones.
/// * **Renew.** [`renew`](Self::renew) extends the lease if the hold still exists, and otherwise
///   reports the loss. It never recreates a lock.
/// * **Release.** [`release`](Self::release) removes only the caller's own hold, so a late request
///   cannot free another owner's lock.
/// * **Reentrancy.** A new hold by the current owner is granted at once, with the same token. The lock
///   is released when the hold count reaches zero.
/// * **Idempotence.** A repeated request for the same hold takes effect only once.
/// * **Order.** A store with a queue grants a lock in FIFO order, and no attempt overtakes a live waiter.
///
/// The conformance suite (feature `conformance`) checks this contract.
///
/// # Implementing a store
///
/// These methods are required, and all others have defaults:
///
/// | Purpose | Methods |
/// | --- | --- |
/// | Locking | [`try_acquire`](Self::try_acquire), [`renew`](Self::renew), [`release`](Self::release), [`wait`](Self::wait) |
/// | The handle | [`capabilities`](Self::capabilities), [`dedicated`](Self::dedicated), [`close`](Self::close) |
/// | Administration | [`inspect`](Self::inspect), [`list`](Self::list), [`force_release`](Self::force_release), [`request_release`](Self::request_release) |
///
/// For a database with compare-and-swap, `RecordStore` (feature `records`) is much less work. The
/// manual's page "Writing a store" compares the two, and lists further rules for this trait. To wrap
/// an existing store, implement [`Decorator`] instead.
///
/// The built-in stores implement this trait in `src/store.rs` of their crates.
///
/// # Examples
///
/// Wrap an injected store in a client, once, to wait for locks and have them renewed:
///
/// ```
/// # use lock_core as distlock;
/// use std::sync::Arc;
/// use distlock::{DistributedLock, LockClient, MemoryLock};
///
/// # tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
/// let store: Arc<dyn DistributedLock> = Arc::new(MemoryLock::new());
/// let locks = LockClient::new(store);
/// locks.lock("stock").with(async |guard| println!("token {}", guard.token())).await?;
/// # Ok::<(), distlock::Error>(()) })?;
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
///
/// Or call the store directly. You must then renew each lease in time, and release each hold:
///
/// ```
/// # use lock_core as distlock;
/// use distlock::store::{Attempt, Claim, DistributedLock, Release, Renewal};
/// use distlock::{LockKey, MemoryLock, OwnerId, Ttl};
///
/// # tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
/// let store: &dyn DistributedLock = &MemoryLock::new();
/// let (key, owner, ttl) = (LockKey::new("stock")?, OwnerId::random(), Ttl::from_millis(30_000)?);
///
/// let outer = Claim::new(key.clone(), owner, ttl);
/// let Attempt::Granted(first) = store.try_acquire(&outer).await? else { panic!("busy") };
///
/// // The same owner reacquires the lock, and keeps its token.
/// let inner = Claim::new(key, owner, ttl);
/// let Attempt::Granted(second) = store.try_acquire(&inner).await? else { panic!("busy") };
/// assert_eq!((second.token, second.holds), (first.token, 2));
///
/// assert!(matches!(store.renew(&outer).await?, Renewal::Renewed { .. }));
/// assert_eq!(store.release(&inner).await?, Release::Released { holds: 1 });
/// assert_eq!(store.release(&outer).await?, Release::Released { holds: 0 });
/// # Ok::<(), Box<dyn std::error::Error>>(()) })?;
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
///
/// # Cancel safety
///
/// Every future can be dropped at any await point, although its request may still take effect. A
/// [`Claim`] makes the request idempotent, so the caller can retry it or undo it with
/// [`release`](DistributedLock::release).
///
/// # Errors
///
/// An operation that fails with [`StoreError`] may or may not have taken effect.
///
/// # Shared locks
///
/// Requests in a [shared mode](crate::Mode::Shared) wait in the same queue as exclusive ones, and use the same
/// operations. A store declares its modes in [`Capabilities::sharing`], and the client sends it no others, so a store
/// without shared locks can ignore [`Claim::mode`]. Where a single holder is reported, a group appears as
/// [`OwnerId::GROUP`].
#[async_trait]
pub trait DistributedLock: fmt::Debug + Send + Sync + 'static {
    /// Makes one atomic attempt to acquire the lock, without waiting.
    ///
    /// Repeating a hold returns the same grant and hold count. A new hold by the current owner
    /// increments the count and keeps the token. In both cases, the lease runs for at least
    /// [`Grant::ttl`](crate::Grant::ttl) from now and is never shortened. If the lock is busy and
    /// [`Claim::queue`] is set, the request joins the queue or keeps its position there.
    ///
    /// A shared request is granted if it fits beside the holders and all waiters ahead of it; see
    /// [`admitted`]. A current holder reacquires the lock immediately if it requests no more than
    /// it has. If a hold is repeated, a weaker mode replaces its mode, but a stronger shared one does not.
    async fn try_acquire(&self, claim: &Claim) -> Result<Attempt, StoreError>;

    /// Extends the lease of a live hold. Never recreates or shortens a lease.
    ///
    /// Each member of a group has its own lease. A hold in a stronger mode than the request's is
    /// atomically downgraded.
    ///
    /// [`Renewal::Gone`] is definitive, whereas an error means that the outcome is unknown.
    async fn renew(&self, claim: &Claim) -> Result<Renewal, StoreError>;

    /// Releases this hold, or cancels the request if it is queued. Other holds are unaffected.
    ///
    /// When the owner's hold count reaches zero, the lock is released and the first waiter is
    /// notified.
    async fn release(&self, claim: &Claim) -> Result<Release, StoreError>;

    /// Waits until a queued request should make another attempt.
    ///
    /// A store with a queue must complete this when the request's turn has come, even if that was
    /// before the call. It is still only a hint: the caller has its own timer, so a lost or spurious
    /// notification does no harm. A store without a queue can sleep for its polling interval.
    async fn wait(&self, claim: &Claim, busy: &Busy);

    /// Renews many locks in any modes, and returns the results in the order of `claims`.
    ///
    /// The default implementation renews them one at a time. Override it if the store can batch
    /// requests.
    async fn renew_all(&self, claims: &[Claim]) -> Vec<Result<Renewal, StoreError>> {
        let mut answers = Vec::with_capacity(claims.len());
        for claim in claims {
            answers.push(self.renew(claim).await);
        }
        answers
    }

    /// Makes the lease of a hold in any mode end [`Claim::ttl`] from now, if it would last longer.
    ///
    /// The client calls this when only [`min_hold`](crate::Acquire::min_hold) still keeps the hold. It must not affect
    /// the owner's other holds, so a store with one lease per owner does nothing unless this is the only one. With the
    /// default implementation, the lock outlasts `min_hold` if the process exits first.
    async fn shorten(&self, _claim: &Claim) -> Result<(), StoreError> {
        Ok(())
    }

    /// Returns the store's features and guarantees under its current setup.
    fn capabilities(&self) -> Capabilities;

    /// Opens another handle to the same store, with separate connections, for use on another
    /// runtime.
    ///
    /// The watchdog uses one so that a busy application cannot starve renewals.
    async fn dedicated(&self) -> Result<Arc<dyn DistributedLock>, StoreError>;

    /// Waits until the store may have lost locks: an established connection has closed, or requests
    /// start reaching a different server.
    ///
    /// The watchdog then renews every lock without waiting for its turn. Report the connections of
    /// [`dedicated`](Self::dedicated) handles too, but not a failed attempt to connect.
    ///
    /// Every future that was polled before the event must complete. A store that resends a request
    /// signals this first, so that the client knows that an earlier copy may still arrive. The default
    /// implementation never completes, which is correct for a store that neither loses locks nor
    /// resends requests.
    async fn server_changed(&self) {
        std::future::pending().await
    }

    /// Returns whether the server reports that requests for contended locks keep delaying each other.
    ///
    /// The client then treats a lock with a long queue as overloaded. Slow replies are no such report, since a slow link
    /// causes them too. The default implementation returns `false`.
    fn is_congested(&self) -> bool {
        false
    }

    /// Stops this handle's background tasks and closes its connections.
    ///
    /// Later operations fail with [`StoreErrorKind::Closed`]. Held locks are not released.
    async fn close(&self) -> Result<(), StoreError>;

    /// Returns the lock's holder and waiters, or `None` if it has neither. Does not modify the
    /// lock.
    async fn inspect(&self, key: &LockKey) -> Result<Option<LockInfo>, StoreError>;

    /// Returns one page of the locks whose keys start with `prefix`. Does not modify them.
    async fn list(&self, prefix: &str, page: Page) -> Result<LockPage, StoreError>;

    /// Force-releases the current grant with all its holds, and returns whether there was one.
    ///
    /// With a `token`, only the grant that has this token is released. Later grants still get
    /// larger tokens. A store that has resent the request may return `true` although a concurrent
    /// call released the grant.
    async fn force_release(
        &self,
        key: &LockKey,
        token: Option<FencingToken>,
    ) -> Result<bool, StoreError>;

    /// Records a release request for the lock's holder, and returns whether there was one.
    ///
    /// With a `token`, only the holder of that grant is asked. The `reason` is 1 to 255 bytes
    /// without control characters, and is returned with each renewal. The lease and the queue are
    /// unaffected.
    ///
    /// An owner keeps the first request that it receives. A new grant starts without one, and so
    /// does an owner that joins a group later.
    async fn request_release(
        &self,
        key: &LockKey,
        token: Option<FencingToken>,
        reason: &str,
    ) -> Result<bool, StoreError>;

    /// Checks the store's current setup, and reports its effect on the guarantees.
    ///
    /// This is a read-only diagnostic for operators and may take several requests. The default
    /// implementation derives its findings from [`capabilities`](Self::capabilities).
    async fn examine(&self) -> Result<Vec<Finding>, StoreError> {
        Ok(Finding::of_capabilities(&self.capabilities()))
    }

    /// Returns all holders and waiters with their modes, and the limit override. Does not modify
    /// the lock.
    async fn inspect_group(&self, _key: &LockKey) -> Result<GroupInfo, StoreError> {
        Err(cannot_share())
    }

    /// Force-releases all of one owner's holds, and returns whether it had any.
    ///
    /// The other members of its group are unaffected.
    async fn remove_member(&self, _key: &LockKey, _owner: OwnerId) -> Result<bool, StoreError> {
        Err(cannot_share())
    }

    /// Overrides the limit of every request for the lock. `None` removes the override.
    ///
    /// Waiters that now fit are admitted, and no holder loses the lock.
    async fn set_limit(
        &self,
        _key: &LockKey,
        _limit: Option<NonZeroU32>,
    ) -> Result<(), StoreError> {
        Err(cannot_share())
    }

    /// Returns the operations that [`Majority`](crate::Majority) and [`Both`](crate::Both) need beyond this trait.
    fn composition(&self) -> &dyn Composition {
        &composition::Standalone
    }
}

/// The owners that hold a lock, in any mode.
pub(crate) async fn holders(
    store: &dyn DistributedLock,
    key: &LockKey,
) -> Result<Vec<OwnerId>, StoreError> {
    let holder = store.inspect(key).await?.and_then(|info| info.holder);
    let owner = holder.map(|holder| holder.owner);
    if owner != Some(OwnerId::GROUP) || store.capabilities().sharing == Sharing::None {
        return Ok(owner.into_iter().collect());
    }
    let members = store.inspect_group(key).await?.members;
    Ok(members.iter().map(|member| member.owner).collect())
}

pub(crate) fn cannot_share() -> StoreError {
    StoreError::new(
        StoreErrorKind::NotSupported,
        "this store cannot grant a lock in this mode",
    )
}
