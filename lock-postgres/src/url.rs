//! Parses libpq's URLs with several hosts, and passes each host to sqlx.

use std::{env, time::Duration};

use lock_core::{
    Error, Result,
    backend::{
        parameter::{Ignored, shown_name},
        security::{Demand, Demands, Protection},
        url::Parts,
    },
};
use sqlx::{
    ConnectOptions,
    postgres::{PgConnectOptions, PgSslMode},
};
use url::Url;

/// A parsed URL. It has no `Debug`, because sqlx's options print the password.
pub(crate) struct Target {
    pub(crate) hosts: Hosts,
    /// Parameters that have no effect.
    pub(crate) ignored: Vec<Ignored>,
}

/// Several servers, one of which is the primary.
#[derive(Clone)]
pub(crate) struct Hosts {
    /// The options for each host. Never empty.
    pub(crate) each: Vec<PgConnectOptions>,
    /// The connect timeout per host.
    pub(crate) connect_timeout: Option<Duration>,
    /// Whether a primary that is set to read-only is skipped, as with libpq's `read-write`.
    pub(crate) read_write: bool,
    /// The parameter that has raised `sslmode`.
    pub(crate) raised_by: Option<String>,
}

impl From<PgConnectOptions> for Hosts {
    fn from(options: PgConnectOptions) -> Self {
        Self {
            each: vec![options],
            connect_timeout: None,
            read_write: false,
            raised_by: None,
        }
    }
}

const MODES: &str = "disable, allow, prefer, require, verify-ca or verify-full";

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

/// Parses a URL: `postgres://h1:p1,h2:p2/DATABASE` or `postgres:///DATABASE?host=h1,h2&port=p1,p2`.
///
/// Errors never quote the URL, which may contain a password. Unknown parameters are removed, since sqlx would log their
/// values.
pub(crate) fn parse(url: &str) -> Result<Target> {
    let parts = Parts::split(url).filter(|it| matches!(it.scheme, "postgres" | "postgresql"));
    let parts =
        parts.ok_or_else(|| invalid("it does not start with postgres:// or postgresql://"))?;
    let urls = host_urls(&parts)?;
    let count = urls.len();
    let mut hosts = Hosts {
        each: Vec::with_capacity(count),
        connect_timeout: None,
        read_write: false,
        raised_by: None,
    };
    let (mut known, mut ignored) = (Vec::new(), Vec::new());
    let mut demands = Demands::default();
    for (name, value) in urls[0].query_pairs().into_owned() {
        let (shown, demand) = (shown_name(&name, parts.query), Demand::of(&name, &value));
        let is_foreign_mode = is_mode(&name) && value.parse::<PgSslMode>().is_err();
        if is_foreign_mode && !matches!(demand, Some(Demand::Tls(_))) {
            return Err(invalid(&format!("sslmode must be {MODES}")));
        } else if is_known(&name) && !is_foreign_mode {
            known.push((name, value));
        } else if let Some(demand) = demand {
            demands
                .add(demand, shown, &value)
                .map_err(|it| invalid(&it))?;
        } else if !hosts.apply(&name, &value, count)? {
            ignored.push(Ignored::new(&name, &value, parts.query));
        }
    }
    // The last value counts, so libpq's own parameter takes precedence.
    known.splice(
        ..0,
        demands.ca.take().map(|ca| ("sslrootcert".to_owned(), ca)),
    );
    let is_ca = |name: &str| ["sslrootcert", "ssl-root-cert", "ssl-ca"].contains(&name);
    let ca = known.iter().rfind(|(name, _)| is_ca(name));
    let has_mode = known.iter().any(|(name, _)| is_mode(name));
    add_variables(&mut demands, &urls[0], has_mode).map_err(|it| invalid(&it))?;
    for (index, url) in urls.into_iter().enumerate() {
        let mut options = host_options(url, &known, index, count)?;
        // Without a mode in the URL, this comes from PGSSLMODE.
        let mode = options.get_ssl_mode();
        let raised = demands.above(
            protection(mode),
            has_mode && matches!(mode, PgSslMode::Disable),
        );
        if let Some((protection, parameter)) = raised.map_err(|it| invalid(&it))? {
            options = options.ssl_mode(mode_for(*protection));
            hosts.raised_by = Some(parameter.clone());
        }
        // As in libpq, a CA in the environment demands nothing of a connection that may be plaintext.
        let is_required = matches!(options.get_ssl_mode(), PgSslMode::Require);
        let in_variable = variable("PGSSLROOTCERT").filter(|it| is_required || it == "system");
        let ca = ca.map(|(_, value)| value.clone()).or(in_variable);
        hosts.each.push(with_ca(options, ca.as_deref()));
    }
    ignored.extend(demands.ignored);
    Ok(Target { hosts, ignored })
}

