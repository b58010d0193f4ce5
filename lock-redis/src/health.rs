//! Examines the settings of the server, and reports what weakens the guarantees.

use std::time::{Duration, SystemTime};

use lock_core::{
    Capabilities, Durability, Finding, Sharing, StoreError, StoreErrorKind, TokenSource,
    backend::version_numbers,
};
use redis::Value;

use crate::{
    connection::Connection,
    error::Refusal,
    record::{entry, text},
};

/// Examines the server. Returns also whether it certainly belongs to no cluster: only then may a script
/// use the keys of several locks.
///
/// # Errors
///
/// When the server cannot be reached, refuses the user, or is too old.
pub(crate) async fn examine(connection: &Connection) -> Result<(Capabilities, bool), StoreError> {
    let answers = Answers::ask(connection).await?;
    let setup = answers.setup();
    if setup.is_too_old() {
        return Err(StoreError::new(
            StoreErrorKind::NotSupported,
            format!(
                "the server is Redis {}; 6.2 or later is needed",
                setup.version().unwrap_or_default()
            ),
        ));
    }
    Ok((setup.capabilities(), setup.is_cluster() == Some(false)))
}

/// The findings for an operator.
///
/// # Errors
///
/// When the server cannot be reached.
pub(crate) async fn findings(
    connection: &Connection,
    prefix: &str,
) -> Result<Vec<Finding>, StoreError> {
    let answers = Answers::ask(connection).await?;
    let setup = answers.setup();
    let mut findings = vec![setup.release()];
    findings.extend(setup.findings());
    findings.extend(setup.disk());
    findings.extend(setup.spare_replica());
    if setup.is_node {
        findings.extend(cluster(connection).await?);
    }
    findings.extend(clock(connection).await?);
    findings.push(notifications(connection, prefix).await);
    if let Some(sentinels) = connection.server().sentinels() {
        findings.extend(sentinels.examine().await);
    }
    Ok(findings)
}

/// How long a failover of this node takes, and whether it is moving slots.
async fn cluster(connection: &Connection) -> Result<Vec<Finding>, StoreError> {
    const TIMEOUT: &str = "cluster-node-timeout";
    let timeout = answer(connection, &["CONFIG", "GET", TIMEOUT]).await?;
    let timeout = entry(timeout.as_ref(), TIMEOUT).and_then(|it| it.parse().ok());
    let mut findings = vec![match timeout.map(Duration::from_millis) {
        // Reports of the failure spread with pings, which are sent after half the timeout (Redis cluster
        // specification, "Heartbeat and gossip messages").
        Some(timeout) => Finding::failover(timeout * 3 / 2, TIMEOUT),
        None => Finding::note(
            "failover",
            "it is unknown how long a failover takes",
            "CONFIG is refused",
        ),
    }];
    let nodes = answer(connection, &["CLUSTER", "NODES"]).await?;
    // A node lists its own open slots as `[SLOT->-ID]`.
    match nodes.as_ref().and_then(text).map(|it| it.matches("->-").count()) {
        Some(0) => {}
        Some(open) => findings.push(Finding::warning(
            "migration",
            format!("slots that are being migrated: {open}"),
            "their locks cannot be acquired until that ends; `redis-cli --cluster fix` completes an interrupted reshard",
        )),
        None => findings.push(Finding::note(
            "migration",
            "it is unknown whether slots are being migrated",
            "CLUSTER NODES is refused",
        )),
    }
    Ok(findings)
}

async fn clock(connection: &Connection) -> Result<Option<Finding>, StoreError> {
    let sent = SystemTime::now();
    let reply = answer(connection, &["TIME"]).await?;
    let answered = SystemTime::now();
    let Some(Value::Array(parts)) = reply else {
        return Ok(None);
    };
    let mut parts = parts.iter().map(|part| text(part)?.parse::<u64>().ok());
    let (Some(Some(seconds)), Some(Some(micros))) = (parts.next(), parts.next()) else {
        return Ok(None);
    };
    let server =
        SystemTime::UNIX_EPOCH + Duration::from_secs(seconds) + Duration::from_micros(micros);
    Ok(Some(Finding::clock(server, sent, answered)))
}

