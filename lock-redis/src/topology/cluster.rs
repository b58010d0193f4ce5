//! Redis Cluster: routes each operation to the node that owns the lock's slot.

use std::{
    collections::BTreeMap,
    fmt,
    future::pending,
    slice,
    sync::Arc,
    time::{Duration, Instant},
};

use futures_util::{
    FutureExt, StreamExt,
    future::{join_all, select_all, try_join_all},
    stream::FuturesUnordered,
};
use lock_core::{
    Busy, Capabilities, Claim, Durability, Finding, LockKey, LockPage, Page, Release, Renewal,
    StoreError, Ttl,
    backend::{Modes, connection::warn_of_failover, timeout},
};
use parking_lot::Mutex;
use redis::Value;
use tokio::{select, time::sleep};

use crate::{
    builder::Options,
    connection::server::Server,
    error::{Failure, Refusal},
    node::Node,
    topology::slots::{Slots, Topology, slot},
    wait::waiters::Waiters,
};

/// The average delay before retrying on the same node.
const RETRY_DELAY: Duration = Duration::from_millis(20);

/// How long a request waits for a slot migration before it falls back to scripts that use fewer keys.
const BRIEF_MIGRATION: Duration = Duration::from_millis(100);

/// The nodes of a cluster, with the connections of one handle.
pub(crate) struct Cluster {
    topology: Arc<Topology>,
    /// The template for the handles of new nodes. It is never connected.
    template: Node,
    /// The nodes in use, by address; `None` after the handle was closed.
    nodes: Mutex<Option<BTreeMap<String, Arc<Node>>>>,
    capabilities: Arc<Capabilities>,
}

impl fmt::Debug for Cluster {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Cluster")
            .field("options", self.options())
            .finish_non_exhaustive()
    }
}

/// Whether a request may be repeated after it failed.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum RetryPolicy {
    Always,
    /// Only if it certainly was not applied.
    IfNotApplied,
}

impl Cluster {
    /// Discovers the masters from the seed nodes, and examines their settings.
    ///
    /// # Errors
    ///
    /// Fails if no master is reachable, or if one rejects the user or is too old.
    pub(crate) async fn open(seeds: Vec<Server>, options: Options) -> Result<Self, StoreError> {
        let topology = Topology::discover(seeds).await?;
        let masters = topology.slots().masters.clone();
        let (options, waiters) = (Arc::new(options), Waiters::default());
        let opened = masters.iter().map(async |(address, server)| {
            let node = Node::open(server.clone(), options.clone(), waiters.clone()).await;
            (address.clone(), node)
        });
        let mut nodes = BTreeMap::new();
        let mut missing = StoreError::transient("no node of the cluster has slots");
        for (address, opened) in join_all(opened).await {
            match opened {
                Ok(node) => drop(nodes.insert(address, Arc::new(node))),
                Err(error) if error.is_transient() => missing = error,
                Err(error) => return Err(error),
            }
        }
        let Some(node) = nodes.values().next() else {
            return Err(missing);
        };
        let mut capabilities = node.capabilities().clone();
        capabilities.warnings.clear();
        let mut findings = Vec::new();
        for (address, node) in &nodes {
            let its = node.capabilities();
            if its.durability == Durability::Volatile {
                capabilities.durability = its.durability;
            }
            findings.push((address.as_str(), its.findings()));
        }
        capabilities.warn(merge(&findings, prepend_address));
        Ok(Self {
            template: node.for_server(node.server().clone()),
            topology: Arc::new(topology),
            nodes: Mutex::new(Some(nodes)),
            capabilities: Arc::new(capabilities),
        })
    }

    /// Creates a handle with its own connections.
    pub(crate) fn dedicated(&self) -> Result<Self, StoreError> {
        self.check_open()?;
        Ok(Self {
            topology: self.topology.clone(),
            template: self.template.for_server(self.template.server().clone()),
            nodes: Mutex::new(Some(BTreeMap::new())),
            capabilities: self.capabilities.clone(),
        })
    }

    pub(crate) fn options(&self) -> &Options {
        self.template.options()
    }

    pub(crate) fn capabilities(&self) -> &Capabilities {
        &self.capabilities
    }

