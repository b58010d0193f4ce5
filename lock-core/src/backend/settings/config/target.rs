//! The settings that all stores have in common: URL, prefix and certificates.

use std::{fmt, path::PathBuf};

use serde::Deserialize;

use super::{InvalidSetting, Range};
use crate::backend::{DEFAULT_PREFIX, certificates::Certificates, url::redact};

/// The store to open.
#[derive(Clone, Copy)]
pub struct Target<'a> {
    /// The URL, which may contain a password.
    pub url: &'a str,
    /// The prefix of keys or tables.
    pub prefix: &'a str,
    /// The `tls` section.
    pub tls: Option<&'a TlsConfig>,
}

impl<'a> Target<'a> {
    /// Returns the target for a plain URL.
    pub fn new(url: &'a str) -> Self {
        Self {
            url,
            prefix: DEFAULT_PREFIX,
            tls: None,
        }
    }

    /// Reads the files of the `tls` section, if there is one.
    ///
    /// # Errors
    ///
    /// Names the file that cannot be read.
    pub fn read_certificates(&self) -> Result<Option<Certificates>, InvalidSetting> {
        self.tls.map(Certificates::read).transpose()
    }
}

crate::declare_settings! {
    /// PEM files for TLS connections.
    pub struct TlsConfig {
        /// CA certificates to trust instead of the system roots; on Postgres and MySQL, in addition to them.
        pub ca: Option<PathBuf> {
            default: None,
            string: Range::Text("PEM file"),
        }

        /// Client certificate.
        pub certificate: Option<PathBuf> {
            default: None,
            string: Range::Text("PEM file"),
        }

        /// Private key for the client certificate.
        pub key: Option<PathBuf> {
            default: None,
            string: Range::Text("PEM file"),
        }
    }
}

/// The URL of a store.
///
/// It may contain a password, so `Debug` and `Display` show only the scheme, hosts and path.
#[derive(Clone, Default, Deserialize, Eq, PartialEq)]
#[serde(transparent)]
pub struct StoreUrl(String);

impl StoreUrl {
    /// Wraps any string. It is validated when it is used.
    pub fn new(url: impl Into<String>) -> Self {
        Self(url.into())
    }

    /// Returns the whole URL, including its password.
    pub fn expose(&self) -> &str {
        &self.0
    }
}

impl From<&str> for StoreUrl {
    fn from(url: &str) -> Self {
        Self::new(url)
    }
}

impl fmt::Display for StoreUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&redact(&self.0))
    }
}

impl fmt::Debug for StoreUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "StoreUrl({self})")
    }
}
