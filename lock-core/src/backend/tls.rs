//! The crypto provider for TLS connections.

/// Completes a message about something that needs TLS, in a build without it.
pub const NEEDS_FEATURE: &str = "needs the feature `tls` or `tls-no-provider`";

/// The message for a connection that needs TLS, if sqlx was built without it.
pub const SQLX_NEEDS_FEATURE: &str = "the connection needs TLS; enable distlock's feature `tls`, or \
    `tls-no-provider` together with one of sqlx 0.9's, such as `tls-rustls-aws-lc-rs`";

/// Makes sure that the process has a default crypto provider. The feature `tls` installs ring if there is none.
///
/// Call this before a driver uses the default. rustls would otherwise install the only provider that is compiled in,
/// or panic if there are two or none (`get_default_or_install_from_crate_features` in its `crypto/mod.rs`).
///
/// # Errors
///
/// Says how to install a provider.
#[cfg(feature = "_tls-no-provider")]
pub fn ensure_provider() -> Result<(), &'static str> {
    use rustls::crypto::CryptoProvider;

    #[cfg(feature = "_tls")]
    if CryptoProvider::get_default().is_none() {
        // This fails only if another thread was faster.
        let _ = rustls::crypto::ring::default_provider().install_default();
    }
    match CryptoProvider::get_default() {
        Some(_) => Ok(()),
        None => Err(
            "TLS needs a crypto provider; install one before you connect, as in \
             `rustls::crypto::aws_lc_rs::default_provider().install_default()`, or enable distlock's feature `tls`",
        ),
    }
}
