//! A connection that is replaced when it breaks.

use std::{sync::Arc, time::Duration};

use lock_core::{
    StoreError,
    backend::{Elapsed, jitter, timeout},
};
use sqlx::Connection;
use tokio::time::{Instant, sleep};

use crate::{
    connection::{Backend, Connector, Session, no_answer},
    error::{breaks_connection, sqlstate, store_error},
};

/// How often a request is sent if its connection breaks.
const TRIES: u32 = 4;

/// After so long without a reply, a connection may be dead: firewalls drop idle ones, usually after
/// minutes, some after seconds.
const QUIET: Duration = Duration::from_secs(5);

/// How long such a connection may take to answer a ping before it is replaced.
const QUIET_LIMIT: Duration = Duration::from_secs(1);

pub(crate) struct Reconnecting {
    connector: Arc<Connector>,
    session: Option<Session>,
    /// When the server last answered.
    answered: Instant,
    /// The server process of a connection that was abandoned with a statement in flight.
    abandoned: Option<Backend>,
}

/// The attempts to send one request. Every request may be repeated.
#[derive(Default)]
pub(crate) struct Tries {
    /// How many connections broke.
    closed: u32,
    /// Whether an earlier attempt may have been applied.
    pub(crate) may_be_applied: bool,
}

pub(crate) enum Failure {
    /// There is no connection, or no reply.
    Connection(StoreError),
    /// The server refused the statement.
    Statement(sqlx::Error),
}

impl From<Failure> for StoreError {
    fn from(failure: Failure) -> Self {
        match failure {
            Failure::Connection(error) => error,
            Failure::Statement(error) => store_error(error),
        }
    }
}

impl Reconnecting {
    pub(crate) fn new(connector: Arc<Connector>, session: Option<Session>) -> Self {
        Self {
            connector,
            session,
            answered: Instant::now(),
            abandoned: None,
        }
    }

    /// Returns a connection for the next attempt, and the time limit for its reply.
    pub(crate) async fn session(&mut self) -> Result<(&mut Session, Duration), Failure> {
        let session = match self.take_usable().await {
            Some(session) => session,
            None => self.connect().await.map_err(Failure::Connection)?,
        };
        Ok((self.session.insert(session), self.connector.request_timeout))
    }

    /// An idle connection is tested with a ping, because the reply to a write may be slow on a healthy one.
    async fn take_usable(&mut self) -> Option<Session> {
        let session = self.session.take();
        let mut session = session.filter(|session| self.connector.is_current(session))?;
        if self.answered.elapsed() > QUIET {
            let limit = self.connector.request_timeout.min(QUIET_LIMIT);
            let Ok(answer) = timeout(limit, session.connection.ping()).await else {
                self.connector.primary.try_others_first(session.changes);
                return None;
            };
            answer.ok()?;
        }
        Some(session)
    }

    /// Evaluates the reply to an attempt. `None` means: try again, the connection was replaced.
    pub(crate) async fn finish<T>(
        &mut self,
        tries: &mut Tries,
        answer: Result<Result<T, sqlx::Error>, Elapsed>,
    ) -> Result<Option<T>, Failure> {
        let Ok(answer) = answer else {
            if let Some(session) = &self.session {
                self.connector.primary.try_others_first(session.changes);
            }
            self.abandon();
            let error = no_answer(self.connector.request_timeout);
            return Err(Failure::Connection(error));
        };
        self.answered = Instant::now();
        let error = match answer {
            Err(error) if breaks_connection(&error) => error,
            answer => return answer.map(Some).map_err(Failure::Statement),
        };
        self.abandon();
        tries.closed += 1;
        // A read-only server has changed nothing. One more attempt finds its successor, if there is one.
        let is_read_only = sqlstate(&error).as_deref() == Some("25006");
        tries.may_be_applied |= !is_read_only;
        let error = store_error(error);
        if tries.closed >= if is_read_only { 2 } else { TRIES } || !error.is_transient() {
            return Err(Failure::Connection(error));
        }
        sleep(jitter(Duration::from_millis(5) * tries.closed)).await;
        Ok(None)
    }

    async fn connect(&mut self) -> Result<Session, StoreError> {
        let mut session = self.connector.connect().await?;
        if let Some(backend) = &self.abandoned {
            let ended = timeout(Duration::from_secs(2), session.terminate(backend)).await;
            if !matches!(ended, Ok(Ok(()))) {
                let message = "an abandoned statement is still running";
                return Err(StoreError::transient(message));
            }
            self.abandoned = None;
        }
        Ok(session)
    }

    fn abandon(&mut self) {
        if let Some(session) = self.session.take() {
            self.abandoned = Some(session.backend);
        }
    }

    pub(crate) async fn close(self) {
        if let Some(session) = self.session {
            let _ = timeout(Duration::from_secs(1), session.connection.close()).await;
        }
    }
}
