//! Waiting for a turn: each waiter watches one node.

use std::pin::pin;

use futures_util::future::{Either, join, pending, select};
use lock_core::Claim;
use zookeeper_client::{Client, Error, EventType};

use crate::{
    claims::{ClaimNode, Claims, Versions, WaitFor},
    handle::StoreState,
    ops::snapshot::Queue,
    record::{claim_path, lock_path, node_id},
};

/// Beyond this position, a waiter checks only its predecessor, to avoid listing all nodes.
const FAR_BACK: u32 = 32;

impl StoreState {
    /// Waits until a queued request should be retried.
    pub(crate) async fn wait(&self, claim: &Claim) {
        let lock = lock_path(&self.root, &claim.key);
        let id = claim_path(&lock, claim);
        let Some(claim_node) = self.claims.get(&id).filter(|it| !it.is_notified) else {
            return;
        };
        let _kept = self.claims.keep_position(&id);
        let notified = claim_node.turn.notified();
        let Some(wait_for) = claim_node.wait_for.clone() else {
            return;
        };
        let is_far_back = claim_node.is_far_back();
        let watch = Watch {
            wait_for,
            lock,
            seen: claim_node.seen,
            is_far_back,
        };
        let bytes = watch.path_bytes();
        let changed = move |session| watch.clone().changed(session);
        let changed = self.sessions.watch(&claim_node.slot, bytes, changed);
        if let Either::Right((Some(true), _)) = select(pin!(notified), pin!(changed)).await
            && !is_far_back
        {
            self.claims.update(&id, |node| node.expects_turn = true);
        }
    }
}

impl Claims {
    /// Wakes all waiters of this process that can be granted the lock now, so that they join in one batch.
    pub(crate) fn notify_next(&self, lock: &str, queue: &Queue) {
        for next in queue.next() {
            self.notify(&node_id(lock, next.owner, next.hold));
        }
    }
}

impl ClaimNode {
    fn is_far_back(&self) -> bool {
        let position = self.busy.as_ref().and_then(|busy| busy.position);
        !self.is_held && !self.is_notified && position.is_some_and(|position| position > FAR_BACK)
    }

    /// Whether a waiter far back in the queue still has its node, and its predecessor is still waiting. Version 0 means
    /// waiting, because a queued node is written only when it is granted the lock, or expects that near the front.
    pub(crate) async fn is_still_far_back(&self) -> Result<bool, Error> {
        let Some(WaitFor::Gone(before) | WaitFor::Changed(before)) = &self.wait_for else {
            return Ok(false);
        };
        if !self.is_far_back() {
            return Ok(false);
        }
        let session = &self.session;
        let (own, before) = join(session.check_stat(&self.path), session.check_stat(before)).await;
        Ok(own?.is_some() && before?.is_some_and(|before| before.version == 0))
    }
}

/// What a waiter watches, and what it knew when it was refused.
#[derive(Clone)]
struct Watch {
    wait_for: WaitFor,
    lock: String,
    seen: Versions,
    is_far_back: bool,
}

impl Watch {
    /// The length of the watched paths.
    fn path_bytes(&self) -> usize {
        match &self.wait_for {
            WaitFor::Gone(node) | WaitFor::Changed(node) => node.len(),
            WaitFor::Lock => 2 * self.lock.len(),
        }
    }

    /// Waits for a change, and returns whether that was the deletion of the node in [`WaitFor::Gone`].
    async fn changed(self, session: Client) -> bool {
        let watcher = match &self.wait_for {
            // The node has no children, so this only reports its deletion.
            WaitFor::Gone(node) => match session.list_and_watch_children(node).await {
                Ok((_, watcher)) => {
                    return watcher.changed().await.event_type == EventType::NodeDeleted;
                }
                Err(Error::NoNode) => return true,
                Err(_) => None,
            },
            WaitFor::Changed(node) => match session.check_and_watch_stat(node).await {
                Ok((Some(stat), watcher)) if stat.version == 0 && self.is_far_back => Some(watcher),
                Ok((Some(_), watcher)) => match session.check_stat(&self.lock).await {
                    Ok(Some(now)) if (now.version, now.cversion) != self.seen => return false,
                    _ => Some(watcher),
                },
                Ok((None, _)) => return false,
                Err(_) => None,
            },
            WaitFor::Lock => {
                changed_since(&session, &self.lock, self.seen).await;
                return false;
            }
        };
        match watcher {
            Some(watcher) => drop(watcher.changed().await),
            None => pending().await,
        }
        false
    }
}

/// Waits until the lock node's versions differ from `seen`.
async fn changed_since(session: &Client, lock: &str, seen: Versions) {
    // The server executes these requests in order.
    let nodes = session.list_and_watch_children(lock);
    let data = session.check_and_watch_stat(lock);
    match join(nodes, data).await {
        (Ok((_, nodes)), Ok((Some(now), data))) => {
            if (now.version, now.cversion) == seen {
                select(pin!(nodes.changed()), pin!(data.changed())).await;
            }
        }
        (Err(Error::NoNode), _) => {}
        _ => pending().await,
    }
}
