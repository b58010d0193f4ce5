//! Regular reads on a session whose driver has a long connection timeout.
//!
//! The driver counts that timeout from the last reply, but pings only after three eighths of it (`reset_timeout` in its
//! source). With these reads, a reply can take nearly all of it. They also reveal a silent connection long before the
//! driver gives it up.

use std::{pin::pin, time::Duration};

use lock_core::backend::connection::SUSPECT_AFTER;
use tokio::{
    runtime::Handle,
    sync::watch,
    time::{sleep, timeout},
};
use zookeeper_client::Client;

/// About as often as the driver pings with its shortest default timeout.
const MIN_INTERVAL: Duration = Duration::from_millis(500);

/// Whether the reply to the current read is late. The reads stop when the last clone is dropped.
#[derive(Clone, Debug)]
pub(super) struct Heartbeat(watch::Receiver<bool>);

impl Heartbeat {
    pub(super) fn start(client: &Client, connection_timeout: Duration, runtime: &Handle) -> Self {
        let (is_late, receiver) = watch::channel(false);
        // Otherwise the driver notices silence as soon as a read would.
        if connection_timeout > MIN_INTERVAL + SUSPECT_AFTER {
            let (client, interval) = (client.clone(), MIN_INTERVAL.max(connection_timeout / 10));
            runtime.spawn(async move {
                tokio::select! {
                    () = is_late.closed() => {}
                    () = read_regularly(&client, interval, &is_late) => {}
                }
            });
        }
        Self(receiver)
    }

    pub(super) fn is_late(&self) -> bool {
        *self.0.borrow()
    }

    /// Returns when the late read has been answered, or has failed with its connection.
    pub(super) async fn ended(mut self) {
        self.0.wait_for(|is_late| !is_late).await.ok();
    }
}

async fn read_regularly(client: &Client, interval: Duration, is_late: &watch::Sender<bool>) {
    while !client.state().is_terminated() {
        sleep(interval).await;
        let mut reply = pin!(client.check_stat("/"));
        if timeout(SUSPECT_AFTER, &mut reply).await.is_err() {
            is_late.send_replace(true);
            reply.await.ok();
            is_late.send_replace(false);
        }
    }
}