fn variable(name: &str) -> Option<String> {
    env::var(name).ok().filter(|it| !it.is_empty())
}

/// Adds the demands of libpq's variables that sqlx does not read ("Environment Variables" in libpq's manual). A parameter
/// of the URL takes precedence.
fn add_variables(demands: &mut Demands, url: &Url, has_mode: bool) -> Result<(), String> {
    const PARAMETERS: [(&str, &str); 3] = [
        ("PGCHANNELBINDING", "channel_binding"),
        ("PGREQUIREAUTH", "require_auth"),
        ("PGGSSENCMODE", "gssencmode"),
    ];
    let mode = variable("PGSSLMODE").filter(|_| !has_mode);
    // sqlx falls back to `prefer` for a mode that it does not know, such as node-postgres's `no-verify`.
    if let Some(mode) = mode.as_ref().filter(|it| it.parse::<PgSslMode>().is_err()) {
        match Demand::of("sslmode", mode) {
            Some(demand @ Demand::Tls(_)) => demands.add(demand, "PGSSLMODE".to_owned(), "")?,
            _ => return Err(format!("the variable PGSSLMODE must be {MODES}")),
        }
    }
    let older_mode = (!has_mode && mode.is_none()).then_some(("PGREQUIRESSL", "requiressl"));
    for (name, parameter) in PARAMETERS.into_iter().chain(older_mode) {
        let value = variable(name).filter(|_| url.query_pairs().all(|(it, _)| it != parameter));
        let demand = value.and_then(|value| Demand::of(parameter, &value));
        if let Some(demand) = demand.filter(|it| *it != Demand::Nothing) {
            demands.add(demand, name.to_owned(), "")?;
        }
    }
    let origins = origins(url);
    if variable("PGSERVICE").is_some()
        && [origins[0], origins[2]]
            .iter()
            .any(|it| *it != Some(IN_URL))
    {
        return Err(
            "the variable PGSERVICE would be ignored; write the host and the database in the URL"
                .to_owned(),
        );
    }
    Ok(())
}

const IN_URL: &str = "url";

/// Where sqlx takes the host, port and database from: [`IN_URL`], a variable, or else its default (`new_without_pgpass` in
/// sqlx-postgres 0.9). The default database is named after the user.
fn origins(url: &Url) -> [Option<&'static str>; 3] {
    let has = |names: &[&str]| url.query_pairs().any(|(name, _)| names.contains(&&*name));
    let origin = |is_in_url: bool, variables: &[&'static str]| {
        let set = variables.iter().copied().find(|it| env::var(it).is_ok());
        is_in_url.then_some(IN_URL).or(set)
    };
    let has_host = url.host_str().is_some_and(|it| !it.is_empty());
    let has_user = !url.username().is_empty() || has(&["user"]);
    let database: &[_] = if has_user {
        &["PGDATABASE"]
    } else {
        &["PGDATABASE", "PGUSER"]
    };
    [
        origin(
            has_host || has(&["host", "hostaddr"]),
            &["PGHOSTADDR", "PGHOST"],
        ),
        origin(url.port().is_some() || has(&["port"]), &["PGPORT"]),
        origin(url.path().len() > 1 || has(&["dbname"]), database),
    ]
}

/// Returns the hosts, ports and database in force, each with its [origin](origins).
pub(crate) fn address(url: &str) -> Option<[(&'static str, String, Option<&'static str>); 3]> {
    let hosts = parse(url).ok()?.hosts;
    let [host, port, database] = origins(&host_urls(&Parts::split(url)?).ok()?[0]);
    let list =
        |of: fn(&PgConnectOptions) -> String| Vec::from_iter(hosts.each.iter().map(of)).join(",");
    let host_of = |it: &PgConnectOptions| match it.get_socket() {
        Some(socket) => socket.display().to_string(),
        None => it.get_host().to_owned(),
    };
    // libpq also accepts a connection string as the name, which may have a password.
    let name = Some(database_of(&hosts.each[0])).filter(|it| !it.contains(['=', ':']));
    Some([
        ("url.host", list(host_of), host),
        ("url.port", list(|it| it.get_port().to_string()), port),
        ("url.database", name.unwrap_or("…").to_owned(), database),
    ])
}

