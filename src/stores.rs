//! The list of stores. Everything else about a store comes from its crate's [`StoreConfig`].

use std::future::ready;

use lock_core::backend::{
    config::{Descriptor, Key, Keys, Opening, StoreConfig, Target, opening},
    url::has_scheme,
};

use crate::{Error, MemoryLock, Result};

/// Calls the macro `$callback` with one entry for each optional store.
///
/// An entry has the feature; the module, which is also the section in the settings; the crate and
/// its settings type; and the stems of the URL schemes, to name the feature when it is disabled.
macro_rules! with_stores {
    ($callback:ident) => {
        $callback! {
            "redis", redis, lock_redis::RedisConfig, ["redis", "valkey", "unix", "redlock"];
            "postgres", postgres, lock_postgres::PostgresConfig, ["postgres"];
            "mysql", mysql, lock_mysql::MySqlConfig, ["mysql", "mariadb", "trilogy"];
            "etcd", etcd, lock_etcd::EtcdConfig, ["etcd"];
            "zookeeper", zookeeper, lock_zookeeper::ZooKeeperConfig, ["zk"];
            "sqlite", sqlite, lock_sqlite::SqliteConfig, ["sqlite"];
        }
    };
}
pub(crate) use with_stores;

macro_rules! define_stores {
    ($($feature:literal, $module:ident, $krate:ident::$config:ident, $stems:expr;)*) => {
        /// All stores, whether or not they are compiled in.
        pub(crate) static STORES: &[Store] = &[
            Store {
                name: MEMORY,
                stems: &[MEMORY],
                defaults: Some(|| Box::new(MemoryConfig)),
            },
            $(Store {
                name: $feature,
                stems: &$stems,
                #[cfg(feature = $feature)]
                defaults: Some(|| Box::new($krate::config::$config::default())),
                #[cfg(not(feature = $feature))]
                defaults: None,
            },)*
        ];
    };
}
with_stores!(define_stores);

/// The only store without a feature and a section.
pub(crate) const MEMORY: &str = "memory";

pub(crate) struct Store {
    /// The name of the store's feature and settings section.
    pub(crate) name: &'static str,
    stems: &'static [&'static str],
    defaults: Option<fn() -> Box<dyn StoreConfig>>,
}

impl Store {
    /// Finds the store for the scheme of `url`.
    pub(crate) fn of(url: &str) -> Option<&'static Self> {
        let scheme = url.split_once(':')?.0.to_ascii_lowercase();
        STORES.iter().find(|store| match store.descriptor() {
            Some(descriptor) => has_scheme(url, descriptor.schemes),
            None => store.stems.iter().any(|stem| scheme.starts_with(stem)),
        })
    }

    /// Returns the default settings, or `None` if the store is not compiled in.
    pub(crate) fn defaults(&self) -> Option<Box<dyn StoreConfig>> {
        self.defaults.map(|defaults| defaults())
    }

    /// Returns `None` if the store is not compiled in.
    pub(crate) fn descriptor(&self) -> Option<Descriptor> {
        self.defaults().map(|config| config.descriptor())
    }

    /// Returns the URL schemes, or only their stems if the store is not compiled in.
    pub(crate) fn schemes(&self) -> &'static [&'static str] {
        self.descriptor().map_or(self.stems, |it| it.schemes)
    }
}

pub(crate) struct MemoryConfig;

impl Keys for MemoryConfig {
    fn keys(&self) -> Vec<Key> {
        Vec::new()
    }
}

impl StoreConfig for MemoryConfig {
    fn descriptor(&self) -> Descriptor {
        Descriptor {
            schemes: &[MEMORY],
            tls_schemes: &[],
            prefix: Err("the memory store has no prefix"),
            allows_raw_password: false,
        }
    }

    fn open(&self, target: Target<'_>) -> Result<Opening> {
        if !matches!(target.url.split_once(':'), Some((_, "" | "//"))) {
            let what = "the URL of the memory store must be just `memory:`".to_owned();
            return Err(Error::InvalidConfig { what });
        }
        Ok(opening(ready(Ok(MemoryLock::new()))))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Otherwise a build without the store would not name the missing feature.
    #[test]
    fn every_scheme_starts_with_a_stem_of_its_own_store_only() {
        for store in STORES {
            for scheme in store.schemes() {
                let has_stem = |it: &&Store| it.stems.iter().any(|stem| scheme.starts_with(stem));
                let found: Vec<_> = STORES.iter().filter(has_stem).map(|it| it.name).collect();
                assert_eq!(found, [store.name], "{scheme}");
            }
        }
    }
}
