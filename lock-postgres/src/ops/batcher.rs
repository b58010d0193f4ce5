//! Group commit: requests that arrive while a statement is in flight are batched into the next one.

use std::{future::pending, sync::Arc, time::Duration};

use lock_core::{
    Attempt, Release, StoreError,
    backend::{
        connection::{NextRequest, PendingRenewals, SocketWatch},
        instruments, jitter,
    },
};
use parking_lot::Mutex;
use sqlx::postgres::PgRow;
use tokio::{
    sync::{mpsc, oneshot},
    task::yield_now,
    time::{Instant, sleep, sleep_until},
};

use crate::{
    connection::{
        Connector, Session,
        reconnect::{Failure, ReconnectingSession, RetryState},
        request::{Answer, Reply, Request},
        session::Statement,
    },
    error::{is_stuck_commit, is_unknown, sqlstate},
    wait::{
        heartbeat::{HEARTBEAT, Heartbeat, HeartbeatOptions},
        listener::Waiters,
        stale_waiters,
    },
};

/// How long a request is retried while another session has locked the row of its lock. The request had the lock's
/// [latch](crate::connection::latch), so the cause is another program's transaction.
const ROW_LOCK_TIMEOUT: Duration = Duration::from_secs(1);

pub(crate) enum Job {
    Request(QueuedRequest),
    Statement(QueuedStatement),
}

/// A job, and when it was submitted. Unlike tokio's clock, this one does not jump in tests that pause time.
pub(crate) type SubmittedJob = (Job, std::time::Instant);

/// The reply to a [`Statement`].
pub(crate) struct Rows {
    pub(crate) rows: Vec<PgRow>,
    /// Whether the statement was resent after a connection failure, and so may have run twice.
    pub(crate) repeated: bool,
}

pub(crate) struct QueuedRequest {
    pub(crate) request: Request,
    /// The deadline for joining another request's batch, or `None` to send immediately.
    pub(crate) send_by: Option<Instant>,
    /// When the request first found its row locked by another session.
    pub(crate) locked_since: Option<Instant>,
    /// Whether the request was in a batch whose outcome is unknown.
    pub(crate) may_be_applied: bool,
    pub(crate) renewals: PendingRenewals,
    pub(crate) reply: ReplyTo<Answer>,
}

pub(crate) struct QueuedStatement {
    pub(crate) statement: Box<dyn Statement>,
    pub(crate) renewals: PendingRenewals,
    pub(crate) reply: ReplyTo<Rows>,
}

pub(crate) type ReplyTo<T> = oneshot::Sender<Result<T, StoreError>>;

pub(crate) struct Batcher {
    connector: Arc<Connector>,
    waiters: Arc<Waiters>,
    batch_limit: usize,
    jobs: mpsc::UnboundedReceiver<SubmittedJob>,
    /// Requests that are not urgent: they join the next statement.
    delayed: Vec<QueuedRequest>,
    last_sent: Arc<Mutex<Option<Instant>>>,
    connection: ReconnectingSession,
    socket: SocketWatch,
    heartbeat: Option<Heartbeat>,
}

/// The requests and statements that are ready to be sent.
struct DueWork {
    requests: Vec<QueuedRequest>,
    /// Whether a heartbeat is due.
    with_heartbeat: bool,
    statements: Vec<QueuedStatement>,
}

impl Batcher {
    pub(crate) fn new(
        connector: Arc<Connector>,
        waiters: Arc<Waiters>,
        batch_limit: usize,
        last_sent: Arc<Mutex<Option<Instant>>>,
        background: Option<&HeartbeatOptions>,
        jobs: mpsc::UnboundedReceiver<SubmittedJob>,
        session: Option<Session>,
    ) -> Self {
        let new_heartbeat =
            |background| Heartbeat::new(connector.clone(), waiters.clone(), background);
        let heartbeat = background.map(new_heartbeat);
        // Only a dedicated handle has no background work.
        let socket = match background {
            None => SocketWatch::enabled(),
            Some(_) => SocketWatch::default(),
        };
        Self {
            connection: ReconnectingSession::new(connector.clone(), session, socket.clone()),
            socket,
            connector,
            waiters,
            batch_limit,
            jobs,
            delayed: Vec::new(),
            last_sent,
            heartbeat,
        }
    }

    pub(crate) async fn run(mut self) {
        while let Some(due) = self.collect().await {
            self.serve(due.requests, due.with_heartbeat).await;
            // Let the woken callers and waiters run, so that their next requests share a batch.
            yield_now().await;
            for queued in due.statements {
                let rows = queued
                    .renewals
                    .scope(self.send_unbatched(&*queued.statement));
                let _ = queued.reply.send(rows.await);
                self.beat_if_overdue().await;
            }
            self.remove_stale_waiters().await;
        }
        self.connection.close().await;
    }

