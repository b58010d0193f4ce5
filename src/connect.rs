//! Opens the store of a URL.

use std::{pin::Pin, sync::Arc};

use crate::{DistributedLock, Error, LockClient, MemoryLock, Result};

/// A client with the default options for the store of `url`.
///
/// # Errors
///
/// Those of [`open`].
///
/// # Cancel safety
///
/// May be dropped at any time.
pub async fn connect(url: &str) -> Result<LockClient> {
    open(url).await.map(LockClient::new)
}

/// Opens the store of `url`; the [crate's page](crate) lists the schemes.
///
/// Each call with `memory:` opens a new store.
///
/// # Errors
///
/// * [`Error::InvalidConfig`] for an invalid URL. For a store that is not compiled in, it names the feature.
///   It does not repeat the URL, which may contain a password.
/// * [`Error::Store`] when the store cannot be reached or refuses.
///
/// # Cancel safety
///
/// May be dropped at any time.
pub async fn open(url: &str) -> Result<Arc<dyn DistributedLock>> {
    read(url)?.await
}

type Opening = Pin<Box<dyn Future<Output = Result<Arc<dyn DistributedLock>>> + Send>>;

/// Reads `url`, and returns a future that opens its store. Nothing is sent before that is awaited.
pub(crate) fn read(url: &str) -> Result<Opening> {
    match store_of(url) {
        Some("memory") if matches!(url.split_once(':'), Some((_, "" | "//"))) => {
            Ok(Box::pin(async { share(Ok(MemoryLock::new())) }))
        }
        Some("memory") => Err(invalid("the URL of the memory store is just `memory:`")),
        #[cfg(feature = "redis")]
        Some("redis") => {
            let store = lock_redis::RedisLock::builder(url)?;
            Ok(Box::pin(store.open()))
        }
        #[cfg(feature = "postgres")]
        Some("postgres") => {
            let store = lock_postgres::PostgresLock::builder(url)?;
            Ok(Box::pin(async { share(store.connect().await) }))
        }
        #[cfg(feature = "etcd")]
        Some("etcd") => {
            let store = lock_etcd::EtcdLock::builder(url)?;
            Ok(Box::pin(async { share(store.connect().await) }))
        }
        #[cfg(feature = "sqlite")]
        Some("sqlite") => {
            let store = lock_sqlite::SqliteLockBuilder::from_url(url).map_err(bad_url)?;
            Ok(Box::pin(async {
                share(store.open().await.map_err(unusable))
            }))
        }
        #[cfg(feature = "zookeeper")]
        Some("zookeeper") => {
            let store = lock_zookeeper::ZooKeeperLock::builder(url)?;
            Ok(Box::pin(async { share(store.connect().await) }))
        }
        // Only its crate could check the rest of the URL.
        Some(store) => {
            let why = invalid(format!(
                "the store of the URL is not compiled in; enable the feature `{store}`"
            ));
            Ok(Box::pin(async { Err(why) }))
        }
        // Does not repeat the scheme: in a malformed URL, it may be a secret.
        None => Err(invalid(format!(
            "the store URL must begin with one of {}",
            SCHEMES.map(|(scheme, _)| format!("`{scheme}:`")).join(", ")
        ))),
    }
}

/// Every scheme with its store, which is also the name of the feature and of the section in settings.
const SCHEMES: [(&str, &str); 23] = [
    ("memory", "memory"),
    ("sqlite", "sqlite"),
    ("redis", "redis"),
    ("rediss", "redis"),
    ("valkey", "redis"),
    ("valkeys", "redis"),
    ("unix", "redis"),
    ("redis+sentinel", "redis"),
    ("redis-sentinel", "redis"),
    ("rediss+sentinel", "redis"),
    ("rediss-sentinel", "redis"),
    ("redis-cluster", "redis"),
    ("rediss-cluster", "redis"),
    ("redis+cluster", "redis"),
    ("rediss+cluster", "redis"),
    ("redlock", "redis"),
    ("redlocks", "redis"),
    ("postgres", "postgres"),
    ("postgresql", "postgres"),
    ("etcd", "etcd"),
    ("etcds", "etcd"),
    ("zk", "zookeeper"),
    ("zks", "zookeeper"),
];

/// The store of a URL, by the name of its feature.
#[doc(hidden)]
pub fn store_of(url: &str) -> Option<&'static str> {
    let (scheme, _) = url.split_once(':')?;
    let mut known = SCHEMES.iter();
    let (_, store) = known.find(|(known, _)| known.eq_ignore_ascii_case(scheme))?;
    Some(store)
}

fn share(store: Result<impl DistributedLock>) -> Result<Arc<dyn DistributedLock>> {
    Ok(Arc::new(store?))
}

/// The error for a URL that the store cannot read.
#[cfg(feature = "sqlite")]
pub(crate) fn bad_url(why: crate::StoreError) -> Error {
    invalid(why.to_string())
}

#[cfg(feature = "sqlite")]
pub(crate) fn unusable(source: crate::StoreError) -> Error {
    Error::Store {
        operation: "open the store",
        key: None,
        source,
    }
}

fn invalid(what: impl Into<String>) -> Error {
    Error::InvalidConfig { what: what.into() }
}
