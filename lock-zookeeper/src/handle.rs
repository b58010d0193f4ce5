//! The state that all handles of a store share.

use crate::{
    claims::{ClaimNode, Claims},
    connection::{clock::ServerClock, session::Sessions},
    error::store_error,
    ops::{
        cleanup::CreatedLocks,
        join::{JoinRequest, NodeGrant},
        renewal::Renewing,
        snapshot::{Queue, ReadKind},
    },
    record::Data,
};
use lock_core::{Capabilities, Claim, Result, StoreError, Ttl, backend::KeyBatcher};
use std::sync::Arc;
use zookeeper_client::{Acl, Acls, AuthId, Client, CreateMode, Error, Permission};

/// The shared state, including the sessions that own the lock requests' nodes.
#[derive(Debug)]
pub(crate) struct StoreState {
    pub(crate) sessions: Arc<Sessions>,
    pub(crate) claims: Arc<Claims>,
    pub(crate) root: String,
    pub(crate) created: CreatedLocks,
    pub(crate) clock: ServerClock,
    /// Batches queue reads by session ID and lock.
    pub(crate) reads: KeyBatcher<(i64, String), ReadKind, Arc<Queue>>,
    /// Batches requests to join a group, by session ID and lock.
    pub(crate) joins: KeyBatcher<(i64, String), JoinRequest, Option<NodeGrant>>,
    pub(crate) renewing: Renewing,
    pub(crate) capabilities: Capabilities,
}

impl StoreState {
    pub(crate) fn granted_ttl(&self, claim: &Claim) -> Ttl {
        claim.ttl.max(self.capabilities.min_ttl)
    }

    /// Returns the data that a renewal writes to a request's node.
    pub(crate) fn renewal_data(&self, claim: &Claim, node: &ClaimNode) -> Data {
        let data = &node.data;
        let has_waited = !node.is_held && node.busy.is_some();
        let waited = has_waited.then(|| node.since.elapsed().as_millis() as u64);
        Data {
            ttl: data.ttl.max(self.granted_ttl(claim).as_millis()),
            waited: waited.or(data.waited),
            expires: false,
            ..data.clone()
        }
    }

    /// Creates a lock's node and any missing ancestors.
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

    /// Creates the prefix node. With a login it is persistent, so that its ACL also protects idle locks.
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

    /// Whether the session of a node is long enough for the request's lease.
    pub(crate) fn outlasts_lease(&self, claim_node: &ClaimNode, claim: &Claim) -> bool {
        let lease = self.granted_ttl(claim).as_duration();
        self.sessions.outlasts(&claim_node.session, lease)
    }

    /// Returns a synced session: that of `node` if given, and otherwise any.
    pub(crate) async fn session_of(&self, node: Option<&ClaimNode>) -> Result<Client, StoreError> {
        let Some(session) = node.map(|node| node.session.clone()) else {
            return self.sessions.synced().await;
        };
        // The session may have failed over to a lagging member.
        self.sessions.sync(&session).await?;
        Ok(session)
    }
}
