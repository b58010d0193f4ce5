//! Checks a URL and passes it to sqlx.

use std::path::PathBuf;

use lock_core::{
    Error, Result,
    backend::{
        parameter::{Ignored, advice, shown_name},
        security::{Demand, Demands, Protection},
        url::{Parts, has_scheme, redact},
    },
};
use sqlx::{
    ConnectOptions,
    mysql::{MySqlConnectOptions, MySqlSslMode},
};
use url::Url;

use crate::settings::MySqlConfig;

pub(crate) const SCHEMES: &[&str] = &["mysql", "mariadb", "mysql2", "trilogy"];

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

/// Parameters of other drivers that affect neither the destination, nor the login, nor TLS.
const IGNORED: [&str; 32] = [
    // Rails
    "encoding",
    "pool",
    "max_connections",
    "reconnect",
    "timeout",
    "connect_timeout",
    "read_timeout",
    "write_timeout",
    "checkout_timeout",
    "idle_timeout",
    "reaping_frequency",
    "prepared_statements",
    "advisory_locks",
    "strict",
    // Symfony and Laravel
    "serverVersion",
    "persistent",
    "prefix",
    "prefix_indexes",
    "engine",
    "sticky",
    // Go
    "parseTime",
    "loc",
    "readTimeout",
    "writeTimeout",
    "multiStatements",
    "interpolateParams",
    "maxAllowedPacket",
    "clientFoundRows",
    "columnsWithAlias",
    "rejectReadOnly",
    "checkConnLiveness",
    "allowNativePasswords",
];

/// Parses a URL into options and ignored parameters. Errors never quote the URL, which may contain a password.
pub(crate) fn parse(url: &str) -> Result<(MySqlConnectOptions, Vec<Ignored>)> {
    let parts = Parts::split(url).filter(|_| has_scheme(url, SCHEMES));
    let parts = parts.ok_or_else(|| invalid("it does not start with mysql:// or mariadb://"))?;
    let url = &parts.with_host(&host(&parts)?);
    // A URL that cannot be redacted may have a part of its password in place of the host or the database.
    if redact(url) == "…" || parts.fragment.is_some() {
        return Err(malformed());
    }
    let mut url = Url::parse(url).map_err(|_| malformed())?;
    let (mut known, mut demands) = (Vec::new(), Demands::default());
    for (name, value) in url.query_pairs().into_owned() {
        let (shown, demand) = (shown_name(&name, parts.query), demand(&name, &value));
        let is_foreign_mode =
            matches!(&*name, "ssl-mode" | "sslmode") && value.parse::<MySqlSslMode>().is_err();
        if is_foreign_mode && !matches!(demand, Some(Demand::Tls(_))) {
            return Err(invalid(
                "ssl-mode must be disabled, preferred, required, verify_ca or verify_identity",
            ));
        } else if PARAMETERS.contains(&&*name) && !is_foreign_mode {
            known.push((name, value));
        } else if let Some(demand) = demand {
            demands
                .add(demand, shown, &value)
                .map_err(|it| invalid(&it))?;
        } else if IGNORED.contains(&&*name) {
            demands.ignored.push(Ignored::new(&name, &value, None));
        } else {
            return Err(invalid(&format!(
                "the parameter `{shown}` is unknown; remove it, or use one of {}{}",
                PARAMETERS[..6].join(", "),
                advice("MySQL", &MySqlConfig::default(), &shown)
            )));
        }
    }
    // The last value counts, so sqlx's own parameter takes precedence.
    known.splice(..0, demands.ca.take().map(|ca| ("ssl-ca".to_owned(), ca)));
    url.query_pairs_mut().clear().extend_pairs(&known);
    let options = MySqlConnectOptions::from_url(&url).map_err(|_| malformed())?;
    let mut options = with_required_tls(options, &demands)?;
    if known
        .iter()
        .any(|(name, _)| name == "ssl-ca" || name == "sslca")
    {
        options = with_verification(options);
    }
    Ok((options, demands.ignored))
}

fn demand(name: &str, value: &str) -> Option<Demand> {
    match (name, value) {
        // Go's driver verifies the server unless the value is `skip-verify` or `preferred` ("tls" in its README).
        ("tls", "1" | "true" | "TRUE" | "True") => Some(Demand::Tls(Protection::Verified)),
        _ => Demand::of(name, value),
    }
}

