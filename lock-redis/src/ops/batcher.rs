//! Runs the operations' scripts, and batches attempts and releases under load.

use std::{
    collections::VecDeque,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use futures_util::future::{BoxFuture, join_all};
use lock_core::{
    LockKey, StoreError,
    backend::{self, QueuedRequest, Transport, connection::may_be_refusal},
};
use redis::{Cmd, Value};
use tokio::join;

use crate::{
    connection::{Connection, Reply, script::Lua},
    error::{Failure, Refusal, unexpected_reply},
    ops::{
        batch::{Batch, Exclusive, Format, Operation, Request, Shared},
        scripts::Scripts,
    },
    record::{Part, add_keys},
};

pub(crate) type Batcher = backend::Batcher<Commands>;

#[derive(Debug)]
pub(crate) struct Commands {
    pub(crate) connection: Arc<Connection>,
    pub(crate) scripts: Arc<Scripts>,
    pub(crate) format: Format,
    /// Whether a script may use the keys of several locks. A cluster forbids that, which may only become known from a
    /// CROSSSLOT error.
    pub(crate) may_batch: Arc<AtomicBool>,
}

impl Commands {
    fn may_batch(&self) -> bool {
        self.may_batch.load(Ordering::Relaxed)
    }

    /// Returns whether to retry a failed batch one lock at a time. Disables batching after a CROSSSLOT error.
    fn should_split(&self, failure: &Failure) -> bool {
        if failure.is(Refusal::CrossSlot) {
            self.may_batch.store(false, Ordering::Relaxed);
        }
        may_be_refusal(&failure.error)
    }

    /// Runs a script over `locks` in batches, and returns one reply per lock, in order. `fill` adds the keys and
    /// arguments of one batch.
    pub(crate) async fn run_for_each<T: Sync>(
        &self,
        script: &Lua,
        locks: &[T],
        fill: impl Fn(&mut Cmd, &[T]) + Sync,
    ) -> Vec<Result<Value, Failure>> {
        /// With this many locks, a script takes a few milliseconds.
        const MAX_LOCKS: usize = 1000;
        let batch_size = if self.may_batch() { MAX_LOCKS } else { 1 };
        let batches = locks.chunks(batch_size).map(async |batch| {
            let error = match self.run_for(script, batch, &fill).await {
                Ok(answers) => return answers.into_iter().map(Ok).collect(),
                Err(error) => error,
            };
            if batch.len() > 1 && self.should_split(&error) {
                let unbatched = batch.chunks(1).map(|one| self.run_for(script, one, &fill));
                let answers = join_all(unbatched).await.into_iter();
                return answers.map(|answer| Ok(answer?.remove(0))).collect();
            }
            vec![Err(error); batch.len()]
        });
        join_all(batches).await.into_iter().flatten().collect()
    }

    async fn run_for<T: Sync>(
        &self,
        script: &Lua,
        locks: &[T],
        fill: impl Fn(&mut Cmd, &[T]) + Sync,
    ) -> Result<Vec<Value>, Failure> {
        let fill = |command: &mut Cmd| fill(command, locks);
        let reply = self.connection.run(script, &fill).await?;
        match (reply.value, reply.missing) {
            (_, Some(missing)) => Err(missing.into()),
            (Value::Array(answers), _) if answers.len() == locks.len() => Ok(answers),
            (reply, _) => Err(unexpected_reply(&reply).into()),
        }
    }

    /// Runs a script for one lock. `fill` adds the arguments.
    ///
    /// Boxed, so that the future of an operation stays small: larger ones take the allocator's slow path.
    pub(crate) fn run<'a>(
        &'a self,
        script: &'a Lua,
        key: &'a LockKey,
        parts: &'a [Part],
        fill: impl Fn(&mut Cmd) + Send + Sync + 'a,
    ) -> BoxFuture<'a, Result<Reply, Failure>> {
        let fill = move |command: &mut Cmd| {
            command.arg(parts.len());
            add_keys(command, &self.format.prefix, key, parts);
            fill(command);
        };
        Box::pin(async move { self.connection.run(script, &fill).await })
    }

    async fn send_as<B: Batch>(&self, mut batch: Vec<QueuedRequest<Self>>) {
        if batch.is_empty() {
            return;
        }
        batch.sort_by(|a, b| B::order(&a.request, &b.request));
        let requests: Vec<&Request> = batch.iter().map(|queued| &queued.request).collect();
        let fill = |command: &mut Cmd| B::fill(&self.format, command, &requests);
        let sent = self.connection.run(B::script(&self.scripts), &fill);
        let answer = sent.await.map(|reply| {
            let answers = B::answers(reply.value, &requests);
            (answers, reply.missing, reply.resent)
        });
        match answer {
            Ok((Some(answers), missing, resent)) => {
                for (queued, answer) in batch.into_iter().zip(answers) {
                    match answer {
                        Some(value) => queued.answer(Ok(Reply {
                            value,
                            missing: missing.clone(),
                            resent,
                        })),
                        None => queued.send_alone(resent),
                    }
                }
            }
            Err(error) if !self.should_split(&error) => {
                for queued in batch {
                    queued.answer(Err(error.clone()));
                }
            }
            // A single request may have caused the error.
            answer => {
                let may_be_applied = answer.is_err_and(|it| it.error.is_transient());
                for queued in batch {
                    queued.send_alone(may_be_applied);
                }
            }
        }
    }
}

impl Transport for Commands {
    type Request = Request;
    type Answer = Reply;
    type Error = Failure;

    const BATCH_FROM: usize = 16;

    fn may_queue(&self, _: &Request, _: &VecDeque<QueuedRequest<Self>>) -> bool {
        // A Redlock server that cannot vote yet must still release locks, but cannot run the batch scripts.
        self.may_batch() && self.connection.server().check_uptime().is_ok()
    }

    /// Takes half of the outstanding requests, so that the server and this process work in parallel.
    fn take_batch(
        &self,
        queue: &mut VecDeque<QueuedRequest<Self>>,
        in_flight: usize,
    ) -> Vec<QueuedRequest<Self>> {
        /// Limits how long one script blocks the server.
        const MAX_LOCKS: usize = 64;
        let half = (in_flight + queue.len()).div_ceil(2);
        queue
            .drain(..half.min(MAX_LOCKS).min(queue.len()))
            .collect()
    }

    async fn send_batch(&self, batch: Vec<QueuedRequest<Self>>) {
        let is_shared = |queued: &QueuedRequest<Self>| queued.request.operation.is_shared();
        let is_retry = |queued: &QueuedRequest<Self>| queued.request.operation == Operation::Retry;
        let (retries, batch): (Vec<_>, Vec<_>) = batch.into_iter().partition(is_retry);
        let (shared, exclusive) = batch.into_iter().partition(is_shared);
        join!(
            self.send_as::<Exclusive>(exclusive),
            self.send_as::<Shared>(shared)
        );
        retries.into_iter().for_each(|it| it.send_alone(false));
    }

    fn mark_repeated(reply: &mut Reply) {
        reply.resent = true;
    }

    fn operation_timeout(&self) -> Duration {
        self.connection.server().operation_timeout()
    }

    fn no_answer(&self) -> StoreError {
        self.connection.server().no_answer()
    }
}
