//! The store's section of `LockConfig`.

use lock_core::{
    Result,
    backend::config::{Descriptor, Opening, StoreConfig, Target, opening},
};

pub use crate::settings::EtcdConfig;
use crate::{EtcdLock, settings};

impl StoreConfig for EtcdConfig {
    fn descriptor(&self) -> Descriptor {
        Descriptor {
            schemes: &["etcd", "etcds"],
            tls_schemes: &["etcds"],
            prefix: Ok(settings::PREFIX),
            allows_raw_password: true,
        }
    }

    fn open(&self, target: Target<'_>) -> Result<Opening> {
        let mut builder = EtcdLock::builder(target.url)?.prefix(target.prefix);
        builder.settings = self.clone();
        #[cfg(feature = "tls-no-provider")]
        let builder = match target.read_certificates()? {
            Some(files) => builder.tls_files(files)?,
            None => builder,
        };
        Ok(opening(builder.connect()))
    }
}
