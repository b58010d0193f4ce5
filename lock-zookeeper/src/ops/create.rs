//! Creating the node of a lock request.
//!
//! The session outlives the request, so a node that this process loses track of would block the lock until the process
//! exits. A creation therefore runs to its end in a task, even if its caller is gone, and records the node with the timer
//! that deletes it.

use std::sync::Arc;

use futures_util::future::{OptionFuture, join3};
use lock_core::{Claim, Mode, Result, StoreError, backend::connection::timed_out};
use zookeeper_client::{Client, CreateMode, CreateSequence, Error, Stat};

use crate::{
    claims::{ClaimNode, CreationGuard},
    connection::{clock, session::Slot},
    error::{is_disconnection, retry_on_disconnect, store_error},
    handle::StoreState,
    ops::{
        admin::read_data,
        snapshot::{Children, Queue, read},
    },
    record::{Data, Entries, claim_path, lock_path, node_path, to_bytes},
};

type CreateResult = Result<(Stat, CreateSequence), Error>;
type ListResult = Result<Option<Arc<Queue>>, Error>;

/// The node of a lock request.
pub(crate) enum OwnNode {
    /// This call created the node, which proves that its session is alive. The queue, if present, was listed right
    /// after.
    Created(ClaimNode, Option<Arc<Queue>>),
    Existing(ClaimNode),
}

/// Why a request needs a node.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Purpose {
    Attempt,
    /// The request holds the lock, and is moving from another session.
    Move,
}

impl StoreState {
    /// Returns the request's node, and creates it if it is missing.
    pub(crate) async fn own_node(
        self: &Arc<Self>,
        claim: &Claim,
        purpose: Purpose,
    ) -> Result<OwnNode, StoreError> {
        let id = claim_path(&lock_path(&self.root, &claim.key), claim);
        loop {
            // If that node exists, it is like one of the owner's from another process until its task deletes it.
            (self.claims).abandon_creation(&id, |it| self.sessions.bypass_of(it).is_some());
            if let Some(claim_node) = self.claims.settled(&id).await {
                return Ok(OwnNode::Existing(claim_node));
            }
            let lease = self.granted_ttl(claim).as_duration();
            let slot = self
                .sessions
                .reserve(lease, &node_path(&id, claim.mode))
                .await?;
            let permit = slot.creations.clone().acquire_owned().await;
            let Some(request) = self.claims.begin_creation(&id, &slot) else {
                continue; // a concurrent call was faster
            };
            let (store, claim) = (self.clone(), claim.clone());
            let creation = self.sessions.runtime().spawn(async move {
                let _in_flight = permit;
                store.create(slot, &request, &claim, purpose).await
            });
            return creation.await.unwrap_or_else(|_| Err(StoreError::closed()));
        }
    }

    /// Creates a node and records it. If the reply is lost, finds out whether the node exists.
    async fn create(
        &self,
        slot: Arc<Slot>,
        creation: &CreationGuard,
        claim: &Claim,
        purpose: Purpose,
    ) -> Result<OwnNode, StoreError> {
        let (session, lock) = (&slot.session, &lock_path(&self.root, &claim.key));
        let id = &claim_path(lock, claim);
        let record = |path, data, stat| {
            let mut node = ClaimNode::new(slot.clone(), path, data, &stat);
            node.may_have_two_nodes = purpose == Purpose::Move;
            if !self
                .claims
                .put(node.clone(), creation, self.sessions.runtime())
            {
                return Err(timed_out("ZooKeeper did not answer in time"));
            }
            Ok(node)
        };
        let data = Data {
            expires: false,
            ttl: self.granted_ttl(claim).as_millis(),
            asker: claim.asker.clone(),
            revocation: None,
            waited: None,
        };
        let sent = clock::now();
        let (created, listed) = self
            .create_node(session, (lock, id), claim.mode, &data)
            .await?;
        match created.map_err(store_error) {
            Ok((stat, sequence)) => {
                self.clock.observe(sent, stat.ctime);
                let node = record(
                    format!("{}{sequence}", node_path(id, claim.mode)),
                    data,
                    stat,
                )?;
                Ok(OwnNode::Created(node, listed.map_err(store_error)?))
            }
            Err(error) if is_disconnection(&error) => {
                let found = retry_on_disconnect(|| self.find_earlier_node(session, claim, lock));
                let (path, data, stat) = found.await?.ok_or(error)?;
                Ok(OwnNode::Existing(record(path, data, stat)?))
            }
            Err(error) => Err(error),
        }
    }

    /// Finds the node that an unanswered request has created in this session.
    async fn find_earlier_node(
        &self,
        session: &Client,
        claim: &Claim,
        lock: &str,
    ) -> Result<Option<(String, Data, Stat)>, StoreError> {
        // The session may have moved to a server that lags behind.
        self.sessions.sync(session).await?;
        let queue = read(session, lock).await.map_err(store_error)?;
        for node in queue.nodes_of(claim) {
            let path = format!("{lock}/{}", node.name);
            if let Some((data, stat)) = read_data(session, &path).await?
                && stat.ephemeral_owner == session.session_id().0
            {
                return Ok(Some((path, data, stat)));
            }
        }
        Ok(None)
    }

    /// Creates the node of the request `id`, and its missing parents. Also lists the queue in the same round trip,
    /// unless a later read can be shared.
    async fn create_node(
        &self,
        session: &Client,
        (lock, id): (&str, &str),
        mode: Mode,
        data: &Data,
    ) -> Result<(CreateResult, ListResult), StoreError> {
        let (path, bytes) = (node_path(id, mode), to_bytes(data));
        let options = CreateMode::EphemeralSequential.with_acls(self.sessions.acls());
        let container = CreateMode::Container.with_acls(self.sessions.acls());
        let has_others = self.claims.has_others(lock, id);
        let lists = mode.is_exclusive() || !has_others;
        // Creating a node that exists fails, but costs the servers as much as a write.
        let mut creates_lock = !self.created.mark_used(lock) && !has_others;
        loop {
            // The requests are pipelined, and executed in this order.
            let parent =
                OptionFuture::from(creates_lock.then(|| session.create(lock, &[], &container)));
            let created = session.create(&path, &bytes, &options);
            let children = OptionFuture::from(lists.then(|| session.get_children(lock)));
            let (parent, created, children) = join3(parent, created, children).await;
            if let Some(Ok(_)) = parent {
                self.created.insert(lock);
            }
            if !matches!(created, Err(Error::NoNode)) {
                let listed = children.transpose().map(|children| queue_of(children?));
                return Ok((created, listed));
            }
            match parent {
                None | Some(Ok(_) | Err(Error::NodeExists)) => creates_lock = true,
                Some(Err(Error::NoNode)) => self.create_root(session).await.map_err(store_error)?,
                Some(Err(error)) => return Err(store_error(error)),
            }
        }
    }
}

/// The queue of a lock, if its children alone determine it: the lock has no list of holders.
fn queue_of((names, lock): (Vec<String>, Stat)) -> Option<Arc<Queue>> {
    let children = Children::new(names);
    let is_complete = lock.data_length == 0 && children.is_ordered();
    is_complete.then(|| Arc::new(Queue::new(children, &Entries::default(), &lock)))
}
