//! Renewing a hold, and moving it to another session.

use lock_core::{Claim, Mode, Renewal, Result, StoreError};
use zookeeper_client::Error;

use crate::{
    claims::ClaimNode,
    error::store_error,
    handle::StoreState,
    ops::{
        admin::read_data,
        attempt::OwnNode,
        join::{Joining, join_one},
        release::remove,
        snapshot::read,
    },
    record::{claim_path, lock_path, to_bytes},
};

impl StoreState {
    /// Renews a hold. `mode` is for a new node, if the hold needs one.
    pub(crate) async fn renew(&self, claim: &Claim, mode: Mode) -> Result<Renewal, StoreError> {
        let lock = lock_path(&self.root, &claim.key);
        let id = claim_path(&lock, claim);
        loop {
            let claim_node = self.claims.get(&id).filter(|claim_node| claim_node.is_held);
            let Some(claim_node) =
                claim_node.filter(|claim_node| self.outlasts_lease(claim_node, claim))
            else {
                return self.move_to_session(claim, mode, &id, &lock).await;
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
                    return Ok(if self.claims.hold(&id, data, stat.version) {
                        Renewal::Renewed {
                            ttl: self.granted(claim),
                            revocation,
                        }
                    } else {
                        Renewal::Gone { taken_over: false }
                    });
                }
                // A release request was written, or the reply to an earlier renewal was lost.
                Err(Error::BadVersion) => self.read_release_request(&id, &claim_node).await?,
                Err(Error::NoNode | Error::SessionExpired) => drop(self.claims.remove(&id)),
                Err(error) => return Err(store_error(error)),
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

    /// Renews a hold whose node would end too early: with the process that created it, or with a session that is
    /// shorter than the new lease. The hold gets another node.
    pub(crate) async fn move_to_session(
        &self,
        claim: &Claim,
        mode: Mode,
        id: &str,
        lock: &str,
    ) -> Result<Renewal, StoreError> {
        // The member of the new session may be behind, and not know of the hold yet.
        let mut reader = self.session_of(id).await?;
        loop {
            let queue = read(&reader, lock).await.map_err(store_error)?;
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
            reader = session.clone();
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
            let joining = Joining {
                moves_from: Some(old.name.clone()),
                ..self.joining(claim, mode, claim_node, queue)
            };
            let Some(granted) = join_one(lock, &joining).await? else {
                continue;
            };
            let mut others = joining.queue.nodes_of(claim);
            others.retain(|node| node.name != joining.node.name());
            remove(&session, lock, &others).await?;
            let revocation = granted.data.revocation.clone();
            if self.claims.hold(id, granted.data, granted.version) {
                return Ok(Renewal::Renewed {
                    ttl: self.granted(claim),
                    revocation,
                });
            }
        }
    }
}
