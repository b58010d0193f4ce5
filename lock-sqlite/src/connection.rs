//! A connection to the file, which serves one request after the other.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, Instant},
};

use futures_util::{
    FutureExt,
    future::{BoxFuture, WeakShared},
};
use lock_core::{StoreError, backend::timeout};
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
    error::{explain, is_busy, too_busy},
    statements::PREPARE,
};

/// The file, as every connection opens it.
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
            // No sync for each commit: a power failure also ends every holder, and later tokens are
            // larger because they follow the clock.
            .synchronous(SqliteSynchronous::Normal)
            // In KiB, enough for 100,000 locks: each is read again for each renewal.
            .pragma("cache_size", "-20000")
            // The statements of dropped futures wait here; the next sender must not block.
            .command_buffer_size(1024)
            .thread_name(|_| "distlock-sqlite".to_owned())
            .disable_statement_logging()
    }

    /// Limits the time of a call. The busy timeout ends it earlier, unless other calls are ahead of it.
    pub(crate) async fn within_limit<T>(
        &self,
        call: impl Future<Output = Result<T, StoreError>>,
    ) -> Result<T, StoreError> {
        let limit = self.busy_timeout + Duration::from_millis(500);
        let answer = timeout(limit, call).await;
        answer.unwrap_or_else(|_| Err(too_busy(&self.path, limit)))
    }

    pub(crate) fn error(&self, error: sqlx::Error) -> StoreError {
        explain(&self.path, self.busy_timeout, error)
    }
}

async fn prepare(connection: &mut SqliteConnection) -> Result<(), sqlx::Error> {
    sqlx::raw_sql(PREPARE).execute(connection).await.map(drop)
}

/// A connection that is opened when it is first used, and again after it broke.
///
/// sqlx runs every connection on its own thread: the statement of a dropped future is still executed, before all
/// later ones.
///
/// No request depends on another caller being polled. One that finds the connection idle runs in its caller's
/// future, which is fastest. One that has to wait runs in a task, and so does the rest of the request ahead.
#[derive(Clone, Debug)]
pub(crate) struct Connection {
    file: File,
    state: Arc<Mutex<State>>,
    /// The request that runs in its caller's future, until a task takes it over.
    inline: Arc<parking_lot::Mutex<Option<WeakShared<BoxFuture<'static, ()>>>>>,
}

/// How often a request that finds the file locked is repeated without a pause. After the same number of
/// tries the pause gets a millisecond longer.
const AT_ONCE: u64 = 10;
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

    /// All rows of one request.
    ///
    /// A statement commits only at its end: a caller that left after the first row would miss the error of
    /// a full disk.
    pub(crate) async fn rows(
        &self,
        query: Query<'static, Sqlite, SqliteArguments>,
    ) -> Result<Vec<SqliteRow>, StoreError> {
        let file = self.file.clone();
        let request = |state| async move { file.execute(state, query).await };
        self.file.within_limit(self.in_turn(request)).await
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
        let State::Open(connection) = self.in_turn(take).await? else {
            return Ok(());
        };
        let closed = async {
            connection
                .close()
                .await
                .map_err(|error| self.file.error(error))
        };
        self.file.within_limit(closed).await
    }

    /// Runs a request after all earlier ones. It is canceled with this future.
    async fn in_turn<T, F>(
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
        let rows = self.repeat_while_busy(connection, query).await;
        if let Err(sqlx::Error::WorkerCrashed) = rows {
            *state = State::Unopened;
        }
        rows.map_err(|error| self.error(error))
    }

    /// SQLite itself would sleep for at least 1 ms, 20 times as long as another process needs to write.
    async fn repeat_while_busy(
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
            let pause = Duration::from_millis(tries / AT_ONCE).min(MAX_PAUSE);
            if !pause.is_zero() {
                tokio::time::sleep(pause).await;
            }
        }
    }
}
