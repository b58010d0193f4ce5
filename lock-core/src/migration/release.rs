//! Releasing a lock in both stores.

use std::{pin::pin, time::Duration};

use futures_util::future::join;

use super::Both;
use crate::{Claim, Release, StoreError, host::timeout};

/// How long the release in the new store waits for that in the old one. Releasing the old store first lets the
/// next waiter find it free, but an unresponsive old store must not keep the new one locked.
const HEAD_START: Duration = Duration::from_millis(100);

impl Both {
    pub(super) async fn release_both(&self, claim: &Claim) -> Result<Release, StoreError> {
        let _releasing = self.requests.releasing(claim);
        let was_waiting = self.requests.forget(claim).is_some();
        let mut old = pin!(self.old.release(claim));
        let (old, new) = match timeout(HEAD_START, &mut old).await {
            Ok(old) => (old, self.new.release(claim).await),
            Err(_) => join(old, self.new.release(claim)).await,
        };
        match (new, old) {
            (Ok(Release::Released { holds: new }), Ok(Release::Released { holds: old })) => {
                Ok(Release::Released {
                    holds: new.max(old),
                })
            }
            (Ok(Release::Withdrawn), Ok(_)) | (Ok(_), Ok(Release::Withdrawn)) => {
                Ok(Release::Withdrawn)
            }
            (Ok(Release::Released { .. }), Ok(_)) if was_waiting => Ok(Release::Withdrawn),
            (Ok(_), Ok(_)) => Ok(Release::NotHeld),
            // The client retries only after a transient error.
            (Err(_), Err(error)) if error.is_transient() => Err(error),
            (Err(error), _) | (_, Err(error)) => Err(error),
        }
    }
}
