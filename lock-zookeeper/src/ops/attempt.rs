//! One attempt: it creates the claim's node, and its queue position decides.

use std::sync::Arc;

use futures_util::future::{OptionFuture, join, join3};
use lock_core::{
    Busy, Claim, Membership, Mode, Result, SharedAttempt, StoreError, backend::permits,
};
use zookeeper_client::{Client, CreateMode, Error};

use crate::{
    claims::{ClaimNode, WaitFor},
    connection::clock,
    error::{repeat_if_disconnected, store_error},
    handle::StoreState,
    ops::{
        admin::{read_data, token},
        entry::{Entered, Entering},
        foreign,
        snapshot::{Children, Queue, read},
    },
    record::{Data, Entries, Node, claim_path, lock_path, node_path, to_bytes},
};

/// How many members of a group are read to describe it in a refusal.
const MEMBERS_READ: usize = 8;

/// A claim's own node.
pub(crate) enum OwnNode {
    /// It was created now, so its session is alive; with the queue as it was then.
    Created(ClaimNode, Option<Arc<Queue>>),
    Existing(ClaimNode),
}

impl StoreState {
    /// One attempt in any mode, for a lock that others may share.
    pub(crate) async fn attempt(
        &self,
        claim: &Claim,
        mode: Mode,
    ) -> Result<SharedAttempt, StoreError> {
        let outcome = repeat_if_disconnected(|| self.attempt_once(claim, mode)).await;
        if outcome.as_ref().is_err_and(|error| !error.is_transient()) {
            // The caller will not try again, so the claim must not stay in the queue.
            let id = claim_path(&lock_path(&self.root, &claim.key), claim);
            if self.claims.get(&id).is_some_and(|node| !node.is_held) {
                Box::pin(self.release(claim)).await.ok();
            }
        }
        outcome
    }

    async fn attempt_once(&self, claim: &Claim, mode: Mode) -> Result<SharedAttempt, StoreError> {
        let lock = lock_path(&self.root, &claim.key);
        let id = claim_path(&lock, claim);
        loop {
            let (claim_node, is_written, queue) =
                match self.own_node(claim, mode, &id, &lock).await? {
                    OwnNode::Created(claim_node, Some(queue)) => (claim_node, true, queue),
                    // Its session has just created the node, so it is up to date.
                    OwnNode::Created(claim_node, None) => {
                        let queue = self.read_queue(&claim_node.session, &lock).await?;
                        (claim_node, true, queue)
                    }
                    OwnNode::Existing(mut claim_node)
                        if claim_node.expects_turn && !claim_node.is_held =>
                    {
                        match self
                            .write_and_read(claim, &id, &lock, &mut claim_node)
                            .await?
                        {
                            Some(queue) => (claim_node, true, queue),
                            None => continue,
                        }
                    }
                    OwnNode::Existing(claim_node) => {
                        if claim_node.is_still_far_back().await.map_err(store_error)?
                            && let Some(busy) = claim_node.busy.clone()
                            && self.claims.update(&id, |_| ())
                        {
                            return Ok(SharedAttempt::Busy(busy));
                        }
                        let queue = self.current_queue(&claim_node, &lock).await?;
                        (claim_node, false, queue)
                    }
                };
            if !claim_node.is_held {
                foreign::check(&claim_node.session, &lock, &queue).await?;
            }
            let is_there = queue.has(claim_node.name());
            if queue.is_held_by(claim_node.name()) && !self.outlasts_lease(&claim_node, claim) {
                self.move_to_session(claim, mode, &id, &lock).await?;
                continue;
            }
            let entered = if queue.is_held_by(claim_node.name()) {
                if !downgrade(&claim_node.session, &lock, &queue, claim, mode).await? {
                    continue;
                }
                self.confirm(claim, &claim_node, &queue, is_written).await?
            } else if is_there && queue.admits(claim, mode) {
                self.notify_next(&lock, &queue);
                let entering = self.entering(claim, mode, claim_node, queue);
                self.enter(&lock, entering).await?
            } else if let Some(busy) = self.busy(claim, &claim_node, &lock, &queue).await? {
                return Ok(SharedAttempt::Busy(busy));
            } else {
                None
            };
            match entered.map(|entered| self.hold(claim, &id, entered)) {
                Some(Some(membership)) => return Ok(SharedAttempt::Admitted(membership)),
                None if !is_there => drop(self.claims.remove(&id)),
                // The queue has changed, or the lease has ended meanwhile.
                _ => {}
            }
        }
    }

