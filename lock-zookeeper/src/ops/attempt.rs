//! Acquiring a lock: an attempt creates the request's node, whose queue position decides the outcome.

use std::sync::Arc;

use futures_util::future::join;
use lock_core::{
    Attempt, Busy, Claim, Mode, Result, StoreError,
    backend::{Membership, permits},
};
use zookeeper_client::{Client, Error};

use crate::{
    claims::{ClaimNode, WaitFor},
    error::{retry_on_disconnect, store_error},
    handle::StoreState,
    ops::{
        admin::{read_data, read_holders, token},
        create::{OwnNode, Purpose},
        foreign,
        join::{JoinRequest, NodeGrant},
        snapshot::{Queue, ReadKind, read},
    },
    record::{Entries, Node, claim_path, lock_path, to_bytes},
};

/// How many members of a group are read to describe it in a refusal.
const MEMBERS_READ: usize = 8;

impl StoreState {
    /// Makes one attempt in any mode.
    pub(crate) async fn attempt(self: &Arc<Self>, claim: &Claim) -> Result<Attempt, StoreError> {
        let outcome = retry_on_disconnect(|| self.attempt_once(claim)).await;
        if outcome.as_ref().is_err_and(|error| !error.is_transient()) {
            // The caller will not retry, so the request must not stay in the queue.
            let id = claim_path(&lock_path(&self.root, &claim.key), claim);
            if self.claims.get(&id).is_some_and(|node| !node.is_held) {
                Box::pin(self.release(claim)).await.ok();
            }
        }
        outcome
    }

    async fn attempt_once(self: &Arc<Self>, claim: &Claim) -> Result<Attempt, StoreError> {
        let lock = lock_path(&self.root, &claim.key);
        let id = claim_path(&lock, claim);
        loop {
            let (claim_node, is_written, queue) =
                match self.own_node(claim, Purpose::Attempt).await? {
                    OwnNode::Created(claim_node, Some(queue)) => (claim_node, true, queue),
                    // The session has just written, so this read is up to date.
                    OwnNode::Created(claim_node, None) => {
                        let kind = if claim.mode.is_exclusive() {
                            ReadKind::Plain
                        } else {
                            ReadKind::Group
                        };
                        let queue = self.read_queue_as(&claim_node.session, &lock, kind).await?;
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
                            return Ok(Attempt::Busy(busy));
                        }
                        let queue = self.current_queue(&claim_node, &lock, claim.mode).await?;
                        (claim_node, false, queue)
                    }
                };
            if !claim_node.is_held {
                foreign::check(&claim_node.session, &lock, &queue).await?;
            }
            let is_queued = queue.has(claim_node.name());
            if queue.is_held_by(claim_node.name()) && !self.outlasts_lease(&claim_node, claim) {
                // The next iteration finds out whether the node still holds the lock.
                let _ = self.move_to_session(claim, &id, &lock).await?;
                continue;
            }
            let granted = if queue.is_held_by(claim_node.name()) {
                if !downgrade(&claim_node.session, &lock, &queue, claim).await? {
                    continue;
                }
                self.confirm(claim, &claim_node, &queue, is_written).await?
            } else if is_queued && queue.admits(claim) {
                self.claims.notify_next(&lock, &queue);
                let joining = self.joining(claim, claim_node.clone(), queue);
                self.join_holders(&lock, joining).await?
            } else if let Some(busy) = self.busy(claim, &claim_node, &lock, &queue).await? {
                return Ok(Attempt::Busy(busy));
            } else {
                None
            };
            match granted.map(|granted| self.record_grant(claim, &claim_node, granted)) {
                Some(Some(membership)) => return Ok(membership.granted(claim)),
                None if !is_queued => self.claims.forget(&claim_node),
                // The queue has changed, or the lease has expired meanwhile.
                _ => {}
            }
        }
    }

    /// Records a grant. Returns `None` if its lease has expired meanwhile.
    fn record_grant(
        &self,
        claim: &Claim,
        node: &ClaimNode,
        granted: NodeGrant,
    ) -> Option<Membership> {
        let ttl = self.granted_ttl(claim);
        let mut membership = Membership::new(ttl, granted.holds, granted.token, granted.founder);
        membership.revocation = granted.data.revocation.clone();
        self.claims.update(node.id(), |node| {
            node.version_if_sole_holder = granted.version_if_sole_holder
        });
        self.claims
            .hold(node, granted.data, granted.version)
            .then_some(membership)
    }

    /// Pipelines the write of [`confirm`](Self::confirm) with the read of the queue, which saves a round trip. Returns
    /// `None` if the node was changed or deleted.
    ///
    /// The read is executed after the write, so it is up to date. If the request must keep waiting, the write is
    /// harmless: the version of a waiter's node is only a hint to later waiters.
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
            to_bytes(&self.renewal_data(claim, claim_node)),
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
        mode: Mode,
    ) -> Result<Arc<Queue>, StoreError> {
        if !mode.is_exclusive() {
            return self
                .read_queue_as(&claim_node.session, lock, ReadKind::SyncedGroup)
                .await;
        }
        let queue = self.read_queue(&claim_node.session, lock).await?;
        if queue.is_held_by(claim_node.name()) {
            return Ok(queue);
        }
        // The server may lag behind, and show new members as waiters.
        self.sessions.sync(&claim_node.session).await?;
        self.read_queue(&claim_node.session, lock).await
    }

    pub(crate) fn joining(&self, claim: &Claim, node: ClaimNode, queue: Arc<Queue>) -> JoinRequest {
        JoinRequest {
            claim: claim.clone(),
            data: self.renewal_data(claim, &node),
            node,
            queue,
            moves_from: None,
        }
    }

    /// Confirms that the request's node holds the lock. Unless this attempt has written the node, it does so now,
    /// which proves that its session is alive: a server that is cut off from the others still answers reads.
    async fn confirm(
        &self,
        claim: &Claim,
        claim_node: &ClaimNode,
        queue: &Queue,
        is_written: bool,
    ) -> Result<Option<NodeGrant>, StoreError> {
        let data = self.renewal_data(claim, claim_node);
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
        Ok(Some(NodeGrant {
            token: token(queue.token.unwrap_or(claim_node.created))?,
            founder: queue.founder().unwrap_or(claim.owner),
            holds: queue.holds(claim.owner),
            data,
            version,
            version_if_sole_holder: queue.token.is_none().then_some(queue.version),
        }))
    }

    /// Describes the holder, or returns `None` if it has just released. A request that queues, or has queued before,
    /// keeps its node and records what to wait for. Any other deletes its node.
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
        let nodes = read_holders(&claim_node.session, lock, queue, MEMBERS_READ).await?;
        if self
            .delete_expired(&claim_node.session, lock, queue, &nodes)
            .await?
        {
            return Ok(None);
        }
        let Some(holder) = self.describe_holder(queue, &nodes)? else {
            return Ok(None);
        };
        let withdraws = !claim.queue && claim_node.busy.is_none();
        if withdraws {
            match claim_node.session.delete(&claim_node.path, None).await {
                Ok(()) | Err(Error::NoNode) => self.claims.forget(claim_node),
                Err(error) => return Err(store_error(error)),
            }
        }
        let ahead = &queue.waiters()[..position as usize - 1];
        let own = ahead.iter().rev().find(|node| node.owner == claim.owner);
        let path = |node: &Node| format!("{lock}/{}", node.name);
        let is_exclusive = queue.waiters()[ahead.len()].mode.is_exclusive();
        let wait_for = match own {
            Some(own) => WaitFor::Changed(path(own)),
            // Members release in any order.
            None if ahead.is_empty() && (queue.is_shared() || !is_exclusive) => WaitFor::Lock,
            // The request may be granted together with its predecessor.
            None if !ahead.is_empty() && !is_exclusive => WaitFor::Changed(path(before)),
            None => WaitFor::Gone(path(before)),
        };
        let busy = Busy {
            remaining: holder.remaining,
            holder: Some(holder),
            position: (!withdraws).then_some(position),
            queued: queue.waiters().len() as u32 - u32::from(withdraws),
        };
        self.claims.update(&id, |claim_node| {
            claim_node.busy = Some(busy.clone());
            claim_node.is_notified = false;
            claim_node.wait_for = Some(wait_for);
            claim_node.seen = (queue.version, queue.children);
        });
        Ok(Some(busy))
    }
}

