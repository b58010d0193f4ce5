//! The store [`ZooKeeperLock`] and its verbs.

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
    LockInfo, LockKey, LockPage, Mode, OwnerId, Page, Release, Renewal, Result, SharedAttempt,
    SharedRenewal, StoreError, Ttl,
    backend::{KeyBatcher, timeout},
};
use zookeeper_client::{Acl, Acls, AuthId, Client, CreateMode, Error, Permission};

use crate::{
    builder::ZooKeeperLockBuilder,
    claims::{ClaimNode, Claims},
    connection::{clock::ServerClock, session::Sessions},
    error::{repeat_if_disconnected, store_error},
    health,
    ops::{
        admin::read_data,
        attempt::OwnNode,
        cleanup::{self, CreatedLocks},
        entry::{Entered, Entering, enter_one},
        snapshot::{Queue, read},
    },
    record::{Data, Node, claim_path, lock_path, to_bytes},
};

/// A store that keeps locks in ZooKeeper; see the [crate documentation](crate).
#[derive(Debug)]
pub struct ZooKeeperLock {
    shared: Arc<Shared>,
    closed: AtomicBool,
}

/// The part that all handles of a store share: its sessions keep its locks.
#[derive(Debug)]
pub(crate) struct Shared {
    pub(crate) sessions: Arc<Sessions>,
    pub(crate) claims: Arc<Claims>,
    pub(crate) root: String,
    pub(crate) created: CreatedLocks,
    pub(crate) clock: ServerClock,
    /// Reads of queues, by session id and lock.
    pub(crate) reads: KeyBatcher<(i64, String), (), Arc<Queue>>,
    /// Claims that join a group, by session id and lock.
    pub(crate) entries: KeyBatcher<(i64, String), Entering, Option<Entered>>,
    capabilities: Capabilities,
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
        let sessions = Arc::new(Sessions::open(options).await?);
        let limit = sessions.operation_timeout();
        let setup = repeat_if_disconnected(|| health::Setup::read(&sessions, &root));
        let capabilities = within(limit, setup).await?.capabilities(&sessions);
        for warning in &capabilities.warnings {
            tracing::warn!("{warning}");
        }
        let shared = Arc::new(Shared {
            sessions,
            claims: Arc::default(),
            root,
            created: CreatedLocks::default(),
            clock: ServerClock::default(),
            reads: KeyBatcher::default(),
            entries: KeyBatcher::default(),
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
    async fn repeatable<T, F>(&self, operation: impl FnMut() -> F) -> Result<T, StoreError>
    where
        F: Future<Output = Result<T, StoreError>>,
    {
        self.within_limit(repeat_if_disconnected(operation)).await
    }

    /// Does `work` within the operation timeout.
    async fn within_limit<T>(
        &self,
        work: impl Future<Output = Result<T, StoreError>>,
    ) -> Result<T, StoreError> {
        if self.closed.load(Ordering::Acquire) {
            return Err(StoreError::closed());
        }
        within(self.shared.sessions.operation_timeout(), work).await
    }
}

async fn within<T>(
    limit: Duration,
    work: impl Future<Output = Result<T, StoreError>>,
) -> Result<T, StoreError> {
    timeout(limit, work).await.unwrap_or_else(|_| {
        Err(StoreError::transient(format!(
            "ZooKeeper did not answer within {limit:?}"
        )))
    })
}

#[async_trait]
impl DistributedLock for ZooKeeperLock {
    fn capabilities(&self) -> Capabilities {
        self.shared.capabilities.clone()
    }

    async fn try_acquire(&self, claim: &Claim) -> Result<Attempt, StoreError> {
        let attempt = self.shared.attempt(claim, Mode::Exclusive);
        Ok(SharedAttempt::from(self.within_limit(attempt).await?).into())
    }

    async fn renew(&self, claim: &Claim) -> Result<Renewal, StoreError> {
        self.repeatable(|| self.shared.renew(claim, Mode::Exclusive))
            .await
    }

    async fn try_acquire_shared(
        &self,
        claim: &Claim,
        mode: Mode,
    ) -> Result<SharedAttempt, StoreError> {
        Ok(self
            .within_limit(self.shared.attempt(claim, mode))
            .await?
            .into())
    }

    async fn renew_shared(
        &self,
        claims: &[(Claim, Mode)],
    ) -> Vec<Result<SharedRenewal, StoreError>> {
        let renewals = claims.iter();
        let renewals = renewals
            .map(|(claim, mode)| self.repeatable(|| self.shared.renew_member(claim, *mode)));
        join_all(renewals).await
    }

    async fn release_shared(&self, claim: &Claim) -> Result<Release, StoreError> {
        self.release(claim).await
    }

    async fn inspect_group(&self, key: &LockKey) -> Result<GroupInfo, StoreError> {
        self.repeatable(|| self.shared.group(key)).await
    }

    async fn remove_member(&self, key: &LockKey, owner: OwnerId) -> Result<bool, StoreError> {
        self.within_limit(self.shared.end_member(key, owner)).await
    }

    async fn set_limit(&self, key: &LockKey, limit: Option<NonZeroU32>) -> Result<(), StoreError> {
        self.within_limit(self.shared.set_limit(key, limit)).await
    }

    async fn renew_all(&self, claims: &[Claim]) -> Vec<Result<Renewal, StoreError>> {
        // A session sends them one after the other, without waiting for answers.
        join_all(claims.iter().map(|claim| self.renew(claim))).await
    }

    async fn release(&self, claim: &Claim) -> Result<Release, StoreError> {
        self.within_limit(self.shared.release(claim)).await
    }

    async fn wait(&self, claim: &Claim, _busy: &Busy) {
        self.shared.wait(claim).await;
    }

    async fn inspect(&self, key: &LockKey) -> Result<Option<LockInfo>, StoreError> {
        self.repeatable(|| self.shared.inspect(key)).await
    }

    async fn list(&self, prefix: &str, page: Page) -> Result<LockPage, StoreError> {
        self.repeatable(|| self.shared.list(prefix, page.clone()))
            .await
    }

    async fn force_release(
        &self,
        key: &LockKey,
        token: Option<FencingToken>,
    ) -> Result<bool, StoreError> {
        self.within_limit(self.shared.force_release(key, token))
            .await
    }

    async fn request_release(
        &self,
        key: &LockKey,
        token: Option<FencingToken>,
        reason: &str,
    ) -> Result<bool, StoreError> {
        self.within_limit(self.shared.request_release(key, token, reason))
            .await
    }

    async fn examine(&self) -> Result<Vec<Finding>, StoreError> {
        let shared = &*self.shared;
        let setup = self.repeatable(|| health::Setup::read(&shared.sessions, &shared.root));
        let mut findings = setup.await?.findings(&shared.sessions).await;
        let foreign = self.repeatable(|| health::other_libraries(&shared.sessions, &shared.root));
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

    async fn close(&self) -> Result<(), StoreError> {
        self.closed.store(true, Ordering::Release);
        Ok(())
    }
}

impl Shared {
    pub(crate) fn granted(&self, claim: &Claim) -> Ttl {
        claim.ttl.max(self.capabilities.min_ttl)
    }

    /// The data that a renewal writes to the node of a claim.
    pub(crate) fn renewed(&self, claim: &Claim, node: &ClaimNode) -> Data {
        let data = &node.data;
        let has_waited = !node.is_held && node.busy.is_some();
        let waited = has_waited.then(|| node.since.elapsed().as_millis() as u64);
        Data {
            ttl: data.ttl.max(self.granted(claim).as_millis()),
            waited: waited.or(data.waited),
            ..data.clone()
        }
    }

    /// Creates the node of a lock, and missing nodes above it.
    pub(crate) async fn create_lock(&self, session: &Client, lock: &str) -> Result<(), StoreError> {
        let container = CreateMode::Container.with_acls(self.sessions.acls());
        loop {
            match session.create(lock, &[], &container).await {
                Ok(_) => {
                    self.created.insert(lock);
                    return Ok(());
                }
                Err(Error::NodeExists) => return Ok(()),
                Err(Error::NoNode) => self.create_root(session).await.map_err(store_error)?,
                Err(why) => return Err(store_error(why)),
            }
        }
    }

    /// Creates the node of the prefix. That of a user is persistent, so that its ACL also protects idle locks.
    async fn create_root(&self, session: &Client) -> Result<(), Error> {
        if !self.sessions.has_user() {
            let container = CreateMode::Container.with_acls(self.sessions.acls());
            return session.mkdir(&self.root, &container).await;
        }
        let (above, _) = self.root.rsplit_once('/').unwrap_or_default();
        if !above.is_empty() && session.check_stat(above).await?.is_none() {
            // Other users may have their locks below the same path.
            let everybody = Acl::new(Permission::READ | Permission::CREATE, AuthId::anyone());
            let acls = [Acl::new(Permission::ALL, AuthId::authed()), everybody];
            let shared = CreateMode::Container.with_acls(Acls::new(&acls));
            session.mkdir(above, &shared).await?;
        }
        let persistent = CreateMode::Persistent.with_acls(self.sessions.acls());
        match session.create(&self.root, &[], &persistent).await {
            // With `NoNode`, the server has just removed the empty parent, and the caller tries again.
            Ok(_) | Err(Error::NodeExists | Error::NoNode) => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Renews a hold. `mode` is for a new node, if the hold needs one.
    pub(crate) async fn renew(&self, claim: &Claim, mode: Mode) -> Result<Renewal, StoreError> {
        let lock = lock_path(&self.root, &claim.key);
        let id = claim_path(&lock, claim);
        loop {
            let claim_node = self.claims.get(&id).filter(|claim_node| claim_node.is_held);
            let Some(claim_node) =
                claim_node.filter(|claim_node| self.outlasts_lease(claim_node, claim))
            else {
                return self.take_over(claim, mode, &id, &lock).await;
            };
            let data = self.renewed(claim, &claim_node);
            let bytes = to_bytes(&data);
            let written =
                claim_node
                    .session
                    .set_data(&claim_node.path, &bytes, Some(claim_node.version));
            match written.await {
                Ok(stat) => {
                    let revocation = data.revocation.clone();
                    return Ok(match self.claims.hold(&id, data, stat.version) {
                        true => Renewal::Renewed {
                            ttl: self.granted(claim),
                            revocation,
                        },
                        // Its time was over meanwhile.
                        false => Renewal::Gone { taken_over: false },
                    });
                }
                // A release request was written, or the answer to an earlier renewal was lost.
                Err(Error::BadVersion) => self.read_release_request(&id, &claim_node).await?,
                Err(Error::NoNode | Error::SessionExpired) => drop(self.claims.remove(&id)),
                Err(why) => return Err(store_error(why)),
            }
        }
    }

    /// Reads the release request that was written to a claim's node.
    pub(crate) async fn read_release_request(
        &self,
        id: &str,
        claim_node: &ClaimNode,
    ) -> Result<(), StoreError> {
        if let Some((data, stat)) = read_data(&claim_node.session, &claim_node.path).await? {
            self.claims
                .set_release_request(id, data.revocation, stat.version);
        }
        Ok(())
    }

    /// Whether the session of a node is long enough for the claim's lease.
    pub(crate) fn outlasts_lease(&self, claim_node: &ClaimNode, claim: &Claim) -> bool {
        let lease = self.granted(claim).as_duration();
        self.sessions.outlasts(&claim_node.session, lease)
    }

    /// Renews a hold whose node would end too early: with the process that created it, or with a session that is
    /// shorter than the new lease. The hold gets another node.
    pub(crate) async fn take_over(
        &self,
        claim: &Claim,
        mode: Mode,
        id: &str,
        lock: &str,
    ) -> Result<Renewal, StoreError> {
        // The member of the new session may be behind, and not know of the hold yet.
        let mut knows = self.session_of(id).await?;
        loop {
            let queue = read(&knows, lock).await.map_err(store_error)?;
            if !queue.holders().iter().any(|node| node.is_of(claim)) {
                let taken_over = queue.owner().is_some_and(|owner| owner != claim.owner);
                return Ok(Renewal::Gone { taken_over });
            }
            if let Some(old) = self.claims.get(id)
                && !self.outlasts_lease(&old, claim)
            {
                self.claims.replace(id, old, self.sessions.runtime());
            }
            let (OwnNode::Created(claim_node, _) | OwnNode::Existing(claim_node)) =
                self.own_node(claim, mode, id, lock).await?;
            // This session has created the node, after everything that the other one has read.
            let session = claim_node.session.clone();
            knows = session.clone();
            let queue = self.read_queue(&session, lock).await?;
            // The old node may have ended since the first read. The new one is then a waiter, or holds a new
            // grant, unless an earlier try has added it to the list of holders.
            let is_listed = queue.token.is_some();
            let mut own = queue.holders().iter().filter(|node| node.is_of(claim));
            let Some(old) = own.find(|node| is_listed || node.name != claim_node.name()) else {
                self.release_all(claim, id, lock).await?;
                let taken_over = queue.owner().is_some_and(|owner| owner != claim.owner);
                return Ok(Renewal::Gone { taken_over });
            };
            let entering = Entering {
                moves_from: Some(old.name.clone()),
                ..self.entering(claim, mode, claim_node, queue)
            };
            let Some(entered) = enter_one(lock, &entering).await? else {
                continue;
            };
            let mut others = entering.queue.nodes_of(claim);
            others.retain(|node| node.name != entering.node.name());
            remove(&session, lock, &others).await?;
            let revocation = entered.data.revocation.clone();
            if self.claims.hold(id, entered.data, entered.version) {
                return Ok(Renewal::Renewed {
                    ttl: self.granted(claim),
                    revocation,
                });
            }
        }
    }

    pub(crate) async fn release(&self, claim: &Claim) -> Result<Release, StoreError> {
        let lock = lock_path(&self.root, &claim.key);
        let id = claim_path(&lock, claim);
        let was_held = self.claims.get(&id).map(|claim_node| claim_node.is_held);
        let mut tries = 0;
        let released = repeat_if_disconnected(|| {
            tries += 1;
            self.release_once(claim)
        });
        match (released.await?, was_held) {
            // An earlier request, whose answer was lost, has deleted the node.
            (Release::NotHeld, Some(true)) if tries > 1 => {
                let session = self.sessions.latest().await?;
                let holds = self.leave(&session, claim, &lock).await?;
                Ok(Release::Released { holds })
            }
            (Release::NotHeld, Some(false)) if tries > 1 => Ok(Release::Withdrawn),
            (released, _) => Ok(released),
        }
    }

    async fn release_once(&self, claim: &Claim) -> Result<Release, StoreError> {
        let lock = lock_path(&self.root, &claim.key);
        let id = claim_path(&lock, claim);
        // The claim is removed only when its node is gone: until then its timer must run.
        let claim_node = self
            .claims
            .get(&id)
            .filter(|claim_node| !claim_node.may_have_two_nodes);
        let Some(claim_node) = claim_node else {
            return self.release_all(claim, &id, &lock).await;
        };
        let session = &claim_node.session;
        if let Some(version) = claim_node.version_if_alone {
            let mut end = session.new_multi_writer();
            let ended = end.add_check_version(&lock, version);
            let ended = ended.and_then(|()| end.add_delete(&claim_node.path, None));
            ended.map_err(store_error)?;
            match end.commit().await.map_err(Error::from) {
                Ok(_) => {
                    self.claims.remove(&id);
                    return Ok(Release::Released { holds: 0 });
                }
                // Another claim has entered the lock, or this one has ended.
                Err(Error::BadVersion | Error::NoNode | Error::RuntimeInconsistent) => {}
                Err(why) => return Err(store_error(why)),
            }
        }
        let deleted = session.delete(&claim_node.path, None);
        let (deleted, stat) = join(deleted, session.check_stat(&lock)).await;
        match deleted {
            Ok(()) | Err(Error::NoNode) => drop(self.claims.remove(&id)),
            Err(why) => return Err(store_error(why)),
        }
        let holds = match stat {
            // Only a lock that was entered again may still be held.
            Ok(None) => 0,
            Ok(Some(stat)) if stat.data_length == 0 => 0,
            _ => self.leave(session, claim, &lock).await?,
        };
        Ok(match deleted {
            Err(_) => Release::NotHeld,
            Ok(()) if claim_node.is_held => Release::Released { holds },
            Ok(()) => Release::Withdrawn,
        })
    }

    /// Releases a claim that may have a node of another process, or more than one.
    async fn release_all(
        &self,
        claim: &Claim,
        id: &str,
        lock: &str,
    ) -> Result<Release, StoreError> {
        let session = self.session_of(id).await?;
        let queue = self.read_queue(&session, lock).await?;
        let own = queue.nodes_of(claim);
        let was_held = own.iter().any(|node| queue.is_held_by(&node.name));
        remove(&session, lock, &own).await?;
        self.claims.remove(id);
        Ok(match (own.is_empty(), was_held) {
            (true, _) => Release::NotHeld,
            (false, false) => Release::Withdrawn,
            (false, true) => Release::Released {
                holds: queue.other_holds(claim),
            },
        })
    }

    /// A session that sees the result of a claim: the one through which its node was requested, which executes its
    /// requests in order. Another one might read before the node exists.
    pub(crate) async fn session_of(&self, id: &str) -> Result<Client, StoreError> {
        let Some(slot) = self.claims.slot(id) else {
            return self.sessions.latest().await;
        };
        let session = slot.session.clone();
        // It may use another member by now.
        self.sessions.sync(&session).await?;
        Ok(session)
    }

    /// Removes what is left of a claim, and returns how many other holds its owner has.
    async fn leave(&self, session: &Client, claim: &Claim, lock: &str) -> Result<u32, StoreError> {
        let queue = self.read_queue(session, lock).await?;
        remove(session, lock, &queue.nodes_of(claim)).await?;
        Ok(queue.other_holds(claim))
    }
}

/// Removes nodes of a lock, if they are still there: all at once, so that a request that fails leaves no half.
pub(crate) async fn remove(
    session: &Client,
    lock: &str,
    nodes: &[&Node],
) -> Result<(), StoreError> {
    if nodes.is_empty() {
        return Ok(());
    }
    let paths = nodes.iter().map(|node| format!("{lock}/{}", node.name));
    let paths: Vec<_> = paths.collect();
    let mut all = session.new_multi_writer();
    for path in &paths {
        all.add_delete(path, None).map_err(store_error)?;
    }
    match all.commit().await.map_err(Error::from) {
        Ok(_) => return Ok(()),
        // One of them has just gone.
        Err(Error::NoNode | Error::RuntimeInconsistent) => {}
        Err(why) => return Err(store_error(why)),
    }
    for path in &paths {
        match session.delete(path, None).await {
            Ok(()) | Err(Error::NoNode) => {}
            Err(why) => return Err(store_error(why)),
        }
    }
    Ok(())
}
