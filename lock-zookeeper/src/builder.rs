//! The builder of a store: the URL of the ensemble, and the settings.

use std::{fmt, time::Duration};

use lock_core::{
    Error, Result,
    backend::{Boxed, DEFAULT_PREFIX},
};
use percent_encoding::percent_decode_str;
use url::Url;

#[cfg(feature = "tls")]
use crate::connection::tls::{Certificates, Tls};
use crate::{ZooKeeperLock, settings};

/// A builder for a [`ZooKeeperLock`], returned by [`ZooKeeperLock::builder`].
///
/// # Examples
///
/// ```
/// use std::time::Duration;
/// use lock_zookeeper::ZooKeeperLock;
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
    pub(crate) login: Option<Login>,
    /// For `zks://` URLs.
    #[cfg(feature = "tls")]
    certificates: Option<Certificates>,
    /// The same, after they were read.
    #[cfg(feature = "tls")]
    pub(crate) tls: Option<Tls>,
    /// The path above the node of the prefix: empty, or with a slash before each part.
    chroot: String,
    prefix: String,
    pub(crate) operation_timeout: Duration,
}

/// The user of the sessions.
#[derive(Clone)]
pub(crate) struct Login {
    pub(crate) user: String,
    pub(crate) password: String,
    /// By SASL, for which the servers have a list of users. Otherwise by the scheme `digest`, which accepts every
    /// user: the nodes are open only to those with the same password.
    pub(crate) is_sasl: bool,
}

impl fmt::Debug for ZooKeeperLockBuilder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Neither the login nor the key of a certificate.
        f.debug_struct("ZooKeeperLockBuilder")
            .field("members", &self.members)
            .field("root", &self.root())
            .field("operation_timeout", &self.operation_timeout)
            .finish_non_exhaustive()
    }
}

impl ZooKeeperLockBuilder {
    pub(crate) fn from_url(url: &str) -> Result<Self> {
        Self::parse(url).map_err(|why| Error::InvalidConfig {
            // Not the URL: it may contain a password.
            what: format!("the ZooKeeper URL cannot be used: {why}"),
        })
    }

    fn parse(url: &str) -> Result<Self, String> {
        let (scheme, rest) = url.split_once("://").unwrap_or_default();
        let is_secure = match scheme.to_ascii_lowercase().as_str() {
            "zk" => false,
            "zks" => true,
            _ => return Err("it must begin with `zk://`, or `zks://` for TLS".to_owned()),
        };
        if is_secure && !cfg!(feature = "tls") {
            return Err("`zks://` needs the feature `tls`".to_owned());
        }
        let (rest, parameters) = rest.split_once('?').unwrap_or((rest, ""));
        if rest.contains('#') || parameters.contains('#') {
            return Err("it has a `#`".to_owned());
        }
        let (authority, chroot) = match rest.find('/') {
            Some(slash) => rest.split_at(slash),
            None => (rest, ""),
        };
        let (login, hosts) = match authority.rsplit_once('@') {
            Some((login, hosts)) => (Some(login), hosts),
            None => (None, authority),
        };
        let members = hosts.split(',').map(|host| read_member(host, is_secure));
        let chroot = decode(chroot.trim_end_matches('/'))?;
        if chroot
            .split('/')
            .skip(1)
            .any(|part| !settings::is_name(part))
        {
            return Err("its path cannot be that of a node".to_owned());
        }
        Ok(Self {
            members: members.collect::<Result<_, String>>()?,
            login: read_login(login, parameters)?,
            #[cfg(feature = "tls")]
            certificates: is_secure.then(Certificates::default),
            #[cfg(feature = "tls")]
            tls: None,
            chroot,
            prefix: DEFAULT_PREFIX.to_owned(),
            operation_timeout: settings::OPERATION_TIMEOUT.default,
        })
    }

    /// Sets the parent node of all locks. The default is `distlock`.
    ///
    /// It must be a valid node name of 1 to 100 bytes. Locks with different prefixes are isolated.
    pub fn prefix(mut self, prefix: impl Into<String>) -> Self {
        self.prefix = prefix.into();
        self
    }

