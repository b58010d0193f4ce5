//! The store's section of `LockConfig`.

use std::time::Duration;

use lock_core::{
    Error, Result,
    backend::config::{Descriptor, Key, Opening, StoreConfig, Target, duration, opening},
};
use serde::Deserialize;

use crate::{SqliteLockBuilder, settings};

/// The `sqlite` section of the settings, with the options of [`SqliteLockBuilder`].
#[derive(Clone, Debug, Deserialize, PartialEq)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct SqliteConfig {
    /// How long a call waits while another program has locked the file.
    #[serde(deserialize_with = "duration::required")]
    pub busy_timeout: Duration,
    /// How often a process with waiters checks whether the file has changed.
    #[serde(deserialize_with = "duration::required")]
    pub poll_interval: Duration,
    /// How long an unresponsive waiter keeps its queue position.
    #[serde(deserialize_with = "duration::required")]
    pub claim_window: Duration,
    /// How long a lock must be unused before its row may be deleted.
    #[serde(deserialize_with = "duration::required")]
    pub forget_after: Duration,
}

impl Default for SqliteConfig {
    fn default() -> Self {
        Self {
            busy_timeout: settings::BUSY_TIMEOUT.default,
            poll_interval: settings::POLL_INTERVAL.default,
            claim_window: settings::CLAIM_WINDOW.default,
            forget_after: settings::FORGET_AFTER.default,
        }
    }
}

impl StoreConfig for SqliteConfig {
    fn descriptor(&self) -> Descriptor {
        Descriptor {
            schemes: &["sqlite"],
            tls_schemes: &[],
            prefix: Err("SQLite has no prefix; use a file for each application"),
            allows_raw_password: false,
        }
    }

    fn keys(&self) -> Vec<Key> {
        vec![
            settings::BUSY_TIMEOUT.key(self.busy_timeout),
            settings::POLL_INTERVAL.key(self.poll_interval),
            settings::CLAIM_WINDOW.key(self.claim_window),
            settings::FORGET_AFTER.key(self.forget_after),
        ]
    }

    fn conflict_with(&self, url: &str) -> Option<&'static str> {
        url.contains('?')
            .then_some("`url` has parameters; write all settings either here or there")
    }

    fn open(&self, target: Target<'_>) -> Result<Opening> {
        let mut builder =
            SqliteLockBuilder::from_url(target.url).map_err(|error| Error::InvalidConfig {
                what: error.to_string(),
            })?;
        if self.conflict_with(target.url).is_none() {
            builder = builder
                .busy_timeout(self.busy_timeout)
                .poll_interval(self.poll_interval)
                .claim_window(self.claim_window)
                .forget_after(self.forget_after);
        }
        Ok(opening(async {
            builder.open().await.map_err(|source| Error::Store {
                operation: "open the store",
                key: None,
                source,
            })
        }))
    }
}
