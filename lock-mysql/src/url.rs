//! Checks a URL and passes it to sqlx.

use lock_core::{
    Error, Result,
    backend::url::{Parts, has_scheme, parameter_name, redact},
};
use sqlx::{
    ConnectOptions,
    mysql::{MySqlConnectOptions, MySqlSslMode},
};
use url::Url;

pub(crate) const SCHEMES: &[&str] = &["mysql", "mariadb"];

/// The parameters that sqlx reads (`options/parse.rs` of sqlx-mysql 0.9). It ignores all others, so a misspelled
/// `ssl-mode` would silently turn verification off.
const PARAMETERS: [&str; 15] = [
    "ssl-mode",
    "ssl-ca",
    "ssl-cert",
    "ssl-key",
    "tls-sni-servername",
    "socket",
    "sslmode",
    "sslca",
    "sslcert",
    "sslkey",
    "charset",
    "collation",
    "statement-cache-capacity",
    "timezone",
    "time-zone",
];

/// Parses a URL. It may contain a password, so no error repeats it.
pub(crate) fn parse(url: &str) -> Result<MySqlConnectOptions> {
    let parts = Parts::split(url).filter(|_| has_scheme(url, SCHEMES));
    let parts = parts.ok_or_else(|| invalid("it does not start with mysql:// or mariadb://"))?;
    // A URL that cannot be redacted may have a part of its password in place of the host or the database.
    if redact(url) == "…" || parts.fragment.is_some() {
        return Err(malformed());
    }
    if parts.hosts().count() > 1 {
        return Err(invalid(
            "it names several hosts; use one address that always leads to the primary",
        ));
    }
    let url = Url::parse(url).map_err(|_| malformed())?;
    for (name, value) in url.query_pairs() {
        if !PARAMETERS.contains(&&*name) {
            let (name, known) = (
                parameter_name(&name, parts.query),
                PARAMETERS[..6].join(", "),
            );
            return Err(invalid(&format!(
                "the parameter `{name}` is unknown; did you mean one of {known}?"
            )));
        }
        if matches!(&*name, "ssl-mode" | "sslmode") && value.parse::<MySqlSslMode>().is_err() {
            return Err(invalid(
                "ssl-mode must be disabled, preferred, required, verify_ca or verify_identity",
            ));
        }
    }
    let options = MySqlConnectOptions::from_url(&url).map_err(|_| malformed())?;
    let mut names = url.query_pairs().map(|(name, _)| name);
    if names.any(|name| name == "ssl-ca" || name == "sslca") {
        return Ok(verifying(options, MySqlSslMode::VerifyCa));
    }
    Ok(options)
}

/// Turns on verification for options that have a CA. sqlx would ignore the CA in the weaker modes.
pub(crate) fn verifying(options: MySqlConnectOptions, mode: MySqlSslMode) -> MySqlConnectOptions {
    match options.get_ssl_mode() {
        MySqlSslMode::Preferred | MySqlSslMode::Required => options.ssl_mode(mode),
        _ => options,
    }
}

/// Returns the names of the TLS parameters that are set, each with its path unless the PEM data was given directly.
///
/// sqlx has no getters for them, but prints them into a URL (`build_url` in `options/parse.rs`). That panics for some
/// users and hosts, which are therefore replaced.
pub(crate) fn tls_parameters(options: &MySqlConnectOptions) -> Vec<(String, Option<String>)> {
    let url = options.clone().username("u").host("h").to_url_lossy();
    let parameters = url.query_pairs();
    parameters
        .filter(|(name, _)| matches!(&**name, "ssl-ca" | "ssl-cert" | "ssl-key"))
        .map(|(name, value)| (name.into(), value.strip_prefix("file: ").map(String::from)))
        .collect()
}

fn invalid(error: &str) -> Error {
    Error::InvalidConfig {
        what: format!("the URL cannot be used: {error}"),
    }
}

fn malformed() -> Error {
    invalid(
        "it is not mysql://USER:PASSWORD@HOST:PORT/DATABASE?OPTIONS, with a percent-encoded password",
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_schemes_name_a_server_and_a_database() {
        for url in ["mysql://u:p%2Fw@h:1/d", "MariaDB://u@h:1/d?charset=utf8mb4"] {
            let options = parse(url).expect(url);
            let server = (options.get_host(), options.get_port());
            assert_eq!((server, options.get_database()), (("h", 1), Some("d")));
        }
    }

    #[test]
    fn a_ca_turns_verification_on() {
        let options = parse("mysql://h/d?ssl-ca=ca.pem").expect("a URL");
        assert!(matches!(options.get_ssl_mode(), MySqlSslMode::VerifyCa));
    }

    #[test]
    fn a_wrong_url_is_explained_without_its_password() {
        for (url, advice) in [
            ("postgres://u:hunter2@h/d", "mysql://"),
            ("mysql://u:hunter2@h:port/d", "HOST:PORT"),
            ("mysql://u:hunter2@a,b/d", "several hosts"),
            ("mysql://u:1/hunter2@h/d", "percent-encoded"),
            ("mysql://u:1?hunter2@h/d", "percent-encoded"),
            ("mysql://u:1#hunter2@h/d", "percent-encoded"),
            ("mysql://u:hunter2@h/d?ssl_mode=required", "`ssl_mode`"),
            ("mysql://u@h/d?password=hunter2", "`password`"),
            ("mysql://u@h/d?ssl-mode=hunter2", "verify_identity"),
        ] {
            let error = parse(url).map(drop).expect_err(url).to_string();
            assert!(
                error.contains(advice) && !error.contains("hunter2"),
                "{error}"
            );
        }
    }
}
