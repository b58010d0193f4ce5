//! The store's section of `LockConfig`.

use std::time::Duration;

use lock_core::{
    Result,
    backend::config::{Descriptor, Key, Opening, StoreConfig, Target, duration, opening},
};
use serde::Deserialize;

use crate::{EtcdLock, settings};

/// The `etcd` section of the settings, with the options of [`EtcdLockBuilder`](crate::EtcdLockBuilder).
#[derive(Clone, Debug, Deserialize, PartialEq)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct EtcdConfig {
    /// The timeout for one request, including connecting and retries on other members.
    #[serde(deserialize_with = "duration::required")]
    pub operation_timeout: Duration,
    /// How many idle leases to keep for reuse.
    pub lease_pool: u32,
}

impl Default for EtcdConfig {
    fn default() -> Self {
        Self {
            operation_timeout: settings::OPERATION_TIMEOUT.default,
            lease_pool: settings::LEASE_POOL.default as u32,
        }
    }
}

impl StoreConfig for EtcdConfig {
    fn descriptor(&self) -> Descriptor {
        Descriptor {
            schemes: &["etcd", "etcds"],
            tls_schemes: &["etcds"],
            prefix: Ok(settings::PREFIX),
            allows_raw_password: true,
        }
    }

    fn keys(&self) -> Vec<Key> {
        vec![
            settings::OPERATION_TIMEOUT.key(self.operation_timeout),
            settings::LEASE_POOL.key(self.lease_pool),
        ]
    }

    fn open(&self, target: Target<'_>) -> Result<Opening> {
        let builder = EtcdLock::builder(target.url)?
            .prefix(target.prefix)
            .operation_timeout(self.operation_timeout)
            .lease_pool(self.lease_pool as usize);
        #[cfg(feature = "tls-no-provider")]
        let builder = match target.read_certificates()? {
            Some(files) => builder.tls_files(files)?,
            None => builder,
        };
        Ok(opening(builder.connect()))
    }
}
