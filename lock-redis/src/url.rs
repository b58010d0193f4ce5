//! Parses the URLs of a single server, Sentinel, Cluster and Redlock.

use std::{collections::BTreeSet, fmt, time::Duration};

use lock_core::backend::{
    parameter::{Ignored, advice, shown_name},
    security::{needs_tls, without_tls_requests},
    tls::NEEDS_FEATURE,
    url::{Parts, split_port},
};
use redis::{ConnectionAddr, ConnectionInfo, IntoConnectionInfo};

use crate::{error::store_error, settings::RedisConfig};

/// The contents of a URL.
#[derive(Debug)]
pub(crate) struct Target {
    /// How to reach the server; with Sentinels, they replace the address.
    pub(crate) info: ConnectionInfo,
    pub(crate) sentinel: Option<SentinelConfig>,
    /// Hosts and ports of cluster nodes or independent servers; empty for a single server.
    pub(crate) nodes: Vec<(String, u16)>,
    /// The login for each of `nodes`; empty if all have that of `info`.
    pub(crate) logins: Vec<ConnectionInfo>,
    /// Whether `nodes` are independent servers, each of which has every lock.
    pub(crate) is_redlock: bool,
    /// How many replicas must acknowledge a lock.
    pub(crate) acks: u32,
    /// The maximum TTL on independent servers.
    pub(crate) max_ttl: Option<Duration>,
    /// Parameters that have no effect.
    pub(crate) ignored: Vec<Ignored>,
}

impl Target {
    fn new(info: ConnectionInfo) -> Self {
        Self {
            info,
            sentinel: None,
            nodes: Vec::new(),
            logins: Vec::new(),
            is_redlock: false,
            acks: 0,
            max_ttl: None,
            ignored: Vec::new(),
        }
    }
}

/// A master with Sentinels.
#[derive(Clone, Default)]
pub(crate) struct SentinelConfig {
    /// Its name in the Sentinels' configuration.
    pub(crate) name: String,
    pub(crate) sentinels: Vec<ConnectionAddr>,
    /// User and password for the Sentinels; the master has its own.
    pub(crate) user: Option<String>,
    pub(crate) password: Option<String>,
}

impl fmt::Debug for SentinelConfig {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Omits the password.
        f.debug_struct("SentinelConfig")
            .field("name", &self.name)
            .field("sentinels", &self.sentinels)
            .finish_non_exhaustive()
    }
}

const SENTINEL_PORT: u16 = 26379;

/// Parses a URL.
///
/// Two forms are in use: `redis-sentinel://[user:password@]h1:p1,h2:p2/DATABASE?sentinelMasterId=NAME`
/// is that of Lettuce, `redis+sentinel://[user:password@]h1:p1,h2:p2/NAME/DATABASE` that of clients in
/// Python. User and password are those of the master. `redis-cluster://[user:password@]h1:p1,h2:p2` is a
/// cluster, and `redlock://[user:password@]h1:p1,h2:p2,h3:p3` names several independent servers. Every form
/// takes `acks=NUMBER`.
///
/// # Errors
///
/// Describes the mistake without repeating the URL, which may contain a password.
pub(crate) fn parse(url: &str) -> Result<Target, String> {
    let Some(parts) = Parts::split_with_host_fragments(url) else {
        return single(url, false);
    };
    let scheme = parts.scheme.to_ascii_lowercase();
    let is_secure = scheme.starts_with("rediss") || matches!(&*scheme, "redlocks" | "valkeys");
    let query = without_tls_requests(parts.query);
    let server = Parts {
        scheme: if is_secure || needs_tls(parts.query) {
            "rediss"
        } else {
            "redis"
        },
        query: query.as_deref(),
        ..parts
    };
    match &*scheme {
        "redis+sentinel" | "rediss+sentinel" | "redis-sentinel" | "rediss-sentinel" => {
            sentinels(server)
        }
        "redis-cluster" | "rediss-cluster" => cluster(server),
        "redlock" | "redlocks" => redlock(server),
        "redis" | "rediss" | "valkey" | "valkeys" => single(
            &server.with_host(&Vec::from_iter(server.hosts()).join(",")),
            false,
        ),
        _ => single(url, false),
    }
}

