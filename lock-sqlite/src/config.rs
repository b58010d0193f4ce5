//! The store's section of `LockConfig`.

use lock_core::{
    Error, Result,
    backend::config::{Descriptor, Opening, StoreConfig, Target, opening},
};

use crate::SqliteLockBuilder;
pub use crate::settings::SqliteConfig;

impl StoreConfig for SqliteConfig {
    fn descriptor(&self) -> Descriptor {
        Descriptor {
            schemes: &["sqlite"],
            tls_schemes: &[],
            prefix: Err("SQLite has no prefix; use a file for each application"),
            allows_raw_password: false,
        }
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
            builder.settings = self.clone();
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