    /// Records a grant; `None` if the claim's lease has ended meanwhile.
    fn hold(&self, claim: &Claim, id: &str, entered: Entered) -> Option<Membership> {
        let ttl = self.granted(claim);
        let mut membership = Membership::new(ttl, entered.holds, entered.token, entered.founder);
        membership.revocation = entered.data.revocation.clone();
        self.claims
            .update(id, |node| node.version_if_alone = entered.version_if_alone);
        self.claims
            .hold(id, entered.data, entered.version)
            .then_some(membership)
    }

    /// Sends the write of [`confirm`](Self::confirm) together with the read that decides, which saves a round trip.
    /// `None` if the node has changed or is gone.
    ///
    /// The read is executed after the write, so it is up to date. If the claim must wait on, the write does no harm: the
    /// version of a waiter's node is only a hint to those behind it.
    async fn write_and_read(
        &self,
        claim: &Claim,
        id: &str,
        lock: &str,
        claim_node: &mut ClaimNode,
    ) -> Result<Option<Arc<Queue>>, StoreError> {
        self.claims.update(id, |node| node.expects_turn = false);
        let (session, data) = (
            &claim_node.session,
            to_bytes(&self.renewed(claim, claim_node)),
        );
        let written = session.set_data(&claim_node.path, &data, Some(claim_node.version));
        let (written, queue) = join(written, read(session, lock)).await;
        claim_node.version = match written {
            Ok(stat) => stat.version,
            Err(Error::NoNode | Error::BadVersion) => return Ok(None),
            Err(error) => return Err(store_error(error)),
        };
        self.claims.update(id, |node| {
            if node.path == claim_node.path {
                node.version = node.version.max(claim_node.version);
            }
        });
        Ok(Some(Arc::new(queue.map_err(store_error)?)))
    }

    async fn current_queue(
        &self,
        claim_node: &ClaimNode,
        lock: &str,
    ) -> Result<Arc<Queue>, StoreError> {
        let queue = self.read_queue(&claim_node.session, lock).await?;
        if queue.is_held_by(claim_node.name()) {
            return Ok(queue);
        }
        // The member may be behind, and show claims as waiting that have just entered.
        self.sessions.sync(&claim_node.session).await?;
        self.read_queue(&claim_node.session, lock).await
    }

    pub(crate) fn entering(
        &self,
        claim: &Claim,
        mode: Mode,
        node: ClaimNode,
        queue: Arc<Queue>,
    ) -> Entering {
        Entering {
            claim: claim.clone(),
            mode,
            data: self.renewed(claim, &node),
            node,
            queue,
            moves_from: None,
        }
    }

