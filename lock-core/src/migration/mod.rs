//! Switching stores without two holders. Meanwhile, each lock is acquired in both the old store and the new one. A *move*
//! also switches to the new store's tokens, and records that in the new store.
//!
//! Read `acquire.rs` first. `switch.rs` carries out a move, and `marker.rs` decides which store's tokens are valid.

mod acquire;
mod admin;
mod health;
mod marker;
mod metrics;
pub(crate) mod offset;
mod probe;
mod record;
mod release;
mod renew;
mod requests;
mod side;
mod survey;
pub(crate) mod switch;
mod view;

use std::{num::NonZeroU32, sync::Arc};

use async_trait::async_trait;
use futures_util::future::{join, try_join};

use self::{admin::Change, marker::SwitchMarker, metrics::Metrics, requests::Requests, side::Side};
use crate::{
    Attempt, Busy, Capabilities, Claim, DistributedLock, Error, FencingToken, Finding, GroupInfo,
    LockInfo, LockKey, LockPage, OwnerId, Page, Release, Renewal, Result, Sharing, StoreError,
    TokenOffset, TokenSource,
    backend::only,
    store::{Composition, cannot_share},
};

/// A store that holds every lock in a new and an old store, for moving from one to the other.
///
/// A client of `Both` excludes clients of either store, so a fleet can move in two rolling
/// deployments: from the old store to `Both`, and from `Both` to the new store. **Finish the first
/// deployment before you start the second:** clients of the old store alone do not exclude clients of
/// the new store alone.
///
/// A lock is granted when both stores have granted it, and lost when either has lost it. The pair
/// supports the modes that both stores support.
///
/// # Fencing tokens
///
/// The tokens of different stores are not comparable. If you use them, name the move with
/// [`with_move`](Self::with_move), and call [`switch_tokens`](Self::switch_tokens) between the two
/// deployments. Otherwise, grants have the new store's tokens from the start.
///
/// # Examples
///
/// ```
/// # use std::sync::Arc;
/// # use lock_core::*;
/// # tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
/// # let (new, old) = (Arc::new(MemoryLock::new()), Arc::new(MemoryLock::new()));
/// let both = Both::open(new.clone(), old.clone()).await?.with_move("to-postgres")?;
/// let locks = LockClient::new(Arc::new(both.clone()));
///
/// let before = locks.acquire("stock").await?;
/// assert!(LockClient::new(old).try_acquire("stock").await.is_err());
/// let token = before.token();
/// before.release().await?;
///
/// // Once every process uses `Both`:
/// both.switch_tokens().await?;
/// assert!(LockClient::new(new).acquire("stock").await?.token() > token);
/// # Ok::<(), Box<dyn std::error::Error>>(()) })?;
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone)]
pub struct Both {
    new: Side,
    old: Side,
    /// The marker of the token switch, if the move has a name.
    marker: Option<Arc<SwitchMarker>>,
    requests: Arc<Requests>,
    metrics: Metrics,
}

impl std::fmt::Debug for Both {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Both")
            .field("new", &self.new.name)
            .field("old", &self.old.name)
            .finish_non_exhaustive()
    }
}

impl Both {
    /// Combines two stores, after checking that they are not the same one.
    ///
    /// The check briefly acquires a random key in the new store. It is skipped if the client may not
    /// do that. Each store gets its [recorded offset](TokenOffset::apply_recorded). See [`Both`] for an
    /// example.
    ///
    /// # Errors
    ///
    /// * [`Error::InvalidConfig`] if both handles lead to the same locks, or `new` has no fencing
    ///   tokens.
    /// * [`Error::Store`] if a store is unreachable.
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe. The random key may stay locked for 10 s.
    pub async fn open(
        new: Arc<dyn DistributedLock>,
        old: Arc<dyn DistributedLock>,
    ) -> Result<Self> {
        if new.capabilities().tokens == TokenSource::None {
            return Err(invalid(
                "a store without fencing tokens can only be the old store",
            ));
        }
        let (new, old) = (Side::new("new", new), Side::new("old", old));
        let is_same = probe::is_same_store(&new, &old).await;
        let is_same = is_same.map_err(|source| Error::Store {
            operation: "compare the two stores",
            key: None,
            source,
        })?;
        if is_same {
            return Err(invalid(
                "the new and the old store are the same: a lock in one appears in the other",
            ));
        }
        let new = Side::new("new", TokenOffset::apply_recorded(new.store).await?);
        let old = Side::new("old", TokenOffset::apply_recorded(old.store).await?);
        Ok(Self {
            metrics: Metrics::new(&new, &old),
            new,
            old,
            marker: None,
            requests: Arc::default(),
        })
    }

    /// Names the move, so that grants have the old store's tokens until
    /// [`switch_tokens`](Self::switch_tokens).
    ///
    /// Every process must use the same name, and every move needs a new one. See [`Both`] for an
    /// example.
    ///
    /// # Errors
    ///
    /// Returns [`Error::InvalidConfig`] if the name is not 1 to 64 ASCII letters, digits, `.`, `_` or
    /// `-`, if the old store has no tokens, if the new store does not support limit overrides, in which
    /// the switch is recorded, or if the new store has an offset that only the old store can need.
    pub fn with_move(mut self, name: &str) -> Result<Self> {
        let marker = SwitchMarker::new(name)?;
        if self.old.store.capabilities().tokens == TokenSource::None {
            return Err(invalid(
                "`move` is set, but the old store has no fencing tokens to continue",
            ));
        }
        if self.new.store.capabilities().sharing != Sharing::Full {
            return Err(invalid(
                "`move` is set, but the new store cannot record the switch: it has no limit overrides",
            ));
        }
        let [new, old] = [&self.new, &self.old].map(|side| side.store.capabilities());
        if has_leftover_offset(&new, &old) {
            return Err(invalid(
                "`token_offset` applies to the new store, but this value belongs to the old store: put it in \
                 the `also` URL, as `?token_offset=N`",
            ));
        }
        self.marker = Some(Arc::new(marker));
        Ok(self)
    }

