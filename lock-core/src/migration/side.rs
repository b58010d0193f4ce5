//! One of the two stores.

use std::{fmt, sync::Arc};

use crate::{Attempt, Claim, DistributedLock, LockInfo, LockKey, Release, Renewal, StoreError};

/// A store whose errors say which of the two it is.
#[derive(Clone, Debug)]
pub(super) struct Side {
    pub(super) store: Arc<dyn DistributedLock>,
    /// `new` or `old`.
    role: &'static str,
    /// The store's name, such as `redis`.
    pub(super) name: &'static str,
}

impl Side {
    pub(super) fn new(role: &'static str, store: Arc<dyn DistributedLock>) -> Self {
        let name = store.capabilities().store;
        Self { store, role, name }
    }

    pub(super) async fn dedicated(&self) -> Result<Self, StoreError> {
        let store = self.named(self.store.dedicated()).await?;
        Ok(Self { store, ..*self })
    }

    pub(super) async fn acquire(&self, claim: &Claim) -> Result<Attempt, StoreError> {
        self.named(self.store.try_acquire(claim)).await
    }

    pub(super) async fn renew(&self, claims: &[Claim]) -> Vec<Result<Renewal, StoreError>> {
        let results = self.store.renew_all(claims).await.into_iter();
        results
            .map(|result| result.map_err(|error| self.name_error(error)))
            .collect()
    }

    /// Renews a hold, and returns whether the store has it.
    pub(super) async fn has_hold(&self, claim: &Claim) -> Result<bool, StoreError> {
        let renewed = self.named(self.store.renew(claim));
        Ok(matches!(renewed.await?, Renewal::Renewed { .. }))
    }

    pub(super) async fn release(&self, claim: &Claim) -> Result<Release, StoreError> {
        self.named(self.store.release(claim)).await
    }

    pub(super) async fn inspect(&self, key: &LockKey) -> Result<Option<LockInfo>, StoreError> {
        self.named(self.store.inspect(key)).await
    }

    /// Awaits a request to this store, and names the store in its error.
    pub(super) async fn named<T>(
        &self,
        request: impl Future<Output = Result<T, StoreError>>,
    ) -> Result<T, StoreError> {
        request.await.map_err(|error| self.name_error(error))
    }

    pub(super) fn name_error(&self, error: StoreError) -> StoreError {
        let mut named = StoreError::new(error.kind(), format!("{self}: {error}"));
        if error.requires_new_hold() {
            named = named.requiring_new_hold();
        }
        named.with_source(error)
    }
}

impl fmt::Display for Side {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "the {} store ({})", self.role, self.name)
    }
}
