//! What an operator changes at a lock.

use std::num::NonZeroU32;

use etcd_client::{Txn, TxnOp, TxnOpResponse};
use lock_core::{FencingToken, LockKey, OwnerId, StoreError};

use crate::{
    error::contended,
    handle::Handle,
    ops::{
        snapshot::Snapshot,
        statements::{TRIES, change, delete, is_unchanged, put},
    },
    record::Entry,
};

impl Handle {
    /// Ends the current grant.
    pub(crate) async fn end_grant(
        &self,
        key: &LockKey,
        token: Option<FencingToken>,
    ) -> Result<bool, StoreError> {
        self.change_grant(key, token, |_, entry| Some(delete(entry)))
            .await
    }

    /// Asks the current holders to release the lock.
    pub(crate) async fn request_release(
        &self,
        key: &LockKey,
        token: Option<FencingToken>,
        reason: &str,
    ) -> Result<bool, StoreError> {
        let request = |first: &Snapshot, entry: &Entry| {
            // Owners that join meanwhile are not asked.
            first
                .members()
                .find(|member| member.value.owner == entry.value.owner)?;
            let mut changed = entry.clone();
            let before = changed.value.revocation.replace(reason.into());
            before.is_none().then(|| put(&changed, None))
        };
        self.change_grant(key, token, request).await
    }

    /// Ends the membership of an owner. Returns whether it had one.
    pub(crate) async fn remove(&self, key: &LockKey, owner: OwnerId) -> Result<bool, StoreError> {
        let lock = self.read_lock(key).await?;
        let is_its = |entry: &Entry| entry.value.owner == owner;
        if !lock.members().any(is_its) {
            return Ok(false);
        }
        // A later key belongs to the owner's next membership.
        let end = |first: &Snapshot, entry: &Entry| {
            (is_its(entry) && entry.created <= first.revision).then(|| delete(entry))
        };
        self.change_grant(key, None, end).await
    }

    /// Applies `to` to each key that holds the lock, until it returns `None` for all of them. With a token,
    /// only to the grant with that token. Returns whether there was such a grant. `to` also gets the lock as
    /// it was first read.
    async fn change_grant(
        &self,
        key: &LockKey,
        token: Option<FencingToken>,
        to: impl Fn(&Snapshot, &Entry) -> Option<TxnOp>,
    ) -> Result<bool, StoreError> {
        let mut meant = token;
        let mut is_done = false;
        let mut first = None;
        for _ in 0..TRIES {
            let lock = self.read_lock(key).await?;
            let ticket = lock.ticket().map(|(token, _)| token);
            let Some(ticket) = ticket.filter(|it| meant.is_none_or(|meant| meant == *it)) else {
                return Ok(is_done);
            };
            meant = Some(ticket);
            let first = first.get_or_insert_with(|| lock.clone());
            let changes = lock.members().filter_map(|entry| {
                let change = Txn::new().when([is_unchanged(entry)]);
                Some(TxnOp::txn(change.and_then([to(first, entry)?])))
            });
            let changes: Vec<_> = changes.collect();
            if changes.is_empty() {
                return Ok(true);
            }
            for some in changes.chunks(self.connection.cluster().max_txn_ops()) {
                let done = self.txn(Txn::new().and_then(some)).await?;
                // An earlier copy of the request, which was not answered, may have changed them.
                is_done |= done.repeated
                    || done.responses.iter().any(
                        |response| matches!(response, TxnOpResponse::Txn(change) if change.succeeded()),
                    );
            }
        }
        Err(contended())
    }

    /// Sets a limit that replaces those of the claims, or removes it.
    pub(crate) async fn limit(
        &self,
        key: &LockKey,
        limit: Option<NonZeroU32>,
    ) -> Result<(), StoreError> {
        let name = self.shared.names.limit(key);
        let set = match limit {
            Some(limit) => TxnOp::put(name, limit.to_string(), None),
            None => TxnOp::delete(name, None),
        };
        self.txn(Txn::new().and_then([set])).await?;
        let lock = self.read_lock(key).await?;
        if let Some(first) = lock.entries.first() {
            // Waiters watch the keys of the lock, so this wakes them. If the key has changed in the
            // meantime, they are awake already.
            self.txn(change(first, [put(first, None)])).await?;
        }
        Ok(())
    }
}
