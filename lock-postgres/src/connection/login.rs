//! Logs in with the settings that distlock needs, directly or through a pooler.

use super::{Connector, DIRECT, POOLED, ServerFacts, Session, facts::Probe};
use crate::{
    connection::commit,
    error::{sqlstate, store_error},
    schema::{self},
};
use lock_core::{StoreError, backend::tls::SQLX_NEEDS_FEATURE};
use sqlx::{AssertSqlSafe, ConnectOptions, PgConnection, postgres::PgConnectOptions};
use std::{
    io,
    sync::{Arc, atomic::Ordering},
};
use uuid::Uuid;

/// The size of the cache for prepared statements, whatever the application sets for its own connections.
/// distlock has fewer than this.
const STATEMENTS: usize = 32;

pub(super) enum LoginError {
    Driver(sqlx::Error),
    /// The server answers, but cannot keep locks.
    Unfit(StoreError),
}

impl From<sqlx::Error> for LoginError {
    fn from(error: sqlx::Error) -> Self {
        Self::Driver(error)
    }
}

impl LoginError {
    /// `raised_by` is the parameter that has raised `sslmode`, which would otherwise surprise the user.
    pub(super) fn at(self, host: &PgConnectOptions, raised_by: Option<&str>) -> StoreError {
        let cause = match self {
            Self::Driver(cause) => cause,
            Self::Unfit(error) => return error,
        };
        let is_tls = matches!(cause, sqlx::Error::Tls(_))
            || cause.to_string().contains("invalid peer certificate");
        let error = refused(host, cause);
        match raised_by.filter(|_| is_tls) {
            Some(name) => StoreError::new(
                error.kind(),
                format!("{error}; the URL's parameter {name:?} makes this necessary"),
            ),
            None => error,
        }
    }
}

impl Connector {
    pub(super) async fn log_in(&self, host: &PgConnectOptions) -> Result<Session, LoginError> {
        // Only in this mode does sqlx use the process's provider (`tls_rustls.rs` of sqlx-core 0.9).
        #[cfg(feature = "tls-no-provider")]
        if matches!(host.get_ssl_mode(), sqlx::postgres::PgSslMode::VerifyCa) {
            lock_core::backend::tls::ensure_provider()
                .map_err(|what| sqlx::Error::Configuration(what.into()))?;
        }
        let mode = self.mode.load(Ordering::Relaxed);
        if mode != POOLED {
            // If the new session has this setting, there is no pooler: that would refuse or drop it.
            let ours = Uuid::new_v4().simple().to_string();
            let options = host
                .clone()
                .statement_cache_capacity(STATEMENTS)
                .options(self.settings.iter().map(|(name, value)| (*name, value)))
                .options([("distlock.session", &ours)]);
            match options.connect().await {
                Ok(mut connection) => {
                    let probe = Probe::send(&mut connection, &self.names, false).await?;
                    if probe.marker.as_ref() == Some(&ours) {
                        self.mode.store(DIRECT, Ordering::Relaxed);
                        return self.session(connection, probe, false);
                    }
                }
                Err(error) => match sqlstate(&error).as_deref() {
                    Some("08P01" | "0A000") => {}
                    // One of the settings is newer than the server.
                    Some("42704") => {
                        let what =
                            format!("Postgres 14 or newer is needed: {}", store_error(error));
                        return Err(LoginError::Unfit(StoreError::permanent(what)));
                    }
                    // Supavisor uses `options=reference=TENANT` itself, and finds no tenant if more settings
                    // follow.
                    Some(_) if has_options_for_a_proxy(host) => {}
                    _ => return Err(error.into()),
                },
            }
            if mode == DIRECT {
                return self.log_in_to_session_mode(host, &ours).await;
            }
            tracing::info!(
                "there is a pooler that does not forward settings: each request is a transaction"
            );
        }
        let mut connection = host
            .clone()
            .extra_float_digits(None)
            .statement_cache_capacity(0)
            .connect()
            .await?;
        let probe = Probe::send(&mut connection, &self.names, true).await?;
        self.mode.store(POOLED, Ordering::Relaxed);
        self.session(connection, probe, true)
    }

