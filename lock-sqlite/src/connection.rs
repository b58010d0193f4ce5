//! A connection that runs requests in FIFO order.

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

use crate::{
    error::{busy_timeout_error, is_busy, to_store_error},
    statements::PREPARE,
};

/// The path and options with which connections open the file.
#[derive(Clone, Debug)]
pub(crate) struct File {
    pub(crate) path: Arc<Path>,
    pub(crate) busy_timeout: Duration,
}

impl File {
    pub(crate) fn new(path: PathBuf, busy_timeout: Duration) -> Self {
        Self {
            path: path.into(),
            busy_timeout,
        }
    }

    pub(crate) fn options(&self) -> SqliteConnectOptions {
        SqliteConnectOptions::new()
            .filename(&self.path)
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

async fn prepare(connection: &mut SqliteConnection) -> Result<(), sqlx::Error> {
    sqlx::raw_sql(PREPARE).execute(connection).await.map(drop)
}

/// A connection that opens on first use and reopens after a failure.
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
    Open(SqliteConnection),
    Closed,
}

impl Connection {
    pub(crate) fn unopened(file: File) -> Self {
        Self::new(file, State::Unopened)
    }

    fn new(file: File, state: State) -> Self {
        Self {
            file,
            state: Arc::new(Mutex::new(state)),
            inline: Arc::default(),
        }
    }

    pub(crate) fn file(&self) -> &File {
        &self.file
    }

    pub(crate) async fn open(
        file: File,
        mut connection: SqliteConnection,
    ) -> Result<Self, StoreError> {
        prepare(&mut connection)
            .await
            .map_err(|error| file.error(error))?;
        Ok(Self::new(file, State::Open(connection)))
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
        let State::Open(connection) = self.run_in_order(take).await? else {
            return Ok(());
        };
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
    async fn execute(
        &self,
        mut state: OwnedMutexGuard<State>,
        query: Query<'static, Sqlite, SqliteArguments>,
    ) -> Result<Vec<SqliteRow>, StoreError> {
        if let State::Unopened = *state {
            let open = async {
                let mut connection = self.options().connect().await?;
                prepare(&mut connection).await.map(|()| connection)
            };
            *state = State::Open(open.await.map_err(|error| self.error(error))?);
        }
        let State::Open(connection) = &mut *state else {
            return Err(StoreError::closed());
        };
        let rows = self.retry_while_busy(connection, query).await;
        if let Err(sqlx::Error::WorkerCrashed) = rows {
            *state = State::Unopened;
        }
        rows.map_err(|error| self.error(error))
    }

    /// Replaces SQLite's busy handler, which sleeps for at least 1 ms, 20 times as long as a write takes.
    async fn retry_while_busy(
        &self,
        connection: &mut SqliteConnection,
        mut query: Query<'static, Sqlite, SqliteArguments>,
    ) -> Result<Vec<SqliteRow>, sqlx::Error> {
        let arguments = query.take_arguments().map_err(sqlx::Error::Encode)?;
        let (arguments, sql) = (arguments.unwrap_or_default(), query.sql());
        let until = Instant::now() + self.busy_timeout;
        let mut tries = 0;
        loop {
            let query = sqlx::query_with(sql.clone(), arguments.clone());
            match query.fetch_all(&mut *connection).await {
                Err(error) if is_busy(&error) && Instant::now() < until => tries += 1,
                answer => return answer,
            }
            let pause = Duration::from_millis(tries / TRIES_PER_BACKOFF_STEP).min(MAX_PAUSE);
            if !pause.is_zero() {
                tokio::time::sleep(pause).await;
            }
        }
    }
}