/// Parses the URL of one server, which may be part of a Redlock.
fn single(url: &str, is_redlock: bool) -> Result<Target, String> {
    let mut target = Target::new(info(url)?);
    target.is_redlock = is_redlock;
    let is_socket = matches!(target.info.addr(), ConnectionAddr::Unix(_));
    let uses_tls = matches!(target.info.addr(), ConnectionAddr::TcpTls { .. });
    let query = url.split_once('?').map(|(_, query)| query);
    if !uses_tls && needs_tls(query.and_then(|it| it.split('#').next())) {
        return Err("a parameter asks for TLS, which a Unix socket does not support".to_owned());
    }
    for (name, value) in pairs(query) {
        let has_effect = match &*name {
            "acks" => {
                target.acks = parse_acks(&value)?;
                true
            }
            "max_ttl" => {
                target.max_ttl = Some(parse_max_ttl(&value)?);
                is_redlock
            }
            // redis-rs reads these (`connection.rs`).
            "protocol" => true,
            "db" | "user" | "pass" => is_socket,
            // Ignoring this typo would leave locks unprotected.
            _ if matches!(&*name.to_ascii_lowercase(), "ack" | "acks") => {
                return Err(format!("its parameter {name:?} is unknown; write `acks`"));
            }
            _ => false,
        };
        if !has_effect {
            target.ignored.push(Ignored::new(&name, &value, query));
        }
    }
    Ok(target)
}

fn cluster(parts: Parts<'_>) -> Result<Target, String> {
    let nodes = parts
        .hosts()
        .map(|host| single(&parts.with_host(host), false));
    let target = merge(nodes.collect::<Result<_, _>>()?);
    if target.info.redis_settings().db() != 0 {
        return Err("a cluster has database 0 only".to_owned());
    }
    Ok(target)
}

fn redlock(parts: Parts<'_>) -> Result<Target, String> {
    let has_own_logins = parts.authority.split(',').all(|it| it.contains('@'));
    let authorities = parts.authority.split(|c| has_own_logins && c == ',');
    let mut servers = Vec::new();
    for parts in authorities.map(|authority| Parts { authority, ..parts }) {
        for host in parts.hosts() {
            servers.push(single(&parts.with_host(host), true)?);
        }
    }
    let logins = servers.iter().filter(|_| has_own_logins);
    let logins = logins.map(|server| server.info.clone()).collect();
    let target = merge(servers);
    let distinct: BTreeSet<_> = target.nodes.iter().collect();
    if distinct.len() < 3 || distinct.len() < target.nodes.len() {
        return Err("it must name at least 3 servers, each of them once".to_owned());
    }
    Ok(Target { logins, ..target })
}

/// Returns the first of one or more servers, with the addresses of all.
fn merge(mut servers: Vec<Target>) -> Target {
    let nodes = servers
        .iter()
        .filter_map(|server| match server.info.addr() {
            ConnectionAddr::Tcp(host, port) | ConnectionAddr::TcpTls { host, port, .. } => {
                Some((host.clone(), *port))
            }
            _ => None,
        });
    Target {
        nodes: nodes.collect(),
        ..servers.swap_remove(0)
    }
}

fn sentinels(parts: Parts<'_>) -> Result<Target, String> {
    let mut config = SentinelConfig::default();
    let mut acks = 0;
    for (name, value) in pairs(parts.query) {
        match &*name {
            "acks" => acks = parse_acks(&value)?,
            "sentinelMasterId" => config.name = value,
            "sentinel_username" => config.user = Some(value),
            "sentinel_password" => config.password = Some(value),
            _ => {
                let name = shown_name(&name, parts.query);
                return Err(format!(
                    "its parameter {name:?} is unknown; expected one of sentinelMasterId, \
                     sentinel_username, sentinel_password and acks{}",
                    advice("Redis", &RedisConfig::default(), &name)
                ));
            }
        }
    }
    let database = read_sentinel_path(parts.path, &mut config.name)?;
    let path = &format!("/{database}");
    let server = Parts {
        path,
        query: None,
        fragment: None,
        ..parts
    };
    let mut master = None;
    for host in parts.hosts() {
        let url = match split_port(host) {
            (_, Some(_)) => server.with_host(host),
            (_, None) => server.with_host(&format!("{host}:{SENTINEL_PORT}")),
        };
        let info = info(&url)?;
        config.sentinels.push(info.addr().clone());
        master.get_or_insert(info);
    }
    Ok(Target {
        sentinel: Some(config),
        acks,
        ..Target::new(master.ok_or("it names no Sentinel")?)
    })
}

