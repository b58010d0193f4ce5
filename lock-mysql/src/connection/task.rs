//! The task that owns a connection, and replaces it when it breaks.

use std::{
    collections::{HashMap, VecDeque},
    mem,
    sync::Arc,
    time::{Duration, Instant},
};

use lock_core::{
    LockKey, StoreError,
    backend::{
        connection::{NextRequest, Pacer, PendingRenewals, SocketWatch, check_idle, reply_timeout},
        instruments, timeout,
    },
};
use tokio::{sync::mpsc::UnboundedReceiver, task::yield_now};

use super::{
    batch::{Batch, Request, merge},
    session::{Connector, Session},
};
use crate::error::{Failure, is_disconnect, read_only, store_error};

/// The maximum number of requests that are merged at once.
const MAX_REQUESTS: usize = 256;
/// The size at which a packet takes no more statements. The smallest default of `max_allowed_packet` is 16 MiB.
const MAX_PACKET: usize = 1 << 20;
/// How long a row counts as locked by another session, unless a write shows otherwise.
const ASSUME_LOCKED_FOR: Duration = Duration::from_secs(60);

/// A request, when it was made, and the renewals that wait for it.
pub(super) type QueuedRequest = (Request, Instant, PendingRenewals);

pub(super) struct Task {
    connector: Arc<Connector>,
    session: Option<Session>,
    socket: SocketWatch,
    pacer: Pacer<StoreError>,
    /// When the server last answered.
    answered_at: Instant,
    /// The keys of statements that timed out on a row lock, with the time of the failure.
    locked: HashMap<LockKey, Instant>,
}

impl Task {
    pub(super) fn new(connector: Arc<Connector>, socket: SocketWatch) -> Self {
        Self {
            connector,
            session: None,
            socket,
            pacer: Pacer::default(),
            answered_at: Instant::now(),
            locked: HashMap::new(),
        }
    }

    pub(super) async fn run(mut self, mut queue: UnboundedReceiver<QueuedRequest>) {
        let limit = self.connector.options.settings.operation_timeout;
        while let Some(first) = self.receive(&mut queue).await {
            let (mut requests, requested_at, renewals) = collect(first, &mut queue).await;
            requests.retain(|request| !request.is_canceled());
            self.locked
                .retain(|_, since| since.elapsed() < ASSUME_LOCKED_FOR);
            let is_locked = |key: &LockKey| self.locked.contains_key(key);
            let next = if requests.iter().any(Request::may_release) {
                NextRequest::Release
            } else {
                NextRequest::Other
            };
            let mut batches = merge(requests, &self.connector.statements, is_locked).into();
            let sent = renewals.scope(self.send_all(&mut batches, next, requested_at));
            if let Err(error) = sent.await {
                batches.into_iter().for_each(|batch| batch.fail(&error));
            }
        }
        if let Some(session) = self.session {
            let _ = timeout(limit, session.close()).await;
        }
    }

    /// Waits for the next request, and meanwhile reports a connection that the server closes.
    async fn receive(
        &mut self,
        queue: &mut UnboundedReceiver<QueuedRequest>,
    ) -> Option<QueuedRequest> {
        let limit = self.connector.options.settings.operation_timeout;
        while let Some(session) = &mut self.session {
            tokio::select! {
                biased;
                request = queue.recv() => return request,
                () = self.socket.activity() => {}
            }
            let ping = timeout(limit, self.socket.request(session.ping()));
            if !matches!(ping.await, Ok(Ok(()))) {
                self.session = None;
                self.connector.record_disconnect();
            }
        }
        queue.recv().await
    }

