//! How a store describes itself to the `distlock` crate: URL schemes, settings, and how to open it.
//!
//! Read [`StoreConfig`] in this file first. `target.rs` has the settings that all stores share.
//!
//! Stores compile their description unconditionally. A `config` feature per store would need
//! `lock-NAME?/config` in `distlock`, and Cargo resolves such a dependency even if it is disabled.
//! The SQLite driver would then conflict with an application's rusqlite.

pub mod duration;
mod key;
mod target;

use std::{fmt, sync::Arc, time::Duration};

use serde::{Deserialize, Deserializer};

pub use key::{Key, Keys, Range, Value};
pub use target::{StoreUrl, Target, TlsConfig};

use crate::backend::{
    Boxed, NameRule,
    security::needs_tls,
    url::{Parts, has_scheme},
};
use crate::{DistributedLock, Error, Result};

/// A future that opens a store. It does no I/O before it is polled.
pub type Opening = Boxed<Result<Arc<dyn DistributedLock>>>;

/// A store's section of the settings. Its default value opens a plain URL.
pub trait StoreConfig: Keys {
    /// Describes the store.
    fn descriptor(&self) -> Descriptor;

    /// Checks rules that involve several keys. The caller checks the ranges.
    ///
    /// # Errors
    ///
    /// Names the invalid key, with its section.
    fn check(&self) -> Result<(), InvalidSetting> {
        Ok(())
    }

    /// Returns the reason why this section cannot be used with `url`, if any.
    fn conflict_with(&self, _url: &str) -> Option<&'static str> {
        None
    }

    /// Returns the keys that take their value from the URL rather than from this section.
    fn keys_in_url(&self, _target: Target<'_>) -> Vec<Key> {
        Vec::new()
    }

    /// Returns the parts of the server's address that the environment can supply: a name, a value, and the variable if
    /// it comes from one.
    fn address(&self, _url: &str) -> Vec<(&'static str, String, Option<&'static str>)> {
        Vec::new()
    }

    /// Checks that the URL agrees with the other settings, without I/O. `ttl` is the client's, unless that is the default.
    ///
    /// # Errors
    ///
    /// Returns the [`Error::InvalidConfig`] that connecting or acquiring a lock would.
    fn check_target(&self, _target: Target<'_>, _ttl: Option<Duration>) -> Result<()> {
        Ok(())
    }

    /// Parses the URL and prepares to open the store with these settings.
    ///
    /// # Errors
    ///
    /// Returns [`Error::InvalidConfig`] if the URL or a certificate is invalid.
    fn open(&self, target: Target<'_>) -> Result<Opening>;
}

/// The fixed properties of a store.
#[derive(Clone, Copy, Debug)]
pub struct Descriptor {
    /// All its URL schemes, in lowercase.
    pub schemes: &'static [&'static str],
    /// The schemes that can use certificates.
    pub tls_schemes: &'static [&'static str],
    /// The rule for its prefix, or the error message if it has none.
    pub prefix: Result<NameRule, &'static str>,
    /// Whether a password in the URL may contain a `#` that is not percent-encoded.
    pub allows_raw_password: bool,
}

impl Descriptor {
    /// Whether certificates apply to this URL of the store.
    pub fn may_use_tls(&self, url: &str) -> bool {
        let parts = if self.allows_raw_password {
            Parts::split_with_raw_password(url)
        } else {
            Parts::split_with_host_fragments(url)
        };
        has_scheme(url, self.tls_schemes)
            || !self.tls_schemes.is_empty() && needs_tls(parts.and_then(|it| it.query))
    }
}

/// Deserializes a name that selects the locks. A null, as from a template's missing variable, becomes the invalid empty name.
///
/// # Errors
///
/// Fails if the value is not a string.
pub fn not_null<'de, D: Deserializer<'de>>(from: D) -> Result<Option<String>, D::Error> {
    Ok(Some(Option::deserialize(from)?.unwrap_or_default()))
}

/// Erases the type of a future that opens a store.
pub fn opening<S: DistributedLock>(
    store: impl Future<Output = Result<S>> + Send + 'static,
) -> Opening {
    Box::pin(async { Ok(Arc::new(store.await?) as _) })
}

/// The error for a key of the settings.
#[derive(Debug)]
pub struct InvalidSetting {
    /// The key, with its section.
    pub key: String,
    message: String,
}

impl InvalidSetting {
    /// Creates an error. `message` must not contain a secret.
    pub fn new(key: &str, message: impl Into<String>) -> Self {
        Self {
            key: key.to_owned(),
            message: message.into(),
        }
    }
}

impl fmt::Display for InvalidSetting {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "`{}`: {}", self.key, self.message)
    }
}

impl From<InvalidSetting> for Error {
    fn from(error: InvalidSetting) -> Self {
        Self::InvalidConfig {
            what: error.to_string(),
        }
    }
}