/// Raises `ssl-mode` to the level that other drivers' parameters require.
fn with_required_tls(
    options: MySqlConnectOptions,
    demands: &Demands,
) -> Result<MySqlConnectOptions> {
    let mode = options.get_ssl_mode();
    let current = match mode {
        MySqlSslMode::Disabled | MySqlSslMode::Preferred => None,
        MySqlSslMode::Required => Some(Protection::Encrypted),
        MySqlSslMode::VerifyCa => Some(Protection::TrustedCa),
        MySqlSslMode::VerifyIdentity => Some(Protection::Verified),
    };
    let raised = demands.above(current, matches!(mode, MySqlSslMode::Disabled));
    Ok(options.ssl_mode(match raised.map_err(|it| invalid(&it))? {
        None => mode,
        Some((Protection::Encrypted, _)) => MySqlSslMode::Required,
        Some((Protection::TrustedCa, _)) => MySqlSslMode::VerifyCa,
        Some((Protection::Verified, _)) => MySqlSslMode::VerifyIdentity,
    }))
}

/// Returns the only host, in a form that the `url` crate accepts.
fn host(parts: &Parts<'_>) -> Result<String> {
    let hosts: Vec<_> = parts.hosts().collect();
    let [host] = hosts[..] else {
        return Err(invalid(
            "it names several hosts; use one address that always points to the primary",
        ));
    };
    // Go writes `tcp(HOST:PORT)`.
    let in_tcp = host
        .strip_prefix("tcp(")
        .and_then(|it| it.strip_suffix(')'));
    let has_socket = parts
        .query
        .is_some_and(|it| it.split('&').any(|it| it.starts_with("socket=")));
    Ok(match in_tcp.unwrap_or(host) {
        "" if has_socket => "localhost",
        host => host,
    }
    .to_owned())
}

/// Turns on verification for options that have a CA. sqlx would ignore the CA in the weaker modes. It also trusts the system's
/// roots, from which anyone can get a certificate, so the name is verified too.
pub(crate) fn with_verification(options: MySqlConnectOptions) -> MySqlConnectOptions {
    match options.get_ssl_mode() {
        MySqlSslMode::Preferred | MySqlSslMode::Required => {
            options.ssl_mode(MySqlSslMode::VerifyIdentity)
        }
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

/// Returns the paths of the CA, certificate and key.
pub(crate) fn certificate_files(options: &MySqlConnectOptions) -> [Option<PathBuf>; 3] {
    let parameters = tls_parameters(options);
    ["ssl-ca", "ssl-cert", "ssl-key"].map(|parameter| {
        let (_, path) = parameters.iter().find(|(name, _)| name == parameter)?;
        path.as_ref().map(Into::into)
    })
}

fn invalid(error: &str) -> Error {
    Error::InvalidConfig {
        what: format!("the URL cannot be used: {error}"),
    }
}

fn malformed() -> Error {
    invalid(
        "expected mysql://USER:PASSWORD@HOST:PORT/DATABASE?OPTIONS, with a percent-encoded password",
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parse_reads_host_port_and_database() {
        for url in [
            "mysql://u:p%2Fw@h:1/d",
            "trilogy://u@h:1/d?pool=5",
            "mysql://u:p@tcp(h:1)/d",
            "MariaDB://u@h:1/d?charset=utf8mb4",
        ] {
            let (options, _) = parse(url).expect(url);
            let server = (options.get_host(), options.get_port());
            assert_eq!((server, options.get_database()), (("h", 1), Some("d")));
        }
    }

    #[test]
    fn ssl_ca_implies_verify_identity() {
        let (options, _) = parse("mysql://h/d?ssl-ca=ca.pem").expect("valid URL");
        assert!(matches!(
            options.get_ssl_mode(),
            MySqlSslMode::VerifyIdentity
        ));
    }

    #[test]
    fn parse_errors_give_advice_and_omit_password() {
        for (url, advice) in [
            ("postgres://u:hunter2@h/d", "mysql://"),
            ("mysql://u:hunter2@h:port/d", "HOST:PORT"),
            ("mysql://u:hunter2@a,b/d", "several hosts"),
            ("mysql://u:1/hunter2@h/d", "percent-encoded"),
            ("mysql://u:1?hunter2@h/d", "percent-encoded"),
            ("mysql://u:1#hunter2@h/d", "percent-encoded"),
            ("mysql://u:hunter2@h/d?sl-mode=required", "`sl-mode`"),
            ("mysql://u:hunter2@h/d?unix_socket=/s", "`unix_socket`"),
            ("mysql://u@h/d?schema=hunter2", "DISTLOCK_MYSQL__SCHEMA"),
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
