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
mod value;

use std::{path::PathBuf, sync::Arc, time::Duration};

use lock_core::backend::{
    NameRule,
    config::{
        Range, StoreConfig, StoreUrl, TlsConfig,
        duration::{self, DAY, HOUR, MILLISECOND, SECOND},
        not_null,
    },
};

use crate::{
    Both, DistributedLock, Finding, LockClient, Result, TokenOffset, Wait, stores::with_stores,
};

pub use load::LockConfigLoader;
#[doc(hidden)]
pub use lock_core::backend::config::duration::parse as parse_duration;
pub use tools::{SettingInForce, StoreSettings};

/// Defines `LockConfig` with a field for each store that is compiled in.
macro_rules! define_config {
    ($($feature:literal, $module:ident, $krate:ident::$config:ident, $stems:expr;)*) => {
        lock_core::declare_settings! {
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
            pub struct LockConfig {
                /// The store. Required.
                pub url: StoreUrl {
                    default: StoreUrl::default(),
                    string: Range::Url,
                }

                /// Namespace for keys or tables. Separates applications that share a store.
                ///
                /// `None` selects the store's default.
                #[serde(deserialize_with = "not_null")]
                pub prefix: Option<String> {
                    default: None,
                    string: Range::Text("See the store's section"),
                }

                /// The old store while switching stores. Every lock is held there too.
                ///
                /// See [`Both`].
                pub also: Option<StoreUrl> {
                    default: None,
                    string: Range::Url,
                }

                /// The prefix in the old store. Defaults to `prefix`.
                pub also_prefix: Option<String> {
                    default: None,
                    string: Range::Text("Like `prefix`"),
                }

                /// A new name for each move. Keeps the old store's tokens until `distlock move`.
                ///
                /// The key is `move`.
                #[serde(rename = "move")]
                pub move_name: Option<String> {
                    default: None,
                    string: Range::Name(MOVE),
                }

                /// Added to every fencing token of the store. Also a parameter of every URL.
                ///
                /// If this is 0, the URL's parameter applies.
                pub token_offset: u64 {
                    default: 0,
                    range: 0..=TokenOffset::MAX,
                }

                /// Lease duration: how long a crashed holder blocks others.
                #[serde(deserialize_with = "duration::required")]
                pub ttl: Duration {
                    default: 30 * SECOND,
                    range: MILLISECOND..=366 * DAY,
                }

                /// How long to wait for a busy lock.
                #[serde(deserialize_with = "duration::wait")]
                pub wait: Wait {
                    default: Wait::AtMost(35 * SECOND),
                    range: MILLISECOND..=3660 * DAY,
                    or: ["none", "forever"],
                }

                /// Maximum total hold time. Unlimited by default.
                #[serde(deserialize_with = "duration::optional")]
                pub max_hold: Option<Duration> {
                    default: None,
                    range: MILLISECOND..=3660 * DAY,
                }

                /// Renewal interval. Defaults to a third of `ttl`.
                #[serde(deserialize_with = "duration::optional")]
                pub renewal: Option<Duration> {
                    default: None,
                    range: MILLISECOND..=366 * DAY,
                }

                /// Timeout for one store operation.
                #[serde(deserialize_with = "duration::required")]
                pub operation_timeout: Duration {
                    default: 5 * SECOND,
                    range: MILLISECOND..=HOUR,
                }

                /// Maximum hold count of a reentrant lock.
                pub max_holds: u32 {
                    default: 1000,
                    range: 1..=u32::MAX as u64,
                }

                /// Maximum number of waiters per client and lock; further calls fail with `Busy`.
                pub max_waiters: Option<u32> {
                    default: None,
                    range: 1..=u32::MAX as u64,
                }

                /// Fixed cap on new lock requests in flight per client; a rush needs none. Excludes `strict_fifo`.
                pub max_in_flight: Option<u32> {
                    default: None,
                    range: 1..=u32::MAX as u64,
                }

                /// Keeps FIFO order even in overload, at the cost of throughput.
                pub strict_fifo: bool {
                    default: false,
                    words: ["false", "true"],
                }

                /// Client name, shown by `inspect` and in the `client` metric label.
                pub label: Option<String> {
                    default: None,
                    string: Range::Name(LABEL),
                }

                /// Labels metrics with the lock key, adding series for every key.
                pub metrics_by_key: bool {
                    default: false,
                    words: ["false", "true"],
                }

                /// Accepts risks with which a healthy store can grant a lock twice.
                ///
                /// The [subjects](crate::LockClientBuilder::allow) are separated by commas.
                pub allow: Option<String> {
                    default: None,
                    string: Range::Name(ALLOW),
                }
            }

            other_fields {
                /// Certificates for a store with TLS.
                pub tls: Option<TlsConfig>,
                $(
                    #[doc = concat!("The `", $feature, "` section.")]
                    #[cfg(feature = $feature)]
                    pub $module: Option<$krate::config::$config>,
                )*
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

const MOVE: NameRule = NameRule {
    expected: "1 to 64 ASCII letters, digits, `.`, `_` or `-`",
    is_valid: |name| Both::check_move_name(name).is_ok(),
};

const LABEL: NameRule = NameRule {
    expected: "1 to 255 bytes, without control characters",
    is_valid: |label| (1..=255).contains(&label.len()) && !label.contains(char::is_control),
};

const ALLOW: NameRule = NameRule {
    expected: "any of `disk`, `eviction`, `replication` and `version`, separated by commas",
    is_valid: |list| {
        list.split(',')
            .all(|risk| Finding::RISKS.contains(&risk.trim()))
    },
};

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