/// Whether the user may notify waiters.
///
/// # Errors
///
/// When the server cannot be reached.
pub(crate) async fn can_notify(connection: &Connection, prefix: &str) -> Result<bool, StoreError> {
    let channel = test_channel(prefix);
    let published = answer(connection, &["PUBLISH", &channel, ""]).await?;
    Ok(published.is_some())
}

/// A channel without subscribers, for which the user needs the same permissions as for the real ones.
fn test_channel(prefix: &str) -> String {
    format!("{prefix}:wake:examine")
}

/// Whether the user may publish, subscribe, and ask for the subscribers of a channel.
async fn notifications(connection: &Connection, prefix: &str) -> Finding {
    let channel = test_channel(prefix);
    let subscribed = connection.server().subscribe(&channel, |_| {}).await;
    let published = connection
        .call(redis::cmd("PUBLISH").arg(&channel).arg(""))
        .await;
    if let Err(error) = subscribed
        .map(drop)
        .and(published.map(drop).map_err(StoreError::from))
    {
        return Finding::note(
            "rights",
            format!("waiters cannot be notified ({error})"),
            "they poll twice a second instead",
        );
    }
    let asked = connection
        .call(redis::cmd("PUBSUB").arg("NUMSUB").arg(&channel))
        .await;
    match asked {
        Ok(_) => Finding::ok("rights", "the user may publish and subscribe"),
        Err(error) => Finding::note(
            "rights",
            format!("the user may not ask for subscribers ({})", error.error),
            "a waiter that has died delays those behind it by two seconds",
        ),
    }
}

/// The server's answers; `None` where the user may not ask.
struct Answers {
    hello: Option<Value>,
    info: Option<Value>,
    save: Option<Value>,
    fsync: Option<Value>,
    lazy: Option<Value>,
    policy: Option<Value>,
    acks: u32,
    is_node: bool,
}

impl Answers {
    async fn ask(connection: &Connection) -> Result<Self, StoreError> {
        let setting = async |name: &str| answer(connection, &["CONFIG", "GET", name]).await;
        // Concurrent, so that they take one round trip.
        let (hello, info, save, fsync, lazy, policy) = tokio::try_join!(
            answer(connection, &["HELLO"]),
            answer(connection, &["INFO"]),
            setting("save"),
            setting("appendfsync"),
            setting("no-appendfsync-on-rewrite"),
            setting("maxmemory-policy"),
        )?;
        Ok(Self {
            hello,
            info,
            save,
            fsync,
            lazy,
            policy,
            acks: connection.server().acks(),
            is_node: connection.server().is_node(),
        })
    }

    fn setup(&self) -> Setup<'_> {
        Setup {
            info: self.info.as_ref().and_then(text).unwrap_or_default(),
            server: entry(self.hello.as_ref(), "server"),
            version: entry(self.hello.as_ref(), "version"),
            mode: entry(self.hello.as_ref(), "mode"),
            save: entry(self.save.as_ref(), "save"),
            fsync: entry(self.fsync.as_ref(), "appendfsync"),
            lazy: entry(self.lazy.as_ref(), "no-appendfsync-on-rewrite"),
            policy: entry(self.policy.as_ref(), "maxmemory-policy"),
            acks: self.acks,
            is_node: self.is_node,
        }
    }
}

/// Sends a question; `None` if the user may not ask.
async fn answer(connection: &Connection, command: &[&str]) -> Result<Option<Value>, StoreError> {
    let mut request = redis::cmd(command[0]);
    request.arg(&command[1..]);
    match connection.call(&request).await {
        Ok(value) => Ok(Some(value)),
        Err(error) if error.is(Refusal::NoAccess) || error.error.is_transient() => Err(error.error),
        Err(_) => Ok(None),
    }
}

