//! [`RedisLockBuilder`] and its options.

use std::{
    fmt,
    panic::{RefUnwindSafe, UnwindSafe},
    sync::Arc,
};

use lock_core::{
    DistributedLock, Error, Result, StoreError,
    backend::{
        Boxed, Credentials, DEFAULT_PREFIX,
        certificates::Certificates,
        config::{Key, Keys},
        parameter::{Ignored, check_ignored, warn_ignored},
    },
};
use redis::{Client, ConnectionInfo, io::tcp::TcpSettings};

use crate::{
    RedisLock,
    connection::{sentinel::Sentinels, server::Server, uptime::Voter},
    error::store_error,
    settings::{self, RedisConfig},
    url::{self, SentinelConfig},
};

/// A builder for a [`RedisLock`], returned by [`RedisLock::builder`].
///
/// # Examples
///
/// ```no_run
/// # mod distlock { pub use {lock_core::*, lock_redis as redis}; }
/// use std::time::Duration;
/// use distlock::redis::RedisLock;
///
/// # async fn example() -> lock_core::Result<()> {
/// let store = RedisLock::builder("redis://:secret@127.0.0.1/2")?
///     .prefix("billing")
///     .operation_timeout(Duration::from_secs(2))
///     .connect()
///     .await?;
/// # Ok(()) }
/// ```
#[must_use]
#[derive(Clone)]
pub struct RedisLockBuilder {
    client: Client,
    /// The Sentinels in the URL, if any.
    sentinel: Option<SentinelConfig>,
    /// The nodes of a cluster or the independent servers in the URL, if any.
    nodes: Vec<(String, u16)>,
    /// The login for each of `nodes`; empty if all have the client's.
    logins: Vec<ConnectionInfo>,
    /// The parameters of the URL that have no effect.
    ignored: Vec<Ignored>,
    /// Whether `nodes` are independent servers.
    pub(crate) is_redlock: bool,
    credentials: Option<Credentials>,
    /// The files of the `tls` settings, which each connection reads again.
    certificates: Option<Certificates>,
    /// Whether certificates were given, as files or as data.
    has_certificates: bool,
    prefix: String,
    pub(crate) settings: RedisConfig,
}

// Only the credentials callback prevents the auto traits, and it is never mutated.
impl UnwindSafe for RedisLockBuilder {}
impl RefUnwindSafe for RedisLockBuilder {}

/// What each node of an open store keeps from its builder.
#[derive(Clone, Debug)]
pub(crate) struct Options {
    pub(crate) prefix: String,
    pub(crate) settings: RedisConfig,
}

impl fmt::Debug for RedisLockBuilder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Omits the client, which contains the password.
        f.debug_struct("RedisLockBuilder")
            .field("prefix", &self.prefix)
            .field("settings", &self.settings)
            .finish()
    }
}

impl RedisLockBuilder {
    pub(crate) fn from_url(url: &str) -> Result<Self> {
        let url::Target {
            info,
            sentinel,
            nodes,
            logins,
            is_redlock,
            acks,
            max_ttl,
            ignored,
        } = url::parse(url).map_err(|error| Error::InvalidConfig {
            // Omits the URL, which may contain a password.
            what: format!("the Redis URL cannot be used: {error}"),
        })?;
        let tcp = TcpSettings::default().set_nodelay(true);
        let client =
            Client::open(info.set_tcp_settings(tcp)).map_err(|error| config_error(&error))?;
        let mut builder = Self::with_client(client);
        builder.sentinel = sentinel;
        builder.nodes = nodes;
        builder.is_redlock = is_redlock;
        (builder.logins, builder.ignored) = (logins, ignored);
        builder.settings.acks = acks;
        builder.settings.max_ttl = max_ttl.unwrap_or(builder.settings.max_ttl);
        Ok(builder)
    }

    pub(crate) fn with_client(client: Client) -> Self {
        Self {
            client,
            sentinel: None,
            nodes: Vec::new(),
            logins: Vec::new(),
            ignored: Vec::new(),
            is_redlock: false,
            credentials: None,
            certificates: None,
            has_certificates: false,
            prefix: DEFAULT_PREFIX.to_owned(),
            settings: RedisConfig::default(),
        }
    }

    /// Sets the prefix of all keys and channels. The default is `distlock`.
    ///
    /// It must be 1 to 100 bytes without braces or control characters. Locks with different
    /// prefixes or databases are isolated.
    pub fn prefix(mut self, prefix: impl Into<String>) -> Self {
        self.prefix = prefix.into();
        self
    }