pub(crate) fn database_of(options: &PgConnectOptions) -> &str {
    options.get_database().unwrap_or(options.get_username())
}

fn is_mode(parameter: &str) -> bool {
    matches!(parameter, "sslmode" | "ssl-mode")
}

fn protection(mode: PgSslMode) -> Option<Protection> {
    match mode {
        PgSslMode::Disable | PgSslMode::Allow | PgSslMode::Prefer => None,
        PgSslMode::Require => Some(Protection::Encrypted),
        PgSslMode::VerifyCa => Some(Protection::TrustedCa),
        PgSslMode::VerifyFull => Some(Protection::Verified),
    }
}

fn mode_for(protection: Protection) -> PgSslMode {
    match protection {
        Protection::Encrypted => PgSslMode::Require,
        Protection::TrustedCa => PgSslMode::VerifyCa,
        Protection::Verified => PgSslMode::VerifyFull,
    }
}

/// Returns a URL for each host. The hosts are listed in the authority, or in the parameters [`LISTS`].
fn host_urls(parts: &Parts<'_>) -> Result<Vec<Url>> {
    // The `url` crate rejects `USER@/DATABASE?host=HOST`.
    let lacks_host = parts.login().is_some() && parts.hosts().eq([""]);
    let hosts = parts
        .hosts()
        .map(|host| if lacks_host { "localhost" } else { host });
    let urls = hosts.map(|host| Url::parse(&parts.with_host(host)));
    let urls: Vec<Url> = urls.collect::<Result<_, _>>().map_err(|_| malformed())?;
    let parameters = urls[0].query_pairs();
    if lacks_host && !parameters.into_iter().any(|(name, _)| name == "host") {
        return Err(malformed());
    }
    let lists = parameters.filter(|(name, _)| LISTS.contains(&&**name));
    let longest = lists.map(|(_, values)| values.split(',').count()).max();
    match (&urls[..], longest) {
        ([url], Some(count)) => Ok(vec![url.clone(); count]),
        _ => Ok(urls),
    }
}

impl Hosts {
    /// Applies a parameter of libpq that sqlx lacks, for `count` hosts. Returns `false` if it has no effect.
    fn apply(&mut self, name: &str, value: &str, count: usize) -> Result<bool> {
        match name {
            "target_session_attrs" if matches!(value, "primary" | "read-write") => {
                self.read_write = count > 1 && value == "read-write";
            }
            "target_session_attrs" if count > 1 => {
                return Err(invalid(
                    "locks need the primary; target_session_attrs must be primary or read-write",
                ));
            }
            "connect_timeout" if value.parse::<i32>().is_ok() => {
                // As in libpq, zero or less means no limit.
                let seconds = value.parse().unwrap_or(0);
                self.connect_timeout = (seconds > 0).then(|| Duration::from_secs(seconds));
            }
            "connect_timeout" if count > 1 => {
                return Err(invalid("connect_timeout is not a number of seconds"));
            }
            _ => return Ok(false),
        }
        Ok(true)
    }
}

/// Returns the options for the host at `index` of `count`, with only the `known` parameters.
fn host_options(
    mut url: Url,
    known: &[(String, String)],
    index: usize,
    count: usize,
) -> Result<PgConnectOptions> {
    url.set_query(None);
    for (name, value) in known {
        let is_list = count > 1 && LISTS.contains(&&**name);
        let values: Vec<_> = value.split(',').collect();
        let value = match values[..] {
            _ if !is_list => value,
            [port] if name == "port" => port,
            _ if values.len() == count => values[index],
            _ => return Err(list_length_mismatch()),
        };
        // An empty list entry selects the default.
        if !(is_list && value.is_empty()) {
            url.query_pairs_mut().append_pair(name, value);
        }
    }
    let options = PgConnectOptions::from_url(&url).map_err(|_| malformed())?;
    if options.get_host().contains(',') {
        return Err(invalid(
            "PGHOST names several hosts; list them in the URL instead",
        ));
    }
    Ok(options)
}

