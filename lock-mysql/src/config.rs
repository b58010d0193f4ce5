//! The store's section of `LockConfig`.

use std::time::Duration;

use lock_core::{
    Result,
    backend::certificates::Certificates,
    backend::config::{
        Descriptor, InvalidSetting, Key, Opening, Range, StoreConfig, Target, TlsConfig, duration,
        opening,
    },
};
use serde::Deserialize;
use sqlx::mysql::{MySqlConnectOptions, MySqlSslMode};

use crate::{MySqlLock, SchemaMode, settings, url};

/// The `mysql` section of the settings, with the options of
/// [`MySqlLockBuilder`](crate::MySqlLockBuilder).
#[derive(Clone, Debug, Deserialize, PartialEq)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct MySqlConfig {
    /// The database of the tables, if it is not the one in the URL.
    #[serde(deserialize_with = "lock_core::backend::config::not_null")]
    pub schema: Option<String>,
    /// Whether to create missing tables.
    pub schema_mode: SchemaMode,
    /// The timeout for one request to the server, including connecting.
    #[serde(deserialize_with = "duration::required")]
    pub operation_timeout: Duration,
    /// The longest pause between two checks of an awaited lock.
    #[serde(deserialize_with = "duration::required")]
    pub poll_interval: Duration,
    /// How often this process deletes the rows of idle locks; `None` is never.
    #[serde(deserialize_with = "duration::or_never")]
    pub sweep_interval: Option<Duration>,
    /// How long a row is kept after its lock was last held.
    #[serde(deserialize_with = "duration::required")]
    pub keep_idle: Duration,
    /// For the command line: create nothing, and read a database without the tables as empty.
    #[doc(hidden)]
    #[serde(skip)]
    pub only_reads: bool,
}

impl Default for MySqlConfig {
    fn default() -> Self {
        Self {
            schema: None,
            schema_mode: SchemaMode::Ensure,
            operation_timeout: settings::OPERATION_TIMEOUT.default,
            poll_interval: settings::POLL_INTERVAL.default,
            sweep_interval: Some(settings::SWEEP_INTERVAL.default),
            keep_idle: settings::KEEP_IDLE.default,
            only_reads: false,
        }
    }
}

impl StoreConfig for MySqlConfig {
    fn descriptor(&self) -> Descriptor {
        Descriptor {
            schemes: url::SCHEMES,
            tls_schemes: url::SCHEMES,
            prefix: Ok(settings::PREFIX),
            allows_raw_password: false,
        }
    }

    fn keys(&self) -> Vec<Key> {
        let sweep = settings::SWEEP_INTERVAL;
        vec![
            Key::new(
                "schema",
                Range::Name(settings::SCHEMA),
                self.schema.as_deref(),
                "Database for the lock tables, in place of the one in `url`.",
            ),
            Key::word(
                "schema_mode",
                &["ensure", "check"],
                self.schema_mode as usize,
                "Whether to create missing tables or fail.",
            ),
            settings::OPERATION_TIMEOUT.key(self.operation_timeout),
            settings::POLL_INTERVAL.key(self.poll_interval),
            Key::new(
                sweep.name,
                Range::Time(sweep.min, sweep.max, &["never"]),
                self.sweep_interval,
                sweep.about,
            ),
            settings::KEEP_IDLE.key(self.keep_idle),
        ]
    }

    fn check_target(&self, target: Target<'_>, _: Option<Duration>) -> Result<()> {
        MySqlLock::builder(target.url)?
            .prefix(target.prefix)
            .check_parameters()
    }

    fn open(&self, target: Target<'_>) -> Result<Opening> {
        let (mut options, ignored) = url::parse(target.url)?;
        let mut certificates = None;
        if let Some(files) = target.tls {
            options = with_certificates(options, files)?;
            // Report a missing file before connecting. The URL may name files that the `tls` section omits.
            let mut files = files.clone();
            [files.ca, files.certificate, files.key] = url::certificate_files(&options);
            certificates = Some(Certificates::read(&files)?);
        }
        let mut builder = MySqlLock::builder_with(options)
            .prefix(target.prefix)
            .schema_mode(self.schema_mode)
            .operation_timeout(self.operation_timeout)
            .poll_interval(self.poll_interval)
            .sweep_interval(self.sweep_interval)
            .keep_idle(self.keep_idle);
        builder.ignored = ignored;
        builder.certificates = certificates;
        builder.only_reads = self.only_reads && self.schema_mode == SchemaMode::Ensure;
        if let Some(schema) = &self.schema {
            builder = builder.schema(schema);
        }
        Ok(opening(builder.connect()))
    }
}

/// Applies the `tls` section.
fn with_certificates(
    mut options: MySqlConnectOptions,
    files: &TlsConfig,
) -> Result<MySqlConnectOptions, InvalidSetting> {
    if matches!(options.get_ssl_mode(), MySqlSslMode::Disabled) {
        let message = "the URL turns TLS off, with ssl-mode=disabled";
        return Err(InvalidSetting::new("tls", message));
    }
    if let Some(ca) = &files.ca {
        options = url::with_verification(options.ssl_ca(ca));
    }
    if let (Some(certificate), Some(key)) = (&files.certificate, &files.key) {
        options = options.ssl_client_cert(certificate).ssl_client_key(key);
    }
    Ok(options)
}
