//! A connection that runs requests in FIFO order.

mod files;
mod marks;

use std::{
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, Instant},
};

use futures_util::{
    FutureExt,
    future::{BoxFuture, WeakShared},
};
use lock_core::{StoreError, backend::connection::reply_timeout};
use sqlx::{
    ConnectOptions, Connection as _, Execute, Sqlite, SqliteConnection,
    query::Query,
    sqlite::{SqliteArguments, SqliteConnectOptions, SqliteRow, SqliteSynchronous},
};
use tokio::{
    sync::{Mutex, OwnedMutexGuard, oneshot},
    task::unconstrained,
};

use self::files::{Files, Registration};
use crate::{
    error::{busy_timeout_error, is_busy, to_store_error},
    schema,
    statements::PREPARE,
};

/// The path and options with which connections open the file.
#[derive(Clone, Debug)]
pub(crate) struct File {
    pub(crate) path: Arc<Path>,
    pub(crate) busy_timeout: Duration,
    pub(crate) files: Arc<Files>,
}

/// An open connection. Its fields are dropped in this order.
#[derive(Debug)]
pub(crate) struct Session {
    registration: Registration,
    pub(crate) connection: SqliteConnection,
}

impl File {
    pub(crate) fn new(path: PathBuf, busy_timeout: Duration) -> Self {
        Self {
            files: Files::of(&path),
            path: path.into(),
            busy_timeout,
        }
    }

    /// Opens a connection to the files that are at the path now, and creates the database if it is missing. The caller must
    /// have no other connection open.
    pub(crate) async fn connect(&self) -> Result<Session, StoreError> {
        let (registration, options) = self.files.register(self.options()).await;
        let connection = options.connect().await.map_err(|error| self.error(error))?;
        Ok(Session {
            registration,
            connection,
        })
    }

    fn options(&self) -> SqliteConnectOptions {
        SqliteConnectOptions::new()
            .filename(&self.path)
            .create_if_missing(true)
            .busy_timeout(self.busy_timeout)
            // Commits are not synced: a power failure also stops every holder, and later tokens are larger because they
            // follow the clock.
            .synchronous(SqliteSynchronous::Normal)
            // In KiB. The cache fits 100,000 locks, because every renewal reads its row again.
            .pragma("cache_size", "-20000")
            // Statements of dropped futures stay in this buffer, and must not block the next request.
            .command_buffer_size(1024)
            .thread_name(|_| "distlock-sqlite".to_owned())
            .disable_statement_logging()
    }

    /// Runs `call` with a timeout. The busy timeout expires first, unless the call is queued behind others.
    pub(crate) async fn with_timeout<T>(
        &self,
        call: impl Future<Output = Result<T, StoreError>>,
    ) -> Result<T, StoreError> {
        let limit = self.busy_timeout + Duration::from_millis(500);
        let answer = reply_timeout(limit, call).await;
        answer.unwrap_or_else(|_| Err(busy_timeout_error(&self.path, limit)))
    }

    pub(crate) fn error(&self, error: sqlx::Error) -> StoreError {
        to_store_error(&self.path, self.busy_timeout, error)
    }
}

/// A connection that opens on first use and reopens after a failure, or when its files have been deleted.
///
/// sqlx runs every connection on its own thread: the statement of a dropped future is still executed, before all
/// later ones.
///
/// No request depends on another caller being polled. If the connection is idle, a request runs in its caller's future,
/// which is fastest. Otherwise it is spawned, and so is the unfinished request ahead of it.
#[derive(Clone, Debug)]
pub(crate) struct Connection {
    file: File,
    state: Arc<Mutex<State>>,
    /// The request that runs in its caller's future, until a task takes it over.
    inline: Arc<parking_lot::Mutex<Option<WeakShared<BoxFuture<'static, ()>>>>>,
}

/// While the file is locked, the retry delay starts at zero and grows by 1 ms after this many attempts.
const TRIES_PER_BACKOFF_STEP: u64 = 10;
const MAX_PAUSE: Duration = Duration::from_millis(10);

#[derive(Debug)]
enum State {
    Unopened,
    Open(Session),
    Closed,
}

impl State {
    /// Removes the session, so that the next request opens another.
    fn take(&mut self) -> Option<Session> {
        match std::mem::replace(self, Self::Unopened) {
            Self::Open(session) => Some(session),
            other => {
                *self = other;
                None
            }
        }
    }
}

impl Connection {
    pub(crate) fn unopened(file: File) -> Self {
        Self::new(file, State::Unopened)
    }

    fn new(file: File, state: State) -> Self {
        let state = Arc::new(Mutex::new(state));
        file.files.add(&state);
        Self {
            file,
            state,
            inline: Arc::default(),
        }
    }

    pub(crate) fn file(&self) -> &File {
        &self.file
    }

    pub(crate) async fn open(file: File, session: Session) -> Result<Self, StoreError> {
        let session = file.prepare(session).await?;
        Ok(Self::new(file, State::Open(session)))
    }

    /// Runs a query and returns all rows.
    ///
    /// A statement commits only when it completes, so stopping at the first row would miss a disk-full error.
    pub(crate) async fn rows(
        &self,
        query: Query<'static, Sqlite, SqliteArguments>,
    ) -> Result<Vec<SqliteRow>, StoreError> {
        let file = self.file.clone();
        let request = |state| async move { file.execute(state, query).await };
        self.file.with_timeout(self.run_in_order(request)).await
    }

