//! [`ZooKeeperLockBuilder`] and its options.

use std::{
    fmt,
    future::ready,
    panic::{RefUnwindSafe, UnwindSafe},
    sync::Arc,
};

use lock_core::{
    Error, Result, StoreError,
    backend::{
        Boxed, Credentials, DEFAULT_PREFIX,
        config::{Key, Keys},
    },
};

#[cfg(feature = "tls-no-provider")]
use crate::connection::tls::{Certificates, Tls};
use crate::{
    ZooKeeperLock,
    settings::{self, ZooKeeperConfig},
    url::{self, Auth},
};

/// A builder for a [`ZooKeeperLock`], returned by [`ZooKeeperLock::builder`].
///
/// # Examples
///
/// ```
/// # mod distlock { pub use {lock_core::*, lock_zookeeper as zookeeper}; }
/// use std::time::Duration;
/// use distlock::zookeeper::ZooKeeperLock;
///
/// # fn example() -> lock_core::Result<()> {
/// let store = ZooKeeperLock::builder("zk://zk1,zk2,zk3/apps")?
///     .prefix("billing")
///     .operation_timeout(Duration::from_secs(2));
/// # Ok(()) }
/// ```
#[must_use = "nothing is connected before `connect`"]
#[derive(Clone)]
pub struct ZooKeeperLockBuilder {
    /// `HOST:PORT` of the members.
    pub(crate) members: Vec<String>,
    pub(crate) login: Option<Credentials>,
    /// Whether the login is the application's callback.
    pub(crate) rotates: bool,
    /// `None` if the URL has no parameter `auth`, which means `digest`.
    pub(crate) auth: Option<Auth>,
    /// The PEM certificates; `None` unless the URL uses TLS.
    #[cfg(feature = "tls-no-provider")]
    certificates: Option<Certificates>,
    /// The parsed `certificates`.
    #[cfg(feature = "tls-no-provider")]
    pub(crate) tls: Option<Tls>,
    /// The files of the `tls` settings, if the certificates come from there.
    #[cfg(feature = "tls-no-provider")]
    pub(crate) files: Option<lock_core::backend::certificates::Certificates>,
    /// The parent path of the prefix node, such as `/apps/x`; may be empty.
    chroot: String,
    prefix: String,
    pub(crate) settings: ZooKeeperConfig,
}

// Only the credentials callback prevents the auto traits, and it is never mutated.
impl UnwindSafe for ZooKeeperLockBuilder {}
impl RefUnwindSafe for ZooKeeperLockBuilder {}

impl fmt::Debug for ZooKeeperLockBuilder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Omits the login and the private key.
        f.debug_struct("ZooKeeperLockBuilder")
            .field("members", &self.members)
            .field("root", &self.root())
            .field("settings", &self.settings)
            .finish_non_exhaustive()
    }
}

impl ZooKeeperLockBuilder {
    pub(crate) fn from_url(url: &str) -> Result<Self> {
        let target = url::parse(url).map_err(|error| Error::InvalidConfig {
            what: format!("the ZooKeeper URL cannot be used: {error}"),
        })?;
        let builder = Self {
            members: target.members,
            login: None,
            rotates: false,
            auth: target.auth,
            #[cfg(feature = "tls-no-provider")]
            certificates: target.uses_tls.then(Certificates::default),
            #[cfg(feature = "tls-no-provider")]
            tls: None,
            #[cfg(feature = "tls-no-provider")]
            files: None,
            chroot: target.chroot,
            prefix: DEFAULT_PREFIX.to_owned(),
            settings: ZooKeeperConfig::default(),
        };
        Ok(match target.login {
            Some(login) => Self {
                rotates: false,
                ..builder.credentials(move || ready(Ok(login.clone())))
            },
            None => builder,
        })
    }

    /// Sets the parent node of all locks. The default is `distlock`.
    ///
    /// It must be a valid node name of 1 to 100 bytes. Locks with different prefixes are isolated.
    pub fn prefix(mut self, prefix: impl Into<String>) -> Self {
        self.prefix = prefix.into();
        self
    }

