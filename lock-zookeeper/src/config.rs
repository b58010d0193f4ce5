//! The store's section of `LockConfig`.

use lock_core::{
    Result,
    backend::config::{Descriptor, Opening, StoreConfig, Target, opening},
};

pub use crate::settings::ZooKeeperConfig;
use crate::{ZooKeeperLock, settings};

impl StoreConfig for ZooKeeperConfig {
    fn descriptor(&self) -> Descriptor {
        Descriptor {
            schemes: &["zk", "zks"],
            tls_schemes: &["zks"],
            prefix: Ok(settings::PREFIX),
            allows_raw_password: false,
        }
    }

    fn open(&self, target: Target<'_>) -> Result<Opening> {
        let mut builder = ZooKeeperLock::builder(target.url)?.prefix(target.prefix);
        builder.settings = self.clone();
        #[cfg(feature = "tls-no-provider")]
        if let Some(files) = target.read_certificates()? {
            *builder.certificates_mut()? = files.last_good().into();
            builder.files = Some(files);
        }
        builder.check()?;
        Ok(opening(builder.connect()))
    }
}