    /// The claim's own node, which is created when it is missing.
    pub(crate) async fn own_node(
        &self,
        claim: &Claim,
        mode: Mode,
        id: &str,
        lock: &str,
    ) -> Result<OwnNode, StoreError> {
        if let Some(claim_node) = self.claims.get(id) {
            return Ok(OwnNode::Existing(claim_node));
        }
        let (lease, path) = (self.granted(claim).as_duration(), node_path(id, mode));
        // Only the session of an earlier request is sure to see whether that has created a node.
        let earlier = self.claims.slot(id);
        let slot = match earlier.filter(|slot| self.sessions.outlasts(&slot.session, lease)) {
            Some(slot) => slot,
            None => self.sessions.reserve(lease, &path).await?,
        };
        let session = slot.session.clone();
        let in_flight = slot.pacer.admit(&session, self.sessions.runtime()).await;
        if let Some(claim_node) = self.claims.get(id) {
            // A concurrent attempt of the claim has created it.
            in_flight.answered();
            return Ok(OwnNode::Existing(claim_node));
        }
        let may_have_two_nodes = self.claims.request(id, &slot);
        if may_have_two_nodes {
            // The session may use another member than before.
            self.sessions.sync(&session).await?;
            let queue = read(&session, lock).await.map_err(store_error)?;
            for node in queue.nodes_of(claim) {
                let path = format!("{lock}/{}", node.name);
                if let Some((data, stat)) = read_data(&session, &path).await?
                    && stat.ephemeral_owner == session.session_id().0
                {
                    let claim_node = ClaimNode::new(slot, path, data, &stat);
                    self.claims
                        .put(id, claim_node.clone(), self.sessions.runtime());
                    return Ok(OwnNode::Existing(claim_node));
                }
            }
        }
        let data = Data {
            ttl: self.granted(claim).as_millis(),
            asker: claim.asker.clone(),
            revocation: None,
            waited: None,
        };
        let options = CreateMode::EphemeralSequential.with_acls(self.sessions.acls());
        let bytes = to_bytes(&data);
        // Claims of this process that may enter together share a later read instead.
        let has_others = self.claims.has_others(lock, id);
        let lists = mode.is_exclusive() || !has_others;
        // Creating a lock that exists fails, but costs the servers as much as a write.
        let mut creates_lock = !self.created.mark_used(lock) && !has_others;
        let container = CreateMode::Container.with_acls(self.sessions.acls());
        let sent = clock::now();
        let (created, others) = loop {
            // All are sent at the same time, and executed in this order.
            let parent =
                OptionFuture::from(creates_lock.then(|| session.create(lock, &[], &container)));
            let created = session.create(&path, &bytes, &options);
            let others = OptionFuture::from(lists.then(|| session.get_children(lock)));
            let (parent, created, others) = join3(parent, created, others).await;
            if let Some(Ok(_)) = parent {
                self.created.insert(lock);
            }
            match (created, others) {
                (Err(Error::NoNode), _) => match parent {
                    None | Some(Ok(_) | Err(Error::NodeExists)) => creates_lock = true,
                    Some(Err(Error::NoNode)) => {
                        self.create_root(&session).await.map_err(store_error)?
                    }
                    Some(Err(error)) => return Err(store_error(error)),
                },
                (Err(error @ (Error::NoAuth | Error::InvalidAcl)), _) if !may_have_two_nodes => {
                    self.claims.remove(id);
                    return Err(store_error(error));
                }
                (created, others) => break (created.map_err(store_error)?, others),
            }
        };
        in_flight.answered();
        let (stat, sequence) = created;
        self.clock.observe(sent, stat.ctime);
        let mut claim_node = ClaimNode::new(slot, format!("{path}{sequence}"), data, &stat);
        claim_node.may_have_two_nodes = may_have_two_nodes;
        self.claims
            .put(id, claim_node.clone(), self.sessions.runtime());
        let others = others.transpose().map_err(store_error)?;
        let others = others.map(|(names, lock)| (Children::new(names), lock));
        let others =
            others.filter(|(children, lock)| lock.data_length == 0 && children.is_ordered());
        let queue = others.map(|(children, lock)| Queue::new(children, &Entries::default(), &lock));
        Ok(OwnNode::Created(claim_node, queue.map(Arc::new)))
    }

    /// Confirms that the claim's node holds the lock. Unless this attempt has written the node, it does so now,
    /// which proves that its session is alive: a member that is cut off from the others still answers reads.
    async fn confirm(
        &self,
        claim: &Claim,
        claim_node: &ClaimNode,
        queue: &Queue,
        is_written: bool,
    ) -> Result<Option<Entered>, StoreError> {
        let data = self.renewed(claim, claim_node);
        let version = if is_written {
            claim_node.version
        } else {
            let (session, path) = (&claim_node.session, &claim_node.path);
            let written = session.set_data(path, &to_bytes(&data), Some(claim_node.version));
            match written.await {
                Ok(stat) => stat.version,
                Err(Error::NoNode) => return Ok(None),
                // A release request was written.
                Err(Error::BadVersion) => {
                    let id = claim_path(&lock_path(&self.root, &claim.key), claim);
                    self.read_release_request(&id, claim_node).await?;
                    return Ok(None);
                }
                Err(error) => return Err(store_error(error)),
            }
        };
        Ok(Some(Entered {
            token: token(queue.token.unwrap_or(claim_node.created))?,
            founder: queue.founder().unwrap_or(claim.owner),
            holds: queue.holds(claim.owner),
            data,
            version,
            version_if_alone: queue.token.is_none().then_some(queue.version),
        }))
    }