/// Parses `/NAME/DATABASE`, and returns the database. Sets `master` unless a parameter has named it.
fn read_sentinel_path<'a>(path: &'a str, master: &mut String) -> Result<&'a str, String> {
    let is_number = |part: &str| part.bytes().all(|byte| byte.is_ascii_digit());
    let parts: Vec<_> = path.split('/').filter(|part| !part.is_empty()).collect();
    let database = match parts[..] {
        [] => "0",
        [database] if is_number(database) => database,
        [name] if master.is_empty() => {
            *master = name.to_owned();
            "0"
        }
        [name, database] if master.is_empty() && is_number(database) => {
            *master = name.to_owned();
            database
        }
        _ => return Err("its path is not NAME/DATABASE".to_owned()),
    };
    // Sentinel allows no other characters in a name.
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b".-_".contains(&byte);
    if master.is_empty() || !master.bytes().all(is_plain) {
        return Err(
            "it does not say which master the Sentinels watch: add /NAME or ?sentinelMasterId=NAME, \
             as in `sentinel monitor NAME`"
                .to_owned(),
        );
    }
    Ok(database)
}

/// Decodes the parameters of a URL.
fn pairs(query: Option<&str>) -> Vec<(String, String)> {
    let url = redis::parse_redis_url(&format!("redis://h/?{}", query.unwrap_or_default()));
    let pairs = url.iter().flat_map(|url| url.query_pairs().into_owned());
    pairs.collect()
}

fn parse_acks(acks: &str) -> Result<u32, String> {
    acks.parse()
        .map_err(|_| format!("acks is {acks:?}; it must be a number of replicas"))
}

fn parse_max_ttl(max_ttl: &str) -> Result<Duration, String> {
    let seconds = max_ttl.strip_suffix('s').unwrap_or(max_ttl).parse();
    let error = |_| format!("max_ttl is {max_ttl:?}; it must be a number of seconds");
    seconds.map(Duration::from_secs).map_err(error)
}