    /// Sends the batches within the operation timeout. On error, the unanswered ones remain in `batches`.
    async fn send_all(
        &mut self,
        batches: &mut VecDeque<Batch>,
        next: NextRequest,
        requested_at: Instant,
    ) -> Result<(), StoreError> {
        let limit = self.connector.options.settings.operation_timeout;
        // Reconnect at most once, because the callers retry with backoff.
        let mut may_reconnect = false;
        if let Some(mut session) = self.session.take() {
            let (silence, connector) = (self.answered_at.elapsed(), &self.connector);
            let ping = async { self.socket.request(session.ping()).await.is_ok() };
            let replacement = async {
                let connect = Box::pin(connector.connect(connector.look_up().await?, limit));
                self.socket.connect(connect).await
            };
            let replaced = check_idle(silence, next, limit, ping, replacement).await;
            if !matches!(replaced, Ok(None)) {
                connector.record_disconnect();
            }
            let replaced = replaced?;
            may_reconnect = replaced.is_none();
            self.session = Some(replaced.unwrap_or(session));
        }
        let mut end = Instant::now() + limit;
        while !batches.is_empty() {
            let mut session = match self.session.take() {
                Some(session) => session,
                None => {
                    // The DNS lookup has its own timeout.
                    let left = end.saturating_duration_since(Instant::now());
                    let left = Duration::from_millis(left.as_micros().div_ceil(1000) as u64);
                    let attempt = async {
                        let target = self.connector.look_up().await?;
                        end = Instant::now() + left;
                        let connect = Box::pin(self.connector.connect(target, left));
                        self.socket.connect(connect).await
                    };
                    let session = self
                        .pacer
                        .run(requested_at.elapsed(), Box::pin(attempt))
                        .await?;
                    self.answered_at = Instant::now();
                    session
                }
            };
            batches.retain(|batch| !batch.is_canceled());
            let left = end.saturating_duration_since(Instant::now());
            let sent = reply_timeout(left, self.send_packet(&mut session, batches)).await;
            let error = match sent.map_err(|_| self.connector.timeout_error())? {
                Ok(true) => {
                    self.session = Some(session);
                    continue;
                }
                Ok(false) => {
                    self.connector.record_read_only();
                    let _ = timeout(left, session.close()).await;
                    read_only()
                }
                Err(error) => error,
            };
            if !mem::take(&mut may_reconnect) {
                return Err(error);
            }
        }
        Ok(())
    }

    /// Sends the first batches in one round trip. Returns whether the server accepts writes, or an error if the
    /// connection broke.
    async fn send_packet(
        &mut self,
        session: &mut Session,
        batches: &mut VecDeque<Batch>,
    ) -> Result<bool, StoreError> {
        let (mut sql, mut sent) = (String::new(), 0);
        while let Some(batch) = batches.get(sent).filter(|_| sql.len() < MAX_PACKET) {
            for statement in &batch.statements {
                sql.extend([statement, ";"]);
            }
            sent += 1;
        }
        if sql.pop().is_none() {
            return Ok(true);
        }
        let mut outputs = Vec::new();
        let result = self.socket.request(session.run(sql, &mut outputs)).await;
        self.answered_at = Instant::now();
        if outputs.iter().any(|output| output.count > 0) {
            self.connector.record_write(session);
        }
        let (mut outputs, mut is_writable) = (outputs.into_iter(), true);
        while let Some(batch) =
            batches.pop_front_if(|batch| batch.statements.len() <= outputs.len())
        {
            if !self.locked.is_empty() {
                for key in batch.rows() {
                    self.locked.remove(key);
                }
            }
            let own = outputs.by_ref().take(batch.statements.len()).collect();
            is_writable &= batch.answer(own);
            sent -= 1;
        }
        let Err(error) = result else {
            return Ok(is_writable);
        };
        let failure = Failure::of(&error);
        if failure == Failure::Broken && is_disconnect(&error) {
            self.connector.record_disconnect();
        }
        let error = store_error(error);
        if failure == Failure::Broken {
            for batch in batches.iter_mut().take(sent) {
                batch.repeat(&self.connector.statements);
            }
            return Err(error);
        }
        // The server has not started the batches behind this one.
        let batch = batches.pop_front().ok_or_else(|| error.clone())?;
        match failure {
            Failure::Conflict => {
                instruments::conflict("mysql");
                batch.answer_contended(outputs.len(), true, &error);
            }
            Failure::Locked => {
                let rows = batch.rows().into_iter();
                self.locked
                    .extend(rows.map(|key| (key.clone(), Instant::now())));
                batch.answer_contended(outputs.len(), false, &error);
            }
            Failure::Rejected => batch.answer_rejected(&error),
            _ => batch.fail(&error),
        }
        Ok(is_writable && failure != Failure::ReadOnly)
    }
}

/// Lets ready tasks run for as long as they add requests, so that concurrent ones share a round trip. Also returns the
/// time of the last request, and the renewals among them.
async fn collect(
    (first, mut requested_at, mut renewals): QueuedRequest,
    queue: &mut UnboundedReceiver<QueuedRequest>,
) -> (Vec<Request>, Instant, PendingRenewals) {
    let mut requests = vec![first];
    while requests.len() < MAX_REQUESTS {
        let before = requests.len();
        yield_now().await;
        let more = std::iter::from_fn(|| queue.try_recv().ok());
        for (request, at, own) in more.take(MAX_REQUESTS - before) {
            requests.push(request);
            requested_at = at;
            renewals.add(&own);
        }
        if requests.len() == before {
            break;
        }
    }
    (requests, requested_at, renewals)
}
