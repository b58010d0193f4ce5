//! The settings of a lock client, from files and the environment.

mod check;
mod file;
mod keys;
mod load;
mod open;
#[cfg(test)]
mod page;
mod tools;
mod unknown;

use std::{path::PathBuf, sync::Arc, time::Duration};

use lock_core::backend::config::{StoreConfig, StoreUrl, TlsConfig, duration, not_null};
use serde::Deserialize;

use crate::{DistributedLock, LockClient, Result, Wait, stores::with_stores};

pub use load::LockConfigLoader;
#[doc(hidden)]
pub use lock_core::backend::config::duration::parse as parse_duration;
pub use tools::{SettingInForce, StoreSettings};

/// Defines `LockConfig` with a field for each store that is compiled in.
macro_rules! define_config {
    ($($feature:literal, $module:ident, $krate:ident::$config:ident, $stems:expr;)*) => {
        /// A store and how to use it, as read from TOML, YAML, JSON or the environment.
        ///
        /// `docs/configuration.md` lists every key with its unit, range and default. Durations are strings
        /// with a unit, such as `500ms`, `30s` or `1h 30m`.
        ///
        /// ```
        /// # use distlock::LockConfig;
        /// # let directory = tempfile::tempdir()?;
        /// # let file = directory.path().join("locks.toml");
        /// # std::fs::write(&file, r#"
        /// url = "memory:"          # or DISTLOCK_URL in the environment, which wins
        /// ttl = "20s"
        /// wait = "5s"
        /// max_hold = "10m"
        /// # "#)?;
        /// # tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
        /// let locks = LockConfig::load(&file)?.connect().await?;
        /// let guard = locks.acquire("orders/42").await?;
        /// # guard.release().await?;
        /// # Ok::<(), distlock::Error>(()) })?;
        /// # Ok::<(), Box<dyn std::error::Error>>(())
        /// ```
        ///
        /// It implements `Deserialize`, so it can be a part of an application's settings:
        ///
        /// ```
        /// #[derive(serde::Deserialize)]
        /// struct Settings {
        ///     workers: u32,
        ///     locks: distlock::LockConfig,
        /// }
        ///
        /// # fn main() -> Result<(), Box<dyn std::error::Error>> {
        /// let settings: Settings = serde_json::from_str(
        ///     r#"{"workers": 8, "locks": {"url": "memory:", "ttl": "20s"}}"#,
        /// )?;
        /// assert_eq!(settings.locks.ttl.as_secs(), 20);
        /// settings.locks.check()?;
        /// # Ok(()) }
        /// ```
        #[derive(Clone, Debug, Deserialize, PartialEq)]
        #[serde(default, deny_unknown_fields)]
        #[non_exhaustive]
        pub struct LockConfig {
            /// The store. Required.
            pub url: StoreUrl,
            /// A namespace that separates applications sharing a store; `None` selects the store's default.
            #[serde(deserialize_with = "not_null")]
            pub prefix: Option<String>,
            /// The old store during a move: every lock is held there too; see [`Both`](crate::Both).
            pub also: Option<StoreUrl>,
            /// The prefix in the old store; `None` is `prefix`.
            pub also_prefix: Option<String>,
            /// The key `move`: the name of the move, which keeps fencing tokens increasing.
            #[serde(rename = "move")]
            pub move_name: Option<String>,
            /// Added to every fencing token of the store. If this is 0, the URL's parameter applies.
            pub token_offset: u64,
            /// The lease duration.
            #[serde(deserialize_with = "duration::required")]
            pub ttl: Duration,
            /// How long to wait for a busy lock: a duration, `none` or `forever`.
            #[serde(deserialize_with = "duration::wait")]
            pub wait: Wait,
            /// The maximum total hold time.
            #[serde(deserialize_with = "duration::optional")]
            pub max_hold: Option<Duration>,
            /// The renewal interval; `None` is a third of the TTL.
            #[serde(deserialize_with = "duration::optional")]
            pub renewal: Option<Duration>,
            /// The timeout for one store operation.
            #[serde(deserialize_with = "duration::required")]
            pub operation_timeout: Duration,
            /// The maximum hold count of a reentrant lock.
            pub max_holds: u32,
            /// The maximum number of waiters per client and lock; `None` for no limit.
            pub max_waiters: Option<u32>,
            /// The maximum number of new lock requests in flight per client; `None` for no fixed limit.
            pub max_in_flight: Option<u32>,
            /// Whether every waiter joins the store's queue at once, even in overload.
            pub strict_fifo: bool,
            /// The client name, shown by `inspect` and in the `client` metric label.
            pub label: Option<String>,
            /// Whether every metric has the lock's key as a label.
            pub metrics_by_key: bool,
            /// The accepted [risks](crate::LockClientBuilder::allow) of the store, separated by commas.
            pub allow: Option<String>,
            /// Certificates for a store with TLS.
            pub tls: Option<TlsConfig>,
            $(
                #[doc = concat!("The `", $feature, "` section.")]
                #[cfg(feature = $feature)]
                pub $module: Option<$krate::config::$config>,
            )*
        }

        impl Default for LockConfig {
            fn default() -> Self {
                Self {
                    url: StoreUrl::default(),
                    prefix: None,
                    also: None,
                    also_prefix: None,
                    move_name: None,
                    token_offset: 0,
                    ttl: Duration::from_secs(30),
                    wait: Wait::AtMost(Duration::from_secs(35)),
                    max_hold: None,
                    renewal: None,
                    operation_timeout: Duration::from_secs(5),
                    max_holds: 1000,
                    max_waiters: None,
                    max_in_flight: None,
                    strict_fifo: false,
                    label: None,
                    metrics_by_key: false,
                    allow: None,
                    tls: None,
                    $(
                        #[cfg(feature = $feature)]
                        $module: None,
                    )*
                }
            }
        }

        impl LockConfig {
            /// Returns the store sections that are set, with their names.
            fn sections(&self) -> impl Iterator<Item = (&'static str, &dyn StoreConfig)> {
                let sections: Vec<(_, Option<&dyn StoreConfig>)> = vec![$(
                    #[cfg(feature = $feature)]
                    ($feature, self.$module.as_ref().map(|section| section as _)),
                )*];
                let sections = sections.into_iter();
                sections.filter_map(|(name, section)| Some((name, section?)))
            }
        }
    };
}
with_stores!(define_config);