fn info(url: &str) -> Result<ConnectionInfo, String> {
    url.into_connection_info().map_err(|error| {
        // The driver decides, because the application may have enabled native-tls in it.
        if error
            .to_string()
            .contains("TLS, the feature is not enabled")
        {
            return format!("TLS {NEEDS_FEATURE}");
        }
        store_error(&error).to_string()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sentinel(url: &str) -> (ConnectionInfo, SentinelConfig) {
        let target = parse(url).unwrap();
        (target.info, target.sentinel.unwrap())
    }

    #[test]
    fn parses_both_sentinel_url_forms() {
        for url in [
            "redis-sentinel://me:pass%20word@a:1,b/3?sentinelMasterId=main",
            "redis+sentinel://me:pass%20word@a:1,b/main/3",
            "REDIS-sentinel://me:pass%20word@a:1,b/3?sentinelMasterId=main",
        ] {
            let (master, sentinel) = sentinel(url);
            assert_eq!(sentinel.name, "main", "{url}");
            let sentinels = [("a", 1), ("b", 26379)];
            let sentinels = sentinels.map(|(host, port)| ConnectionAddr::Tcp(host.into(), port));
            assert_eq!(sentinel.sentinels, sentinels, "{url}");
            let redis = master.redis_settings();
            assert_eq!(redis.db(), 3, "{url}");
            assert_eq!(redis.password(), Some("pass word"), "{url}");
            assert_eq!(
                sentinel.password, None,
                "the master's password must not be used for the Sentinels"
            );
        }
        let (_, sentinel) = sentinel(
            "redis+sentinel://[::1]:7,[::2]/main?sentinel_username=s&sentinel_password=p%40",
        );
        assert_eq!(sentinel.user.as_deref(), Some("s"));
        assert_eq!(sentinel.password.as_deref(), Some("p@"));
        assert!(
            matches!(&sentinel.sentinels[1], ConnectionAddr::Tcp(host, 26379) if host == "::2")
        );
    }

    #[test]
    fn parses_single_server_url() {
        let target = parse("redis://h:1/2").unwrap();
        assert!(target.sentinel.is_none());
        assert_eq!(target.info.addr(), &ConnectionAddr::Tcp("h".into(), 1));
    }

    #[test]
    fn parses_all_cluster_nodes() {
        let target = parse("rediss-cluster://me:p,a@a,[::1]:7001/?acks=1&protocol=resp3");
        #[cfg(feature = "tls-no-provider")]
        {
            let target = target.unwrap();
            assert_eq!(target.nodes, [("a".into(), 6379), ("::1".into(), 7001)]);
            assert_eq!(target.info.redis_settings().password(), Some("p,a"));
            assert_eq!(target.acks, 1);
        }
        #[cfg(not(feature = "tls-no-provider"))]
        assert!(target.unwrap_err().contains("the feature `tls`"));
        let target = parse("redis-cluster://a:7000,b").unwrap();
        assert_eq!(target.nodes, [("a".into(), 7000), ("b".into(), 6379)]);
    }

    #[test]
    fn parses_redlock_hosts_and_database() {
        let target = parse("redlock://:pw@a,b:1,[::1]/2").unwrap();
        assert!(target.is_redlock);
        let hosts = [("a", 6379), ("b", 1), ("::1", 6379)];
        assert_eq!(target.nodes, hosts.map(|(host, port)| (host.into(), port)));
        assert_eq!(target.info.redis_settings().db(), 2);
        assert_eq!(target.info.redis_settings().password(), Some("pw"));
    }

    #[test]
    fn parses_redlock_logins_and_max_ttl() {
        let target = parse("redlock://:one@a,u:two@b,:three@c:7?max_ttl=600").unwrap();
        let passwords = target
            .logins
            .iter()
            .map(|it| it.redis_settings().password());
        assert!(passwords.eq([Some("one"), Some("two"), Some("three")]));
        assert_eq!(target.nodes[2], ("c".into(), 7));
        assert_eq!(target.max_ttl, Some(Duration::from_secs(600)));
        assert!(parse("redlock://:p@w,d@a,b,c").unwrap().logins.is_empty());
    }

    #[test]
    fn rejects_misspelled_acks_and_reports_ignored_parameters() {
        for url in ["redis://h?ack=1", "redis-cluster://h?ACKS=1"] {
            assert!(parse(url).unwrap_err().contains("write `acks`"), "{url}");
        }
        for (url, ignored) in [
            ("redis://h?timeout=1&protocol=resp3", &["timeout"][..]),
            ("redis://h?db=1&user=u&pass=p", &["db", "user", "pass"]),
            ("unix:///s?db=1&user=u&pass=p", &[]),
            ("redis-cluster://a,b?max_ttl=9", &["max_ttl"]),
            ("redlock://a,b,c?max_ttl=9", &[]),
            ("redis://me:12?hunter2@h", &["…"]),
        ] {
            assert_eq!(parse(url).unwrap().ignored, ignored, "{url}");
        }
    }

    #[test]
    fn parses_acks_in_tcp_unix_and_sentinel_urls() {
        for url in [
            "redis://h/0?acks=2",
            "unix:///s?db=1&acks=2",
            "redis+sentinel://h/main?acks=2",
        ] {
            assert_eq!(parse(url).unwrap().acks, 2, "{url}");
        }
        assert_eq!(parse("redis://h/0?protocol=resp3").unwrap().acks, 0);
        assert!(parse("redis://h/0?acks=-1").unwrap_err().contains("number"));
    }

    #[test]
    fn parse_errors_name_cause_without_password() {
        for (url, expected) in [
            ("redis+sentinel://:hunter2@a,b", "which master"),
            ("redis-sentinel://:hunter2@a/0", "which master"),
            ("redis+sentinel://:hunter2@a/ma*in", "which master"),
            ("redis+sentinel://:hunter2@a/main/x", "NAME/DATABASE"),
            ("redis+sentinel://a/main?passwort=hunter2", "\"passwort\""),
            ("redis+sentinel://a/main?prefix=hunter2", "DISTLOCK_PREFIX"),
            ("redis+sentinel://me:x?hunter2@a/main", "is unknown"),
            ("redis+sentinel://:hunter2@/main", ""),
            ("redis+sentinel://:hunter2@a:x/main", ""),
            ("redis-cluster://:hunter2@a,b/1", "database 0 only"),
            ("redis-cluster://:hunter2@a,,b", ""),
            ("redlock://:hunter2@a,b", "at least 3"),
            ("redlock://:hunter2@a,b,a:6379", "each of them once"),
        ] {
            let error = parse(url).map(drop).unwrap_err();
            assert!(error.contains(expected), "{url}: {error}");
            assert!(!error.contains("hunter2"), "{error}");
        }
    }
}