    /// Waits for work, and adds the delayed requests to any batch that is due. Returns `None` once the store is closed.
    async fn collect(&mut self) -> Option<DueWork> {
        let mut jobs = Vec::new();
        let beat = self.heartbeat.as_ref().and_then(Heartbeat::next_deadline);
        let delayed = self.delayed.iter().filter_map(|queued| queued.send_by);
        let alarm = async {
            match [beat, delayed.min()].into_iter().flatten().min() {
                // A timer would round this up to the next millisecond.
                Some(at) if at <= Instant::now() => {}
                Some(at) => sleep_until(at).await,
                None => pending().await,
            }
        };
        tokio::select! {
            biased;
            received = self.jobs.recv_many(&mut jobs, self.batch_limit) => {
                if received == 0 {
                    return None;
                }
            }
            () = self.waiters.changed(), if self.heartbeat.is_some() => {}
            () = alarm => {}
            () = self.socket.activity() => self.connection.check_socket().await,
        }

        let now = Instant::now();
        let mut requests = Vec::new();
        let mut statements = Vec::new();
        self.connection.requested_at = jobs
            .last()
            .map_or_else(std::time::Instant::now, |(_, at)| *at);
        for (job, _) in jobs {
            match job {
                Job::Statement(queued) => statements.push(queued),
                Job::Request(queued) if queued.send_by.is_some() => self.delayed.push(queued),
                Job::Request(queued) => requests.push(queued),
            }
        }
        let heartbeat = self.heartbeat.as_mut();
        let with_heartbeat = heartbeat.is_some_and(|heartbeat| heartbeat.take_due(now));
        // A delayed request becomes urgent at its deadline, or when its waiter was notified.
        let is_due = |queued: &QueuedRequest| {
            let hold = queued.request.hold().filter(|_| queued.request.queues());
            queued.send_by.is_some_and(|until| until <= now)
                || hold.is_some_and(|hold| self.waiters.is_notified(hold))
        };
        if with_heartbeat || !requests.is_empty() || self.delayed.iter().any(is_due) {
            // Delayed requests are older, so they go first.
            requests.splice(0..0, self.delayed.drain(..));
        }
        Some(DueWork {
            requests,
            with_heartbeat,
            statements,
        })
    }

    /// Sends requests in one statement, sorted by key, since all batches lock rows in that order.
    async fn serve(&mut self, mut batch: Vec<QueuedRequest>, with_heartbeat: bool) {
        // Drops requests whose caller is gone, except releases.
        batch.retain(|queued| queued.request.is_release() || !queued.reply.is_closed());
        for queued in &batch {
            if let (true, Some(hold)) = (queued.request.queues(), queued.request.hold()) {
                self.waiters.register(hold);
            }
        }
        // For each key, acquisitions follow releases, so that they find the lock free.
        let is_attempt = |queued: &QueuedRequest| queued.request.is_acquire();
        batch.sort_by(|a, b| {
            let keys = a.request.key().cmp(&b.request.key());
            keys.then_with(|| is_attempt(a).cmp(&is_attempt(b)))
        });
        while batch.len() > self.batch_limit {
            let rest = batch.split_off(self.batch_limit);
            self.serve_batch(batch, None).await;
            batch = rest;
        }
        if with_heartbeat || !batch.is_empty() {
            self.serve_batch(batch, with_heartbeat.then_some(Request::Heartbeat))
                .await;
        }
    }

    async fn serve_batch(&mut self, batch: Vec<QueuedRequest>, beat: Option<Request>) {
        let requests = batch.iter().map(|queued| &queued.request);
        let requests: Vec<_> = requests.chain(&beat).collect();
        let mut renewals = PendingRenewals::default();
        batch
            .iter()
            .for_each(|queued| renewals.add(&queued.renewals));
        match renewals.scope(self.send(&requests)).await {
            Ok(replies) => {
                let mut replies = replies.into_iter();
                for (queued, reply) in batch.into_iter().zip(&mut replies) {
                    self.answer(queued, reply);
                }
                for reply in replies {
                    self.wake(&reply);
                    if let (Answer::Alive { waiting }, Some(heartbeat)) =
                        (reply.answer, &mut self.heartbeat)
                    {
                        heartbeat.on_reply(waiting);
                    }
                }
            }
            // A single request may have caused the error, so each is sent separately.
            Err(Failure::Statement(error)) if requests.len() > 1 => {
                for mut queued in batch {
                    queued.may_be_applied |= sqlstate(&error).is_some_and(|it| is_unknown(&it));
                    Box::pin(self.serve_batch(vec![queued], None)).await;
                }
                if beat.is_some() {
                    Box::pin(self.serve_batch(Vec::new(), beat)).await;
                }
            }
            Err(error) => {
                let error = StoreError::from(error);
                for queued in batch {
                    let _ = queued.reply.send(Err(error.clone()));
                }
            }
        }
    }

