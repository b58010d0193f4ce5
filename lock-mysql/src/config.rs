//! The store's section of `LockConfig`.

use std::time::Duration;

use lock_core::{
    Result,
    backend::certificates::Certificates,
    backend::config::{
        Descriptor, InvalidSetting, Opening, StoreConfig, Target, TlsConfig, opening,
    },
};
use sqlx::mysql::{MySqlConnectOptions, MySqlSslMode};

pub use crate::settings::MySqlConfig;
use crate::{MySqlLock, SchemaMode, settings, url};

impl StoreConfig for MySqlConfig {
    fn descriptor(&self) -> Descriptor {
        Descriptor {
            schemes: url::SCHEMES,
            tls_schemes: url::SCHEMES,
            prefix: Ok(settings::PREFIX),
            allows_raw_password: false,
        }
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
        let mut builder = MySqlLock::builder_with(options).prefix(target.prefix);
        builder.ignored = ignored;
        builder.certificates = certificates;
        builder.settings = self.clone();
        builder.settings.only_reads &= self.schema_mode == SchemaMode::Ensure;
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