    /// Validates the name of a move, as [`with_move`](Self::with_move) does.
    #[doc(hidden)]
    pub fn check_move_name(name: &str) -> Result<()> {
        SwitchMarker::new(name).map(drop)
    }
}

/// Whether the offset of `new` is left over from the move to `old`, which version 0.1.1 did not record.
///
/// Only clock-based tokens need so large an offset, and those of `old` are small revision numbers.
fn has_leftover_offset(new: &Capabilities, old: &Capabilities) -> bool {
    /// A clock-based token from the year 2005.
    const CLOCK_TOKEN: u64 = 1 << 50;
    old.tokens == TokenSource::Revision
        && old.token_offset == 0
        && new.configured_offset >= CLOCK_TOKEN
}

fn invalid(what: &str) -> Error {
    Error::InvalidConfig { what: what.into() }
}

#[async_trait]
impl DistributedLock for Both {
    async fn try_acquire(&self, claim: &Claim) -> Result<Attempt, StoreError> {
        // Either store may ignore the mode.
        if !claim.mode.is_exclusive() && !self.capabilities().sharing.allows(claim.mode) {
            return Err(cannot_share());
        }
        self.attempt(claim).await
    }

    async fn renew(&self, claim: &Claim) -> Result<Renewal, StoreError> {
        only(self.renew_all(std::slice::from_ref(claim)).await)
    }

    async fn renew_all(&self, claims: &[Claim]) -> Vec<Result<Renewal, StoreError>> {
        self.renew_both(claims).await
    }

    async fn release(&self, claim: &Claim) -> Result<Release, StoreError> {
        self.release_both(claim).await
    }

    fn capabilities(&self) -> Capabilities {
        self.weaker_capabilities()
    }

    async fn wait(&self, claim: &Claim, busy: &Busy) {
        self.wait_for_turn(claim, busy).await;
    }

    async fn inspect(&self, key: &LockKey) -> Result<Option<LockInfo>, StoreError> {
        let (new, old) = self.inspect_both(key).await?;
        Ok(view::merge(new, old, self.tokens().await?))
    }

    async fn inspect_group(&self, key: &LockKey) -> Result<GroupInfo, StoreError> {
        let new = self.new.named(self.new.store.inspect_group(key));
        let old = self.old.named(self.old.store.inspect_group(key));
        let (new, old) = try_join(new, old).await?;
        Ok(view::merge_groups(new, old))
    }

    async fn list(&self, prefix: &str, page: Page) -> Result<LockPage, StoreError> {
        self.list_both(prefix, page).await
    }

    async fn force_release(
        &self,
        key: &LockKey,
        token: Option<FencingToken>,
    ) -> Result<bool, StoreError> {
        self.change_grant(key, token, Change::ForceRelease).await
    }

    async fn request_release(
        &self,
        key: &LockKey,
        token: Option<FencingToken>,
        reason: &str,
    ) -> Result<bool, StoreError> {
        self.change_grant(key, token, Change::RequestRelease(reason))
            .await
    }

    async fn shorten(&self, claim: &Claim) -> Result<(), StoreError> {
        let old = self.old.named(self.old.store.shorten(claim));
        let new = self.new.named(self.new.store.shorten(claim));
        let (old, new) = futures_util::future::join(old, new).await;
        old.and(new)
    }

    async fn remove_member(&self, key: &LockKey, owner: OwnerId) -> Result<bool, StoreError> {
        let old = self
            .old
            .named(self.old.store.remove_member(key, owner))
            .await?;
        let new = self
            .new
            .named(self.new.store.remove_member(key, owner))
            .await?;
        Ok(old || new)
    }

    async fn set_limit(&self, key: &LockKey, limit: Option<NonZeroU32>) -> Result<(), StoreError> {
        self.old.named(self.old.store.set_limit(key, limit)).await?;
        self.new.named(self.new.store.set_limit(key, limit)).await
    }

    async fn examine(&self) -> Result<Vec<Finding>, StoreError> {
        self.findings().await
    }

    async fn dedicated(&self) -> Result<Arc<dyn DistributedLock>, StoreError> {
        let (new, old) = try_join(self.new.dedicated(), self.old.dedicated()).await?;
        Ok(Arc::new(Self {
            new,
            old,
            ..self.clone()
        }))
    }

    async fn server_changed(&self) {
        tokio::select! {
            biased;
            () = self.new.store.server_changed() => {}
            () = self.old.store.server_changed() => {}
        }
    }

    fn is_congested(&self) -> bool {
        self.new.store.is_congested() || self.old.store.is_congested()
    }

    async fn close(&self) -> Result<(), StoreError> {
        let new = self.new.named(self.new.store.close());
        let (new, old) = join(new, self.old.named(self.old.store.close())).await;
        new.and(old)
    }

    fn composition(&self) -> &dyn Composition {
        self
    }
}

#[async_trait]
impl Composition for Both {
    async fn adopt(&self, claim: &Claim) -> Result<bool, StoreError> {
        self.extend_to_both(claim).await
    }

    async fn has_voter_with(&self, key: &LockKey, token: FencingToken) -> Result<bool, StoreError> {
        let (side, token) = match self.tokens().await?.in_new_store(token) {
            Some(token) => (&self.new, token),
            None => (&self.old, token),
        };
        side.named(side.store.composition().has_voter_with(key, token))
            .await
    }
}