    /// Sets the timeout for one request, including connecting. The default is 3 s, and it must be
    /// greater than zero.
    pub fn operation_timeout(mut self, limit: Duration) -> Self {
        self.operation_timeout = limit;
        self
    }

    /// Sets the PEM-encoded CA certificates to trust instead of the system roots, for `zks://`
    /// URLs.
    ///
    /// # Errors
    ///
    /// Returns [`Error::InvalidConfig`] if the URL does not use TLS. [`connect`](Self::connect)
    /// validates the certificates before it sends anything.
    #[cfg(feature = "tls")]
    pub fn ca_certificate(mut self, pem: impl Into<String>) -> Result<Self> {
        self.secure()?.authorities = Some(pem.into());
        Ok(self)
    }

    /// Sets the PEM-encoded client certificate and its key, for `zks://` URLs.
    ///
    /// # Errors
    ///
    /// Same as [`ca_certificate`](Self::ca_certificate).
    #[cfg(feature = "tls")]
    pub fn identity(
        mut self,
        certificate: impl Into<String>,
        key: impl Into<String>,
    ) -> Result<Self> {
        self.secure()?.identity = Some((certificate.into(), key.into()));
        Ok(self)
    }

    #[cfg(feature = "tls")]
    fn secure(&mut self) -> Result<&mut Certificates> {
        self.certificates
            .as_mut()
            .ok_or_else(|| Error::InvalidConfig {
                what: "certificates are for `zks://` URLs".to_owned(),
            })
    }

    /// Connects, and determines the minimum TTL that the ensemble supports.
    ///
    /// For a `zks://` URL, rustls needs a process-wide crypto provider. This installs `ring` if
    /// there is none; to use another provider, install it first.
    ///
    /// # Errors
    ///
    /// * [`Error::InvalidConfig`] if an option is out of range or a certificate is invalid.
    /// * [`Error::Store`] if no member is reachable or the login is rejected.
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe.
    pub async fn connect(self) -> Result<ZooKeeperLock> {
        self.connect_boxed().await
    }

    fn connect_boxed(self) -> Boxed<Result<ZooKeeperLock>> {
        Box::pin(self.connect_here())
    }

