//! The public API of [`RedisLock`]: picks the server for each operation.

use std::{fmt, num::NonZeroU32, sync::Arc};

use async_trait::async_trait;
use futures_util::future::join_all;
use lock_core::{
    Attempt, Busy, Capabilities, Claim, DistributedLock, FencingToken, Finding, GroupInfo,
    LockInfo, LockKey, LockPage, Majority, OwnerId, Page, Release, Renewal, Result, StoreError,
    Ticket,
    backend::{Modes, RenewByMode, only},
    store::Composition,
};
use redis::Client;

use crate::{
    builder::{Options, RedisLockBuilder},
    connection::server::Server,
    error::Failure,
    node::Node,
    ops::proposed_token::Backing,
    record,
    topology::{
        cluster::{Cluster, RetryPolicy},
        redlock,
    },
    wait::waiters::Waiters,
};

/// A store that keeps locks in Redis or Valkey; see the [crate documentation](crate).
///
/// It requires a tokio runtime with the timer and I/O enabled. Connections are opened on the
/// runtime that first needs them, and reopened on another if that one shuts down.
pub struct RedisLock(Deployment);

/// The server or cluster that stores the locks.
enum Deployment {
    Server(Arc<Node>),
    Cluster(Box<Cluster>),
}

impl fmt::Debug for RedisLock {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut text = f.debug_struct("RedisLock");
        match &self.0 {
            Deployment::Server(node) => text
                .field("server", node.server())
                .field("prefix", &node.options().prefix),
            Deployment::Cluster(cluster) => text.field("cluster", cluster),
        };
        text.finish_non_exhaustive()
    }
}

impl RedisLock {
    /// Connects to the server at `url` with the default options.
    ///
    /// * `redis://[user][:password@]host[:port][/database]`, or `valkey://…`, for a single server.
    /// * `rediss://…` or `valkeys://…` for TLS, with the `tls` feature.
    /// * `unix:///path/to/socket[?db=1&user=…&pass=…]` for a Unix socket.
    /// * `redis+sentinel://[user:password@]host[:port][,…]/NAME[/database]` or
    ///   `redis-sentinel://…/[database]?sentinelMasterId=NAME` for the master that these Sentinels
    ///   know as `NAME`. `rediss…` uses TLS for all of them. If the Sentinels require a login, add
    ///   the parameters `sentinel_username` and `sentinel_password`.
    /// * `redis-cluster://[user:password@]host[:port][,…]` for a cluster that contains these nodes,
    ///   or `rediss-cluster://…` for TLS. All nodes must be reachable at the addresses that they
    ///   report.
    ///
    /// The parameter `acks=NUMBER` sets [`RedisLockBuilder::acks`].
    ///
    /// # Errors
    ///
    /// Same as [`RedisLock::builder`] and [`RedisLockBuilder::connect`].
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe.
    pub async fn connect(url: &str) -> Result<Self> {
        Self::builder(url)?.connect().await
    }

    /// Returns a builder for `url`; see [`RedisLock::connect`] for its format.
    ///
    /// # Errors
    ///
    /// Returns [`Error::InvalidConfig`](lock_core::Error::InvalidConfig) if the URL is invalid.
    pub fn builder(url: &str) -> Result<RedisLockBuilder> {
        RedisLockBuilder::from_url(url)
    }

    /// Returns a builder that takes its address, user, TCP and TLS settings from an existing
    /// client.
    ///
    /// The store opens its own connections, so notifications and renewals never wait behind your
    /// commands.
    pub fn builder_with(client: Client) -> RedisLockBuilder {
        RedisLockBuilder::with_client(client)
    }

    pub(crate) async fn open(server: Server, options: Options) -> Result<Self, StoreError> {
        let node = Node::open(server, Arc::new(options), Waiters::default()).await?;
        log_warnings(node.capabilities(), node.server());
        Ok(Self::from_node(node))
    }

    /// Opens a store over several independent servers, each of which has every lock.
    pub(crate) async fn open_redlock(
        servers: Vec<Server>,
        options: Options,
    ) -> Result<Majority, StoreError> {
        let nodes = redlock::open(servers, options).await?.into_iter();
        let stores = nodes.map(|node| Arc::new(Self::from_node(node)) as Arc<dyn DistributedLock>);
        let all =
            Majority::new(stores).map_err(|error| StoreError::permanent(error.to_string()))?;
        log_warnings(&all.capabilities(), &all);
        Ok(all)
    }