    /// Sets a function that provides the user and password for each new connection, overriding
    /// those in the URL.
    ///
    /// Use it for short-lived tokens, such as those from a cloud identity service. It runs as part
    /// of connecting, so it must return within the operation timeout. After a transient error it is
    /// called again.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # mod distlock { pub use {lock_core::*, lock_redis as redis}; }
    /// # use lock_core::StoreError;
    /// # async fn new_token() -> Result<String, std::io::Error> { Ok(String::new()) }
    /// # async fn example() -> lock_core::Result<()> {
    /// let store = distlock::redis::RedisLock::builder("redis://127.0.0.1/")?
    ///     .credentials(|| async {
    ///         let token = new_token().await;
    ///         let token = token.map_err(|error| StoreError::transient(error.to_string()))?;
    ///         Ok(("app".to_owned(), token))
    ///     })
    ///     .connect()
    ///     .await?;
    /// # Ok(()) }
    /// ```
    pub fn credentials<F>(mut self, provider: impl Fn() -> F + Send + Sync + 'static) -> Self
    where
        F: Future<Output = Result<(String, String), StoreError>> + Send + 'static,
    {
        self.credentials = Some(Arc::new(move || Box::pin(provider())));
        self
    }

    /// Sets PEM certificates for `rediss://` URLs: a CA to trust instead of the system roots, and a
    /// client certificate with its key.
    ///
    /// # Errors
    ///
    /// Returns [`Error::InvalidConfig`] if the certificates are invalid or the URL does not use
    /// TLS.
    #[cfg(feature = "tls-no-provider")]
    pub fn tls(mut self, certificates: redis::TlsCertificates) -> Result<Self> {
        let info = self.client.get_connection_info().clone();
        self.client =
            Client::build_with_tls(info, certificates).map_err(|error| Error::InvalidConfig {
                what: format!("the certificates cannot be used: {}", reason(&error)),
            })?;
        self.has_certificates = true;
        Ok(self)
    }

    #[cfg(feature = "tls-no-provider")]
    pub(crate) fn tls_files(self, files: Certificates) -> Result<Self> {
        let first = crate::connection::dial::driver_certificates(files.last_good());
        Ok(Self {
            certificates: Some(files),
            ..self.tls(first)?
        })
    }

    pub(crate) fn check_parameters(&self, has_certificates: bool) -> Result<()> {
        let database = self.client.get_connection_info().redis_settings().db();
        check_ignored(
            "Redis",
            &self.settings,
            &self.ignored,
            |key, value| match key {
                "url" => value.parse() == Ok(database),
                "prefix" => value == self.prefix,
                key => key.starts_with("tls.") && has_certificates,
            },
        )
    }

    /// Connects, and logs a warning if the server's settings weaken the guarantees.
    ///
    /// For a `rediss://` URL, rustls needs a process-wide crypto provider. If there is none, the feature
    /// `tls` installs `ring`, and `tls-no-provider` returns [`Error::InvalidConfig`].
    ///
    /// # Errors
    ///
    /// * [`Error::InvalidConfig`] if an option is out of range, or the URL names independent
    ///   servers, which require [`open`](Self::open).
    /// * [`Error::Store`] if the server is unreachable, rejects the user or is too old.
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe.
    pub async fn connect(self) -> Result<RedisLock> {
        self.connect_boxed().await
    }

    fn connect_boxed(self) -> Boxed<Result<RedisLock>> {
        Box::pin(async { lock_core::read_recorded_offset(self.connect_inner().await?).await })
    }

    async fn connect_inner(self) -> Result<RedisLock> {
        if self.is_redlock {
            return Err(Error::InvalidConfig {
                what: "for several independent servers, use `open` instead of `connect`".into(),
            });
        }
        let (server, nodes, options) = self.servers()?;
        let opened = if nodes.is_empty() {
            RedisLock::open(server, options).await
        } else {
            RedisLock::open_cluster(nodes, options).await
        };
        opened.map_err(connect_error)
    }

    /// Like [`connect`](Self::connect), but also accepts independent servers, a majority of which
    /// must grant a lock (Redlock).
    ///
    /// Their URL is `redlock://[user:password@]host[:port],host[:port],host[:port][/database]`, or
    /// `redlocks://…` for TLS. Alternatively, every host has its own `[user]:password@`. All
    /// clients must list the same servers in the same order.
    ///
    /// # Errors
    ///
    /// Same as [`connect`](Self::connect). Also fails if no majority of the servers is reachable.
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe.
    pub async fn open(self) -> Result<Arc<dyn DistributedLock>> {
        self.open_boxed().await
    }

    fn open_boxed(self) -> Boxed<Result<Arc<dyn DistributedLock>>> {
        Box::pin(self.open_inner())
    }

    async fn open_inner(self) -> Result<Arc<dyn DistributedLock>> {
        if !self.is_redlock {
            return Ok(Arc::new(self.connect().await?));
        }
        let (_, servers, options) = self.servers()?;
        let all = RedisLock::open_redlock(servers, options).await;
        Ok(Arc::new(all.map_err(connect_error)?))
    }

    /// Validates the options. Returns the URL's first server, and all its nodes for a cluster or Redlock.
    fn servers(self) -> Result<(Server, Vec<Server>, Options)> {
        self.check()?;
        self.check_parameters(self.has_certificates)?;
        warn_ignored("Redis", &self.settings, &self.ignored);
        #[cfg(feature = "tls-no-provider")]
        if let redis::ConnectionAddr::TcpTls { .. } = self.client.get_connection_info().addr() {
            lock_core::backend::tls::ensure_provider()
                .map_err(|what| Error::InvalidConfig { what: what.into() })?;
        }
        let limit = self.settings.operation_timeout;
        let sentinels = match &self.sentinel {
            Some(sentinel) => {
                let master = self.client.get_connection_info();
                let sentinels = Sentinels::new(sentinel, master, self.certificates.clone(), limit);
                Some(sentinels.map_err(|error| config_error(&error))?)
            }
            None => None,
        };
        let server = Server::new(
            self.client.get_connection_info().clone(),
            sentinels,
            self.credentials,
            self.certificates,
            limit,
            self.settings.acks,
        );
        let voter = Voter::new(&self.prefix, self.settings.max_ttl);
        let named = self.nodes.iter().enumerate().map(|(index, (host, port))| {
            let node = server.node(host, *port);
            match self.logins.get(index) {
                _ if !self.is_redlock => node,
                Some(login) => node.with_login_of(login).into_voter(voter.clone()),
                None => node.into_voter(voter.clone()),
            }
        });
        let named = named.collect();
        let options = Options {
            prefix: self.prefix,
            settings: self.settings,
        };
        Ok((server, named, options))
    }

    fn check(&self) -> Result<()> {
        settings::PREFIX.check("prefix", &self.prefix)?;
        Ok(self.settings.keys().iter().try_for_each(Key::check)?)
    }
}

fn config_error(error: &redis::RedisError) -> Error {
    Error::InvalidConfig {
        what: format!("the Redis server cannot be used: {}", reason(error)),
    }
}

fn connect_error(source: StoreError) -> Error {
    Error::Store {
        operation: "connect",
        key: None,
        source,
    }
}

fn reason(error: &redis::RedisError) -> String {
    store_error(error).to_string()
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn from_url_hides_password_in_debug_and_errors() {
        let builder = RedisLockBuilder::from_url("redis://me:hunter2@127.0.0.1:1/0").unwrap();
        assert!(!format!("{builder:?}").contains("hunter2"));
        for url in [
            "redis://me:hunter2@127.0.0.1:x/0",
            "redis://:hunter2@h/x",
            "hunter2",
        ] {
            let error = RedisLockBuilder::from_url(url).unwrap_err();
            assert!(matches!(error, Error::InvalidConfig { .. }), "{error}");
            assert!(
                !format!("{error} {error:?}").contains("hunter2"),
                "{error:?}"
            );
        }
    }

    /// A process has one crypto provider, and the application may want to choose it.
    #[cfg(feature = "tls-no-provider")]
    #[tokio::test]
    async fn connect_without_tls_installs_no_crypto_provider() {
        let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("redis://{}", silent.local_addr().unwrap());
        let builder = RedisLockBuilder::from_url(&url).unwrap();
        let builder = builder.operation_timeout(Duration::from_millis(50));
        builder.connect().await.unwrap_err();
        assert!(rustls::crypto::CryptoProvider::get_default().is_none());
    }

    #[test]
    fn check_rejects_invalid_prefix_and_durations() {
        let check = |change: fn(RedisLockBuilder) -> RedisLockBuilder| {
            let builder = RedisLockBuilder::from_url("redis://h").unwrap();
            change(builder).check().is_err()
        };
        assert!(!check(|builder| builder));
        assert!(check(|builder| builder.prefix("{x}")));
        assert!(check(|builder| builder.prefix("")));
        assert!(check(|builder| builder.operation_timeout(Duration::ZERO)));
        assert!(check(|builder| builder.claim_window(Duration::MAX)));
        assert!(check(
            |builder| builder.token_retention(Duration::from_millis(1))
        ));
    }
}
