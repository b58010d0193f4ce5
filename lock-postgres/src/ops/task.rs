//! Sends requests to the task that owns a handle's connection.

use std::{fmt, sync::Arc, time::Duration};

use lock_core::{
    StoreError,
    backend::{connection::PendingRenewals, timeout},
};
use parking_lot::Mutex;
use sqlx::postgres::PgRow;
use tokio::{
    sync::{mpsc, oneshot},
    task::JoinHandle,
    time::Instant,
};

use crate::{
    connection::{
        Connector, Session,
        request::{Answer, Request},
        session::Statement,
    },
    ops::{
        admin::View,
        batcher::{Batcher, Job, QueuedRequest, QueuedStatement, ReplyTo, Rows, SubmittedJob},
    },
    wait::{
        heartbeat::{HEARTBEAT, HeartbeatOptions},
        listener::Waiters,
    },
};

/// A task with a connection, which sends requests in batches.
///
/// The task runs on the first caller's runtime. If that shuts down, the next caller respawns it.
pub(crate) struct ConnectionTask {
    pub(crate) connector: Arc<Connector>,
    pub(crate) waiters: Arc<Waiters>,
    pub(crate) batch_limit: usize,
    pub(crate) background: Option<HeartbeatOptions>,
    /// When the last statement was sent.
    pub(crate) last_sent: Arc<Mutex<Option<Instant>>>,
    state: Mutex<State>,
}

/// How long a request may wait, so that others join its batch.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Delay {
    None,
    /// Until the next statement, which is a heartbeat at the latest.
    ForBatch,
    /// Until this much time has passed since the last statement.
    SinceLast(Duration),
}

enum State {
    Idle,
    Running(mpsc::UnboundedSender<SubmittedJob>, JoinHandle<()>),
    Closed,
}

impl ConnectionTask {
    /// With `background`, the task also sends heartbeats and starts the listener.
    pub(crate) fn new(
        connector: Arc<Connector>,
        waiters: Arc<Waiters>,
        batch_limit: usize,
        background: Option<HeartbeatOptions>,
    ) -> Self {
        Self {
            connector,
            waiters,
            batch_limit,
            background,
            last_sent: Arc::default(),
            state: Mutex::new(State::Idle),
        }
    }

    /// Another task for the same server, without background work.
    pub(crate) fn new_dedicated(&self) -> Self {
        let (connector, waiters) = (self.connector.clone(), self.waiters.clone());
        Self::new(connector, waiters, self.batch_limit, None)
    }

    /// Starts the task on this runtime, with an open connection.
    pub(crate) fn start(&self, session: Session) {
        *self.state.lock() = self.spawn(Some(session));
    }

    /// Sends a request in the next batch.
    pub(crate) async fn request(
        &self,
        request: Request,
        delay: Delay,
    ) -> Result<Answer, StoreError> {
        let send_by = match delay {
            Delay::None => None,
            Delay::ForBatch => Some(Instant::now() + HEARTBEAT * 2),
            Delay::SinceLast(pause) => {
                let due = self.last_sent.lock().map(|last| last + pause);
                due.filter(|due| *due > Instant::now())
            }
        };
        self.run(|reply| {
            Job::Request(QueuedRequest {
                request,
                send_by,
                locked_since: None,
                may_be_applied: false,
                renewals: PendingRenewals::current(),
                reply,
            })
        })
        .await
    }

    pub(crate) async fn view(&self, view: View) -> Result<Vec<PgRow>, StoreError> {
        Ok(self.send(view).await?.rows)
    }

    /// Sends a statement outside a batch.
    pub(crate) async fn send(
        &self,
        statement: impl Statement + 'static,
    ) -> Result<Rows, StoreError> {
        self.run(|reply| {
            Job::Statement(QueuedStatement {
                statement: Box::new(statement),
                renewals: PendingRenewals::current(),
                reply,
            })
        })
        .await
    }

    async fn run<T>(&self, job: impl FnOnce(ReplyTo<T>) -> Job) -> Result<T, StoreError> {
        let (reply, answer) = oneshot::channel();
        self.submit((job(reply), std::time::Instant::now()))?;
        answer.await.unwrap_or_else(|_| {
            let message = "the runtime that owned the connection has shut down";
            Err(StoreError::transient(message))
        })
    }

    fn submit(&self, job: SubmittedJob) -> Result<(), StoreError> {
        let mut state = self.state.lock();
        let job = match &*state {
            State::Closed => return Err(StoreError::closed()),
            State::Idle => job,
            State::Running(jobs, _) => match jobs.send(job) {
                Ok(()) => return Ok(()),
                // The task's runtime has shut down.
                Err(mpsc::error::SendError(job)) => job,
            },
        };
        *state = self.spawn(None);
        if let State::Running(jobs, _) = &*state {
            drop(jobs.send(job));
        }
        Ok(())
    }

    fn spawn(&self, session: Option<Session>) -> State {
        let (sender, jobs) = mpsc::unbounded_channel();
        let batcher = Batcher::new(
            self.connector.clone(),
            self.waiters.clone(),
            self.batch_limit,
            self.last_sent.clone(),
            self.background.as_ref(),
            jobs,
            session,
        );
        State::Running(sender, tokio::spawn(batcher.run()))
    }

    pub(crate) fn is_closed(&self) -> bool {
        matches!(&*self.state.lock(), State::Closed)
    }

    pub(crate) async fn close(&self) {
        let before = std::mem::replace(&mut *self.state.lock(), State::Closed);
        if let State::Running(jobs, task) = before {
            drop(jobs);
            let _ = timeout(self.connector.request_timeout, task).await;
        }
    }
}

impl fmt::Debug for ConnectionTask {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ConnectionTask")
            .field("connector", &self.connector)
            .finish_non_exhaustive()
    }
}
