//! Detects that a store may have resent an attempt, whose first copy can then arrive after the release.

use std::{future::poll_fn, task::Poll};

use futures_util::future::BoxFuture;

use crate::{Claim, DistributedLock};

/// Watches the store's connections during one attempt; see [`DistributedLock::server_changed`].
#[derive(Default)]
pub(crate) struct ResendWatch<'a> {
    server_changed: Option<BoxFuture<'a, ()>>,
    has_changed: bool,
}

impl<'a> ResendWatch<'a> {
    /// Watches only for a named owner, whose later holds would keep the copy's hold alive. Any other one expires.
    #[expect(clippy::disallowed_methods, reason = "the request has not been sent")]
    pub(crate) async fn begin(store: &'a dyn DistributedLock, claim: &Claim) -> Self {
        if claim.is_only_hold() {
            return Self::default();
        }
        Self::of(store).await
    }

    /// Watches during any request.
    pub(crate) async fn of(store: &'a dyn DistributedLock) -> Self {
        let mut watch = Self {
            server_changed: Some(store.server_changed()),
            has_changed: false,
        };
        watch.may_have_resent().await;
        watch
    }

    /// Whether a connection has closed since the attempt began. Does not wait.
    pub(crate) async fn may_have_resent(&mut self) -> bool {
        poll_fn(|context| {
            let events = &mut self.server_changed;
            let event = events.take_if(|it| it.as_mut().poll(context).is_ready());
            self.has_changed |= event.is_some();
            Poll::Ready(self.has_changed)
        })
        .await
    }
}
