//! The settings for each store.

use std::time::Duration;

use serde::Deserialize;

/// The section `redis`; the options of [`RedisLockBuilder`](crate::redis::RedisLockBuilder).
#[cfg(feature = "redis")]
#[derive(Clone, Debug, Deserialize, PartialEq)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct RedisConfig {
    /// How long one command may take, with connecting.
    #[serde(with = "super::text::time")]
    pub operation_timeout: Duration,
    /// After a hand-over, how long the first waiter has to claim the lock.
    #[serde(with = "super::text::time")]
    pub claim_window: Duration,
    /// How long the server remembers the last token of a lock.
    #[serde(with = "super::text::time")]
    pub token_retention: Duration,
    /// How many replicas must acknowledge a lock; with 0, the number in the URL counts, if any.
    pub acks: u32,
    /// The maximum TTL with Redlock; with the default, the one in the URL counts, if any.
    #[serde(with = "super::text::time")]
    pub max_ttl: Duration,
}

#[cfg(feature = "redis")]
impl Default for RedisConfig {
    fn default() -> Self {
        Self {
            operation_timeout: lock_redis::settings::OPERATION_TIMEOUT.default,
            claim_window: lock_redis::settings::CLAIM_WINDOW.default,
            token_retention: lock_redis::settings::TOKEN_RETENTION.default,
            acks: lock_redis::settings::ACKS.default as u32,
            max_ttl: lock_redis::settings::MAX_TTL.default,
        }
    }
}

/// The section `postgres`; the options of
/// [`PostgresLockBuilder`](crate::postgres::PostgresLockBuilder).
#[cfg(feature = "postgres")]
#[derive(Clone, Debug, Deserialize, PartialEq)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct PostgresConfig {
    /// The schema of the tables.
    pub schema: String,
    /// What to do with the tables.
    pub schema_mode: SchemaConfig,
    /// The address of the server itself, for notifications, if `url` is a pooler.
    pub listen_url: Option<super::StoreUrl>,
    /// Whether waiters are notified, instead of polling every `poll_interval`.
    pub listen: bool,
    /// Whether there is a pooler, and in which mode.
    pub pooler: PoolerConfig,
    /// How safe a commit must be before the server answers.
    pub synchronous_commit: SynchronousCommitConfig,
    /// How long one statement may take, or opening a connection.
    #[serde(with = "super::text::time")]
    pub request_timeout: Duration,
    /// How many requests are sent in one statement at most.
    pub batch_limit: u32,
    /// How often this process deletes the rows of idle locks; `None` is never.
    #[serde(with = "super::text::interval")]
    pub sweep_interval: Option<Duration>,
    /// How long a row is kept after its lock was last held.
    #[serde(with = "super::text::time")]
    pub keep_idle: Duration,
    /// How often waiters poll if they cannot be notified.
    #[serde(with = "super::text::time")]
    pub poll_interval: Duration,
}

#[cfg(feature = "postgres")]
impl Default for PostgresConfig {
    fn default() -> Self {
        Self {
            schema: "public".to_owned(),
            schema_mode: SchemaConfig::Ensure,
            listen_url: None,
            listen: true,
            pooler: PoolerConfig::Detect,
            synchronous_commit: SynchronousCommitConfig::ServerDefault,
            request_timeout: lock_postgres::settings::REQUEST_TIMEOUT.default,
            batch_limit: lock_postgres::settings::BATCH_LIMIT.default as u32,
            sweep_interval: Some(lock_postgres::settings::SWEEP_INTERVAL.default),
            keep_idle: lock_postgres::settings::KEEP_IDLE.default,
            poll_interval: lock_postgres::settings::POLL_INTERVAL.default,
        }
    }
}

/// As [`SchemaMode`](crate::postgres::SchemaMode).
#[cfg(feature = "postgres")]
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum SchemaConfig {
    /// Creates what is missing.
    Ensure,
    /// Fails if something is missing.
    Check,
}

#[cfg(feature = "postgres")]
impl From<SchemaConfig> for crate::postgres::SchemaMode {
    fn from(config: SchemaConfig) -> Self {
        match config {
            SchemaConfig::Ensure => Self::Ensure,
            SchemaConfig::Check => Self::Check,
        }
    }
}