/// The settings of the server, as far as the user may read them.
#[derive(Debug, Default)]
struct Setup<'a> {
    info: &'a str,
    /// `redis` or `valkey`.
    server: Option<&'a str>,
    version: Option<&'a str>,
    /// `standalone` or `cluster`.
    mode: Option<&'a str>,
    save: Option<&'a str>,
    fsync: Option<&'a str>,
    /// `no-appendfsync-on-rewrite`
    lazy: Option<&'a str>,
    policy: Option<&'a str>,
    /// How many replicas must acknowledge a lock.
    acks: u32,
    /// Whether it is a node of a cluster that the store uses as a whole.
    is_node: bool,
}

impl<'a> Setup<'a> {
    fn field(&self, name: &str) -> Option<&'a str> {
        self.info
            .lines()
            .find_map(|line| line.strip_prefix(name)?.strip_prefix(':'))
            .map(str::trim)
    }

    /// The version of Redis; Valkey reports the one with which it is compatible.
    fn version(&self) -> Option<&'a str> {
        self.field("redis_version").or(self.version)
    }

    fn is_too_old(&self) -> bool {
        self.version()
            .is_some_and(|version| version_numbers(version) < [6, 2, 0])
    }

    fn is_cluster(&self) -> Option<bool> {
        match self.field("cluster_enabled") {
            Some(enabled) => Some(enabled == "1"),
            None => self.mode.map(|mode| mode != "standalone"),
        }
    }

    fn capabilities(&self) -> Capabilities {
        let (durability, _) = self.persistence();
        let mut found = Capabilities::new("redis", TokenSource::ServerClock, durability);
        found.sharing = Sharing::Full;
        found.in_order = true;
        found.warn(self.findings());
        found
    }

    /// What matters for the guarantees.
    fn findings(&self) -> Vec<Finding> {
        let mut findings = vec![self.persistence().1, self.eviction()];
        findings.extend(self.topology());
        findings
    }

    fn release(&self) -> Finding {
        let (name, version) = match (self.field("valkey_version"), self.server) {
            (None, Some("valkey")) => ("Valkey", self.version()),
            (None, _) => ("Redis", self.version()),
            valkey => ("Valkey", valkey.0),
        };
        match version {
            Some(version) => Finding::note(
                "version",
                format!("the server is {name} {version}"),
                "check its distributor for vulnerabilities: some let a user who may run scripts take \
                 over the server, and every lock with it",
            ),
            None => Finding::note(
                "version",
                "the server's version is unknown",
                "INFO is refused",
            ),
        }
    }

    fn persistence(&self) -> (Durability, Finding) {
        let warning = |what: &str, meaning: &str| Finding::warning("persistence", what, meaning);
        match (self.field("aof_enabled"), self.save) {
            (Some("1"), _) => {
                let finding = match self.fsync {
                    Some("always") if self.lazy == Some("no") => Finding::ok(
                        "persistence",
                        "the server writes every change to disk before it answers",
                    ),
                    Some("always") => warning(
                        "the server may not flush its log while it saves (no-appendfsync-on-rewrite)",
                        "when its machine crashes at such a moment, the last locks are forgotten \
                         and can be granted again",
                    ),
                    Some("everysec") => warning(
                        "the server flushes its log once a second (appendfsync everysec)",
                        "when its machine crashes, the last locks are forgotten and can be granted \
                         again",
                    ),
                    Some(_) => warning(
                        "the server leaves flushing its log to the system (appendfsync no)",
                        "when its machine crashes, locks are forgotten and can be granted again",
                    ),
                    None => warning(
                        "it is unknown how often the server flushes its log",
                        "CONFIG is refused",
                    ),
                };
                (Durability::Disk, finding)
            }
            (Some(_), Some("")) => (
                Durability::Volatile,
                warning(
                    "the server keeps nothing on disk",
                    "after a restart every lock can be granted again; holders notice it when they \
                     renew",
                ),
            ),
            (Some(_), Some(_)) => (
                Durability::Volatile,
                warning(
                    "the server only saves snapshots",
                    "a crash loses the locks since the last one, and they can be granted again; \
                     holders notice it when they renew",
                ),
            ),
            _ => (
                Durability::Volatile,
                warning(
                    "it is unknown whether the server keeps locks on disk",
                    "INFO or CONFIG is refused",
                ),
            ),
        }
    }

    fn eviction(&self) -> Finding {
        match self.policy.or_else(|| self.field("maxmemory_policy")) {
            Some("noeviction") => Finding::ok("eviction", "the server evicts nothing"),
            Some(policy) => Finding::warning(
                "eviction",
                format!(
                    "the server may evict locks when its memory is full (maxmemory-policy \
                     {policy}; noeviction is safe)"
                ),
                "an evicted lock can be granted again; its holder notices it when it renews",
            ),
            None => Finding::warning(
                "eviction",
                "it is unknown whether the server evicts keys",
                "INFO and CONFIG are refused",
            ),
        }
    }

    fn topology(&self) -> Vec<Finding> {
        let mut findings = Vec::new();
        if self.info.is_empty() {
            findings.push(Finding::warning(
                "replication",
                "it is unknown whether the server has replicas",
                "INFO is refused",
            ));
        }
        findings.extend(
            self.replicas()
                .and_then(|replicas| self.replication(replicas)),
        );
        match self.is_cluster() {
            _ if self.is_node => {}
            Some(false) => {}
            Some(true) => findings.push(Finding::warning(
                "cluster",
                "the server is one node of a cluster",
                "only locks in its slots can be used; the URL redis-cluster://HOST uses all nodes",
            )),
            None => findings.push(Finding::warning(
                "cluster",
                "it is unknown whether the server is one node of a cluster",
                "INFO and HELLO are refused; renewals are sent one by one",
            )),
        }
        findings
    }

    fn replicas(&self) -> Option<u32> {
        self.field("connected_slaves")?.parse().ok()
    }

    /// Reports if `acks` needs every replica.
    fn spare_replica(&self) -> Option<Finding> {
        (self.acks > 0 && self.replicas() == Some(self.acks)).then(|| {
            Finding::warning(
                "availability",
                format!("`acks` needs all replicas ({})", self.acks),
                "after a failover, or while a replica is down, no lock is granted or renewed until it is replaced",
            )
        })
    }

    fn replication(&self, replicas: u32) -> Option<Finding> {
        let acks = self.acks;
        Some(match replicas {
            0 if acks == 0 => return None,
            _ if acks > replicas => Finding::warning(
                "replication",
                format!("{acks} replicas must acknowledge a lock, but there are only {replicas}"),
                "no lock can be granted or renewed",
            ),
            _ if acks == replicas => Finding::ok(
                "replication",
                format!("every replica acknowledges each lock ({acks})"),
            ),
            _ if acks > 0 => Finding::warning(
                "replication",
                format!("{acks} of {replicas} replicas acknowledge each lock"),
                "a failover to another one can lose the last locks, and they can be granted again",
            ),
            _ => Finding::warning(
                "replication",
                format!("replication is asynchronous (replicas: {replicas})"),
                "a failover can lose the last locks, and they can be granted again",
            ),
        })
    }

    /// Reports if the server cannot write to its disk.
    fn disk(&self) -> Option<Finding> {
        let failed = ["aof_last_write_status", "rdb_last_bgsave_status"]
            .into_iter()
            .find(|field| self.field(field) == Some("err"))?;
        Some(Finding::warning(
            "disk",
            format!("the server cannot write to its disk ({failed} is err)"),
            "it may refuse changes, and loses its locks at a restart",
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DURABLE: Setup<'_> = Setup {
        info: "redis_version:7.0.15\r\naof_enabled:1\r\nconnected_slaves:0\r\n",
        server: Some("redis"),
        version: Some("7.0.15"),
        mode: Some("standalone"),
        save: Some(""),
        fsync: Some("always"),
        lazy: Some("no"),
        policy: Some("noeviction"),
        acks: 0,
        is_node: false,
    };

    #[test]
    fn a_durable_server_gives_no_warning() {
        let found = DURABLE.capabilities();
        assert_eq!(found.durability, Durability::Disk);
        assert_eq!(found.warnings, Vec::<String>::new());
    }

    #[test]
    fn what_weakens_the_guarantees_is_reported() {
        let warnings = |setup: Setup<'_>| setup.capabilities().warnings.join("\n");
        let info = "aof_enabled:0\r\nconnected_slaves:2\r\n";
        assert!(warnings(Setup { info, ..DURABLE }).contains("nothing on disk"));
        assert!(warnings(Setup { info, ..DURABLE }).contains("asynchronous"));
        assert!(
            warnings(Setup {
                info,
                save: Some("60 1"),
                ..DURABLE
            })
            .contains("snapshots")
        );
        assert!(
            warnings(Setup {
                policy: Some("allkeys-lru"),
                ..DURABLE
            })
            .contains("evict")
        );
        assert!(
            warnings(Setup {
                fsync: Some("everysec"),
                ..DURABLE
            })
            .contains("once a second")
        );
        for lazy in [Some("yes"), None] {
            assert!(warnings(Setup { lazy, ..DURABLE }).contains("no-appendfsync-on-rewrite"));
        }
        let denied = Setup::default().capabilities();
        assert_eq!(denied.durability, Durability::Volatile);
        assert_eq!(
            denied
                .warnings
                .iter()
                .filter(|warning| warning.contains("unknown"))
                .count(),
            4
        );
    }

    #[test]
    fn old_servers_are_refused() {
        let old = |info| Setup { info, ..DURABLE }.is_too_old();
        assert!(old("redis_version:6.0.16\r\n"));
        assert!(!old("redis_version:6.2.0\r\n"));
        assert!(!old("redis_version:7.2.4\r\nvalkey_version:8.1.0\r\n"));
        assert!(!old(""));
        let (info, version) = ("", Some("6.0.16"));
        assert!(
            Setup {
                info,
                version,
                ..DURABLE
            }
            .is_too_old()
        );
    }

    #[test]
    fn info_or_hello_shows_a_cluster() {
        let is_cluster = |info, mode| {
            Setup {
                info,
                mode,
                ..DURABLE
            }
            .is_cluster()
        };
        assert_eq!(is_cluster("cluster_enabled:1\r\n", None), Some(true));
        assert_eq!(is_cluster("cluster_enabled:0\r\n", None), Some(false));
        assert_eq!(is_cluster("", Some("cluster")), Some(true));
        assert_eq!(is_cluster("", Some("standalone")), Some(false));
        assert_eq!(is_cluster("", None), None);
    }

    #[test]
    fn versions_are_reported() {
        let version = |info, server| {
            let setup = Setup {
                info,
                server,
                ..DURABLE
            };
            setup.release().what
        };
        let valkey = "redis_version:7.2.4\r\nvalkey_version:8.1.4\r\n";
        assert!(version(valkey, Some("redis")).ends_with("Valkey 8.1.4"));
        assert!(version("redis_version:8.2.2\r\n", None).ends_with("Redis 8.2.2"));
        assert!(version("", Some("valkey")).ends_with("Valkey 7.0.15"));
        assert!(Setup::default().release().what.contains("unknown"));
    }

    #[test]
    fn a_failing_disk_is_reported() {
        let info = "aof_last_write_status:err\r\n";
        assert!(DURABLE.disk().is_none());
        assert!(Setup { info, ..DURABLE }.disk().is_some());
    }
}