    /// Returns the server, unless this is a cluster.
    pub(crate) fn single_node(&self) -> Option<&Node> {
        match &self.0 {
            Deployment::Server(node) => Some(node),
            Deployment::Cluster(_) => None,
        }
    }

    fn from_node(node: Node) -> Self {
        Self(Deployment::Server(Arc::new(node)))
    }

    /// Opens a cluster store from its seed nodes.
    pub(crate) async fn open_cluster(
        nodes: Vec<Server>,
        options: Options,
    ) -> Result<Self, StoreError> {
        let cluster = Cluster::open(nodes, options).await?;
        log_warnings(cluster.capabilities(), &cluster);
        Ok(Self(Deployment::Cluster(Box::new(cluster))))
    }

    /// Runs an operation on the server that has a lock.
    async fn with_node<T, F>(
        &self,
        key: &LockKey,
        repeat: RetryPolicy,
        operation: impl Fn(Arc<Node>) -> F,
    ) -> Result<T, StoreError>
    where
        F: Future<Output = Result<T, Failure>>,
    {
        match &self.0 {
            Deployment::Server(node) => Ok(operation(node.clone()).await?),
            // Boxed, so that the future of a request to a single server stays small.
            Deployment::Cluster(cluster) => {
                Box::pin(cluster.with_node(key, repeat, operation)).await
            }
        }
    }
}

fn log_warnings(found: &Capabilities, server: &dyn fmt::Debug) {
    for warning in &found.warnings {
        tracing::warn!(finding = true, ?server, "{warning}");
    }
}

impl RenewByMode for RedisLock {
    async fn renew_exclusive(&self, claims: &[Claim]) -> Vec<Result<Renewal, StoreError>> {
        match &self.0 {
            Deployment::Server(node) => with_store_errors(node.renew_all(claims).await),
            Deployment::Cluster(cluster) => cluster.renew_all(claims).await,
        }
    }

    async fn renew_shared(&self, claims: &[Claim]) -> Vec<Result<Renewal, StoreError>> {
        match &self.0 {
            Deployment::Server(node) => {
                let renewals = claims.iter().map(|claim| node.renew_member(claim));
                with_store_errors(join_all(renewals).await)
            }
            Deployment::Cluster(cluster) => cluster.renew_shared(claims).await,
        }
    }
}

fn with_store_errors(results: Vec<Result<Renewal, Failure>>) -> Vec<Result<Renewal, StoreError>> {
    results.into_iter().map(|result| Ok(result?)).collect()
}

#[async_trait]
impl DistributedLock for RedisLock {
    async fn try_acquire(&self, claim: &Claim) -> Result<Attempt, StoreError> {
        let attempt = |node: Arc<Node>| async move { node.acquire_in(claim).await };
        self.with_node(&claim.key, RetryPolicy::Always, attempt)
            .await
    }

    async fn renew(&self, claim: &Claim) -> Result<Renewal, StoreError> {
        only(self.renew_all(std::slice::from_ref(claim)).await)
    }

    async fn renew_all(&self, claims: &[Claim]) -> Vec<Result<Renewal, StoreError>> {
        self.renew_by_mode(claims).await
    }

    async fn release(&self, claim: &Claim) -> Result<Release, StoreError> {
        let release = |node: Arc<Node>| async move {
            node.batcher.connection.check_before_release().await;
            node.release_in(claim).await
        };
        match &self.0 {
            Deployment::Server(node) => Ok(release(node.clone()).await?),
            Deployment::Cluster(cluster) => Box::pin(cluster.release(claim, release)).await,
        }
    }

    fn capabilities(&self) -> Capabilities {
        match &self.0 {
            Deployment::Server(node) => node.capabilities().clone(),
            Deployment::Cluster(cluster) => cluster.capabilities().clone(),
        }
    }

    async fn inspect_group(&self, key: &LockKey) -> Result<GroupInfo, StoreError> {
        let inspect = |node: Arc<Node>| async move { node.inspect_group(key).await };
        self.with_node(key, RetryPolicy::Always, inspect).await
    }

    async fn shorten(&self, claim: &Claim) -> Result<(), StoreError> {
        let shorten = |node: Arc<Node>| async move { node.shorten(claim).await };
        self.with_node(&claim.key, RetryPolicy::Always, shorten)
            .await
    }

