//! Locks that are kept in several independent stores, as in Redlock. Each store is a *voter*, and a lock is held while a
//! majority of them grants it.
//!
//! Read `voters.rs` first, which asks them all, and then `acquire.rs`. `restore.rs` regains the vote of a store that has
//! lost a lock.

mod acquire;
mod answers;
mod disputes;
mod first;
mod release;
mod renew;
mod restore;
mod tickets;
mod view;
mod voters;

use std::{fmt, sync::Arc};

use answers::no_agreement;
use async_trait::async_trait;
use disputes::Disputes;
use futures_util::future::{join_all, select_all, try_join_all};
use tickets::Tickets;
use voters::{Voter, Voters};

use crate::{
    Attempt, Busy, Capabilities, Claim, DistributedLock, Durability, Error, FencingToken, Finding,
    GroupInfo, LockInfo, LockKey, LockPage, OwnerId, Page, Release, Renewal, Sharing, StoreError,
    backend::only,
    host::sleep,
    store::{Composition, cannot_share},
};

/// A store that holds a lock while a majority of independent stores grant it, as in the Redlock
/// algorithm.
///
/// The first store that responds keeps the queue, and only a request that it grants is sent to the
/// others. No request can therefore take votes from the first waiter. All stores adopt that grant's
/// token, so every later majority has a larger one. A lock is busy only if a majority says so, and a
/// renewal restores the votes that its holder has lost. If no majority agrees on the token of a grant,
/// the next request that joins it raises the token to the largest.
///
/// The stores must implement [`Composition::try_acquire_above`], as Redis and the memory store
/// do. Without a majority of such stores, an acquisition fails with
/// [`NotSupported`](crate::StoreErrorKind::NotSupported) and holds nothing.
///
/// It is safe as long as the stores' clocks run steadily and the stores forget no locks. A store
/// that has lost its data must not respond until the longest lease has expired.
///
/// # Examples
///
/// ```
/// # use lock_core as distlock;
/// use std::sync::Arc;
/// use distlock::{DistributedLock, LockClient, Majority, MemoryLock};
///
/// # tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
/// let stores = [(); 3].map(|()| Arc::new(MemoryLock::new()) as Arc<dyn DistributedLock>);
/// let client = LockClient::new(Arc::new(Majority::new(stores)?));
/// client.acquire("orders/42").await?.release().await?;
/// # Ok::<(), lock_core::Error>(()) })?;
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
pub struct Majority {
    voters: Voters,
    disputes: Arc<Disputes>,
    tickets: Arc<Tickets>,
    capabilities: Capabilities,
}

impl Majority {
    /// Combines at least three stores. All clients must use the same stores in the same order.
    ///
    /// # Errors
    ///
    /// Returns [`Error::InvalidConfig`] for fewer than three stores, which could not tolerate a
    /// failure.
    pub fn new(stores: impl IntoIterator<Item = Arc<dyn DistributedLock>>) -> Result<Self, Error> {
        let voters: Voters = stores.into_iter().map(Voter::new).collect();
        if voters.len() < 3 {
            return Err(Error::InvalidConfig {
                what: format!(
                    "a majority needs at least 3 stores to survive the loss of one, not {}",
                    voters.len()
                ),
            });
        }
        let all: Vec<_> = voters.iter().map(|it| it.store.capabilities()).collect();
        let mut capabilities = all[0].clone();
        capabilities.durability = Durability::Replicated;
        capabilities.in_order = false;
        capabilities.is_combined = true;
        // Two majorities share a store, which refuses a reader beside a writer. But users of a semaphore
        // could exceed its limit, each with another majority.
        let share = all.iter().all(|it| it.sharing != Sharing::None);
        capabilities.sharing = if share {
            Sharing::Readers
        } else {
            Sharing::None
        };
        capabilities.warnings.clear();
        for (index, own) in all.into_iter().enumerate() {
            capabilities.min_ttl = capabilities.min_ttl.max(own.min_ttl);
            capabilities.max_ttl = capabilities.max_ttl.min(own.max_ttl);
            let findings = own.findings().into_iter();
            capabilities.warn(findings.map(|finding| finding.of_store(index)));
        }
        Ok(Self {
            voters,
            disputes: Arc::default(),
            tickets: Arc::default(),
            capabilities,
        })
    }
}

#[async_trait]
impl DistributedLock for Majority {
    async fn try_acquire(&self, claim: &Claim) -> Result<Attempt, StoreError> {
        if self.capabilities.sharing.allows(claim.mode) {
            self.attempt(claim).await
        } else {
            Err(cannot_share())
        }
    }

    async fn renew(&self, claim: &Claim) -> Result<Renewal, StoreError> {
        only(self.renew_all(std::slice::from_ref(claim)).await)
    }