    /// Behind a pooler in session mode, the settings can be changed after the login.
    async fn log_in_to_session_mode(
        &self,
        host: &PgConnectOptions,
        ours: &str,
    ) -> Result<Session, LoginError> {
        let mut connection = host
            .clone()
            .extra_float_digits(None)
            .statement_cache_capacity(STATEMENTS)
            .connect()
            .await?;
        let mut sql = format!("SET distlock.session = '{ours}'");
        for (name, value) in &self.settings {
            sql += &format!("; SET {name} = '{value}'");
        }
        sqlx::raw_sql(AssertSqlSafe(sql))
            .execute(&mut connection)
            .await?;
        let probe = Probe::send(&mut connection, &self.names, false).await?;
        self.session(connection, probe, false)
    }

    /// Makes a session of a new connection, if its server can keep locks.
    fn session(
        &self,
        connection: PgConnection,
        probe: Probe,
        pooled: bool,
    ) -> Result<Session, LoginError> {
        probe.check().map_err(LoginError::Unfit)?;
        if let Some(oid) = probe.lock_table {
            self.found_lock_table(oid);
        }
        let mut facts = probe.facts;
        // Behind a pooler, each request sets it.
        if let Some(level) = self.setting("synchronous_commit") {
            facts.synchronous_commit = level.to_owned();
        }
        let run = commit::batch_statement(schema::run(facts.version.unwrap_or(1)));
        Ok(Session {
            connection,
            pooled,
            run: self.names.sql(&run),
            begin: if pooled {
                self.begin(&facts, probe.server_version)
            } else {
                "BEGIN".into()
            },
            backend: probe.backend,
            facts,
            changes: 0,
        })
    }

    fn setting(&self, wanted: &str) -> Option<&str> {
        let mut settings = self.settings.iter();
        settings.find_map(|(name, value)| (*name == wanted).then_some(value.as_str()))
    }

    /// The statement that begins a transaction behind a pooler; it contains the settings.
    fn begin(&self, facts: &ServerFacts, version: i32) -> Arc<str> {
        let mut begin = String::from("BEGIN ISOLATION LEVEL READ COMMITTED");
        if facts.read_only {
            begin += ", READ ONLY"; // the pooler may have sessions from before the setting
        }
        if version >= 170_000 {
            begin += "; SET LOCAL transaction_timeout = 0";
        }
        for (name, value) in &self.settings {
            if matches!(
                *name,
                "statement_timeout"
                    | "lock_timeout"
                    | "synchronous_commit"
                    | "enable_seqscan"
                    | "jit"
                    | "plan_cache_mode"
                    | "search_path"
            ) {
                begin += &format!("; SET LOCAL {name} = '{value}'");
            }
        }
        begin.into()
    }
}

/// The error for a host without a connection.
fn refused(host: &PgConnectOptions, cause: sqlx::Error) -> StoreError {
    let is_socket = host.get_socket().is_some() || host.get_host().starts_with('/');
    match &cause {
        // For a TCP address, these are the only files that the driver opens.
        sqlx::Error::Io(error) if error.kind() == io::ErrorKind::NotFound && !is_socket => {
            StoreError::permanent(format!(
                "a file that sslrootcert, sslcert or sslkey names is missing: {error}"
            ))
        }
        sqlx::Error::Tls(error) if error.to_string().contains("built without TLS") => {
            StoreError::permanent(SQLX_NEEDS_FEATURE)
        }
        sqlx::Error::Protocol(what) if what.starts_with("unsupported") => {
            StoreError::permanent(format!("cannot log in: {what}"))
        }
        _ => store_error(cause),
    }
}

fn has_options_for_a_proxy(host: &PgConnectOptions) -> bool {
    let given = host.get_options().unwrap_or("-");
    !given.trim_start().starts_with('-')
}
