//! The store's section of `LockConfig`.

use std::{mem, time::Duration};

use lock_core::{
    Result,
    backend::{
        config::{Descriptor, InvalidSetting, Key, Keys, Opening, StoreConfig, Target, opening},
        url::has_scheme,
    },
};

pub use crate::settings::RedisConfig;
use crate::{PlainLock, RedisLockBuilder, plain, settings};

const PLAIN: &[&str] = &["redis+plain", "rediss+plain"];

impl StoreConfig for RedisConfig {
    fn descriptor(&self) -> Descriptor {
        Descriptor {
            schemes: &[
                "redis",
                "rediss",
                "valkey",
                "valkeys",
                "unix",
                "redis+sentinel",
                "redis-sentinel",
                "rediss+sentinel",
                "rediss-sentinel",
                "redis-cluster",
                "rediss-cluster",
                "redlock",
                "redlocks",
                "redis+plain",
                "rediss+plain",
            ],
            tls_schemes: &[
                "rediss",
                "valkeys",
                "rediss+sentinel",
                "rediss-sentinel",
                "rediss-cluster",
                "redlocks",
                "rediss+plain",
            ],
            prefix: Ok(settings::PREFIX),
            allows_raw_password: false,
        }
    }

    fn keys_in_url(&self, target: Target<'_>) -> Vec<Key> {
        let Ok(builder) = self.builder(target) else {
            return Vec::new();
        };
        let in_force = builder.settings.keys().into_iter().zip(self.keys());
        in_force
            .filter(|(key, own)| key.value != own.value)
            .map(|(key, _)| key)
            .collect()
    }

    fn check_target(&self, target: Target<'_>, ttl: Option<Duration>) -> Result<()> {
        if has_scheme(target.url, PLAIN) {
            return Ok(());
        }
        let builder = self.builder(target)?.prefix(target.prefix);
        let max_ttl = builder.settings.max_ttl;
        if let Some(ttl) = ttl.filter(|ttl| builder.is_redlock && *ttl > max_ttl) {
            let message = format!(
                "it is {ttl:?}; on Redlock it must be at most `redis.max_ttl`, {max_ttl:?}"
            );
            return Err(InvalidSetting::new("ttl", message).into());
        }
        builder.check_parameters(target.tls.is_some())
    }

    fn open(&self, target: Target<'_>) -> Result<Opening> {
        let is_plain = has_scheme(target.url, PLAIN);
        let plain = is_plain
            .then(|| plain::url::split(target.url))
            .transpose()?;
        let builder = match &plain {
            Some((server, _)) => self.builder(Target {
                url: server,
                ..target
            })?,
            None => self.builder(target)?.prefix(target.prefix),
        };
        #[cfg(feature = "tls-no-provider")]
        let builder = match target.read_certificates()? {
            Some(files) => builder.tls_files(files)?,
            None => builder,
        };
        Ok(match plain {
            Some((_, template)) => {
                opening(async move { PlainLock::new(&builder.connect().await?, &template) })
            }
            None => Box::pin(builder.open()),
        })
    }
}

impl RedisConfig {
    /// Returns a builder with these settings, and with the URL's parameters in place of default values. A file that
    /// spells out the defaults must not weaken a URL's guarantees.
    fn builder(&self, target: Target<'_>) -> Result<RedisLockBuilder> {
        let mut builder = RedisLockBuilder::from_url(target.url)?;
        let in_url = mem::replace(&mut builder.settings, self.clone());
        let defaults = Self::default();
        if self.acks == defaults.acks {
            builder = builder.acks(in_url.acks);
        }
        if self.max_ttl == defaults.max_ttl {
            builder = builder.max_ttl(in_url.max_ttl);
        }
        Ok(builder)
    }
}
