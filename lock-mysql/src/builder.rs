//! The builder for [`MySqlLock`].

use std::fmt;

use lock_core::{
    Error, Result,
    backend::{
        Boxed, DEFAULT_PREFIX,
        certificates::Certificates,
        config::{Key, Keys},
        parameter::{Ignored, check_ignored, warn_ignored},
    },
};
use serde::Deserialize;
use sqlx::{MySqlPool, mysql::MySqlConnectOptions};

use crate::{
    MySqlLock,
    settings::{self, MySqlConfig},
};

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
    /// The parameters of the URL that have no effect.
    pub(crate) ignored: Vec<Ignored>,
    /// The files of the `tls` settings.
    pub(crate) certificates: Option<Certificates>,
    pub(crate) prefix: String,
    pub(crate) settings: MySqlConfig,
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
            ignored: Vec::new(),
            certificates: None,
            prefix: DEFAULT_PREFIX.to_owned(),
            settings: MySqlConfig::default(),
        }
    }

    /// Sets the prefix of the table names. The default is `distlock`.
    pub fn prefix(mut self, prefix: impl Into<String>) -> Self {
        self.prefix = prefix.into();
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
        warn_ignored("MySQL", &self.settings, &self.ignored);
        self.connect_boxed().await
    }

    pub(crate) fn check_parameters(&self) -> Result<()> {
        check_ignored("MySQL", &self.settings, &self.ignored, |key, value| {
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
        self.settings.keys().iter().try_for_each(Key::check)?;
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
        match &self.settings.schema {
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
