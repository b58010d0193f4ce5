//! Reads URLs with several hosts, as libpq has them; sqlx reads each host.

use std::time::Duration;

use lock_core::{Error, Result};
use sqlx::{
    ConnectOptions,
    postgres::{PgConnectOptions, PgSslMode},
};
use url::Url;

/// The contents of a URL. It has no `Debug`, since that of sqlx's options shows passwords.
pub(crate) struct Target {
    pub(crate) hosts: Hosts,
    /// Parameters that have no effect.
    pub(crate) ignored: Vec<String>,
}

/// Several servers, one of which is the primary.
#[derive(Clone)]
pub(crate) struct Hosts {
    /// The options for each of them; at least one.
    pub(crate) each: Vec<PgConnectOptions>,
    /// The time limit for connecting to one of them.
    pub(crate) connect_timeout: Option<Duration>,
    /// Whether a primary that is set to read-only is skipped, as with libpq's `read-write`.
    pub(crate) read_write: bool,
}

impl From<PgConnectOptions> for Hosts {
    fn from(options: PgConnectOptions) -> Self {
        Self {
            each: vec![options],
            connect_timeout: None,
            read_write: false,
        }
    }
}

/// The parameters with a value for each host.
const LISTS: [&str; 3] = ["host", "hostaddr", "port"];

/// Whether sqlx uses this parameter of a URL (`options/parse.rs` of sqlx-postgres 0.9).
fn is_known(parameter: &str) -> bool {
    const KNOWN: [&str; 15] = [
        "application_name",
        "dbname",
        "options",
        "password",
        "ssl-ca",
        "ssl-cert",
        "ssl-key",
        "ssl-mode",
        "ssl-root-cert",
        "sslcert",
        "sslkey",
        "sslmode",
        "sslrootcert",
        "statement-cache-capacity",
        "user",
    ];
    KNOWN.contains(&parameter) || LISTS.contains(&parameter) || parameter.starts_with("options[")
}

/// Reads a URL: `postgres://h1:p1,h2:p2/DATABASE` or `postgres:///DATABASE?host=h1,h2&port=p1,p2`.
///
/// It may contain a password, so no error repeats it. Unknown parameters are removed, since sqlx would log
/// their values.
pub(crate) fn parse(url: &str) -> Result<Target> {
    let (scheme, rest) = url.split_once("://").unwrap_or_default();
    if !matches!(scheme, "postgres" | "postgresql") {
        return Err(invalid(
            "it does not start with postgres:// or postgresql://",
        ));
    }
    let (authority, rest) = rest.split_at(rest.find(['/', '?', '#']).unwrap_or(rest.len()));
    let login = authority.rfind('@').map_or(0, |at| at + 1);
    let (login, hosts) = authority.split_at(login);
    // The crate `url` does not accept `USER@/DATABASE?host=HOST`.
    let is_elsewhere = hosts.is_empty() && !login.is_empty();
    let hosts = if is_elsewhere { "localhost" } else { hosts };
    let urls = hosts
        .split(',')
        .map(|host| Url::parse(&format!("{scheme}://{login}{host}{rest}")));
    let mut urls: Vec<Url> = urls.collect::<Result<_, _>>().map_err(|_| malformed())?;

    let parameters: Vec<_> = urls[0].query_pairs().into_owned().collect();
    if is_elsewhere && !parameters.iter().any(|(name, _)| name == "host") {
        return Err(malformed());
    }
    let lengths = parameters
        .iter()
        .filter(|(name, _)| LISTS.contains(&&**name))
        .map(|(_, values)| values.split(',').count());
    let count = lengths.max().unwrap_or(1).max(urls.len());
    if urls.len() == 1 {
        urls.resize(count, urls[0].clone());
    }
    let mut target = Target {
        hosts: Hosts {
            each: Vec::with_capacity(count),
            connect_timeout: None,
            read_write: false,
        },
        ignored: Vec::new(),
    };
    let mut known = Vec::new();
    for (name, value) in parameters {
        match &*name {
            "target_session_attrs" if matches!(&*value, "primary" | "read-write") => {
                target.hosts.read_write = count > 1 && value == "read-write";
            }
            "target_session_attrs" if count > 1 => {
                return Err(invalid(
                    "locks need the primary; target_session_attrs must be primary or read-write",
                ));
            }
            "connect_timeout" if value.parse::<i32>().is_ok() => {
                let seconds = value.parse().unwrap_or(0); // as in libpq, without a limit up to 0
                target.hosts.connect_timeout = (seconds > 0).then(|| Duration::from_secs(seconds));
            }
            "connect_timeout" if count > 1 => {
                return Err(invalid("connect_timeout is not a number of seconds"));
            }
            _ if is_known(&name) => known.push((name, value)),
            _ => target.ignored.push(name),
        }
    }
    if urls.len() != count {
        return Err(uneven());
    }
    let is_ca = |name: &str| ["sslrootcert", "ssl-root-cert", "ssl-ca"].contains(&name);
    let ca = known.iter().rfind(|(name, _)| is_ca(name));
    let ca = ca.map(|(_, value)| value.as_str());
    for (number, mut url) in urls.into_iter().enumerate() {
        if url.query().is_some() {
            let mut query = url.query_pairs_mut();
            query.clear();
            for (name, value) in &known {
                let mut value = &**value;
                if count > 1 && LISTS.contains(&&**name) {
                    let values: Vec<_> = value.split(',').collect();
                    value = match values[..] {
                        [port] if name == "port" => port,
                        _ if values.len() == count => values[number],
                        _ => return Err(uneven()),
                    };
                    if value.is_empty() {
                        continue; // the default
                    }
                }
                query.append_pair(name, value);
            }
        }
        let options = PgConnectOptions::from_url(&url).map_err(|_| malformed())?;
        let options = with_ca(options, ca);
        if options.get_host().contains(',') {
            return Err(invalid(
                "PGHOST names several hosts; write them into the URL",
            ));
        }
        target.hosts.each.push(options);
    }
    Ok(target)
}

