//! Chooses the session for a watch.
//!
//! The driver restores a session's watches when it reconnects, and they cannot be removed until it has. That fails in two cases
//! (`resend_watches` and `start_once` in the source of zookeeper-client 0.11.2):
//!
//! * Above 128 KiB of paths, it sends several requests with one ID, and closes the connection at the second reply.
//! * It does not wait for a SASL login, so a server that requires one ends the session.
//!
//! A session with nodes therefore gets few watches, and none with SASL. The others are in the *watch session*, which has no nodes and
//! never reconnects: when its connection breaks, another one replaces it.

use std::{
    future::pending,
    sync::{Arc, Weak},
    time::Duration,
};

use futures_util::future::join;
use lock_core::backend::{backoff, timeout};
use parking_lot::Mutex;
use tokio::{runtime::Handle, sync::watch, task::JoinSet, time::sleep};
use zookeeper_client::Client;

use crate::connection::{
    ensemble::RuntimeThread,
    session::{DEFAULT_TTL, IDLE_TIMEOUT, Sessions, Slot, disconnected},
};

/// The bytes of watched paths in a session with nodes. The margin is for watches that the driver has yet to remove.
pub(super) const MAX_WATCH_BYTES: usize = 64 * 1024;

/// The watch session, if there is one. Only its task and its watches keep it.
#[derive(Debug, Default)]
pub(super) struct Watches(Mutex<Weak<WatchSession>>);

#[derive(Debug)]
struct WatchSession {
    /// Runs the driver and the watches. Shutting it down is the only way to keep the driver from reconnecting.
    runtime: Handle,
    /// `None` until the session is open. The channel closes when it ends.
    client: watch::Receiver<Option<Client>>,
}

impl Sessions {
    /// Runs `watch` for the node in `slot`, and runs it again whenever the watch session is replaced. `bytes` is the length
    /// of the paths that it watches. Returns `None` if the node's session has ended.
    pub(crate) async fn watch<T, F>(
        self: &Arc<Self>,
        slot: &Slot,
        bytes: usize,
        watch: impl Fn(Client) -> F + Clone + Send + 'static,
    ) -> Option<T>
    where
        T: Send + 'static,
        F: Future<Output = T> + Send,
    {
        let bytes = u32::try_from(bytes).unwrap_or(u32::MAX);
        if !self.ensemble.uses_sasl()
            && let Ok(_room) = slot.watch_bytes.try_acquire_many(bytes)
        {
            return Some(watch(slot.session.clone()).await);
        }
        let ended = async {
            let mut state = slot.session.state_watcher();
            while !state.state().is_terminated() {
                state.changed().await;
            }
        };
        tokio::select! {
            outcome = self.watch_in_watch_session(watch) => Some(outcome),
            () = ended => None,
        }
    }

    async fn watch_in_watch_session<T, F>(
        self: &Arc<Self>,
        watch: impl Fn(Client) -> F + Clone + Send + 'static,
    ) -> T
    where
        T: Send + 'static,
        F: Future<Output = T> + Send,
    {
        while let Some(session) = self.watch_session() {
            let (mut client, watch) = (session.client.clone(), watch.clone());
            let watching = async move {
                let client = client.wait_for(Option::is_some).await.ok()?.clone()?;
                // This member may lag behind the one that has shown the node. It executes the requests in order.
                let (_, outcome) = join(client.sync("/"), watch(client.clone())).await;
                Some(outcome)
            };
            // The set aborts the task when this future is dropped.
            let mut task = JoinSet::new();
            task.spawn_on(watching, &session.runtime);
            match task.join_next().await {
                Some(Ok(Some(outcome))) => return outcome,
                Some(Err(error)) if error.is_panic() => break,
                _ => {}
            }
        }
        // The caller's timer repeats the attempt.
        pending().await
    }

    /// Returns the watch session, and starts one if necessary. Returns `None` if no thread can be started.
    fn watch_session(self: &Arc<Self>) -> Option<Arc<WatchSession>> {
        let mut current = self.watches.0.lock();
        let open = current.upgrade();
        if let Some(session) = open.filter(|it| it.client.has_changed().is_ok()) {
            return Some(session);
        }
        let thread = RuntimeThread::start().ok()?;
        let (opened, client) = watch::channel(None);
        let runtime = thread.runtime.clone();
        let session = Arc::new(WatchSession { runtime, client });
        *current = Arc::downgrade(&session);
        let (sessions, kept) = (self.clone(), session.clone());
        session.runtime.spawn(async move {
            tokio::select! {
                () = serve(sessions, &kept.runtime, &opened) => {}
                () = unused(&kept) => {}
            }
            // In this order, so that the watches that end with the runtime do not find this session again.
            drop(opened);
            drop(thread);
        });
        Some(session)
    }
}

/// Opens the watch session, and returns when its connection has broken.
async fn serve(sessions: Arc<Sessions>, runtime: &Handle, opened: &watch::Sender<Option<Client>>) {
    const FIRST_PAUSE: Duration = Duration::from_millis(100);
    let (length, mut failures) = (sessions.length_for(DEFAULT_TTL), 0);
    let client = loop {
        if let Ok(client) = sessions.ensemble.connect_on(runtime, length).await {
            break client;
        }
        failures += 1;
        sleep(backoff(failures, FIRST_PAUSE, IDLE_TIMEOUT)).await;
    };
    let (mut state, broken) = (client.state_watcher(), sessions.connection_broken.clone());
    drop(sessions);
    opened.send_replace(Some(client));
    disconnected(&mut state).await;
    broken.notify_waiters();
}

/// Returns when the watch session has had no watch for [`IDLE_TIMEOUT`].
async fn unused(session: &Arc<WatchSession>) {
    let used = || async {
        while Arc::strong_count(session) == 1 {
            sleep(IDLE_TIMEOUT / 50).await;
        }
    };
    while timeout(IDLE_TIMEOUT, used()).await.is_ok() {
        sleep(IDLE_TIMEOUT / 5).await;
    }
}
