//! The settings of a lock client, from files and the environment.

mod check;
mod connect;
mod file;
mod keys;
mod load;
#[cfg(test)]
mod page;

#[cfg(any(
    feature = "etcd",
    feature = "postgres",
    feature = "redis",
    feature = "sqlite",
    feature = "zookeeper"
))]
mod stores;
mod text;
mod tools;
mod url;

use std::{path::PathBuf, time::Duration};

use serde::Deserialize;

use crate::{LockClient, Result, Wait};

pub use load::LockConfigLoader;
#[cfg(feature = "etcd")]
pub use stores::EtcdConfig;
#[cfg(feature = "redis")]
pub use stores::RedisConfig;
#[cfg(feature = "sqlite")]
pub use stores::SqliteConfig;
#[cfg(feature = "zookeeper")]
pub use stores::ZooKeeperConfig;
#[cfg(feature = "postgres")]
pub use stores::{PoolerConfig, PostgresConfig, SchemaConfig, SynchronousCommitConfig};
#[doc(hidden)]
pub use text::duration as parse_duration;
pub use tools::{SettingInForce, StoreSettings};
pub use url::StoreUrl;

/// A store and how to use it, as read from TOML, YAML, JSON or the environment.
///
/// `docs/configuration.md` lists every key with its unit, range and default. Durations are text
/// with a unit, such as `500ms`, `30s` or `1h 30m`.
///
/// ```
/// # use distlock::LockConfig;
/// # let folder = tempfile::tempdir()?;
/// # let file = folder.path().join("locks.toml");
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
    /// The store; it must be set.
    pub url: StoreUrl,
    /// Separates the applications that use a store; `None` is the store's default.
    pub prefix: Option<String>,
    /// The length of a lease.
    #[serde(with = "text::time")]
    pub ttl: Duration,
    /// How long an acquire waits: a duration, `none` or `forever`.
    #[serde(with = "text::wait")]
    pub wait: Wait,
    /// The longest time that a lock may be held in all.
    #[serde(with = "text::optional_time")]
    pub max_hold: Option<Duration>,
    /// How long after a grant or a renewal the lease is renewed; `None` is a third of the ttl.
    #[serde(with = "text::optional_time")]
    pub renewal: Option<Duration>,
    /// How long one request to the store may take.
    #[serde(with = "text::time")]
    pub operation_timeout: Duration,
    /// How often an owner may enter one lock.
    pub max_holds: u32,
    /// How many calls of one client may be waiting for one lock; `None` for no limit.
    pub max_waiters: Option<u32>,
    /// Whether every waiter joins the store's queue at once, even in overload.
    pub strict_fifo: bool,
    /// A name that others see when they inspect a lock, and the label `client` of metrics.
    pub label: Option<String>,
    /// Whether every metric has the lock's key as a label.
    pub metrics_by_key: bool,
    /// Certificates for a store with TLS.
    pub tls: Option<TlsConfig>,
    /// Settings for Redis.
    #[cfg(feature = "redis")]
    pub redis: Option<RedisConfig>,
    /// Settings for Postgres.
    #[cfg(feature = "postgres")]
    pub postgres: Option<PostgresConfig>,
    /// Settings for etcd.
    #[cfg(feature = "etcd")]
    pub etcd: Option<EtcdConfig>,
    /// Settings for SQLite.
    #[cfg(feature = "sqlite")]
    pub sqlite: Option<SqliteConfig>,
    /// Settings for ZooKeeper.
    #[cfg(feature = "zookeeper")]
    pub zookeeper: Option<ZooKeeperConfig>,
}

impl Default for LockConfig {
    fn default() -> Self {
        Self {
            url: StoreUrl::default(),
            prefix: None,
            ttl: Duration::from_secs(30),
            wait: Wait::AtMost(Duration::from_secs(35)),
            max_hold: None,
            renewal: None,
            operation_timeout: Duration::from_secs(5),
            max_holds: 1000,
            max_waiters: None,
            strict_fifo: false,
            label: None,
            metrics_by_key: false,
            tls: None,
            #[cfg(feature = "redis")]
            redis: None,
            #[cfg(feature = "postgres")]
            postgres: None,
            #[cfg(feature = "etcd")]
            etcd: None,
            #[cfg(feature = "sqlite")]
            sqlite: None,
            #[cfg(feature = "zookeeper")]
            zookeeper: None,
        }
    }
}

/// Files in PEM format for connections with TLS.
#[derive(Clone, Debug, Default, Deserialize, PartialEq)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct TlsConfig {
    /// The authorities to trust instead of the system's.
    pub ca: Option<PathBuf>,
    /// The client's own certificate.
    pub certificate: Option<PathBuf>,
    /// The key of that certificate.
    pub key: Option<PathBuf>,
}

impl LockConfig {
    /// Settings for the store of `url`, everything else at its default.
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
    /// Those of [`LockConfigLoader::load`].
    pub fn load(file: impl Into<PathBuf>) -> Result<Self> {
        Self::loader().file(file).environment("DISTLOCK").load()
    }

    /// Reads the variables that begin with `DISTLOCK_`: `DISTLOCK_URL`, `DISTLOCK_TTL`,
    /// `DISTLOCK_REDIS__CLAIM_WINDOW`.
    ///
    /// # Errors
    ///
    /// Those of [`LockConfigLoader::load`].
    pub fn from_env() -> Result<Self> {
        Self::loader().environment("DISTLOCK").load()
    }

    /// Reads several files, or variables with another prefix.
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
    ///   that cannot be read, and for a store that is not compiled in.
    /// * [`Error::Store`](crate::Error::Store) when the store cannot be reached or refuses.
    ///
    /// # Cancel safety
    ///
    /// May be dropped at any time.
    pub async fn connect(&self) -> Result<LockClient> {
        self.check()?;
        if let Some(warning) = check::ambiguous_prefix(self) {
            tracing::warn!("{warning}");
        }
        let store = connect::open(self).await?;
        self.client(store)
    }
}
