//! The public API of [`ZooKeeperLock`].

use std::{
    num::NonZeroU32,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use async_trait::async_trait;
use futures_util::future::{join, join_all};
use lock_core::{
    Attempt, Busy, Capabilities, Claim, DistributedLock, FencingToken, Finding, GroupInfo,
    LockInfo, LockKey, LockPage, OwnerId, Page, Release, Renewal, Result, StoreError,
    backend::{
        KeyBatcher,
        connection::{is_renewal, reply_timeout, timed_out},
        only,
    },
};

use crate::{
    builder::ZooKeeperLockBuilder,
    connection::{clock::ServerClock, session::Sessions},
    error::retry_on_disconnect,
    handle::StoreState,
    health,
    ops::{
        cleanup::{self, CreatedLocks},
        renewal::Renewing,
    },
};

/// A store that keeps locks in ZooKeeper; see the [crate documentation](crate).
pub struct ZooKeeperLock {
    shared: Arc<StoreState>,
    closed: AtomicBool,
}

impl std::fmt::Debug for ZooKeeperLock {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ZooKeeperLock").finish_non_exhaustive()
    }
}

impl ZooKeeperLock {
    /// Connects to an ensemble with the default options.
    ///
    /// The URL is `zk://[user:password@]host[:port][,host[:port]…][/path]`, where the optional path
    /// is the node under which locks are kept.
    ///
    /// # Errors
    ///
    /// Same as [`ZooKeeperLock::builder`] and [`ZooKeeperLockBuilder::connect`].
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe.
    pub async fn connect(url: &str) -> Result<Self> {
        Self::builder(url)?.connect().await
    }

    /// Returns a builder for `url`; see [`ZooKeeperLock::connect`] for its format.
    ///
    /// # Errors
    ///
    /// Returns [`Error::InvalidConfig`](lock_core::Error::InvalidConfig) if the URL is invalid.
    pub fn builder(url: &str) -> Result<ZooKeeperLockBuilder> {
        ZooKeeperLockBuilder::from_url(url)
    }

    pub(crate) async fn open(options: ZooKeeperLockBuilder) -> Result<Self, StoreError> {
        let root = options.root();
        let (sessions, members) = Sessions::open(options).await?;
        let sessions = Arc::new(sessions);
        let limit = sessions.operation_timeout();
        let setup = retry_on_disconnect(|| health::Setup::read(&sessions, &root));
        let checked = sessions.ensemble.check_members(members);
        let (checked, setup) = join(checked, with_timeout(limit, setup)).await;
        let capabilities = checked.and(setup)?.capabilities(&sessions);
        for warning in &capabilities.warnings {
            tracing::warn!(finding = true, "{warning}");
        }
        let shared = Arc::new(StoreState {
            sessions,
            claims: Arc::default(),
            root,
            created: CreatedLocks::default(),
            clock: ServerClock::default(),
            reads: KeyBatcher::default(),
            joins: KeyBatcher::default(),
            renewing: Renewing::default(),
            capabilities,
        });
        let cleanup = cleanup::run(Arc::downgrade(&shared));
        shared.sessions.runtime().spawn(cleanup);
        Ok(Self {
            shared,
            closed: AtomicBool::new(false),
        })
    }

    /// Runs an idempotent operation within the operation timeout, on a new connection if necessary.
    async fn with_retries<T, F>(&self, operation: impl FnMut() -> F) -> Result<T, StoreError>
    where
        F: Future<Output = Result<T, StoreError>>,
    {
        self.with_operation_timeout(retry_on_disconnect(operation))
            .await
    }

    /// Runs `work` with the operation timeout. Fails if the handle is closed.
    async fn with_operation_timeout<T>(
        &self,
        work: impl Future<Output = Result<T, StoreError>>,
    ) -> Result<T, StoreError> {
        if self.closed.load(Ordering::Acquire) {
            return Err(StoreError::closed());
        }
        let sessions = &self.shared.sessions;
        if !is_renewal() {
            // This has a timeout of its own, so a slow heartbeat does not use up the request's.
            sessions.bypass_silent().await?;
        }
        with_timeout(sessions.operation_timeout(), work).await
    }
}

async fn with_timeout<T>(
    limit: Duration,
    work: impl Future<Output = Result<T, StoreError>>,
) -> Result<T, StoreError> {
    reply_timeout(limit, work).await.unwrap_or_else(|_| {
        Err(timed_out(format!(
            "ZooKeeper did not answer within {limit:?}"
        )))
    })
}