    fn check_open(&self) -> Result<(), StoreError> {
        match *self.nodes.lock() {
            Some(_) => Ok(()),
            None => Err(StoreError::closed()),
        }
    }

    /// Returns the node that owns a slot.
    ///
    /// # Errors
    ///
    /// Fails if the slot is unassigned or the handle is closed.
    fn node(&self, slot: u16) -> Result<Arc<Node>, Failure> {
        let slots = self.topology.slots();
        match slots.master(slot) {
            Some(address) => self.node_at(&slots, address),
            None => Err(no_node(&format!("the lock's slot, {slot}"))),
        }
    }

    fn node_at(&self, slots: &Slots, address: &str) -> Result<Arc<Node>, Failure> {
        let mut nodes = self.nodes.lock();
        let nodes = nodes.as_mut().ok_or_else(StoreError::closed)?;
        if let Some(node) = nodes.get(address) {
            return Ok(node.clone());
        }
        let server = slots.masters.get(address);
        let server = server.ok_or_else(|| no_node(&format!("the slots of {address} any more")))?;
        // A new node often replaces one that has left.
        nodes.retain(|address, _| slots.masters.contains_key(address));
        let node = Arc::new(self.template.for_server(server.clone()));
        nodes.insert(address.to_owned(), node.clone());
        Ok(node)
    }

    /// Runs an operation on the node that has a lock.
    ///
    /// Follows MOVED redirects. Also retries after TRYAGAIN, which a migrating slot returns unless all of a script's
    /// keys exist on one node.
    pub(crate) async fn with_node<T, F>(
        &self,
        key: &LockKey,
        repeat: RetryPolicy,
        operation: impl Fn(Arc<Node>) -> F,
    ) -> Result<T, StoreError>
    where
        F: Future<Output = Result<T, Failure>>,
    {
        self.with_node_or(key, repeat, operation, |_| async { None })
            .await
    }

    /// Like [`with_node`](Self::with_node), but also tries the fallback `migrating` if a migration persists. The
    /// fallback returns `None` if it does not apply.
    pub(crate) async fn with_node_or<T, F, M>(
        &self,
        key: &LockKey,
        repeat: RetryPolicy,
        operation: impl Fn(Arc<Node>) -> F,
        migrating: impl Fn(Arc<Node>) -> M,
    ) -> Result<T, StoreError>
    where
        F: Future<Output = Result<T, Failure>>,
        M: Future<Output = Option<T>>,
    {
        let slot = slot(key);
        let begin = Instant::now();
        loop {
            let refreshes = self.topology.refreshes();
            let node = self.node(slot);
            let answer = match &node {
                Ok(node) => operation(node.clone()).await,
                Err(error) => Err(error.clone()),
            };
            let error = match answer {
                Ok(answer) => return Ok(answer),
                Err(error) => error,
            };
            match (error.refusal, &node) {
                // The redirecting node knows the slot's new owner.
                (Some(Refusal::Moved), Ok(node)) => {
                    self.refresh(refreshes, Some(node.server())).await;
                }
                (Some(Refusal::Split), Ok(node)) if begin.elapsed() >= BRIEF_MIGRATION => {
                    if let Some(answer) = migrating(node.clone()).await {
                        return Ok(answer);
                    }
                }
                (Some(Refusal::Split), _) => {}
                _ if error.broken => self.refresh(refreshes, None).await,
                _ => return Err(error.error),
            }
            // MOVED and TRYAGAIN are returned before the script runs.
            let was_not_applied = matches!(error.refusal, Some(Refusal::Moved | Refusal::Split));
            let is_elsewhere = match (&node, self.node(slot)) {
                (Ok(before), Ok(now)) => !Arc::ptr_eq(before, &now),
                (_, now) => now.is_ok(),
            };
            let repeats = was_not_applied || is_elsewhere && repeat == RetryPolicy::Always;
            if !repeats || begin.elapsed() >= self.options().settings.operation_timeout {
                return Err(match error.refusal {
                    Some(Refusal::Moved) => StoreError::transient(
                        "the nodes of the cluster do not agree on which one has the lock",
                    ),
                    _ => error.error,
                });
            }
            if !is_elsewhere {
                sleep(RETRY_DELAY.mul_f64(0.5 + fastrand::f64())).await;
            }
        }
    }

