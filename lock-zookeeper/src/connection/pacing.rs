//! Bounds the work that canceled calls leave in a session.
//!
//! A request cannot be canceled, and a session executes its requests in order. Callers that give up faster than the
//! server answers would otherwise build a backlog in which every later request times out, including renewals.

use std::sync::Arc;

use tokio::{
    runtime::Handle,
    sync::{OwnedSemaphorePermit, Semaphore},
};
use zookeeper_client::Client;

const MAX_IN_FLIGHT: usize = 32;

/// Limits how many nodes a session is creating at once.
#[derive(Clone, Debug)]
pub(crate) struct Pacer(Arc<Semaphore>);

impl Default for Pacer {
    fn default() -> Self {
        Self(Arc::new(Semaphore::new(MAX_IN_FLIGHT)))
    }
}

impl Pacer {
    /// Waits until the session may send another request.
    pub(crate) async fn admit<'a>(&self, session: &'a Client, runtime: &'a Handle) -> InFlight<'a> {
        let permit = self.0.clone().acquire_owned().await.ok();
        InFlight {
            permit,
            session,
            runtime,
        }
    }
}

/// A request that counts until it is answered, even if this is dropped before.
pub(crate) struct InFlight<'a> {
    permit: Option<OwnedSemaphorePermit>,
    session: &'a Client,
    runtime: &'a Handle,
}

impl InFlight<'_> {
    pub(crate) fn answered(mut self) {
        self.permit = None;
    }
}

impl Drop for InFlight<'_> {
    fn drop(&mut self) {
        if let Some(permit) = self.permit.take() {
            let session = self.session.clone();
            self.runtime.spawn(async move {
                // This is answered after all earlier requests.
                session.check_stat("/").await.ok();
                drop(permit);
            });
        }
    }
}