#[async_trait]
impl DistributedLock for ZooKeeperLock {
    async fn try_acquire(&self, claim: &Claim) -> Result<Attempt, StoreError> {
        tokio::select! {
            biased;
            attempt = self.with_operation_timeout(self.shared.attempt(claim)) => attempt,
            // Fail fast in an outage, except for a waiter, which would only retry.
            error = self.shared.sessions.outage(), if !claim.queue => Err(error),
        }
    }

    async fn renew(&self, claim: &Claim) -> Result<Renewal, StoreError> {
        only(self.renew_all(std::slice::from_ref(claim)).await)
    }

    async fn renew_all(&self, claims: &[Claim]) -> Vec<Result<Renewal, StoreError>> {
        let own = claims.iter().filter(|_| is_renewal());
        let own = Vec::from_iter(own.map(|claim| claim.hold));
        let _try = self.shared.renewing.begin(own).await;
        // A session pipelines the requests.
        let renewals = claims.iter().map(|claim| {
            self.with_retries(move || async move {
                if claim.mode.is_exclusive() {
                    self.shared.renew(claim).await
                } else {
                    self.shared.renew_member(claim).await
                }
            })
        });
        join_all(Vec::from_iter(renewals)).await
    }

    async fn release(&self, claim: &Claim) -> Result<Release, StoreError> {
        self.with_operation_timeout(self.shared.release(claim))
            .await
    }

    fn capabilities(&self) -> Capabilities {
        self.shared.capabilities.clone()
    }

    async fn inspect_group(&self, key: &LockKey) -> Result<GroupInfo, StoreError> {
        self.with_retries(|| self.shared.inspect_group(key)).await
    }

    async fn shorten(&self, claim: &Claim) -> Result<(), StoreError> {
        self.with_retries(|| self.shared.shorten(claim)).await
    }

    async fn remove_member(&self, key: &LockKey, owner: OwnerId) -> Result<bool, StoreError> {
        self.with_operation_timeout(self.shared.remove_member(key, owner))
            .await
    }

    async fn set_limit(&self, key: &LockKey, limit: Option<NonZeroU32>) -> Result<(), StoreError> {
        self.with_operation_timeout(self.shared.set_limit(key, limit))
            .await
    }

    async fn wait(&self, claim: &Claim, _busy: &Busy) {
        self.shared.wait(claim).await;
    }

    async fn inspect(&self, key: &LockKey) -> Result<Option<LockInfo>, StoreError> {
        self.with_retries(|| self.shared.inspect(key)).await
    }

    async fn list(&self, prefix: &str, page: Page) -> Result<LockPage, StoreError> {
        self.with_retries(|| self.shared.list(prefix, page.clone()))
            .await
    }

    async fn force_release(
        &self,
        key: &LockKey,
        token: Option<FencingToken>,
    ) -> Result<bool, StoreError> {
        self.with_operation_timeout(self.shared.force_release(key, token))
            .await
    }

    async fn request_release(
        &self,
        key: &LockKey,
        token: Option<FencingToken>,
        reason: &str,
    ) -> Result<bool, StoreError> {
        self.with_operation_timeout(self.shared.request_release(key, token, reason))
            .await
    }

    async fn examine(&self) -> Result<Vec<Finding>, StoreError> {
        let shared = &*self.shared;
        let setup = self.with_retries(|| health::Setup::read(&shared.sessions, &shared.root));
        let mut findings = setup.await?.findings(&shared.sessions).await;
        let foreign = self.with_retries(|| health::other_libraries(&shared.sessions, &shared.root));
        findings.push(foreign.await?);
        Ok(findings)
    }

    async fn dedicated(&self) -> Result<Arc<dyn DistributedLock>, StoreError> {
        if self.closed.load(Ordering::Acquire) {
            return Err(StoreError::closed());
        }
        Ok(Arc::new(Self {
            shared: self.shared.clone(),
            closed: AtomicBool::new(false),
        }))
    }

    async fn server_changed(&self) {
        self.shared.sessions.connection_broken.notified().await;
    }

    async fn close(&self) -> Result<(), StoreError> {
        self.closed.store(true, Ordering::Release);
        Ok(())
    }
}
