//! Puts a waiter's listening into the server's log.
//!
//! The memory store takes a waiter that does not listen for dead. A failover that replayed only the requests would skip
//! live waiters, and so give the replica grants that the server never made.

use std::sync::Arc;

use futures_util::FutureExt;
use lock_core::{Busy, Claim, DistributedLock, HoldId};

use crate::Server;

/// A waiter listens until this is dropped.
pub(super) struct Listening<'a>(&'a Server, HoldId);

impl<'a> Listening<'a> {
    pub(super) fn begin(server: &'a Server, claim: &Claim) -> Self {
        let (hold, claim) = (claim.hold, claim.clone());
        server.log(Arc::new(move |data| {
            let (locks, claim) = (data.locks(&claim.key), claim.clone());
            let mut wait = async move { locks.wait(&claim, &Busy::default()).await }.boxed();
            (&mut wait).now_or_never();
            data.replayed_waits.lock().insert(hold, wait);
        }));
        Self(server, hold)
    }
}

impl Drop for Listening<'_> {
    fn drop(&mut self) {
        let Self(server, hold) = *self;
        server.log(Arc::new(move |data| {
            drop(data.replayed_waits.lock().remove(&hold))
        }));
    }
}