/// Downgrades a hold if the request has a weaker mode. Returns `false` if the queue must be read again.
pub(crate) async fn downgrade(
    session: &Client,
    lock: &str,
    queue: &Queue,
    claim: &Claim,
) -> Result<bool, StoreError> {
    let holders = queue.holders();
    let own = holders.iter().find(|node| node.is_of(claim));
    let Some(own) = own.filter(|own| own.mode != claim.mode && own.mode.covers(claim.mode)) else {
        return Ok(true);
    };
    let Some((_, stat)) = read_data(session, &format!("{lock}/{}", holders[0].name)).await? else {
        return Ok(false);
    };
    queue.check_writable(lock)?;
    let mut modes = queue.modes.clone();
    modes.retain(|name, _| holders.iter().any(|node| node.name == *name));
    modes.extend(permits(claim.mode).map(|permits| (own.name.clone(), permits)));
    let entries = Entries {
        token: queue.token.unwrap_or(stat.czxid),
        founder: queue.founder(),
        nodes: holders.iter().map(|node| node.name.clone()).collect(),
        modes,
    };
    // The version alone does not distinguish this lock's node from a later one with the same path.
    let mut change = session.new_multi_writer();
    let changed = change
        .add_check_version(&format!("{lock}/{}", own.name), -1)
        .and_then(|()| change.add_set_data(lock, &to_bytes(&entries), Some(queue.version)));
    changed.map_err(store_error)?;
    match change.commit().await.map_err(Error::from) {
        Ok(_) | Err(Error::BadVersion | Error::NoNode | Error::RuntimeInconsistent) => Ok(false),
        Err(error) => Err(store_error(error)),
    }
}
