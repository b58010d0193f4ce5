//! Releasing a hold, or leaving the queue.

use std::sync::atomic::{AtomicU32, Ordering::Relaxed};

use futures_util::future::join;
use lock_core::{Claim, Release, Result, StoreError};
use zookeeper_client::{Client, Error};

use crate::{
    error::{retry_on_disconnect, store_error},
    handle::StoreState,
    record::{Node, claim_path, lock_path},
};

impl StoreState {
    pub(crate) async fn release(&self, claim: &Claim) -> Result<Release, StoreError> {
        let lock = lock_path(&self.root, &claim.key);
        let id = claim_path(&lock, claim);
        let node = self.claims.settled(&id).await;
        let (was_held, tries) = (node.as_ref().map(|node| node.is_held), AtomicU32::new(0));
        let release = || {
            retry_on_disconnect(|| {
                tries.fetch_add(1, Relaxed);
                self.release_once(claim)
            })
        };
        // The driver gives a dead connection more time than this request has.
        let on_other_session = async {
            let session = &node.as_ref()?.session;
            if self.sessions.bypass_of(session).is_some() {
                return None;
            }
            self.sessions.bypassed(session).await;
            Some(Box::pin(release()).await)
        };
        let released = tokio::select! {
            biased;
            released = release() => released,
            Some(released) = on_other_session => released,
        };
        let tries = tries.into_inner();
        match (released?, was_held) {
            // An earlier request, whose answer was lost, has deleted the node.
            (Release::NotHeld, Some(true)) if tries > 1 => {
                let session = self.sessions.synced().await?;
                let holds = self.remove_remaining_nodes(&session, claim, &lock).await?;
                Ok(Release::Released { holds })
            }
            (Release::NotHeld, Some(false)) if tries > 1 => Ok(Release::Withdrawn),
            (released, _) => Ok(released),
        }
    }

    async fn release_once(&self, claim: &Claim) -> Result<Release, StoreError> {
        let lock = lock_path(&self.root, &claim.key);
        let id = claim_path(&lock, claim);
        // Keep tracking the request until its node is deleted, so that its expiry timer keeps running.
        let claim_node = self
            .claims
            .get(&id)
            .filter(|claim_node| !claim_node.may_have_two_nodes);
        let Some(claim_node) = claim_node else {
            return self.release_all(claim, &id, &lock).await;
        };
        let bypass = self.sessions.bypass_of(&claim_node.session);
        let session = bypass.as_ref().unwrap_or(&claim_node.session);
        // Without a read, the hold count assumes that no request has joined. The list's version checks that.
        if let Some(version) = claim_node.version_if_sole_holder {
            let mut transaction = session.new_multi_writer();
            let added = transaction.add_check_version(&lock, version);
            let added = added.and_then(|()| transaction.add_delete(&claim_node.path, None));
            added.map_err(store_error)?;
            match transaction.commit().await.map_err(Error::from) {
                Ok(_) => {
                    self.claims.forget(&claim_node);
                    return Ok(Release::Released { holds: 0 });
                }
                // Another request has joined, or this node no longer exists.
                Err(Error::BadVersion | Error::NoNode | Error::RuntimeInconsistent) => {}
                Err(error) => return Err(store_error(error)),
            }
        }
        let deleted = session.delete(&claim_node.path, None);
        let (deleted, stat) = join(deleted, session.check_stat(&lock)).await;
        match deleted {
            Ok(()) | Err(Error::NoNode) => self.claims.forget(&claim_node),
            Err(error) => return Err(store_error(error)),
        }
        let holds = match stat {
            // The owner can have other holds only if the lock has a list of holders.
            Ok(None) => 0,
            Ok(Some(stat)) if stat.data_length == 0 => 0,
            _ => self.remove_remaining_nodes(session, claim, &lock).await?,
        };
        Ok(match deleted {
            Err(_) => Release::NotHeld,
            Ok(()) if claim_node.is_held => Release::Released { holds },
            Ok(()) => Release::Withdrawn,
        })
    }

    /// Releases a request that may have several nodes, or a node that another process created.
    pub(crate) async fn release_all(
        &self,
        claim: &Claim,
        id: &str,
        lock: &str,
    ) -> Result<Release, StoreError> {
        let known = self.claims.settled(id).await;
        let session = self.session_of(known.as_ref()).await?;
        let queue = self.read_queue(&session, lock).await?;
        let own = queue.nodes_of(claim);
        let was_held = own.iter().any(|node| queue.is_held_by(&node.name));
        remove(&session, lock, &own).await?;
        if was_held {
            // A renewal may have moved the hold to a new node since the read.
            self.remove_remaining_nodes(&session, claim, lock).await?;
        }
        known.inspect(|node| self.claims.forget(node));
        Ok(match (own.is_empty(), was_held) {
            (true, _) => Release::NotHeld,
            (false, false) => Release::Withdrawn,
            (false, true) => Release::Released {
                holds: queue.other_holds(claim),
            },
        })
    }

    /// Deletes a request's remaining nodes, and returns how many other holds its owner has.
    async fn remove_remaining_nodes(
        &self,
        session: &Client,
        claim: &Claim,
        lock: &str,
    ) -> Result<u32, StoreError> {
        let queue = self.read_queue(session, lock).await?;
        remove(session, lock, &queue.nodes_of(claim)).await?;
        Ok(queue.other_holds(claim))
    }
}

/// Deletes nodes of a lock, ignoring missing ones. Tries a single transaction first, so that a failure leaves no
/// partial result.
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
        // A node is already gone, so delete the others one by one.
        Err(Error::NoNode | Error::RuntimeInconsistent) => {}
        Err(error) => return Err(store_error(error)),
    }
    for path in &paths {
        match session.delete(path, None).await {
            Ok(()) | Err(Error::NoNode) => {}
            Err(error) => return Err(store_error(error)),
        }
    }
    Ok(())
}
