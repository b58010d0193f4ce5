//! The crypto provider for TLS connections, and their errors.

/// Whether any store is built with TLS, through its own feature or that of `distlock`.
pub const IS_ENABLED: bool = cfg!(feature = "_tls-no-provider");

/// The end of an error message for a setting that needs TLS in a build without it.
pub const NEEDS_FEATURE: &str = "needs the feature `tls` or `tls-no-provider`";

/// The message for a connection that needs TLS, if sqlx was built without it.
pub const SQLX_NEEDS_FEATURE: &str = "the connection needs TLS; enable distlock's feature `tls`, or \
    `tls-no-provider` together with one of sqlx 0.9's, such as `tls-rustls-aws-lc-rs`";

/// Whether a connection error says that one side has rejected the other's certificate. The drivers have no error kind
/// for that, so this matches the messages of rustls, such as `invalid peer certificate` and `CertificateExpired`.
pub fn is_about_certificate(text: &str) -> bool {
    ["certificate", "Certificate", "UnknownCA"]
        .iter()
        .any(|word| text.contains(word))
}

/// Whether a connection error says that the server's certificate is for another name (`CertificateError` in rustls).
pub fn is_about_name(text: &str) -> bool {
    text.contains("not valid for name") || text.contains("NotValidForName")
}

/// Describes an error that [is about a certificate](is_about_certificate). An alert comes from the server.
pub fn certificate_error(error: &std::io::Error) -> String {
    if error.to_string().contains("alert") {
        format!("the server requires a client certificate that it trusts: {error}")
    } else {
        format!("the server cannot be trusted: {error}")
    }
}

/// Makes sure that the process has a default crypto provider. The feature `tls` installs ring if there is none.
///
/// Call this before a driver uses the default. rustls would otherwise install the only provider that is compiled in,
/// or panic if there are two or none (`get_default_or_install_from_crate_features` in its `crypto/mod.rs`).
///
/// # Errors
///
/// Fails if there is no provider, with instructions for installing one.
#[cfg(feature = "_tls-no-provider")]
pub fn ensure_provider() -> Result<(), &'static str> {
    use rustls::crypto::CryptoProvider;

    #[cfg(feature = "_tls")]
    if CryptoProvider::get_default().is_none() {
        // This fails only if another thread was faster.
        let _ = ring().install_default();
    }
    match CryptoProvider::get_default() {
        Some(_) => Ok(()),
        None => Err(
            "TLS needs a crypto provider; install one before you connect, as in \
             `rustls::crypto::aws_lc_rs::default_provider().install_default()`, or enable distlock's feature `tls`",
        ),
    }
}

/// The provider of the feature `tls`.
#[cfg(feature = "_tls")]
#[allow(
    deprecated,
    reason = "rustls 0.23.48 deprecates it for lack of post-quantum algorithms, but the feature promises ring"
)]
pub(super) fn ring() -> rustls::crypto::CryptoProvider {
    rustls::crypto::ring::default_provider()
}
