//! The contract of a store, for authors of new stores.
//!
//! A store implements [`DistributedLock`]. Besides the types in this module, it uses some that applications
//! know as well, such as [`LockKey`] and [`StoreError`].
//!
//! ```
//! use lock_core::{LockKey, OwnerId, Ttl, store::{Claim, HoldId}};
//!
//! /// The key of a claim in the database.
//! fn row_of(claim: &Claim) -> (&LockKey, OwnerId, HoldId, Ttl) {
//!     (&claim.key, claim.owner, claim.hold, claim.ttl)
//! }
//! ```

use std::{fmt, num::NonZeroU32, sync::Arc};

use async_trait::async_trait;

use crate::{
    Busy, Capabilities, FencingToken, Finding, GroupInfo, LockInfo, LockKey, LockPage, Mode,
    OwnerId, Page, StoreError, StoreErrorKind,
};

pub use crate::{
    answer::{Attempt, Grant, Membership, Release, Renewal, SharedAttempt, SharedRenewal},
    claim::Claim,
    id::HoldId,
    mode::admitted,
};

/// A store of locks: a few atomic verbs, one request each.
///
/// Applications use [`LockClient`](crate::LockClient), which competes, renews and cleans up on
/// top of these verbs. A store decides only what must be atomic: who holds a lock, until when, with
/// which token, and who is next. The conformance suite (feature `conformance`) checks the
/// thirteen clauses that every store keeps.
///
/// # Cancel safety
///
/// Every future may be dropped at any await point. The request may still take effect; since a
/// [`Claim`] makes it idempotent, it can be repeated, or undone with
/// [`release`](DistributedLock::release).
///
/// # Errors
///
/// A verb that fails with [`StoreError`] may or may not have taken effect.
///
/// # Shared locks
///
/// Claims in a [shared mode](Mode::Shared) wait in the same queue as the others, and have verbs of
/// their own. A store that cannot share leaves them out, and says so in
/// [`Capabilities::sharing`]. Where a single holder is shown, a group is [`OwnerId::GROUP`].
#[async_trait]
pub trait DistributedLock: fmt::Debug + Send + Sync + 'static {
    /// What this store guarantees, as it is set up now.
    fn capabilities(&self) -> Capabilities;

    /// One atomic attempt; never waits for the lock.
    ///
    /// The same hold again gives the same grant and the same count. Another hold of the holding
    /// owner enters once more, with the same token. Either way the lease runs for at least
    /// [`Grant::ttl`](crate::Grant::ttl) from now and is never shortened. A claim that queues and
    /// finds the lock busy joins the queue, or keeps its position there.
    async fn try_acquire(&self, claim: &Claim) -> Result<Attempt, StoreError>;

    /// One attempt in any mode, without queueing, for a lock that other stores have granted with
    /// `token`. The grant gets this token, or a larger one if this store has given a larger one before.
    /// If this hold is granted already, its token is raised to `token`, unless the owner has other holds.
    ///
    /// Only [`Majority`](crate::Majority) needs this; the provided body fails as not supported.
    async fn try_acquire_above(
        &self,
        claim: &Claim,
        mode: Mode,
        token: FencingToken,
    ) -> Result<SharedAttempt, StoreError> {
        let _ = (claim, mode, token);
        Err(StoreError::new(
            StoreErrorKind::NotSupported,
            "this store cannot be part of a majority lock",
        ))
    }

    /// Extends the lease of a live hold; never re-creates and never shortens one.
    ///
    /// [`Renewal::Gone`] is certain; an error means unknown.
    async fn renew(&self, claim: &Claim) -> Result<Renewal, StoreError>;

    /// Gives up a held or queued claim, and nothing else.
    ///
    /// The lock is free when the owner's last hold is gone; then the first waiter is notified.
    async fn release(&self, claim: &Claim) -> Result<Release, StoreError>;

    /// Returns when another attempt of a queued claim is worthwhile.
    ///
    /// Only a hint: it may return early, late or never. The caller has a timer of its own.
    async fn wait(&self, claim: &Claim, busy: &Busy);

    /// Renews many locks in one request; the answers are in the order of the claims.
    ///
    /// The provided body renews one after the other; a store with batches overrides it.
    async fn renew_all(&self, claims: &[Claim]) -> Vec<Result<Renewal, StoreError>> {
        let mut answers = Vec::with_capacity(claims.len());
        for claim in claims {
            answers.push(self.renew(claim).await);
        }
        answers
    }

    /// The holder and the waiters of the lock; `None` if there are none. Changes nothing.
    async fn inspect(&self, key: &LockKey) -> Result<Option<LockInfo>, StoreError>;

    /// The locks whose key starts with `prefix`, in pages. Changes nothing.
    async fn list(&self, prefix: &str, page: Page) -> Result<LockPage, StoreError>;

    /// Ends the current grant of the lock, with all its holds; an operator's override.
    ///
    /// With a token it ends only that grant. Returns whether a grant was ended. Later tokens are
    /// still larger.
    async fn force_release(
        &self,
        key: &LockKey,
        token: Option<FencingToken>,
    ) -> Result<bool, StoreError>;

    /// Asks the holder of the lock to release it, for a reason: 1 to 255 bytes without control
    /// characters.
    ///
    /// With a token it asks only the holder of that grant. Returns whether a holder was asked. Lease
    /// and queue stay as they are: the answer to each renewal has the reason, and the holder decides.
    /// An owner keeps its first request. A new grant starts without one, and so does an owner that joins a
    /// group later.
    async fn request_release(
        &self,
        key: &LockKey,
        token: Option<FencingToken>,
        reason: &str,
    ) -> Result<bool, StoreError>;

    /// Checks how the store is set up now, and what that means for the guarantees.
    ///
    /// For operators: it may take several requests, and changes nothing. The provided body
    /// repeats what [`capabilities`](Self::capabilities) says.
    async fn examine(&self) -> Result<Vec<Finding>, StoreError> {
        Ok(Finding::of_capabilities(&self.capabilities()))
    }

    /// One atomic attempt to hold the lock in a shared mode; never waits for it.
    ///
    /// The claim is admitted if it fits next to the holders and all waiters ahead of it; see
    /// [`admitted`]. An owner that holds the lock enters again at once if it asks for no more than it
    /// has. The same hold again gets the same answer; a smaller mode replaces the one it has, a larger
    /// one does not.
    async fn try_acquire_shared(
        &self,
        _claim: &Claim,
        _mode: Mode,
    ) -> Result<SharedAttempt, StoreError> {
        Err(cannot_share())
    }

    /// Extends the leases of these members, each its own; the answers are in the order of the claims.
    ///
    /// A hold in a larger mode, also the exclusive one, is downgraded to the mode given here. No other
    /// owner gets in between.
    async fn renew_shared(
        &self,
        claims: &[(Claim, Mode)],
    ) -> Vec<Result<SharedRenewal, StoreError>> {
        claims.iter().map(|_| Err(cannot_share())).collect()
    }

    /// [`release`](Self::release) of a claim that has ever asked for a shared mode.
    async fn release_shared(&self, claim: &Claim) -> Result<Release, StoreError> {
        self.release(claim).await
    }

    /// All holders and waiters of the lock with their modes, and its limit. Changes nothing.
    async fn inspect_group(&self, _key: &LockKey) -> Result<GroupInfo, StoreError> {
        Err(cannot_share())
    }

    /// Ends all holds of one owner, and leaves the other members of its group alone; an operator's
    /// override. Returns whether it held the lock.
    async fn remove_member(&self, _key: &LockKey, _owner: OwnerId) -> Result<bool, StoreError> {
        Err(cannot_share())
    }

    /// Replaces the limits of all claims on the lock, until it is set to `None`.
    ///
    /// Waiters that fit now get in; no holder loses the lock.
    async fn set_limit(
        &self,
        _key: &LockKey,
        _limit: Option<NonZeroU32>,
    ) -> Result<(), StoreError> {
        Err(cannot_share())
    }

    /// Another handle on the same store with connections of its own, usable on another runtime.
    ///
    /// The watchdog takes one, so that a busy application cannot starve its renewals.
    async fn dedicated(&self) -> Result<Arc<dyn DistributedLock>, StoreError>;

    /// Returns when requests reach another server than before, for example after a fail-over. The new
    /// server may not know the last grants and renewals, so the watchdog renews every lock at once.
    ///
    /// The provided body never returns, which is right for a store that loses none.
    async fn server_changed(&self) {
        std::future::pending().await
    }

    /// Ends the background tasks and connections of this handle; later verbs fail with
    /// [`StoreErrorKind::Closed`]. Locks that are held stay held.
    async fn close(&self) -> Result<(), StoreError>;
}

pub(crate) fn cannot_share() -> StoreError {
    StoreError::new(
        StoreErrorKind::NotSupported,
        "this store cannot grant a lock in this mode",
    )
}