    /// Sends one renewal per lock, because a script cannot span slots.
    pub(crate) async fn renew_all(&self, claims: &[Claim]) -> Vec<Result<Renewal, StoreError>> {
        let renewed = claims.iter().map(|claim| {
            let renew = move |node: Arc<Node>| async move { node.renew(claim).await };
            (
                claim.ttl,
                self.with_node(&claim.key, RetryPolicy::Always, renew),
            )
        });
        without_stragglers(renewed.collect()).await
    }

    pub(crate) async fn renew_shared(&self, claims: &[Claim]) -> Vec<Result<Renewal, StoreError>> {
        let renewed = claims.iter().map(|claim| {
            let renew = move |node: Arc<Node>| async move { node.renew_member(claim).await };
            let migrating = move |node: Arc<Node>| async move { node.renew_migrating(claim).await };
            (
                claim.ttl,
                self.with_node_or(&claim.key, RetryPolicy::Always, renew, migrating),
            )
        });
        without_stragglers(renewed.collect()).await
    }

    /// Releases a hold with `release`.
    pub(crate) async fn release<F>(
        &self,
        claim: &Claim,
        release: impl Fn(Arc<Node>) -> F,
    ) -> Result<Release, StoreError>
    where
        F: Future<Output = Result<Release, Failure>>,
    {
        let migrating = |node: Arc<Node>| async move { node.release_migrating(claim).await };
        self.with_node_or(&claim.key, RetryPolicy::IfNotApplied, release, migrating)
            .await
    }

    /// The reply of inspect.lua for one lock.
    pub(crate) async fn read_lock(&self, key: &LockKey) -> Result<Value, StoreError> {
        let read = |node: Arc<Node>| async move {
            let replies = node.read_locks(slice::from_ref(key)).await?;
            Ok(replies.into_iter().next().unwrap_or(Value::Nil))
        };
        let migrating = |node: Arc<Node>| async move { node.read_migrating(key).await };
        self.with_node_or(key, RetryPolicy::Always, read, migrating)
            .await
    }

    /// Waits until the lock request should be retried.
    pub(crate) async fn wait(&self, claim: &Claim, busy: &Busy) {
        // If no node has the slot, the next attempt reports that.
        if let Ok(node) = self.node(slot(&claim.key)) {
            node.wait(claim, busy).await;
        }
    }

    /// Updates the slots, like [`Topology::refresh`]. If some have moved, notifies all waiters, since the
    /// new node does not know their channels.
    async fn refresh(&self, refreshes: u64, preferred: Option<&Server>) {
        if self.topology.refresh(refreshes, preferred).await {
            self.template.notify_waiters();
        }
    }

    /// Lists locks node by node, in address order. A cursor has the form `SCAN_CURSOR@ADDRESS`.
    pub(crate) async fn list(&self, prefix: &str, page: Page) -> Result<LockPage, StoreError> {
        let begin = page
            .cursor
            .as_deref()
            .map_or(Some(("0", "")), |it| it.split_once('@'));
        let (cursor, from) = begin.ok_or_else(|| {
            StoreError::permanent("invalid cursor; use one that `list` returned for this cluster")
        })?;
        if from.is_empty() {
            // Slots may have moved to nodes that this process does not know yet.
            self.refresh(self.topology.refreshes(), None).await;
        }
        let masters: Vec<_> = self.topology.slots().masters.keys().cloned().collect();
        let (mut locks, mut next) = (Vec::new(), None);
        for address in masters.iter().filter(|address| ***address >= *from) {
            if locks.len() >= page.limit.max(1) {
                next = Some(format!("0@{address}"));
                break;
            }
            let page = Page {
                limit: page.limit - locks.len(),
                cursor: (address == from).then(|| cursor.to_owned()),
            };
            let node = self.node_at(&self.topology.slots(), address)?;
            let found = node.list(prefix, page, |keys| self.read_locks(keys));
            let found = found.await?;
            locks.extend(found.locks);
            if let Some(cursor) = found.next {
                next = Some(format!("{cursor}@{address}"));
                break;
            }
        }
        Ok(LockPage { locks, next })
    }

