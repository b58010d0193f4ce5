//! The builder for [`MySqlLock`].

use std::{fmt, time::Duration};

use lock_core::{
    Error, Result,
    backend::{
        Boxed, DEFAULT_PREFIX,
        certificates::Certificates,
        parameter::{Ignored, check_ignored, warn_ignored},
    },
};
use serde::Deserialize;
use sqlx::{MySqlPool, mysql::MySqlConnectOptions};

use crate::{MySqlLock, settings};

/// A builder for a [`MySqlLock`].
///
/// # Examples
///
/// ```no_run
/// # mod distlock { pub use {lock_core::*, lock_mysql as mysql}; }
/// use std::time::Duration;
/// use distlock::mysql::MySqlLock;
///
/// # async fn example() -> lock_core::Result<()> {
/// let store = MySqlLock::builder("mysql://app@db/shop")?
///     .prefix("billing")
///     .operation_timeout(Duration::from_secs(2))
///     .connect()
///     .await?;
/// # Ok(()) }
/// ```
#[must_use]
#[derive(Clone)]
pub struct MySqlLockBuilder {
    server: Server,
    schema: Option<String>,
    /// The parameters of the URL that have no effect.
    pub(crate) ignored: Vec<Ignored>,
    /// The files of the `tls` settings.
    pub(crate) certificates: Option<Certificates>,
    pub(crate) prefix: String,
    pub(crate) schema_mode: SchemaMode,
    /// Whether to create nothing, and to read a database without the tables as empty.
    pub(crate) only_reads: bool,
    pub(crate) operation_timeout: Duration,
    pub(crate) poll_interval: Duration,
    pub(crate) sweep_interval: Option<Duration>,
    pub(crate) keep_idle: Duration,
}

/// The source of the address and the credentials. It has no `Debug`, since sqlx's options print the password.
#[derive(Clone)]
pub(crate) enum Server {
    Options(Box<MySqlConnectOptions>),
    Pool(MySqlPool),
}

/// Whether [`connect`](MySqlLockBuilder::connect) creates the tables or only checks them.
#[derive(Clone, Copy, Debug, Default, Deserialize, PartialEq, Eq)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum SchemaMode {
    /// Creates missing tables, and sends no DDL if both exist.
    #[default]
    Ensure,
    /// Fails if a table is missing.
    Check,
}

impl MySqlLockBuilder {
    pub(crate) fn new(server: Server) -> Self {
        Self {
            server,
            schema: None,
            ignored: Vec::new(),
            certificates: None,
            prefix: DEFAULT_PREFIX.to_owned(),
            schema_mode: SchemaMode::Ensure,
            only_reads: false,
            operation_timeout: settings::OPERATION_TIMEOUT.default,
            poll_interval: settings::POLL_INTERVAL.default,
            sweep_interval: Some(settings::SWEEP_INTERVAL.default),
            keep_idle: settings::KEEP_IDLE.default,
        }
    }

    /// Sets the database for the lock tables, in place of the one in the URL or the pool.
    ///
    /// It must exist. Locks in different databases are isolated.
    pub fn schema(mut self, database: impl Into<String>) -> Self {
        self.schema = Some(database.into());
        self
    }

    /// Sets the prefix of the table names. The default is `distlock`.
    pub fn prefix(mut self, prefix: impl Into<String>) -> Self {
        self.prefix = prefix.into();
        self
    }

    /// Sets whether to create missing tables. The default is [`SchemaMode::Ensure`].
    pub fn schema_mode(mut self, mode: SchemaMode) -> Self {
        self.schema_mode = mode;
        self
    }

    /// Sets the timeout for one request to the server, including connecting, from 100 ms to 1 hour.
    /// The default is 5 s.
    ///
    /// A connection whose request times out is closed.
    pub fn operation_timeout(mut self, limit: Duration) -> Self {
        self.operation_timeout = limit;
        self
    }

    /// Sets the longest pause between two checks of an awaited lock, from 2 ms to 1 s. The default
    /// is 100 ms.
    ///
    /// A lock that has recently changed hands is checked more often.
    pub fn poll_interval(mut self, interval: Duration) -> Self {
        self.poll_interval = interval;
        self
    }

    /// Sets how often this process deletes the rows of idle locks, from 1 ms to 366 days, or `None`
    /// for never. The default is 60 s.
    ///
    /// It does so only after an acquisition. This affects only the size of the tables.
    pub fn sweep_interval(mut self, interval: impl Into<Option<Duration>>) -> Self {
        self.sweep_interval = interval.into();
        self
    }

    /// Sets how long to keep a row after its lock was last held, from 1 minute to 10 years. The
    /// default is 10 minutes.
    ///
    /// Tokens keep increasing if the server's clock is set back by less than this.
    pub fn keep_idle(mut self, age: Duration) -> Self {
        self.keep_idle = age;
        self
    }

    /// Connects, and creates or checks the tables.
    ///
    /// # Errors
    ///
    /// * [`Error::InvalidConfig`] if an option is out of range, or no database is named.
    /// * [`Error::Store`] if the server is unreachable, rejects the user or is read-only, or if a
    ///   table is missing, belongs to another program or does not use InnoDB.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the tables may have been created.
    pub async fn connect(self) -> Result<MySqlLock> {
        self.check()?;
        self.check_parameters()?;
        warn_ignored("MySQL", &self.ignored);
        self.connect_boxed().await
    }

    pub(crate) fn check_parameters(&self) -> Result<()> {
        check_ignored("MySQL", &self.ignored, |key, value| {
            key == "prefix" && value == self.prefix
        })
    }

    fn connect_boxed(self) -> Boxed<Result<MySqlLock>> {
        Box::pin(async {
            let store = MySqlLock::open(self).await.map_err(|source| Error::Store {
                operation: "connect",
                key: None,
                source,
            })?;
            lock_core::read_recorded_offset(store).await
        })
    }

    fn check(&self) -> Result<()> {
        settings::PREFIX.check("prefix", &self.prefix)?;
        settings::OPERATION_TIMEOUT.check(self.operation_timeout)?;
        settings::POLL_INTERVAL.check(self.poll_interval)?;
        settings::KEEP_IDLE.check(self.keep_idle)?;
        if let Some(interval) = self.sweep_interval {
            settings::SWEEP_INTERVAL.check(interval)?;
        }
        if let Some(schema) = &self.schema {
            settings::SCHEMA.check("schema", schema)?;
        }
        if self.options().get_database().is_none() {
            let what =
                "no database is specified for the lock tables; use mysql://USER@HOST/DATABASE";
            return Err(Error::InvalidConfig { what: what.into() });
        }
        Ok(())
    }

    pub(crate) fn has_pool(&self) -> bool {
        matches!(self.server, Server::Pool(_))
    }

    /// Returns the current options for a new connection. A pool's options can change.
    pub(crate) fn options(&self) -> MySqlConnectOptions {
        let options = match &self.server {
            Server::Options(options) => (**options).clone(),
            Server::Pool(pool) => (*pool.connect_options()).clone(),
        };
        match &self.schema {
            Some(schema) => options.database(schema),
            None => options,
        }
    }
}

impl fmt::Debug for MySqlLockBuilder {
    /// Omits the password.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let options = self.options();
        f.debug_struct("MySqlLockBuilder")
            .field("host", &options.get_host())
            .field("port", &options.get_port())
            .field("database", &options.get_database())
            .field("prefix", &self.prefix)
            .finish_non_exhaustive()
    }
}