/// Applies `sslrootcert` as libpq does ("Parameter Key Words" in its manual): a CA is there to check the server,
/// which sqlx does only in the modes `verify-ca` and `verify-full`. The value `system` names no file, but the
/// system's roots, which sqlx always trusts; anyone can get a certificate from those, so the name is checked too.
fn with_ca(options: PgConnectOptions, ca: Option<&str>) -> PgConnectOptions {
    match (ca, options.get_ssl_mode()) {
        (None, _) | (_, PgSslMode::Disable) => options,
        (Some("system"), _) => options
            .ssl_root_cert_from_pem(Vec::new())
            .ssl_mode(PgSslMode::VerifyFull),
        (Some(_), PgSslMode::Prefer | PgSslMode::Require) => options.ssl_mode(PgSslMode::VerifyCa),
        _ => options,
    }
}

fn invalid(why: &str) -> Error {
    Error::InvalidConfig {
        what: format!("the URL cannot be used: {why}"),
    }
}

fn malformed() -> Error {
    invalid("it is not postgres://USER:PASSWORD@HOST:PORT,HOST:PORT/DATABASE?OPTIONS")
}

fn uneven() -> Error {
    invalid("it must have as many values for each of host, hostaddr and port, or one port for all")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hosts(url: &str) -> Vec<(String, u16)> {
        let hosts = parse(url)
            .unwrap_or_else(|why| panic!("{url}: {why}"))
            .hosts;
        let place =
            |options: &PgConnectOptions| (options.get_host().to_owned(), options.get_port());
        hosts.each.iter().map(place).collect()
    }

    #[test]
    fn hosts_are_named_as_in_libpq() {
        for (url, expected) in [
            ("postgres://h/d", vec![("h", 5432)]),
            ("postgres:///d?host=h&port=7", vec![("h", 7)]),
            ("postgres://a:1,b/d", vec![("a", 1), ("b", 5432)]),
            (
                "postgres://a,[::1]:2?port=",
                vec![("a", 5432), ("[::1]", 2)],
            ),
            ("postgres:///d?host=a,b&port=1,2", vec![("a", 1), ("b", 2)]),
            ("postgres:///d?host=a,b&port=7", vec![("a", 7), ("b", 7)]),
            ("postgres://a,b/d?port=7,", vec![("a", 7), ("b", 5432)]),
            ("postgres://x/d?host=a,b", vec![("a", 5432), ("b", 5432)]),
            (
                "postgres://u:p@/d?host=a,b&port=1,2",
                vec![("a", 1), ("b", 2)],
            ),
        ] {
            let expected: Vec<_> = expected
                .into_iter()
                .map(|(host, port)| (host.to_owned(), port))
                .collect();
            assert_eq!(hosts(url), expected, "{url}");
        }
    }

    #[test]
    fn the_rest_of_a_url_counts_for_every_host() {
        let url = "postgresql://me:a%40b@a,b/d%20b?sslmode=disable&application_name=app";
        for options in parse(url).unwrap().hosts.each {
            assert_eq!(options.get_username(), "me");
            assert_eq!(options.get_database(), Some("d b"));
            assert_eq!(options.get_application_name(), Some("app"));
        }
        let sockets = parse("postgres://u@%2Frun%2Fa,%2Frun%2Fb/d").unwrap();
        let socket = sockets.hosts.each[1].get_socket().unwrap();
        assert_eq!(socket, std::path::Path::new("/run/b"));
    }

    #[test]
    fn an_authority_is_there_to_check_the_server() {
        for (parameters, expected) in [
            ("", PgSslMode::Prefer),
            ("sslmode=require", PgSslMode::Require),
            ("sslrootcert=ca.pem", PgSslMode::VerifyCa),
            ("sslmode=prefer&sslrootcert=ca.pem", PgSslMode::VerifyCa),
            ("sslrootcert=ca.pem&sslmode=require", PgSslMode::VerifyCa),
            ("ssl-mode=require&ssl-ca=ca.pem", PgSslMode::VerifyCa),
            (
                "sslmode=verify-full&sslrootcert=ca.pem",
                PgSslMode::VerifyFull,
            ),
            ("sslrootcert=system", PgSslMode::VerifyFull),
            ("sslmode=disable&sslrootcert=ca.pem", PgSslMode::Disable),
        ] {
            let hosts = parse(&format!("postgres://a,b/d?{parameters}"))
                .unwrap()
                .hosts;
            for options in hosts.each {
                let found = options.get_ssl_mode();
                assert_eq!(
                    format!("{found:?}"),
                    format!("{expected:?}"),
                    "{parameters}"
                );
            }
        }
    }

    #[test]
    fn the_primary_is_what_can_be_asked_for() {
        let seconds = |url| parse(url).unwrap().hosts.connect_timeout;
        let url = "postgres://a,b/d?target_session_attrs=read-write&connect_timeout=2";
        assert_eq!(seconds(url), Some(Duration::from_secs(2)));
        assert_eq!(seconds("postgres://a,b/d?connect_timeout=0"), None);
        // Version 0.1 has ignored both.
        for parameter in ["target_session_attrs=any", "connect_timeout=soon", "a=b"] {
            let ignored = parse(&format!("postgres://h/d?{parameter}"))
                .unwrap()
                .ignored;
            assert_eq!(ignored, [parameter.split('=').next().unwrap()]);
        }
    }

    #[test]
    fn errors_contain_no_secrets() {
        for (url, expected) in [
            (
                "postgres://u:hunter2@a,b/d?target_session_attrs=any",
                "primary",
            ),
            (
                "postgres://u:hunter2@a,b/d?target_session_attrs=hunter2",
                "primary",
            ),
            (
                "postgres://u:hunter2@a,b/d?connect_timeout=hunter2",
                "seconds",
            ),
            ("postgres://u:hunter2@a,b/d?host=a,b,c", "as many"),
            ("postgres://u:hunter2@a,b/d?host=c", "as many"),
            ("postgres://u:hunter2@/d?host=a,b&port=1,2,3", "as many"),
            ("postgres://u:hunter2@/d?port=1", "HOST:PORT"),
            ("postgres://u:hunter2@a,b:x/d", "HOST:PORT"),
            ("postgres://u:hunter2@a,,b/d", "HOST:PORT"),
            ("postgres://u:hunter2@h:x/d", "HOST:PORT"),
            ("mysql://u:hunter2@h/d", "postgres://"),
        ] {
            let why = parse(url).map(drop).unwrap_err().to_string();
            assert!(why.contains(expected), "{url}: {why}");
            assert!(!why.contains("hunter2"), "{why}");
        }
    }
}