    async fn read_locks(&self, keys: Vec<LockKey>) -> Result<Vec<Value>, StoreError> {
        try_join_all(keys.iter().map(|key| self.read_lock(key))).await
    }

    /// Collects the findings of every master, and checks slot coverage.
    pub(crate) async fn examine(&self) -> Result<Vec<Finding>, StoreError> {
        self.check_open()?;
        self.refresh(self.topology.refreshes(), None).await;
        let slots = self.topology.slots().clone();
        let examined = join_all(slots.masters.keys().map(async |address| {
            let node = self.node_at(&slots, address)?;
            Ok::<_, StoreError>((address.as_str(), node.examine().await?))
        }));
        let (mut found, mut cluster) = (Vec::new(), Vec::new());
        for examined in examined.await {
            match examined {
                Ok(findings) => found.push(findings),
                Err(error) => cluster.push(Finding::failure(
                    "cluster",
                    error.to_string(),
                    "its locks can neither be acquired nor renewed",
                )),
            }
        }
        let masters = slots.masters.len();
        cluster.push(match slots.missing() {
            0 => Finding::ok("cluster", format!("{masters} masters cover all slots")),
            missing => Finding::failure(
                "cluster",
                format!("slots without a node: {missing}"),
                "their locks can neither be acquired nor renewed",
            ),
        });
        let mut findings = merge(&found, prepend_address);
        findings.append(&mut cluster);
        Ok(findings)
    }

    /// Waits until a connection to a master ends, or a master is restarted or replaced.
    pub(crate) async fn server_changed(&self) {
        let mut slots = self.topology.watch();
        loop {
            let masters = slots.borrow_and_update().masters.clone();
            let restarted = masters.values().map(|server| server.changed().boxed());
            let never = pending().boxed();
            select! {
                _ = select_all(restarted.chain([never])) => return,
                _ = slots.changed() => {
                    let now = slots.borrow();
                    if masters.keys().any(|address| !now.masters.contains_key(address)) {
                        warn_of_failover();
                        return;
                    }
                }
            }
        }
    }

    pub(crate) fn close(&self) {
        for node in self.nodes.lock().take().into_iter().flatten() {
            node.1.close();
        }
    }
}

/// Awaits renewals. Once one has succeeded, the rest fail after about a tenth of the shortest TTL without progress, so
/// that a frozen shard cannot make the locks on other shards expire.
async fn without_stragglers<T>(
    renewals: Vec<(Ttl, impl Future<Output = Result<T, StoreError>>)>,
) -> Vec<Result<T, StoreError>> {
    let shortest = renewals.iter().map(|(ttl, _)| ttl.as_duration()).min();
    let limit = shortest.unwrap_or_default() / 10 + BRIEF_MIGRATION * 2;
    let late = || {
        Err(StoreError::transient(
            "the renewal timed out: the lock's node is slower than the others",
        ))
    };
    let mut results: Vec<_> = renewals.iter().map(|_| late()).collect();
    let mut in_flight = FuturesUnordered::new();
    for (index, (_, renewal)) in renewals.into_iter().enumerate() {
        in_flight.push(async move { (index, renewal.await) });
    }
    let mut has_succeeded = false;
    loop {
        let next = if has_succeeded {
            timeout(limit, in_flight.next()).await.unwrap_or(None)
        } else {
            in_flight.next().await
        };
        let Some((index, result)) = next else {
            return results;
        };
        has_succeeded |= result.is_ok();
        results[index] = result;
    }
}

fn no_node(has: &str) -> Failure {
    let message = format!("no node of the cluster has {has}");
    Failure::broken(StoreError::transient(message))
}

fn prepend_address(address: &str, finding: &mut Finding) {
    finding.what = format!("{address}: {}", finding.what);
}

/// Merges the findings of several nodes. Those common to all nodes appear once; `mark` adds the node's address to the
/// others.
fn merge<T: Clone + PartialEq>(found: &[(&str, Vec<T>)], mark: impl Fn(&str, &mut T)) -> Vec<T> {
    let mut all = Vec::new();
    for (address, its) in found {
        for one in its {
            let mut one = one.clone();
            if !found.iter().all(|(_, others)| others.contains(&one)) {
                mark(address, &mut one);
            }
            if !all.contains(&one) {
                all.push(one);
            }
        }
    }
    all
}