    /// Sets a function that provides the user and password for each new session, overriding those
    /// in the URL.
    ///
    /// Use it with `?auth=sasl` for passwords that rotate. If a session reconnects and its password
    /// is rejected, the next renewal moves its locks to a new session. The user must stay the same,
    /// because the nodes' ACLs name it. With `digest`, they also name the password, which therefore
    /// cannot rotate.
    ///
    /// The function runs as part of connecting, so it must return within the operation timeout.
    /// After a transient error it is called again.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # mod distlock { pub use {lock_core::*, lock_zookeeper as zookeeper}; }
    /// # use lock_core::StoreError;
    /// # async fn password() -> Result<String, std::io::Error> { Ok(String::new()) }
    /// # async fn example() -> lock_core::Result<()> {
    /// let store = distlock::zookeeper::ZooKeeperLock::builder("zk://zk1,zk2,zk3?auth=sasl")?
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
        self.login = Some(Arc::new(move || Box::pin(provider())));
        self.rotates = true;
        self
    }

    /// Sets the PEM-encoded CA certificates to trust instead of the system roots, for `zks://`
    /// URLs.
    ///
    /// # Errors
    ///
    /// Returns [`Error::InvalidConfig`] if the URL does not use TLS. [`connect`](Self::connect)
    /// validates the certificates before it sends anything.
    #[cfg(feature = "tls-no-provider")]
    pub fn ca_certificate(mut self, pem: impl Into<String>) -> Result<Self> {
        self.certificates_mut()?.ca = Some(pem.into());
        Ok(self)
    }

    /// Sets the PEM-encoded client certificate and its key, for `zks://` URLs.
    ///
    /// # Errors
    ///
    /// Same as [`ca_certificate`](Self::ca_certificate).
    #[cfg(feature = "tls-no-provider")]
    pub fn identity(
        mut self,
        certificate: impl Into<String>,
        key: impl Into<String>,
    ) -> Result<Self> {
        self.certificates_mut()?.identity = Some((certificate.into(), key.into()));
        Ok(self)
    }

    #[cfg(feature = "tls-no-provider")]
    pub(crate) fn certificates_mut(&mut self) -> Result<&mut Certificates> {
        self.certificates
            .as_mut()
            .ok_or_else(|| Error::InvalidConfig {
                what: "certificates require a `zks://` URL".to_owned(),
            })
    }

    /// Connects, and determines the minimum TTL that the ensemble supports.
    ///
    /// For a `zks://` URL, rustls needs a process-wide crypto provider. If there is none, the feature
    /// `tls` installs `ring`, and `tls-no-provider` returns [`Error::InvalidConfig`].
    ///
    /// # Errors
    ///
    /// * [`Error::InvalidConfig`] if an option is out of range, a certificate is invalid, or the URL
    ///   has `?auth=` without a login or [`credentials`](Self::credentials).
    /// * [`Error::Store`] if no member is reachable or the login is rejected.
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe.
    pub async fn connect(self) -> Result<ZooKeeperLock> {
        self.connect_boxed().await
    }

    fn connect_boxed(self) -> Boxed<Result<ZooKeeperLock>> {
        Box::pin(async { lock_core::read_recorded_offset(self.connect_inner().await?).await })
    }

    async fn connect_inner(#[allow(unused_mut)] mut self) -> Result<ZooKeeperLock> {
        self.check()?;
        #[cfg(feature = "tls-no-provider")]
        if let Some(certificates) = &self.certificates {
            lock_core::backend::tls::ensure_provider()
                .map_err(|what| Error::InvalidConfig { what: what.into() })?;
            let read = certificates.read().map_err(|error| Error::InvalidConfig {
                what: format!("the certificates cannot be used: {error}"),
            });
            self.tls = Some(read?);
        }
        let opened = ZooKeeperLock::open(self).await;
        opened.map_err(|source| Error::Store {
            operation: "connect",
            key: None,
            source,
        })
    }

    pub(crate) fn check(&self) -> Result<()> {
        self.settings.keys().iter().try_for_each(Key::check)?;
        settings::PREFIX.check("prefix", &self.prefix)?;
        if self.auth.is_some() && self.login.is_none() {
            let what = "the ZooKeeper URL has the parameter `auth`, but no user and password";
            return Err(Error::InvalidConfig {
                what: what.to_owned(),
            });
        }
        Ok(())
    }

    /// Returns the address of a member in zookeeper-client's format.
    pub(crate) fn address(&self, member: &str) -> String {
        #[cfg(feature = "tls-no-provider")]
        if self.tls.is_some() {
            return format!("tcp+tls://{member}");
        }
        member.to_owned()
    }

    /// Returns the path of the parent node of all locks.
    pub(crate) fn root(&self) -> String {
        format!("{}/{}", self.chroot, self.prefix)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn root_joins_chroot_and_prefix() {
        let builder = |url| ZooKeeperLockBuilder::from_url(url).unwrap();
        assert_eq!(builder("zk://a/apps/x/").root(), "/apps/x/distlock");
        assert_eq!(builder("zk://a").prefix("p").root(), "/p");
        assert!(!format!("{:?}", builder("zk://me:hunter2@a")).contains("hunter2"));
    }

    #[test]
    fn auth_needs_a_login_or_a_callback() {
        let builder = ZooKeeperLockBuilder::from_url("zk://a?auth=sasl").unwrap();
        let error = builder.check().unwrap_err();
        assert!(error.to_string().contains("`auth`"), "{error}");
        let builder = builder.credentials(|| ready(Ok(("me".to_owned(), "x".to_owned()))));
        builder.check().unwrap();
    }

    #[cfg(feature = "tls")]
    #[tokio::test]
    async fn rejects_invalid_certificates_before_connecting() {
        let builder = |url| ZooKeeperLockBuilder::from_url(url).unwrap();
        let error = builder("zk://a").ca_certificate("x").unwrap_err();
        assert!(error.to_string().contains("zks://"), "{error}");
        let error = ZooKeeperLockBuilder::from_url("zks://a..b").unwrap_err();
        assert!(error.to_string().contains("certificate"), "{error}");
        // No process listens there.
        let secure = builder("zks://127.0.0.1:1");
        let with_key = secure.clone().identity("hunter2", "hunter2").unwrap();
        assert!(!format!("{with_key:?}").contains("hunter2"));
        for wrong in [with_key, secure.ca_certificate("hunter2").unwrap()] {
            let error = wrong.connect().await.unwrap_err();
            assert!(matches!(error, Error::InvalidConfig { .. }), "{error}");
            assert!(
                !format!("{error} {error:?}").contains("hunter2"),
                "{error:?}"
            );
        }
    }
}