    async fn connect_here(#[allow(unused_mut)] mut self) -> Result<ZooKeeperLock> {
        settings::OPERATION_TIMEOUT.check(self.operation_timeout)?;
        settings::PREFIX.check("prefix", &self.prefix)?;
        #[cfg(feature = "tls")]
        if let Some(certificates) = &self.certificates {
            let read = certificates.read().map_err(|why| Error::InvalidConfig {
                what: format!("the certificates cannot be used: {why}"),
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

    /// A member, as zookeeper-client reads it.
    pub(crate) fn address(&self, member: &str) -> String {
        #[cfg(feature = "tls")]
        if self.tls.is_some() {
            return format!("tcp+tls://{member}");
        }
        member.to_owned()
    }

    /// The path of the node that all locks are below.
    pub(crate) fn root(&self) -> String {
        format!("{}/{}", self.chroot, self.prefix)
    }
}

fn decode(text: &str) -> Result<String, String> {
    match percent_decode_str(text).decode_utf8() {
        Ok(text) => Ok(text.into_owned()),
        Err(_) => Err("a percent-encoded part is not UTF-8".to_owned()),
    }
}

/// `HOST:PORT` of a member.
fn read_member(host: &str, is_secure: bool) -> Result<String, String> {
    let url = Url::parse(&format!("zk://{host}")).map_err(|why| why.to_string())?;
    let name = url.host_str().filter(|name| !name.is_empty());
    let name = name.ok_or("it names a member without a host")?;
    #[cfg(feature = "tls")]
    if is_secure && crate::connection::tls::server_name(name).is_none() {
        return Err("it names a member that no certificate can be for".to_owned());
    }
    let _ = is_secure;
    Ok(format!("{name}:{}", url.port().unwrap_or(2181)))
}

/// Reads `USER:PASSWORD`, and the parameter that says what they are for.
fn read_login(login: Option<&str>, parameters: &str) -> Result<Option<Login>, String> {
    let is_sasl = match parameters {
        "" | "auth=digest" => false,
        "auth=sasl" => true,
        _ => return Err("its parameters can only be `auth=digest` or `auth=sasl`".to_owned()),
    };
    let Some(login) = login else {
        return match parameters {
            "" => Ok(None),
            _ => Err("its parameter `auth` is for a user and a password".to_owned()),
        };
    };
    let (user, password) = login
        .split_once(':')
        .ok_or("a user needs a password: `user:password@`")?;
    let (user, password) = (decode(user)?, decode(password)?);
    if user.is_empty() {
        return Err("the user has no name".to_owned());
    }
    // zookeeper-client puts the name between quotes without escaping it.
    if is_sasl && user.contains(|c: char| matches!(c, '"' | '\\') || c.is_control()) {
        return Err(
            "the name of the user has quotes, backslashes or control characters".to_owned(),
        );
    }
    Ok(Some(Login {
        user,
        password,
        is_sasl,
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn urls_name_members_a_login_and_a_node() {
        let read = |url| ZooKeeperLockBuilder::from_url(url).unwrap();
        let builder = read("zk://me:p%40ss@a,b:1,[::1]:2/apps/x/");
        assert_eq!(builder.members, ["a:2181", "b:1", "[::1]:2"]);
        assert!(!format!("{builder:?}").contains("p@ss"));
        assert_eq!(builder.root(), "/apps/x/distlock");
        let login = builder.login.unwrap();
        assert_eq!((&*login.user, &*login.password), ("me", "p@ss"));
        assert!(!login.is_sasl);
        let login = read("ZK://me:p@a/x?auth=sasl").login;
        assert!(login.unwrap().is_sasl);
        assert_eq!(read("zk://a").prefix("p").root(), "/p");
    }

    #[test]
    fn errors_name_the_wrong_part_without_secrets() {
        for (url, said) in [
            ("http://:hunter2@a", "zk://"),
            ("hunter2", "zk://"),
            ("zk://me:hunter2@", "host"),
            ("zk://me:hunter2@a,,b", "host"),
            ("zk://me:hunter2@a:x", "port"),
            ("zk://me:hun#ter2@a", "#"),
            ("zk://me:hunter2?@a", "port"),
            ("zk://hunter2@a", "password"),
            ("zk://:hunter2@a", "name"),
            ("zk://m%22e:hunter2@a?auth=sasl", "quotes"),
            ("zk://me:hunter2@a?auth=hunter2", "auth=sasl"),
            ("zk://a?auth=sasl", "password"),
            ("zk://a/b//c", "path"),
            ("zk://a/../c", "path"),
            ("zk://a?x=hunter2", "parameters"),
        ] {
            let why = ZooKeeperLockBuilder::from_url(url).unwrap_err().to_string();
            assert!(
                why.contains(said) && !why.contains("hunter2"),
                "{url}: {why}"
            );
        }
    }

    #[cfg(feature = "tls")]
    #[tokio::test]
    async fn certificates_are_read_before_anything_is_sent() {
        let builder = |url| ZooKeeperLockBuilder::from_url(url).unwrap();
        let why = builder("zk://a").ca_certificate("x").unwrap_err();
        assert!(why.to_string().contains("zks://"), "{why}");
        let why = ZooKeeperLockBuilder::from_url("zks://a..b").unwrap_err();
        assert!(why.to_string().contains("certificate"), "{why}");
        // No process listens there.
        let secure = builder("zks://127.0.0.1:1");
        let with_key = secure.clone().identity("hunter2", "hunter2").unwrap();
        assert!(!format!("{with_key:?}").contains("hunter2"));
        for wrong in [with_key, secure.ca_certificate("hunter2").unwrap()] {
            let why = wrong.connect().await.unwrap_err();
            assert!(matches!(why, Error::InvalidConfig { .. }), "{why}");
            assert!(!format!("{why} {why:?}").contains("hunter2"), "{why:?}");
        }
    }
}
