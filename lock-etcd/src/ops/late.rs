//! Keeps a request that got no reply from taking effect later.
//!
//! Such a request may be delayed in the network, or on a slow member while another one has answered a second copy. Each
//! function here makes one of its conditions false for good. None sends anything if all requests were answered.

use etcd_client::{PutOptions, Txn, TxnOp};
use lock_core::{Claim, StoreError};

use crate::{
    error::Recovery,
    handle::Handle,
    ops::{
        batcher::Change,
        statements::{change, put},
    },
    record::Entry,
};

impl Handle {
    /// Retires the lease that a request has taken for its key, if a put with it got no reply. Returns whether it is retired.
    /// A late copy may have created the key until then, so read the lock afterward.
    ///
    /// The marker is attached to the lease, and so lasts as long as a put could use that: etcd rejects a put whose lease does
    /// not exist (`checkRequestPut` in its `server/etcdserver/apply.go`). A revocation would also stop the put, but would delete
    /// a key that exists already, with any holds that its owner has added.
    pub(crate) async fn retire_lease(&self, claim: &Claim, lease: i64) -> Result<bool, StoreError> {
        match self.shared.leases.begin_retirement(lease, claim.hold) {
            Some(false) => {}
            is_retired => return Ok(is_retired.is_some()),
        }
        let options = PutOptions::new().with_lease(lease);
        let marker = TxnOp::put(self.shared.names.retired(lease), "", Some(options));
        let retire = Change {
            txn: Txn::new().and_then([marker]),
            joins: None,
            may_wait: false,
        };
        // Boxed, so that the future of every request stays small.
        match Box::pin(self.send_change(&retire)).await {
            // Releases must go on working, and the server rejects the late put too while it has no space.
            Err(failure) if failure.recovery == Recovery::FreeSpace => return Ok(false),
            Err(failure) if failure.recovery != Recovery::NewLease => return Err(failure.error),
            _ => self.shared.leases.retired(lease),
        }
        Ok(true)
    }

    /// Awaits a write that is conditional on the key being `before`. If that fails or is dropped, it is left for
    /// [`cancel_write`](Self::cancel_write).
    pub(crate) async fn track_write<T, E: Into<StoreError>>(
        &self,
        claim: &Claim,
        before: &Entry,
        write: impl Future<Output = Result<T, E>>,
    ) -> Result<T, StoreError> {
        let writes = &self.shared.writes;
        if writes
            .get(claim.hold)
            .is_some_and(|it| it.key != before.key)
        {
            self.cancel_write(claim).await?;
        }
        writes.insert(claim.hold, before);
        let reply = write.await.map_err(Into::into)?;
        writes.remove(claim.hold, before);
        Ok(reply)
    }

    /// Cancels a request's unanswered write, unless it has been applied, by giving its key a new revision.
    pub(crate) async fn cancel_write(&self, claim: &Claim) -> Result<(), StoreError> {
        let Some(before) = self.shared.writes.get(claim.hold) else {
            return Ok(());
        };
        match Box::pin(self.txn(change(&before, [put(&before, None)]))).await {
            Ok(_) => self.shared.writes.remove(claim.hold, &before),
            // Renewals and releases must go on working.
            Err(failure) if failure.recovery == Recovery::FreeSpace => {}
            Err(failure) => return Err(failure.error),
        }
        Ok(())
    }
}
