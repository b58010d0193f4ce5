//! The store's section of `LockConfig`.

use std::time::Duration;

use lock_core::{
    Result,
    backend::{
        config::{
            Descriptor, InvalidSetting, Key, Opening, StoreConfig, Target, duration, opening,
        },
        url::has_scheme,
    },
};
use serde::Deserialize;

use crate::{PlainLock, RedisLockBuilder, plain, settings};

const PLAIN: &[&str] = &["redis+plain", "rediss+plain"];

/// The `redis` section of the settings, with the options of [`RedisLockBuilder`].
#[derive(Clone, Debug, Deserialize, PartialEq)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct RedisConfig {
    /// The timeout for one command, including connecting.
    #[serde(deserialize_with = "duration::required")]
    pub operation_timeout: Duration,
    /// How long a released lock is reserved for the first waiter.
    #[serde(deserialize_with = "duration::required")]
    pub claim_window: Duration,
    /// How long the server remembers the last token of a lock.
    #[serde(deserialize_with = "duration::required")]
    pub token_retention: Duration,
    /// How many replicas must acknowledge a lock; with 0, the URL decides.
    pub acks: u32,
    /// The maximum TTL with Redlock; with the default, the URL decides.
    #[serde(deserialize_with = "duration::required")]
    pub max_ttl: Duration,
}

impl Default for RedisConfig {
    fn default() -> Self {
        Self {
            operation_timeout: settings::OPERATION_TIMEOUT.default,
            claim_window: settings::CLAIM_WINDOW.default,
            token_retention: settings::TOKEN_RETENTION.default,
            acks: settings::ACKS.default as u32,
            max_ttl: settings::MAX_TTL.default,
        }
    }
}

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
                "redis+cluster",
                "rediss+cluster",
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
                "rediss+cluster",
                "redlocks",
                "rediss+plain",
            ],
            prefix: Ok(settings::PREFIX),
            allows_raw_password: false,
        }
    }

    fn keys(&self) -> Vec<Key> {
        vec![
            settings::OPERATION_TIMEOUT.key(self.operation_timeout),
            settings::CLAIM_WINDOW.key(self.claim_window),
            settings::TOKEN_RETENTION.key(self.token_retention),
            settings::ACKS.key(self.acks),
            settings::MAX_TTL.key(self.max_ttl),
        ]
    }

    fn keys_in_url(&self, url: &str) -> Vec<Key> {
        let mut keys = Vec::new();
        if let Ok(builder) = self.builder(url) {
            if builder.options.acks != self.acks {
                keys.push(settings::ACKS.key(builder.options.acks));
            }
            if builder.options.max_ttl != self.max_ttl {
                keys.push(settings::MAX_TTL.key(builder.options.max_ttl));
            }
        }
        keys
    }

    fn check_target(&self, target: Target<'_>, ttl: Option<Duration>) -> Result<()> {
        if has_scheme(target.url, PLAIN) {
            return Ok(());
        }
        let builder = self.builder(target.url)?.prefix(target.prefix);
        let max_ttl = builder.options.max_ttl;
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
            Some((server, _)) => self.builder(server)?,
            None => self.builder(target.url)?.prefix(target.prefix),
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
    fn builder(&self, url: &str) -> Result<RedisLockBuilder> {
        let mut builder = RedisLockBuilder::from_url(url)?
            .operation_timeout(self.operation_timeout)
            .claim_window(self.claim_window)
            .token_retention(self.token_retention);
        // A default value does not override the URL.
        if self.acks > 0 {
            builder = builder.acks(self.acks);
        }
        if self.max_ttl != settings::MAX_TTL.default {
            builder = builder.max_ttl(self.max_ttl);
        }
        Ok(builder)
    }
}