    /// Who has the lock; `None` when the holder has just gone. A claim that queues, or has queued before, keeps its
    /// node and learns what to wait for; any other deletes it.
    async fn busy(
        &self,
        claim: &Claim,
        claim_node: &ClaimNode,
        lock: &str,
        queue: &Queue,
    ) -> Result<Option<Busy>, StoreError> {
        let id = claim_path(lock, claim);
        let Some((position, before)) = queue.position(claim) else {
            return Ok(None);
        };
        let Some(holder) = self
            .holder_from(&claim_node.session, lock, queue, MEMBERS_READ)
            .await?
        else {
            return Ok(None);
        };
        let leaves = !claim.queue && claim_node.busy.is_none();
        if leaves {
            match claim_node.session.delete(&claim_node.path, None).await {
                Ok(()) | Err(Error::NoNode) => drop(self.claims.remove(&id)),
                Err(error) => return Err(store_error(error)),
            }
        }
        let ahead = &queue.waiters()[..position as usize - 1];
        let own = ahead.iter().rev().find(|node| node.owner == claim.owner);
        let path = |node: &Node| format!("{lock}/{}", node.name);
        let wants_alone = queue.waiters()[ahead.len()].mode.is_exclusive();
        let wait_for = match own {
            Some(own) => WaitFor::Changed(path(own)),
            // The members of a group come and go in any order.
            None if ahead.is_empty() && (queue.is_shared() || !wants_alone) => WaitFor::Lock,
            // The claim may get the lock together with the one before it.
            None if !ahead.is_empty() && !wants_alone => WaitFor::Changed(path(before)),
            None => WaitFor::Gone(path(before)),
        };
        let busy = Busy {
            remaining: holder.remaining,
            holder: Some(holder),
            position: (!leaves).then_some(position),
            queued: queue.waiters().len() as u32 - u32::from(leaves),
        };
        self.claims.update(&id, |claim_node| {
            claim_node.busy = Some(busy.clone());
            claim_node.wait_for = Some(wait_for);
            claim_node.seen = (queue.version, queue.children);
        });
        Ok(Some(busy))
    }
}

/// Downgrades a hold if the claim asks for a smaller mode; `false` when something has changed meanwhile.
pub(crate) async fn downgrade(
    session: &Client,
    lock: &str,
    queue: &Queue,
    claim: &Claim,
    mode: Mode,
) -> Result<bool, StoreError> {
    let holders = queue.holders();
    let own = holders.iter().find(|node| node.is_of(claim));
    let Some(own) = own.filter(|own| own.mode != mode && own.mode.covers(mode)) else {
        return Ok(true);
    };
    let Some((_, stat)) = read_data(session, &format!("{lock}/{}", holders[0].name)).await? else {
        return Ok(false);
    };
    queue.check_writable(lock)?;
    let mut modes = queue.modes.clone();
    modes.retain(|name, _| holders.iter().any(|node| node.name == *name));
    modes.extend(permits(mode).map(|permits| (own.name.clone(), permits)));
    let entries = Entries {
        token: queue.token.unwrap_or(stat.czxid),
        founder: queue.founder(),
        nodes: holders.iter().map(|node| node.name.clone()).collect(),
        modes,
    };
    // The version alone does not tell this lock's node from a later one with the same path.
    let mut change = session.new_multi_writer();
    let changed = change
        .add_check_version(&format!("{lock}/{}", own.name), -1)
        .and_then(|()| change.add_set_data(lock, &to_bytes(&entries), Some(queue.version)));
    changed.map_err(store_error)?;
    match change.commit().await.map_err(Error::from) {
        // The queue has changed: it must be read again.
        Ok(_) | Err(Error::BadVersion | Error::NoNode | Error::RuntimeInconsistent) => Ok(false),
        Err(error) => Err(store_error(error)),
    }
}