    async fn renew_all(&self, claims: &[Claim]) -> Vec<Result<Renewal, StoreError>> {
        self.renew_everywhere(claims).await
    }

    async fn release(&self, claim: &Claim) -> Result<Release, StoreError> {
        self.release_in(claim).await
    }

    fn capabilities(&self) -> Capabilities {
        self.capabilities.clone()
    }

    async fn inspect_group(&self, key: &LockKey) -> Result<GroupInfo, StoreError> {
        self.group(key).await
    }

    async fn shorten(&self, claim: &Claim) -> Result<(), StoreError> {
        let answers = self.voters.ask_all(|_, store| store.shorten(claim));
        answers.await.require_majority().map(drop)
    }

    async fn remove_member(&self, key: &LockKey, owner: OwnerId) -> Result<bool, StoreError> {
        let answers = self
            .voters
            .ask_all(|_, store| store.remove_member(key, owner));
        answers.await.any()
    }

    async fn wait(&self, claim: &Claim, busy: &Busy) {
        if let Some(pause) = self.disputes.pause_of(claim) {
            return sleep(pause).await;
        }
        match self.disputes.queue_of(claim).or(self.voters.first()) {
            Some(index) => self.voters[index].store.wait(claim, busy).await,
            None => std::future::pending().await,
        }
    }

    async fn inspect(&self, key: &LockKey) -> Result<Option<LockInfo>, StoreError> {
        Ok(self.merge(&self.views(key).await?))
    }

    async fn list(&self, prefix: &str, page: Page) -> Result<LockPage, StoreError> {
        self.list_all(prefix, page).await
    }

    async fn force_release(
        &self,
        key: &LockKey,
        token: Option<FencingToken>,
    ) -> Result<bool, StoreError> {
        let seen = self.views(key).await?;
        let tokens = &self.tokens(&seen, token);
        let first = seen.by_store.iter().zip(tokens).position(|it| match it {
            (Ok(Some(info)), Ok(Some(token))) => info.holder.iter().any(|it| it.token == *token),
            _ => false,
        });
        let answers = self.voters.ask_all(|index, store| async move {
            match tokens[index].clone()? {
                Some(token) => store.force_release(key, Some(token)).await,
                None => Ok(false),
            }
        });
        let answers = answers.await;
        // Concurrent force-releases may each win at a different store. The first store that has the grant decides which
        // call reports success.
        let by_another = first.is_some_and(|first| matches!(answers.by_store[first], Ok(false)));
        Ok(answers.any()? && !by_another)
    }

    async fn request_release(
        &self,
        key: &LockKey,
        token: Option<FencingToken>,
        reason: &str,
    ) -> Result<bool, StoreError> {
        let tokens = &self.tokens(&self.views(key).await?, token);
        let answers = self.voters.ask_all(|index, store| async move {
            match tokens[index].clone()? {
                Some(token) => store.request_release(key, Some(token), reason).await,
                None => Ok(false),
            }
        });
        answers.await.any()
    }

    async fn examine(&self) -> Result<Vec<Finding>, StoreError> {
        self.findings().await
    }

    async fn dedicated(&self) -> Result<Arc<dyn DistributedLock>, StoreError> {
        let voters = try_join_all(self.voters.iter().map(Voter::dedicated));
        Ok(Arc::new(Self {
            voters: voters.await?.into_iter().collect(),
            disputes: self.disputes.clone(),
            tickets: self.tickets.clone(),
            capabilities: self.capabilities.clone(),
        }))
    }

    async fn server_changed(&self) {
        let changes = self.voters.iter().map(|voter| voter.store.server_changed());
        select_all(changes).await;
    }

    async fn close(&self) -> Result<(), StoreError> {
        let closed = join_all(self.voters.iter().map(|voter| voter.store.close())).await;
        closed.into_iter().collect()
    }

    fn composition(&self) -> &dyn Composition {
        self
    }
}

#[async_trait]
impl Composition for Majority {
    async fn has_voter_with(&self, key: &LockKey, token: FencingToken) -> Result<bool, StoreError> {
        let views = self.views(key).await?;
        let Some(holder) = self.merge(&views).and_then(|info| info.holder) else {
            return Err(no_agreement());
        };
        let holders = views.given().flatten().flat_map(|info| &info.holder);
        let with_token = holders
            .filter(|it| it.owner == holder.owner && it.token == token)
            .count();
        // If a majority answers without the token, the grant has ended, and another may have followed. The holder's
        // other votes then come from its former positions in their queues.
        Ok(with_token > 0 && !views.leaves_no_majority(views.given().count() - with_token))
    }
}

impl fmt::Debug for Majority {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let stores = self.voters.iter().map(|voter| &voter.store);
        f.debug_list().entries(stores).finish()
    }
}