/// As [`Pooler`](crate::postgres::Pooler).
#[cfg(feature = "postgres")]
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum PoolerConfig {
    /// Find out.
    Detect,
    /// The server itself, or a pooler in session mode.
    None,
    /// A pooler in transaction mode.
    Transaction,
}

#[cfg(feature = "postgres")]
impl From<PoolerConfig> for crate::postgres::Pooler {
    fn from(config: PoolerConfig) -> Self {
        match config {
            PoolerConfig::Detect => Self::Detect,
            PoolerConfig::None => Self::None,
            PoolerConfig::Transaction => Self::Transaction,
        }
    }
}

/// As [`SynchronousCommit`](crate::postgres::SynchronousCommit).
#[cfg(feature = "postgres")]
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum SynchronousCommitConfig {
    /// The setting of the server, the database or the role.
    ServerDefault,
    /// On disk, and on the synchronous standbys.
    On,
    /// Also visible on the synchronous standbys.
    RemoteApply,
    /// On the server's disk.
    Local,
    /// Not on disk yet.
    Off,
}

#[cfg(feature = "postgres")]
impl From<SynchronousCommitConfig> for crate::postgres::SynchronousCommit {
    fn from(config: SynchronousCommitConfig) -> Self {
        match config {
            SynchronousCommitConfig::ServerDefault => Self::ServerDefault,
            SynchronousCommitConfig::On => Self::On,
            SynchronousCommitConfig::RemoteApply => Self::RemoteApply,
            SynchronousCommitConfig::Local => Self::Local,
            SynchronousCommitConfig::Off => Self::Off,
        }
    }
}

/// The section `etcd`; the options of [`EtcdLockBuilder`](crate::etcd::EtcdLockBuilder).
#[cfg(feature = "etcd")]
#[derive(Clone, Debug, Deserialize, PartialEq)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct EtcdConfig {
    /// How long one request may take, with connecting and asking other members.
    #[serde(with = "super::text::time")]
    pub operation_timeout: Duration,
    /// How many unused leases are kept for the next locks.
    pub lease_pool: u32,
}

#[cfg(feature = "etcd")]
impl Default for EtcdConfig {
    fn default() -> Self {
        Self {
            operation_timeout: lock_etcd::settings::OPERATION_TIMEOUT.default,
            lease_pool: lock_etcd::settings::LEASE_POOL.default as u32,
        }
    }
}

/// The section `zookeeper`; the options of
/// [`ZooKeeperLockBuilder`](crate::zookeeper::ZooKeeperLockBuilder).
#[cfg(feature = "zookeeper")]
#[derive(Clone, Debug, Deserialize, PartialEq)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct ZooKeeperConfig {
    /// How long one request may take, connecting included.
    #[serde(with = "super::text::time")]
    pub operation_timeout: Duration,
}

#[cfg(feature = "zookeeper")]
impl Default for ZooKeeperConfig {
    fn default() -> Self {
        Self {
            operation_timeout: lock_zookeeper::settings::OPERATION_TIMEOUT.default,
        }
    }
}

/// The section `sqlite`; the options of [`SqliteLockBuilder`](crate::sqlite::SqliteLockBuilder).
#[cfg(feature = "sqlite")]
#[derive(Clone, Debug, Deserialize, PartialEq)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct SqliteConfig {
    /// How long a call waits while another program has locked the file.
    #[serde(with = "super::text::time")]
    pub busy_timeout: Duration,
    /// How often a process with waiters checks whether the file has changed.
    #[serde(with = "super::text::time")]
    pub poll_interval: Duration,
    /// How long a waiter that shows no activity keeps its position in the queue.
    #[serde(with = "super::text::time")]
    pub claim_window: Duration,
    /// How long a lock must be unused before its row may be deleted.
    #[serde(with = "super::text::time")]
    pub forget_after: Duration,
}

#[cfg(feature = "sqlite")]
impl Default for SqliteConfig {
    fn default() -> Self {
        Self {
            busy_timeout: lock_sqlite::settings::BUSY_TIMEOUT.default,
            poll_interval: lock_sqlite::settings::POLL_INTERVAL.default,
            claim_window: lock_sqlite::settings::CLAIM_WINDOW.default,
            forget_after: lock_sqlite::settings::FORGET_AFTER.default,
        }
    }
}
