//! Renewing, inspecting and managing shared locks.

use std::{collections::HashMap, num::NonZeroU32, sync::Arc};

use futures_util::{
    FutureExt,
    future::{OptionFuture, join_all, pending},
};
use lock_core::{
    Claim, GroupInfo, LockKey, OwnerId, Renewal, Result, StoreError, backend::Membership,
};
use zookeeper_client::{CreateMode, Error};

use crate::{
    error::store_error,
    handle::StoreState,
    ops::release::remove,
    ops::{
        admin::{read_data, token},
        attempt::downgrade,
        foreign,
        snapshot::read,
    },
    record::{LIMIT, Node, claim_path, lock_path},
};

impl StoreState {
    /// Extends the lease of one hold, and downgrades it if the request's mode is smaller.
    pub(crate) async fn renew_member(
        self: &Arc<Self>,
        claim: &Claim,
    ) -> Result<Renewal, StoreError> {
        let lock = lock_path(&self.root, &claim.key);
        let id = claim_path(&lock, claim);
        loop {
            // The session that renews the hold reads the queue behind its own write, in the same round trip.
            let before = self.claims.get(&id);
            let read = before
                .as_ref()
                .map(|it| self.read_queue(&it.session, &lock));
            let read = OptionFuture::from(read).shared();
            // The read does not end if the renewal has to leave that session.
            let renewal = tokio::select! {
                biased;
                renewal = self.renew(claim) => renewal,
                never = read.clone().then(|_| pending()) => never,
            };
            let (ttl, revocation) = match renewal? {
                Renewal::Renewed {
                    ttl, revocation, ..
                } => (ttl, revocation),
                Renewal::Gone { taken_over } => return Ok(Renewal::Gone { taken_over }),
            };
            let Some(own) = self.claims.get(&id) else {
                continue;
            };
            let has_moved = before
                .as_ref()
                .is_none_or(|it| !it.is_held || it.path != own.path);
            let queue = match if has_moved { None } else { read.await } {
                Some(queue) => queue?,
                None => self.read_queue(&own.session, &lock).await?,
            };
            if !downgrade(&own.session, &lock, &queue, claim).await? {
                continue;
            }
            let first = queue.holders().first();
            let created = match (queue.token, first) {
                (Some(created), _) => created,
                (None, Some(first)) if own.name() == first.name => own.created,
                (None, _) => continue,
            };
            let founder = queue.founder().unwrap_or(claim.owner);
            let holds = queue.holds(claim.owner);
            let mut membership = Membership::new(ttl, holds, token(created)?, founder);
            membership.revocation = revocation;
            return Ok(membership.renewed(claim));
        }
    }

    /// All holders and waiters of a lock.
    pub(crate) async fn inspect_group(&self, key: &LockKey) -> Result<GroupInfo, StoreError> {
        let session = self.sessions.synced().await?;
        let lock = lock_path(&self.root, key);
        loop {
            let queue = read(&session, &lock).await.map_err(store_error)?;
            if queue.owner().is_none() {
                foreign::check(&session, &lock, &queue).await?;
            }
            let nodes = queue.holders().iter().chain(queue.waiters());
            let found = nodes
                .enumerate()
                .map(async |(index, node): (usize, &Node)| {
                    let found = read_data(&session, &format!("{lock}/{}", node.name)).await?;
                    let Some((data, stat)) = found else {
                        return Ok::<_, StoreError>(None);
                    };
                    let age = if index < queue.holders().len() {
                        self.age(&data, &stat)
                    } else {
                        self.clock.since(stat.ctime)
                    };
                    let left = self.remaining(&data, &stat);
                    let seen = (data.asker, age, left);
                    Ok(Some((node.name.clone(), seen)))
                });
            let found = join_all(found).await.into_iter();
            let found = found.collect::<Result<Option<HashMap<_, _>>, _>>()?;
            // Reread the queue if a node was deleted in the meantime.
            let Some(found) = found else { continue };
            return Ok(queue.state(|node| found[&node.name].clone()).info());
        }
    }

    /// Force-releases all holds of an owner. Returns whether it had any.
    pub(crate) async fn remove_member(
        &self,
        key: &LockKey,
        owner: OwnerId,
    ) -> Result<bool, StoreError> {
        let session = self.sessions.synced().await?;
        let lock = lock_path(&self.root, key);
        let queue = read(&session, &lock).await.map_err(store_error)?;
        let own = queue.holders().iter().filter(|node| node.owner == owner);
        let own: Vec<_> = own.collect();
        remove(&session, &lock, &own).await?;
        Ok(!own.is_empty())
    }

    /// Sets or removes the limit override. It is stored in the name of a persistent child node, so that a change
    /// triggers the waiters' child watches.
    pub(crate) async fn set_limit(
        &self,
        key: &LockKey,
        limit: Option<NonZeroU32>,
    ) -> Result<(), StoreError> {
        let session = self.sessions.synced().await?;
        let lock = lock_path(&self.root, key);
        loop {
            self.create_lock(&session, &lock).await?;
            let before = match session.get_children(&lock).await {
                Err(Error::NoNode) => continue,
                before => before.map_err(store_error)?.0,
            };
            let mut change = session.new_multi_writer();
            for name in before.iter().filter(|name| name.starts_with(LIMIT)) {
                let path = format!("{lock}/{name}");
                change.add_delete(&path, None).map_err(store_error)?;
            }
            if let Some(limit) = limit {
                let node = CreateMode::Persistent.with_acls(self.sessions.acls());
                let created = change.add_create(&format!("{lock}/{LIMIT}{limit}"), &[], &node);
                created.map_err(store_error)?;
            }
            match change.commit().await.map_err(Error::from) {
                Ok(_) => return Ok(()),
                // Another client changed the limit concurrently.
                Err(Error::NoNode | Error::NodeExists | Error::RuntimeInconsistent) => {}
                Err(error) => return Err(store_error(error)),
            }
        }
    }
}
