//! [`EtcdLockBuilder`] and its options.

use std::{fmt, future::ready, sync::Arc, time::Duration};

use etcd_client::{Client, ConnectOptions};
use lock_core::{
    Error, Result, StoreError,
    backend::{
        Boxed, Credentials, DEFAULT_PREFIX, Rotation,
        config::{Key, Keys},
    },
};

use crate::{
    EtcdLock,
    connection::Cluster,
    handle::Handle,
    settings::{self, EtcdConfig},
    url,
};

/// A builder for an [`EtcdLock`], returned by [`EtcdLock::builder`].
///
/// # Examples
///
/// ```no_run
/// # mod distlock { pub use {lock_core::*, lock_etcd as etcd}; }
/// use std::time::Duration;
/// use distlock::etcd::EtcdLock;
///
/// # async fn example() -> lock_core::Result<()> {
/// let store = EtcdLock::builder("etcd://app:secret@one:2379,two:2379,three:2379")?
///     .prefix("billing")
///     .operation_timeout(Duration::from_secs(2))
///     .connect()
///     .await?;
/// # Ok(()) }
/// ```
#[must_use]
#[derive(Clone)]
pub struct EtcdLockBuilder {
    source: Source,
    prefix: String,
    pub(crate) settings: EtcdConfig,
    /// The files of the `tls` settings, which each connection reads again.
    #[cfg(feature = "tls-no-provider")]
    certificates: Option<lock_core::backend::certificates::Certificates>,
}

#[derive(Clone)]
enum Source {
    Members {
        addresses: Vec<String>,
        login: Option<Credentials>,
        /// Whether the login is the application's callback.
        rotates: bool,
        #[cfg(feature = "tls-no-provider")]
        tls: Option<Box<etcd_client::TlsOptions>>,
    },
    Client(Box<Client>),
}

impl fmt::Debug for EtcdLockBuilder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Omits the source, which contains the password.
        f.debug_struct("EtcdLockBuilder")
            .field("prefix", &self.prefix)
            .field("settings", &self.settings)
            .finish_non_exhaustive()
    }
}

impl EtcdLockBuilder {
    pub(crate) fn from_url(url: &str) -> Result<Self> {
        let target = url::parse(url).map_err(|error| Error::InvalidConfig {
            what: format!("the etcd URL cannot be used: {error}"),
        })?;
        let fixed = |login: (String, String)| -> Credentials {
            Arc::new(move || Box::pin(ready(Ok(login.clone()))))
        };
        Ok(Self::new(Source::Members {
            addresses: target.addresses,
            login: target.login.map(fixed),
            rotates: false,
            #[cfg(feature = "tls-no-provider")]
            tls: target
                .uses_tls
                .then(|| Box::new(etcd_client::TlsOptions::new().with_native_roots())),
        }))
    }

    pub(crate) fn with_client(client: Client) -> Self {
        Self::new(Source::Client(Box::new(client)))
    }

    fn new(source: Source) -> Self {
        Self {
            source,
            prefix: DEFAULT_PREFIX.to_owned(),
            settings: EtcdConfig::default(),
            #[cfg(feature = "tls-no-provider")]
            certificates: None,
        }
    }

    /// Sets the prefix of all keys. The default is `distlock`.
    ///
    /// It must be 1 to 100 bytes without colons or control characters. Locks with different
    /// prefixes are isolated. The role needs permission to read and write the keys that start with
    /// the prefix and a colon.
    pub fn prefix(mut self, prefix: impl Into<String>) -> Self {
        self.prefix = prefix.into();
        self
    }

