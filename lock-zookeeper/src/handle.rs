//! The state that all handles of a store share.

use crate::{
    claims::{ClaimNode, Claims},
    connection::{clock::ServerClock, session::Sessions},
    error::store_error,
    ops::{
        cleanup::CreatedLocks,
        join::{Granted, Joining},
        snapshot::Queue,
    },
    record::Data,
};
use lock_core::{Capabilities, Claim, Result, StoreError, Ttl, backend::KeyBatcher};
use std::sync::Arc;
use zookeeper_client::{Acl, Acls, AuthId, Client, CreateMode, Error, Permission};

/// The part that all handles of a store share: its sessions keep its locks.
#[derive(Debug)]
pub(crate) struct StoreState {
    pub(crate) sessions: Arc<Sessions>,
    pub(crate) claims: Arc<Claims>,
    pub(crate) root: String,
    pub(crate) created: CreatedLocks,
    pub(crate) clock: ServerClock,
    /// Reads of queues, by session id and lock.
    pub(crate) reads: KeyBatcher<(i64, String), (), Arc<Queue>>,
    /// Claims that join a group, by session id and lock.
    pub(crate) entries: KeyBatcher<(i64, String), Joining, Option<Granted>>,
    pub(crate) capabilities: Capabilities,
}

impl StoreState {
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
                Err(error) => return Err(store_error(error)),
            }
        }
    }

    /// Creates the node of the prefix. That of a user is persistent, so that its ACL also protects idle locks.
    pub(crate) async fn create_root(&self, session: &Client) -> Result<(), Error> {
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

    /// Whether the session of a node is long enough for the claim's lease.
    pub(crate) fn outlasts_lease(&self, claim_node: &ClaimNode, claim: &Claim) -> bool {
        let lease = self.granted(claim).as_duration();
        self.sessions.outlasts(&claim_node.session, lease)
    }

    /// A session that sees the latest state of a claim whose node in this process is `node`.
    pub(crate) async fn session_of(&self, node: Option<&ClaimNode>) -> Result<Client, StoreError> {
        let Some(session) = node.map(|node| node.session.clone()) else {
            return self.sessions.latest().await;
        };
        // It may use another member by now.
        self.sessions.sync(&session).await?;
        Ok(session)
    }
}
