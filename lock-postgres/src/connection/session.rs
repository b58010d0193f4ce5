//! Runs statements on a database session.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use async_trait::async_trait;
use lock_core::{StoreError, backend::connection::NextRequest};
use sqlx::{AssertSqlSafe, PgConnection, Row, postgres::PgRow};

use super::{Query, ServerFacts, batch::Statements, latch};
use crate::{
    error::{breaks_connection, store_error},
    schema::Names,
};

/// A database session. It only carries requests; no lock depends on it.
pub(crate) struct Session {
    pub(crate) connection: PgConnection,
    pub(super) pooled: bool,
    pub(super) statements: Statements,
    /// The [statement](super::commit::flush) that completes a split commit, unless this session cannot split commits.
    pub(super) flush: Option<Arc<str>>,
    /// When a statement last waited long for a latch.
    pub(super) contended_at: Option<Instant>,
    /// Shared by all sessions of the store.
    pub(super) congestion: Arc<latch::Congestion>,
    /// See [`latch::NEAR`].
    pub(super) is_near: bool,
    pub(crate) begin: Arc<str>,
    pub(crate) backend: Backend,
    pub(crate) facts: ServerFacts,
    /// The number of primary changes when this session was opened.
    pub(crate) changes: u64,
}

/// Identifies a server process, even after its pid was reused.
#[derive(Clone, Debug)]
pub(crate) struct Backend {
    pub(super) pid: i32,
    pub(super) started: Option<String>,
}

/// A statement that is sent outside a batch, and retried if the connection breaks.
#[async_trait]
pub(crate) trait Statement: Send + Sync {
    async fn send(&self, session: &mut Session, names: &Names) -> Result<Vec<PgRow>, sqlx::Error>;

    /// Whether the statement may release a lock.
    fn kind(&self) -> NextRequest {
        NextRequest::Other
    }
}

impl Session {
    /// See [`latch`].
    pub(super) fn is_contended(&self) -> bool {
        self.contended_at
            .is_some_and(|at| at.elapsed() < latch::CONTENDED_FOR)
    }

    /// Runs a statement that takes latches, and returns its rows once they may be reported. It must have the
    /// [columns](super::commit::columns). `query` is told whether to split the commit.
    pub(crate) async fn write<'a>(
        &mut self,
        query: impl FnOnce(bool) -> Query<'a>,
    ) -> Result<Vec<PgRow>, sqlx::Error> {
        let start = Instant::now();
        // The statement may have been applied, so this must not look like its refusal. The request is sent again on a new
        // session, as after a lost reply.
        let unflushed = |error: sqlx::Error| match error {
            error if breaks_connection(&error) => error,
            error => sqlx::Error::Protocol(format!("cannot flush a commit: {error}")),
        };
        let rows = match self.flush.clone().filter(|_| self.is_contended()) {
            None => self.rows(query(false)).await?,
            // A pooler could send a second message to another server, after a failover.
            Some(flush) if self.pooled => {
                let (begin, sql) = (&self.begin, query(true).with_constants()?);
                let both = format!("{begin}; {sql}; COMMIT; {begin}; {flush}; COMMIT");
                self.script(both).await.map_err(unflushed)?
            }
            Some(flush) => {
                let rows = self.rows(query(true)).await?;
                let mut needs_flush = false;
                for row in &rows {
                    needs_flush |= row.try_get::<Option<bool>, _>("needs_flush")? == Some(true);
                }
                if needs_flush {
                    self.rows(Query::new(flush)).await.map_err(unflushed)?;
                }
                rows
            }
        };
        let total = start.elapsed();
        self.is_near |= total < latch::NEAR;
        // Behind a pooler, every split commit waits for the disk.
        let is_cheap = self.is_near && !self.pooled;
        let cost = |waited| {
            if is_cheap {
                Duration::ZERO
            } else {
                total.saturating_sub(waited)
            }
        };
        // A wait is negative if the server's clock was set back.
        let mut longest = 0.0_f64;
        for row in &rows {
            longest = longest.max(row.try_get::<Option<f64>, _>("waited")?.unwrap_or(0.0));
        }
        let waited = Duration::try_from_secs_f64(longest).unwrap_or_default();
        if latch::is_long_wait(waited, cost(waited)) {
            self.contended_at = Some(Instant::now());
        }
        self.congestion.record(waited);
        Ok(rows)
    }

    /// Runs a statement in its own transaction, and returns its rows.
    ///
    /// The server commits without waiting for this process, so a slow or paused process keeps no row locked.
    pub(crate) async fn rows(&mut self, query: Query<'_>) -> Result<Vec<PgRow>, sqlx::Error> {
        if !self.pooled {
            let arguments = query.arguments()?;
            let query = sqlx::query_with(AssertSqlSafe(query.sql), arguments);
            return query.fetch_all(&mut self.connection).await;
        }
        // One message. With parameters, sqlx would prepare, execute and commit in a round trip each.
        let sql = format!("{}; {}; COMMIT", self.begin, query.with_constants()?);
        self.script(sql).await
    }

    /// Sends statements of a transaction in one message.
    async fn script(&mut self, sql: String) -> Result<Vec<PgRow>, sqlx::Error> {
        let script = sqlx::raw_sql(AssertSqlSafe(sql));
        let rows = script.fetch_all(&mut self.connection).await;
        if rows.as_ref().is_err_and(|error| !breaks_connection(error)) {
            // An error skips the rest of the message, and leaves the transaction open.
            // https://www.postgresql.org/docs/current/protocol-flow.html#PROTOCOL-FLOW-MULTI-STATEMENT
            let rollback = sqlx::raw_sql("ROLLBACK");
            rollback.execute(&mut self.connection).await?;
        }
        rows
    }

    /// Terminates another server process, if it still exists.
    pub(crate) async fn terminate(&mut self, backend: &Backend) -> Result<(), sqlx::Error> {
        let (false, Some(started)) = (self.pooled, &backend.started) else {
            return Ok(());
        };
        let query = |selected: &str| {
            let sql = format!(
                "SELECT {selected} FROM pg_stat_get_activity($1)
                 WHERE extract(epoch FROM backend_start)::text = $2"
            );
            Query::new(sql).bind(backend.pid).bind(started.clone())
        };
        // Postgres checks the permission for a function even if no row calls it.
        if self.rows(query("pid")).await?.is_empty() {
            return Ok(());
        }
        let terminate = query("pg_terminate_backend(pid, 1000)");
        match self.rows(terminate).await?.first() {
            Some(row) if !row.try_get::<bool, _>(0)? => Err(sqlx::Error::Protocol(
                "the server process did not terminate in time".into(),
            )),
            _ => Ok(()),
        }
    }
}

/// Runs a query that returns one row.
pub(crate) async fn query_one(session: &mut Session, sql: &str) -> Result<PgRow, StoreError> {
    let query = Query::new(sql);
    let row = session.rows(query).await.map_err(store_error)?.pop();
    row.ok_or_else(|| StoreError::permanent("the server returned no row"))
}