    pub(crate) async fn row(
        &self,
        query: Query<'static, Sqlite, SqliteArguments>,
    ) -> Result<Option<SqliteRow>, StoreError> {
        Ok(self.rows(query).await?.into_iter().next())
    }

    /// Closes the connection, after the requests in flight.
    pub(crate) async fn close(&self) -> Result<(), StoreError> {
        let take = |mut state: OwnedMutexGuard<State>| async move {
            Ok(std::mem::replace(&mut *state, State::Closed))
        };
        let State::Open(Session {
            registration,
            connection,
        }) = self.run_in_order(take).await?
        else {
            return Ok(());
        };
        drop(registration);
        let closed = async {
            connection
                .close()
                .await
                .map_err(|error| self.file.error(error))
        };
        self.file.with_timeout(closed).await
    }

    /// Runs a request after all earlier ones. Dropping this future cancels the request.
    async fn run_in_order<T, F>(
        &self,
        request: impl FnOnce(OwnedMutexGuard<State>) -> F + Send + 'static,
    ) -> Result<T, StoreError>
    where
        T: Send + 'static,
        F: Future<Output = Result<T, StoreError>> + Send + 'static,
    {
        let (mut reply, answer) = oneshot::channel();
        // The first poll takes a place in the mutex's FIFO queue.
        let mut turn = Box::pin(unconstrained(self.state.clone().lock_owned()));
        let running = {
            let mut inline = self.inline.lock();
            let state = (&mut turn).now_or_never();
            let is_idle = state.is_some();
            let run = async move {
                let work = async {
                    match state {
                        Some(state) => request(state).await,
                        None => request(turn.await).await,
                    }
                };
                tokio::select! {
                    biased;
                    () = reply.closed() => {}
                    done = work => drop(reply.send(done)),
                }
            };
            let run = run.boxed().shared();
            if is_idle {
                *inline = run.downgrade();
                Some(run)
            } else {
                let ahead = inline.take();
                drop(inline);
                if let Some(ahead) = ahead.and_then(|ahead| ahead.upgrade()) {
                    tokio::spawn(ahead);
                }
                tokio::spawn(run);
                None
            }
        };
        if let Some(running) = running {
            running.await;
        }
        let ended = || StoreError::transient("the runtime that sent this request has shut down");
        answer.await.unwrap_or_else(|_| Err(ended()))
    }
}

impl File {
    /// Runs a query, and retries it while the file is locked. That replaces SQLite's busy handler, which sleeps for at least 1 ms,
    /// 20 times as long as a write takes.
    async fn execute(
        &self,
        mut state: OwnedMutexGuard<State>,
        mut query: Query<'static, Sqlite, SqliteArguments>,
    ) -> Result<Vec<SqliteRow>, StoreError> {
        let arguments = query.take_arguments();
        let arguments = arguments.map_err(|error| self.error(sqlx::Error::Encode(error)))?;
        let (arguments, sql) = (arguments.unwrap_or_default(), query.sql());
        let may_write = ["INSERT", "UPDATE", "DELETE"]
            .iter()
            .any(|it| sql.as_str().contains(it));
        let until = Instant::now() + self.busy_timeout;
        let mut tries = 0;
        loop {
            let query = sqlx::query_with(sql.clone(), arguments.clone());
            let connection = self.current(&mut state).await?;
            let writing = may_write.then(|| self.files.try_write());
            let answer = match writing {
                // This takes about as long as a statement that finds the file locked.
                Some(None) => connection.ping().await.map(|()| None),
                _ => query.fetch_all(connection).await.map(Some),
            };
            drop(writing);
            match answer {
                Ok(Some(rows)) => return Ok(rows),
                Ok(None) if Instant::now() < until => tries += 1,
                Ok(None) => return Err(busy_timeout_error(&self.path, self.busy_timeout)),
                Err(error) if is_busy(&error) && Instant::now() < until => tries += 1,
                Err(error) => {
                    if let sqlx::Error::WorkerCrashed = error {
                        *state = State::Unopened;
                    }
                    return Err(self.error(error));
                }
            }
            let pause = Duration::from_millis(tries / TRIES_PER_BACKOFF_STEP).min(MAX_PAUSE);
            if !pause.is_zero() {
                tokio::time::sleep(pause).await;
            }
        }
    }

    /// Returns a connection to the files that other processes see. This is checked before a statement, because a write through
    /// deleted side files could damage the database.
    async fn current<'a>(
        &self,
        state: &'a mut State,
    ) -> Result<&'a mut SqliteConnection, StoreError> {
        loop {
            match state {
                State::Open(session) if session.registration.is_current() => break,
                State::Closed => break,
                _ => drop(state.take()),
            }
            *state = State::Open(Box::pin(self.reopen()).await?);
        }
        match state {
            State::Open(session) => Ok(&mut session.connection),
            _ => Err(StoreError::closed()),
        }
    }

    async fn reopen(&self) -> Result<Session, StoreError> {
        self.prepare(schema::open(self).await?).await
    }

    async fn prepare(&self, mut session: Session) -> Result<Session, StoreError> {
        let prepared = sqlx::raw_sql(PREPARE)
            .execute(&mut session.connection)
            .await;
        prepared.map_err(|error| self.error(error))?;
        Ok(session)
    }
}

impl Session {
    /// Records that the tables are checked, and that SQLite has opened the side files.
    pub(crate) fn record_open(&self) {
        self.registration.record_open();
    }
}
