//! Notices that the server has closed an idle connection, for a driver that neither reads it nor exposes its socket, as sqlx.
//!
//! tokio registers a socket with the runtime that is current when it is created, and polls it from then on, whether or not
//! anything waits for it. So the connection is opened on a runtime that has nothing else to do. If that runtime wakes although no
//! request waits for a reply, the server has sent something unasked, which is normally its last message.
//!
//! Each reply then passes through one more thread. That suits renewals, but would slow down the application's calls.

use std::{
    cell::Cell,
    future::{pending, poll_fn},
    pin::pin,
    sync::{Arc, Weak},
    task::{Context, Wake, Waker},
};

use futures_util::FutureExt;
use tokio::{
    runtime::Handle,
    sync::{Notify, OnceCell, oneshot},
};

use crate::host::spawn_reactor;

thread_local! {
    /// On a watching thread: whether its latest events have woken a request.
    static HAS_WOKEN_REQUEST: Cell<bool> = const { Cell::new(false) };
}

/// Watches the connection of one task. The default value watches nothing and costs nothing.
#[derive(Clone, Debug, Default)]
pub struct SocketWatch(Option<Arc<Watch>>);

#[derive(Debug, Default)]
struct Watch {
    /// The runtime of the watching thread, and the sender that keeps it running.
    reactor: OnceCell<(Handle, oneshot::Sender<()>)>,
    activity: Arc<Notify>,
}

impl SocketWatch {
    /// Creates a watch, whose thread runs from the first connection until the last clone is dropped.
    pub fn enabled() -> Self {
        Self(Some(Arc::default()))
    }

    /// Runs a future that opens a connection. If the thread cannot start, the connection is not watched.
    pub async fn connect<F: Future>(&self, connect: F) -> F::Output {
        let mut connect = pin!(connect);
        let runtime = match &self.0 {
            Some(watch) => watch.runtime().await,
            None => None,
        };
        let connect = poll_fn(|context| {
            let _entered = runtime.map(Handle::enter);
            connect.as_mut().poll(context)
        });
        self.request(connect).await
    }

    /// Runs a future that sends a request on the connection and reads its reply. Earlier activity is forgotten afterward.
    pub async fn request<F: Future>(&self, request: F) -> F::Output {
        let mut request = pin!(request);
        let Some(watch) = &self.0 else {
            return request.await;
        };
        let in_flight = Arc::new(());
        let reply = poll_fn(|context| {
            let waker = Waker::from(Arc::new(RequestWaker {
                task: context.waker().clone(),
                in_flight: Arc::downgrade(&in_flight),
            }));
            request.as_mut().poll(&mut Context::from_waker(&waker))
        });
        let reply = reply.await;
        // A fast reply can arrive before the request waits for it.
        watch.activity.notified().now_or_never();
        reply
    }

    /// Completes when the connection may have closed since its last reply. That is only a hint, so confirm it with a ping.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future loses no hint.
    pub async fn activity(&self) {
        match &self.0 {
            Some(watch) => watch.activity.notified().await,
            None => pending().await,
        }
    }
}

impl Watch {
    async fn runtime(&self) -> Option<&Handle> {
        let activity = self.activity.clone();
        let on_wake = move || {
            if !HAS_WOKEN_REQUEST.replace(false) {
                activity.notify_one();
            }
        };
        let start = async || spawn_reactor("distlock-socket", on_wake).await.ok_or(());
        let (runtime, _) = self.reactor.get_or_try_init(start).await.ok()?;
        Some(runtime)
    }
}

/// Tells the watching thread that an event was a reply. The request may have ended by the time that thread looks.
struct RequestWaker {
    task: Waker,
    /// A socket can keep the waker of a request that has ended.
    in_flight: Weak<()>,
}

impl Wake for RequestWaker {
    fn wake(self: Arc<Self>) {
        if self.in_flight.strong_count() > 0 {
            HAS_WOKEN_REQUEST.set(true);
        }
        self.task.wake_by_ref();
    }
}