impl LockConfig {
    /// Returns the default settings for the store of `url`.
    pub fn new(url: impl Into<String>) -> Self {
        Self {
            url: StoreUrl::new(url),
            ..Self::default()
        }
    }

    /// Reads a file, and the variables that begin with `DISTLOCK_`, which take precedence.
    ///
    /// # Errors
    ///
    /// Same as [`LockConfigLoader::load`].
    pub fn load(file: impl Into<PathBuf>) -> Result<Self> {
        Self::loader().file(file).environment("DISTLOCK").load()
    }

    /// Reads the variables that begin with `DISTLOCK_`: `DISTLOCK_URL`, `DISTLOCK_TTL`,
    /// `DISTLOCK_REDIS__CLAIM_WINDOW`.
    ///
    /// # Errors
    ///
    /// Same as [`LockConfigLoader::load`].
    pub fn from_env() -> Result<Self> {
        Self::loader().environment("DISTLOCK").load()
    }

    /// Returns a loader, to read several files or variables with another prefix.
    pub fn loader() -> LockConfigLoader {
        LockConfigLoader::default()
    }

    /// Checks the settings without connecting. [`connect`](Self::connect) does this as well.
    ///
    /// # Errors
    ///
    /// [`Error::InvalidConfig`](crate::Error::InvalidConfig), which names the key, its value and the valid
    /// values.
    pub fn check(&self) -> Result<()> {
        check::check(self).map_err(Into::into)
    }

    /// Connects to the store, and returns a client with these options.
    ///
    /// # Errors
    ///
    /// * [`Error::InvalidConfig`](crate::Error::InvalidConfig) like [`check`](Self::check), for a certificate
    ///   that cannot be read, a store that is not compiled in, and a risk that is not in [`allow`](Self::allow).
    /// * [`Error::Store`](crate::Error::Store) if the store is unreachable or rejects the client.
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe.
    pub async fn connect(&self) -> Result<LockClient> {
        self.client(self.open().await?)
    }

    /// Returns a client with these options for an open store, such as a [`MemoryLock`](crate::MemoryLock) in a test.
    /// It does not use `url`, `prefix`, `tls`, the store's section and the settings of a move.
    ///
    /// # Errors
    ///
    /// [`Error::InvalidConfig`](crate::Error::InvalidConfig), which names the option.
    pub fn client(&self, store: Arc<dyn DistributedLock>) -> Result<LockClient> {
        let mut client = LockClient::builder(store)
            .ttl(self.ttl)
            .wait(self.wait)
            .operation_timeout(self.operation_timeout)
            .max_holds(self.max_holds)
            .strict_fifo(self.strict_fifo)
            .metrics_by_key(self.metrics_by_key);
        if let Some(limit) = self.max_waiters {
            client = client.max_waiters(limit);
        }
        if let Some(limit) = self.max_in_flight {
            client = client.max_in_flight(limit);
        }
        if let Some(limit) = self.max_hold {
            client = client.max_hold(limit);
        }
        if let Some(interval) = self.renewal {
            client = client.renew_every(interval);
        }
        for subject in self.allowed() {
            client = client.allow(subject);
        }
        if let Some(label) = &self.label {
            client = client.label(label);
        }
        client.build()
    }

    /// Returns the subjects in `allow`.
    #[doc(hidden)]
    pub fn allowed(&self) -> impl Iterator<Item = &str> {
        self.allow
            .iter()
            .flat_map(|it| it.split(','))
            .map(str::trim)
    }
}
