//! A connection that is replaced when it breaks.

use std::{sync::Arc, time::Duration};

use lock_core::{
    StoreError,
    backend::{
        Elapsed,
        connection::{Liveness, NextRequest, check_idle},
        jitter, timeout,
    },
};
use sqlx::Connection;
use tokio::time::{Instant, sleep};

use crate::{
    connection::{Backend, Connector, Session, no_answer},
    error::{breaks_connection, sqlstate, store_error},
};

/// How often a request is sent if its connection breaks.
const TRIES: u32 = 4;

pub(crate) struct Reconnecting {
    connector: Arc<Connector>,
    session: Option<Session>,
    /// When the server last answered.
    answered: Instant,
    /// When the last statement was sent.
    sent: Instant,
    /// The server process of a connection that was abandoned with that statement in flight.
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
            sent: Instant::now(),
            abandoned: None,
        }
    }

    /// Returns a connection for the next attempt, and the time limit for its reply.
    pub(crate) async fn session(
        &mut self,
        next: NextRequest,
    ) -> Result<(&mut Session, Duration), Failure> {
        let session = match self.take_usable(next).await {
            Some(session) => session,
            None => self.connect().await.map_err(Failure::Connection)?,
        };
        self.sent = Instant::now();
        Ok((self.session.insert(session), self.connector.request_timeout))
    }

    async fn take_usable(&mut self, next: NextRequest) -> Option<Session> {
        let session = self.session.take();
        let mut session = session.filter(|session| self.connector.is_current(session))?;
        let ping = async { session.connection.ping().await.is_ok() };
        match check_idle(self.answered.elapsed(), next, ping).await {
            Liveness::Alive => return Some(session),
            Liveness::Broken => {}
            Liveness::Silent => self.connector.primary.try_others_first(session.changes),
        }
        None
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

    /// Opens a session, and terminates the abandoned one so that its statement cannot take effect after later ones.
    ///
    /// If that fails, for example for lack of the permission, requests fail only until the statement's
    /// `statement_timeout` has passed.
    async fn connect(&mut self) -> Result<Session, StoreError> {
        const LIMIT: Duration = Duration::from_secs(2);
        let mut session = self.connector.connect().await?;
        let Some(backend) = self.abandoned.take() else {
            return Ok(session);
        };
        let terminated = timeout(LIMIT, session.terminate(&backend)).await;
        let may_be_running = self.sent.elapsed() < self.connector.request_timeout;
        let error = match terminated {
            Ok(Ok(())) => return Ok(session),
            Ok(Err(error)) if !may_be_running && !breaks_connection(&error) => return Ok(session),
            Ok(Err(error)) => store_error(error),
            Err(_) => no_answer(LIMIT),
        };
        if may_be_running {
            self.abandoned = Some(backend);
        }
        Err(StoreError::transient(format!(
            "an abandoned statement may still be running, and cannot be terminated: {error}"
        )))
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