    /// Sends a batch, and repeats it after a conflict with other sessions.
    async fn send(&mut self, requests: &[&Request]) -> Result<Vec<Reply>, Failure> {
        *self.last_sent.lock() = Some(Instant::now());
        let mut tries = RetryState::default();
        let (mut may_notify, mut conflicts) = (true, 0);
        let next = if requests.iter().any(|request| request.is_release()) {
            NextRequest::Release
        } else {
            NextRequest::Other
        };
        loop {
            let session = self.connection.session(next).await?;
            let changes = session.changes;
            let answer = session.send(&self.connector, requests, may_notify);
            let answer = self
                .connector
                .reply(changes, self.socket.request(answer))
                .await;
            let error = match self.connection.finish(&mut tries, answer).await {
                Ok(None) => continue,
                Ok(Some(mut replies)) => {
                    for reply in &mut replies {
                        reply.repeated = tries.may_be_applied;
                    }
                    return Ok(replies);
                }
                Err(Failure::Statement(error)) => error,
                Err(error) => return Err(error),
            };
            match sqlstate(&error).as_deref() {
                Some("40001" | "40P01") if conflicts < 10 => {
                    conflicts += 1;
                    instruments::conflict("postgres");
                    sleep(jitter(Duration::from_millis(10) * conflicts)).await;
                }
                // The server's notification queue is full. Retry without notifying; waiters poll instead.
                Some("54000") if may_notify => may_notify = false,
                _ if may_notify && is_stuck_commit(&error) => may_notify = false,
                _ => return Err(Failure::Statement(error)),
            }
        }
    }

    /// Answers a request, or queues it again if the row of its lock was locked.
    fn answer(&mut self, mut queued: QueuedRequest, reply: Reply) {
        self.wake(&reply);
        let answer = match reply.answer {
            Answer::Locked => {
                let now = Instant::now();
                let age = now - *queued.locked_since.get_or_insert(now);
                if age < ROW_LOCK_TIMEOUT {
                    let pause =
                        (age / 4).clamp(Duration::from_millis(2), Duration::from_millis(50));
                    queued.send_by = Some(now + pause.mul_f64(0.5 + fastrand::f64() / 2.0));
                    self.delayed.push(queued);
                    return;
                }
                let message = "another session has locked the row of the lock";
                Err(StoreError::transient(message))
            }
            // An earlier attempt may have released the lock.
            Answer::Release(Release::NotHeld) if reply.repeated || queued.may_be_applied => {
                Err(StoreError::transient(
                    "the connection failed during the release, which may have been applied",
                ))
            }
            answer => {
                if let Some(hold) = queued.request.hold() {
                    match &answer {
                        Answer::Attempt(Attempt::Busy(busy)) => match busy.position {
                            Some(position) => self.waiters.queued(hold, position),
                            None => self.waiters.remove(hold),
                        },
                        Answer::Attempt(Attempt::Granted(_))
                        | Answer::Release(Release::Withdrawn | Release::NotHeld) => {
                            self.waiters.remove(hold);
                        }
                        _ => {}
                    }
                }
                Ok(answer)
            }
        };
        let _ = queued.reply.send(answer);
    }

    fn wake(&self, reply: &Reply) {
        for hold in &reply.wake {
            self.waiters.notify(*hold);
        }
    }

    async fn send_unbatched(&mut self, statement: &dyn Statement) -> Result<Rows, StoreError> {
        let mut tries = RetryState::default();
        loop {
            let session = self.connection.session(statement.kind()).await?;
            let changes = session.changes;
            let rows = statement.send(session, &self.connector.names);
            let rows = self
                .connector
                .reply(changes, self.socket.request(rows))
                .await;
            if let Some(rows) = self.connection.finish(&mut tries, rows).await? {
                let repeated = tries.may_be_applied;
                return Ok(Rows { rows, repeated });
            }
        }
    }

    /// Sends a heartbeat between unbatched statements: a long series of them would make this process's waiters count as
    /// dead. The interval is [`HEARTBEAT`] even if waiters poll.
    async fn beat_if_overdue(&mut self) {
        let now = Instant::now();
        let is_silent = self.last_sent.lock().is_none_or(|at| at + HEARTBEAT <= now);
        let heartbeat = self.heartbeat.as_mut();
        if is_silent && heartbeat.is_some_and(|heartbeat| heartbeat.take_due(now)) {
            self.serve_batch(Vec::new(), Some(Request::Heartbeat)).await;
        }
    }

    async fn remove_stale_waiters(&mut self) {
        let Some(removal) = self.heartbeat.as_mut().and_then(Heartbeat::take_removal) else {
            return;
        };
        match self.send_unbatched(&removal).await {
            Ok(locks) => self.prune(stale_waiters::prune_requests(&locks.rows)).await,
            Err(error) => tracing::debug!(%error, "cannot remove stale waiters"),
        }
    }

    /// Sends requests that have no caller, and wakes the waiters that their replies name.
    async fn prune(&mut self, requests: Vec<Request>) {
        for request in requests {
            if let Ok(replies) = self.send(&[&request]).await {
                replies.iter().for_each(|reply| self.wake(reply));
            }
        }
    }
}
