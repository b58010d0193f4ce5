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

/// How long such a connection may take to answer before it is replaced.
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
    /// Whether the current connection was idle for long before.
    may_be_dead: bool,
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
    pub(crate) async fn session(
        &mut self,
        tries: &mut Tries,
    ) -> Result<(&mut Session, Duration), Failure> {
        let limit = self.connector.request_timeout;
        let session = self.session.take();
        let session = match session.filter(|session| self.connector.is_current(session)) {
            Some(session) => {
                // A firewall may have dropped an idle connection silently.
                tries.may_be_dead = self.answered.elapsed() > QUIET;
                session
            }
            None => {
                tries.may_be_dead = false;
                self.connect().await.map_err(Failure::Connection)?
            }
        };
        let limit = if tries.may_be_dead {
            limit.min(QUIET_LIMIT)
        } else {
            limit
        };
        Ok((self.session.insert(session), limit))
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
            if tries.may_be_dead {
                tries.may_be_applied = true;
                return Ok(None);
            }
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