    async fn remove_member(&self, key: &LockKey, owner: OwnerId) -> Result<bool, StoreError> {
        let remove = |node: Arc<Node>| async move { node.remove_member(key, owner).await };
        self.with_node(key, RetryPolicy::IfNotApplied, remove).await
    }

    async fn set_limit(&self, key: &LockKey, limit: Option<NonZeroU32>) -> Result<(), StoreError> {
        let set = |node: Arc<Node>| async move { node.set_limit(key, limit).await };
        self.with_node(key, RetryPolicy::Always, set).await
    }

    async fn wait(&self, claim: &Claim, busy: &Busy) {
        match &self.0 {
            Deployment::Server(node) => node.wait(claim, busy).await,
            Deployment::Cluster(cluster) => cluster.wait(claim, busy).await,
        }
    }

    async fn inspect(&self, key: &LockKey) -> Result<Option<LockInfo>, StoreError> {
        match &self.0 {
            Deployment::Server(node) => Ok(node.inspect(key).await?),
            Deployment::Cluster(cluster) => record::info(key, &cluster.read_lock(key).await?),
        }
    }

    async fn list(&self, prefix: &str, page: Page) -> Result<LockPage, StoreError> {
        match &self.0 {
            Deployment::Server(node) => {
                let read_locks =
                    |keys: Vec<LockKey>| async move { Ok(node.read_locks(&keys).await?) };
                node.list(prefix, page, read_locks).await
            }
            Deployment::Cluster(cluster) => cluster.list(prefix, page).await,
        }
    }

    async fn force_release(
        &self,
        key: &LockKey,
        token: Option<FencingToken>,
    ) -> Result<bool, StoreError> {
        let release = |node: Arc<Node>| async move { node.force_release(key, token).await };
        self.with_node(key, RetryPolicy::IfNotApplied, release)
            .await
    }

    async fn request_release(
        &self,
        key: &LockKey,
        token: Option<FencingToken>,
        reason: &str,
    ) -> Result<bool, StoreError> {
        let request =
            |node: Arc<Node>| async move { node.request_release(key, token, reason).await };
        self.with_node(key, RetryPolicy::IfNotApplied, request)
            .await
    }

    async fn examine(&self) -> Result<Vec<Finding>, StoreError> {
        match &self.0 {
            Deployment::Server(node) => node.examine().await,
            Deployment::Cluster(cluster) => cluster.examine().await,
        }
    }

    async fn dedicated(&self) -> Result<Arc<dyn DistributedLock>, StoreError> {
        let deployment = match &self.0 {
            Deployment::Server(node) if node.is_closed() => return Err(StoreError::closed()),
            Deployment::Server(node) => {
                Deployment::Server(Arc::new(node.for_server(node.server().clone())))
            }
            Deployment::Cluster(cluster) => Deployment::Cluster(Box::new(cluster.dedicated()?)),
        };
        Ok(Arc::new(Self(deployment)))
    }

    async fn server_changed(&self) {
        match &self.0 {
            Deployment::Server(node) => node.server_changed().await,
            Deployment::Cluster(cluster) => cluster.server_changed().await,
        }
    }

    async fn close(&self) -> Result<(), StoreError> {
        match &self.0 {
            Deployment::Server(node) => node.close(),
            Deployment::Cluster(cluster) => cluster.close(),
        }
        Ok(())
    }

    fn composition(&self) -> &dyn Composition {
        self
    }
}

#[async_trait]
impl Composition for RedisLock {
    async fn try_acquire_above(
        &self,
        claim: &Claim,
        token: FencingToken,
    ) -> Result<Attempt, StoreError> {
        let attempt = |node: Arc<Node>| async move {
            node.try_acquire_above(claim, token, Backing::Unknown).await
        };
        self.with_node(&claim.key, RetryPolicy::Always, attempt)
            .await
    }

    async fn restore_vote(
        &self,
        claim: &Claim,
        token: FencingToken,
    ) -> Result<Attempt, StoreError> {
        let attempt = |node: Arc<Node>| async move {
            node.try_acquire_above(claim, token, Backing::Majority)
                .await
        };
        self.with_node(&claim.key, RetryPolicy::Always, attempt)
            .await
    }

    async fn replace_ticket(
        &self,
        current: FencingToken,
        ticket: &Ticket,
    ) -> Result<(), StoreError> {
        let replace = |node: Arc<Node>| async move { node.replace_ticket(current, ticket).await };
        self.with_node(&ticket.key, RetryPolicy::Always, replace)
            .await
    }
}
