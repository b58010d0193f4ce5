//! Notices that a connection has closed, even while it is idle.
//!
//! The driver replaces a closed connection without notice (tonic's `transport/channel/service/reconnect.rs`), but it fails the
//! streams that were open on it. So each connection keeps one stream open, on which nothing more is sent.

use std::{
    future::pending,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use etcd_client::{WatchClient, WatchOptions};
use tokio::sync::{Notify, oneshot};

use crate::error::{Failure, Recovery};

/// Observes one connection until it is dropped.
pub(super) struct Monitor {
    is_broken: Arc<AtomicBool>,
    stop: oneshot::Sender<()>,
}

impl Monitor {
    /// Notifies `broken` when the connection of `client` closes.
    pub(super) fn start(client: WatchClient, broken: Arc<Notify>) -> Self {
        let ((stop, stopped), is_broken) = (oneshot::channel(), Arc::default());
        let monitor = Self {
            is_broken: Arc::clone(&is_broken),
            stop,
        };
        tokio::spawn(async move {
            tokio::select! {
                // A request that fails with the connection discards it, perhaps before this task has run.
                biased;
                () = stream_ended(client) => {
                    is_broken.store(true, Ordering::Release);
                    broken.notify_waiters();
                }
                _ = stopped => {}
            }
        });
        monitor
    }

    /// Whether the connection has closed, or the runtime that observed it has shut down.
    pub(super) fn has_ended(&self) -> bool {
        self.is_broken.load(Ordering::Acquire) || self.stop.is_closed()
    }
}

async fn stream_ended(mut client: WatchClient) {
    // A stream must begin with a watch. The server cancels one on an empty range, but keeps the stream (`recvLoop` in etcd's
    // `server/etcdserver/api/v3rpc/watch.go`).
    let empty = WatchOptions::new().with_range("-");
    match client.watch("-", Some(empty)).await.map_err(Failure::from) {
        Ok(mut stream) => while let Ok(Some(_)) = stream.message().await {},
        Err(failure) if failure.recovery == Recovery::NextMember => {}
        // Another connection would be refused its stream as well.
        Err(_) => pending().await,
    }
}