    /// Sets a function that provides the user and password for each login, overriding those in the
    /// URL.
    ///
    /// Use it for passwords that rotate while locks are held. It runs as part of connecting, so it
    /// must return within the operation timeout. After a transient error it is called again. It has
    /// no effect on a client that you supply; call that client's `update_user` instead.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # mod distlock { pub use {lock_core::*, lock_etcd as etcd}; }
    /// # use lock_core::StoreError;
    /// # async fn password() -> Result<String, std::io::Error> { Ok(String::new()) }
    /// # async fn example() -> lock_core::Result<()> {
    /// let store = distlock::etcd::EtcdLock::builder("etcd://one,two,three")?
    ///     .credentials(|| async {
    ///         let password = password().await;
    ///         let password = password.map_err(|error| StoreError::transient(error.to_string()))?;
    ///         Ok(("app".to_owned(), password))
    ///     })
    ///     .connect()
    ///     .await?;
    /// # Ok(()) }
    /// ```
    pub fn credentials<F>(mut self, provider: impl Fn() -> F + Send + Sync + 'static) -> Self
    where
        F: Future<Output = Result<(String, String), StoreError>> + Send + 'static,
    {
        if let Source::Members { login, rotates, .. } = &mut self.source {
            *rotates = true;
            *login = Some(Arc::new(move || Box::pin(provider())));
        }
        self
    }

    /// Sets the certificates for `etcds://` URLs: a CA to trust instead of the system roots, and a
    /// client certificate.
    ///
    /// # Errors
    ///
    /// Returns [`Error::InvalidConfig`] if the URL does not use TLS.
    #[cfg(feature = "tls-no-provider")]
    pub fn tls(mut self, options: etcd_client::TlsOptions) -> Result<Self> {
        match &mut self.source {
            Source::Members {
                tls: tls @ Some(_), ..
            } => *tls = Some(Box::new(options)),
            _ => {
                return Err(Error::InvalidConfig {
                    what: "certificates require an `etcds://` URL".to_owned(),
                });
            }
        }
        Ok(self)
    }

    #[cfg(feature = "tls-no-provider")]
    pub(crate) fn tls_files(
        self,
        files: lock_core::backend::certificates::Certificates,
    ) -> Result<Self> {
        let first = crate::connection::tls_options(files.last_good());
        Ok(Self {
            certificates: Some(files),
            ..self.tls(first)?
        })
    }

    /// Connects, and logs a warning if the cluster's version or settings weaken the guarantees.
    ///
    /// # Errors
    ///
    /// * [`Error::InvalidConfig`] if an option is out of range, or if `tls-no-provider` finds no crypto
    ///   provider for an `etcds://` URL.
    /// * [`Error::Store`] if no member is reachable or the user is rejected.
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe.
    pub async fn connect(self) -> Result<EtcdLock> {
        self.connect_boxed().await
    }

    fn connect_boxed(self) -> Boxed<Result<EtcdLock>> {
        Box::pin(async { lock_core::read_recorded_offset(self.connect_inner().await?).await })
    }

    async fn connect_inner(self) -> Result<EtcdLock> {
        self.check()?;
        let limit = self.settings.operation_timeout;
        let cluster = match self.source {
            Source::Client(client) => Cluster::from_client(*client, limit),
            Source::Members {
                addresses,
                login,
                rotates,
                #[cfg(feature = "tls-no-provider")]
                tls,
            } => {
                let options = ConnectOptions::new()
                    .with_connect_timeout(limit)
                    .with_require_leader(true)
                    // The server allows a ping every five seconds, and only on streams. A late reply to it closes the
                    // connection, so the limit is gRPC's default, which outlasts the renewal of a default lease.
                    .with_keep_alive(Duration::from_secs(6), limit.max(Duration::from_secs(20)))
                    .with_keep_alive_while_idle(false);
                // With `tls`, tonic falls back on ring without installing it (`service/tls.rs` of tonic 0.14).
                #[cfg(all(feature = "tls-no-provider", not(feature = "tls")))]
                if tls.is_some() {
                    lock_core::backend::tls::ensure_provider()
                        .map_err(|what| Error::InvalidConfig { what: what.into() })?;
                }
                #[cfg(feature = "tls-no-provider")]
                let options = match tls {
                    // The timeout above covers only TCP.
                    Some(tls) => options.with_tls(tls.timeout(limit)),
                    None => options,
                };
                let cluster = Cluster::new(&addresses, options, login, limit);
                #[cfg(feature = "tls-no-provider")]
                let cluster = cluster.with_certificates(self.certificates);
                cluster.with_rotation(Rotation::new(rotates))
            }
        };
        let handle = Handle::open(cluster, &self.prefix, self.settings.lease_pool as usize).await;
        let handle = handle.map_err(|source| Error::Store {
            operation: "connect",
            key: None,
            source,
        })?;
        for warning in &handle.shared.capabilities.warnings {
            tracing::warn!(finding = true, cluster = ?handle.connection.cluster(), "{warning}");
        }
        Ok(EtcdLock { handle })
    }

    fn check(&self) -> Result<()> {
        settings::PREFIX.check("prefix", &self.prefix)?;
        let mut keys = self.settings.keys();
        // The maximum applies only to settings files: a larger pool is harmless.
        keys.retain(|key| key.name != "lease_pool");
        Ok(keys.iter().try_for_each(Key::check)?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn from_url_hides_password_in_debug_and_errors() {
        let builder = EtcdLockBuilder::from_url("etcd://me:hunter2@127.0.0.1:1").unwrap();
        assert!(!format!("{builder:?}").contains("hunter2"));
        for url in [
            "etcd://me:hunter2@127.0.0.1:x",
            "etcd://hunter2@h",
            "etcd://me:hunter2@h/path",
            "etcd://me:hunter2@",
            "etcd://:hunter2@h",
            "hunter2",
            "hunter2://h",
        ] {
            let error = EtcdLockBuilder::from_url(url).unwrap_err();
            assert!(matches!(error, Error::InvalidConfig { .. }), "{error}");
            assert!(
                !format!("{error} {error:?}").contains("hunter2"),
                "{error:?}"
            );
        }
    }

    #[test]
    fn check_rejects_invalid_prefix_and_operation_timeout() {
        let check = |change: fn(EtcdLockBuilder) -> EtcdLockBuilder| {
            let builder = EtcdLockBuilder::from_url("etcd://h").unwrap();
            change(builder).check().is_err()
        };
        assert!(!check(|builder| builder));
        assert!(!check(|builder| builder.prefix("app/locks")));
        assert!(check(|builder| builder.prefix("a:b")));
        assert!(check(|builder| builder.prefix("")));
        assert!(check(|builder| builder.operation_timeout(Duration::ZERO)));
        assert!(check(|builder| builder.operation_timeout(Duration::MAX)));
    }
}
