//! The connection of a handle. One task owns it, and sends all waiting requests in one round trip.

mod batch;
mod session;
mod task;

use std::{collections::HashMap, sync::Arc, time::Instant};

use lock_core::{
    Claim, LockKey, StoreError, Ttl,
    backend::{
        Tried,
        connection::{PendingRenewals, SocketWatch},
    },
};
use parking_lot::Mutex;
use tokio::{
    sync::{mpsc, oneshot},
    task::JoinHandle,
};

pub(crate) use self::session::{Connector, Output};
use self::{
    batch::{Reply, Request},
    task::{QueuedRequest, Task},
};
use crate::{
    record::{LoadedLock, Row},
    statements::{Detail, QueueChange},
};

/// A change that takes one statement for any number of locks, provided that each has at most one hold.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Shortcut {
    Grant(Ttl),
    Renew(Ttl),
    /// The renewal of a shared hold, which also works in a group.
    Extend(Ttl),
    Release,
}

/// A consistent read of several locks.
#[derive(Debug)]
pub(crate) struct Snapshot {
    now_micros: i64,
    /// The ID of the server that was read.
    pub(crate) server: u64,
    rows: HashMap<Vec<u8>, Vec<Row>>,
}

impl Snapshot {
    pub(crate) fn lock(&self, key: &LockKey) -> Result<LoadedLock, StoreError> {
        let rows = self.rows.get(key.as_str().as_bytes());
        LoadedLock::parse(self.now_micros, rows.map_or(&[], Vec::as_slice))
    }
}

/// The result of a sequence of statements.
#[derive(Debug)]
pub(crate) struct ExecutionReply {
    pub(crate) result: Execution,
    /// Whether they were resent after a broken connection, and so may have been applied before.
    pub(crate) is_repeated: bool,
}

/// Whether statements have run.
#[derive(Debug)]
pub(crate) enum Execution {
    /// All statements ran. There is an output for each, except after a queue change.
    Done(Vec<Output>),
    /// The first statement lost a conflict with a concurrent write, and the others were skipped.
    Conflict,
}

/// Sends requests in the order of their arrival. A request whose future is dropped may still be sent, but not after a
/// later one.
#[derive(Debug)]
pub(crate) struct Connection {
    pub(crate) connector: Arc<Connector>,
    is_dedicated: bool,
    state: Mutex<State>,
}

#[derive(Debug)]
enum State {
    Unused,
    Running(mpsc::UnboundedSender<QueuedRequest>, JoinHandle<()>),
    Closed,
}

impl Connection {
    /// Connects lazily, on the runtime of the first request.
    pub(crate) fn new(connector: Arc<Connector>, is_dedicated: bool) -> Self {
        Self {
            connector,
            is_dedicated,
            state: Mutex::new(State::Unused),
        }
    }

    /// Tries a shortcut. Except for [`Shortcut::Extend`], there must be no other one in flight for the same lock.
    pub(crate) async fn try_shortcut(
        &self,
        shortcut: Shortcut,
        claim: &Claim,
    ) -> Result<Tried, StoreError> {
        self.send(|reply| Request::Shortcut(shortcut, (claim.clone(), reply)))
            .await
    }

    /// Reads locks. Fails if the server is read-only, since a replica may be behind.
    pub(crate) async fn load(
        &self,
        keys: Vec<LockKey>,
        detail: Detail,
    ) -> Result<Arc<Snapshot>, StoreError> {
        self.send(|reply| Request::Load(detail, (keys, reply)))
            .await
    }

    /// Updates a lock's queue without writing its row.
    pub(crate) async fn change_queue(
        &self,
        change: QueueChange,
    ) -> Result<ExecutionReply, StoreError> {
        self.send(|reply| Request::Queue(change, reply)).await
    }

    /// Runs statements, each in its own transaction, up to the first that fails. They must be safe to resend.
    ///
    /// `row` is the lock whose row they write, if any.
    pub(crate) async fn execute(
        &self,
        row: Option<&LockKey>,
        statements: Vec<String>,
    ) -> Result<ExecutionReply, StoreError> {
        self.send(|reply| Request::Script(row.cloned(), statements, reply))
            .await
    }

    /// Runs statements that only read, and so cannot lose a conflict.
    pub(crate) async fn read(&self, statements: Vec<String>) -> Result<Vec<Output>, StoreError> {
        match self.execute(None, statements).await?.result {
            Execution::Done(outputs) => Ok(outputs),
            Execution::Conflict => Err(StoreError::transient(
                "a read conflicted with a concurrent write",
            )),
        }
    }

    /// Runs one statement and returns its result, which is empty after a conflict.
    pub(crate) async fn query(&self, statement: String) -> Result<Output, StoreError> {
        match self.execute(None, vec![statement]).await?.result {
            Execution::Done(mut outputs) => Ok(outputs.pop().unwrap_or_default()),
            Execution::Conflict => Ok(Output::default()),
        }
    }

    async fn send<T>(&self, request: impl FnOnce(Reply<T>) -> Request) -> Result<T, StoreError> {
        let (reply, answer) = oneshot::channel();
        // A request that cannot be queued drops its sender, which is reported below.
        let queued = (request(reply), Instant::now(), PendingRenewals::current());
        drop(self.sender()?.send(queued));
        let ended = || StoreError::transient("the runtime that sent this request has shut down");
        answer.await.unwrap_or_else(|_| Err(ended()))
    }

    /// Starts the task if there is none, or if it has ended with its runtime.
    fn sender(&self) -> Result<mpsc::UnboundedSender<QueuedRequest>, StoreError> {
        let mut state = self.state.lock();
        match &*state {
            State::Closed => return Err(StoreError::closed()),
            State::Running(sender, _) if !sender.is_closed() => return Ok(sender.clone()),
            _ => {}
        }
        let (sender, requests) = mpsc::unbounded_channel();
        let socket = self
            .is_dedicated
            .then(SocketWatch::enabled)
            .unwrap_or_default();
        let task = tokio::spawn(Task::new(self.connector.clone(), socket).run(requests));
        *state = State::Running(sender.clone(), task);
        Ok(sender)
    }

    pub(crate) fn is_closed(&self) -> bool {
        matches!(*self.state.lock(), State::Closed)
    }

    /// Rejects new requests. Returns the task, which exits after the pending ones.
    pub(crate) fn close(&self) -> Option<JoinHandle<()>> {
        match std::mem::replace(&mut *self.state.lock(), State::Closed) {
            State::Running(_, task) => Some(task),
            _ => None,
        }
    }
}