/// Applies `sslrootcert` as libpq does ("Parameter Key Words" in its manual): a CA implies verifying the server, which
/// sqlx does only in the modes `verify-ca` and `verify-full`. The value `system` selects the system's roots. sqlx trusts those
/// beside any CA, and anyone can get a certificate from them, so the name is checked too.
fn with_ca(options: PgConnectOptions, ca: Option<&str>) -> PgConnectOptions {
    match (ca, options.get_ssl_mode()) {
        (None, _) | (_, PgSslMode::Disable) => options,
        (Some("system"), _) => options
            .ssl_root_cert_from_pem(Vec::new())
            .ssl_mode(PgSslMode::VerifyFull),
        (Some(_), PgSslMode::Prefer | PgSslMode::Require) => {
            options.ssl_mode(PgSslMode::VerifyFull)
        }
        _ => options,
    }
}

fn invalid(error: &str) -> Error {
    Error::InvalidConfig {
        what: format!("the URL cannot be used: {error}"),
    }
}

fn malformed() -> Error {
    invalid("expected postgres://USER:PASSWORD@HOST:PORT,HOST:PORT/DATABASE?OPTIONS")
}

fn list_length_mismatch() -> Error {
    invalid(
        "host, hostaddr and port need as many values as there are hosts; a single port applies to all",
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hosts(url: &str) -> Vec<(String, u16)> {
        let hosts = parse(url)
            .unwrap_or_else(|error| panic!("{url}: {error}"))
            .hosts;
        let place =
            |options: &PgConnectOptions| (options.get_host().to_owned(), options.get_port());
        hosts.each.iter().map(place).collect()
    }

    #[test]
    fn parse_accepts_libpq_host_lists() {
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
    fn parse_applies_options_to_every_host() {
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
    fn sslrootcert_implies_verify_full() {
        for (parameters, expected) in [
            ("", PgSslMode::Prefer),
            ("sslmode=require", PgSslMode::Require),
            ("sslrootcert=ca.pem", PgSslMode::VerifyFull),
            ("sslmode=prefer&sslrootcert=ca.pem", PgSslMode::VerifyFull),
            ("sslrootcert=ca.pem&sslmode=require", PgSslMode::VerifyFull),
            ("ssl-mode=require&ssl-ca=ca.pem", PgSslMode::VerifyFull),
            (
                "sslmode=verify-full&sslrootcert=ca.pem",
                PgSslMode::VerifyFull,
            ),
            ("sslrootcert=system", PgSslMode::VerifyFull),
            ("sslmode=disable&sslrootcert=ca.pem", PgSslMode::Disable),
            ("sslmode=verify-ca&sslrootcert=ca.pem", PgSslMode::VerifyCa),
            ("ssl=true", PgSslMode::Require),
            ("ssl=true&sslrootcert=ca.pem", PgSslMode::VerifyFull),
            ("sslmode=verify-full&ssl=true", PgSslMode::VerifyFull),
            ("ssl_mode=verify_full", PgSslMode::VerifyFull),
            ("ssl=false", PgSslMode::Prefer),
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
    fn parse_error_names_rejected_parameter() {
        for (parameters, expected) in [
            ("sslmode=verify-full&sslcrl=revoked.pem", "\"sslcrl\""),
            ("ssl=true&sslmode=disable", "\"ssl\""),
            ("sslmode=verifi-full", "sslmode must be"),
        ] {
            let error = parse(&format!("postgres://h/d?{parameters}")).map(drop);
            let error = error.expect_err(parameters).to_string();
            assert!(error.contains(expected), "{parameters}: {error}");
        }
        let verified = parse("postgres://h/d?channel_binding=require&require_auth=md5");
        assert_eq!(verified.unwrap().ignored, ["require_auth"]);
    }

    #[test]
    fn parses_target_session_attrs_and_connect_timeout() {
        let seconds = |url| parse(url).unwrap().hosts.connect_timeout;
        let url = "postgres://a,b/d?target_session_attrs=read-write&connect_timeout=2";
        assert_eq!(seconds(url), Some(Duration::from_secs(2)));
        assert_eq!(seconds("postgres://a,b/d?connect_timeout=0"), None);
        // Version 0.1.0 ignored both.
        for parameter in ["target_session_attrs=any", "connect_timeout=soon", "a=b"] {
            let ignored = parse(&format!("postgres://h/d?{parameter}"))
                .unwrap()
                .ignored;
            assert_eq!(ignored, [parameter.split('=').next().unwrap()]);
        }
    }

    #[test]
    fn parse_errors_omit_password() {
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
            let error = parse(url).map(drop).unwrap_err().to_string();
            assert!(error.contains(expected), "{url}: {error}");
            assert!(!error.contains("hunter2"), "{error}");
        }
    }
}
