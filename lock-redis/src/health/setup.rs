//! Derives capabilities and findings from a server's settings.

use lock_core::{
    Capabilities, Durability, Finding, Sharing, TokenSource, backend::version_numbers,
};

/// The settings of the server, as far as the user may read them.
#[derive(Debug, Default)]
pub(super) struct Setup<'a> {
    pub(super) info: &'a str,
    /// `redis` or `valkey`.
    pub(super) server: Option<&'a str>,
    pub(super) version: Option<&'a str>,
    /// `standalone` or `cluster`.
    pub(super) mode: Option<&'a str>,
    pub(super) save: Option<&'a str>,
    pub(super) fsync: Option<&'a str>,
    /// `no-appendfsync-on-rewrite`
    pub(super) no_fsync_on_rewrite: Option<&'a str>,
    pub(super) policy: Option<&'a str>,
    /// How many replicas must acknowledge a lock.
    pub(super) acks: u32,
    /// Whether the server is a node of a `redis-cluster://` store.
    pub(super) is_node: bool,
}

impl<'a> Setup<'a> {
    fn field(&self, name: &str) -> Option<&'a str> {
        self.info
            .lines()
            .find_map(|line| line.strip_prefix(name)?.strip_prefix(':'))
            .map(str::trim)
    }

    /// The version of Redis; Valkey reports the one with which it is compatible.
    pub(super) fn version(&self) -> Option<&'a str> {
        self.field("redis_version").or(self.version)
    }

    pub(super) fn is_too_old(&self) -> bool {
        self.version()
            .is_some_and(|version| version_numbers(version) < [6, 2, 0])
    }

    pub(super) fn is_cluster(&self) -> Option<bool> {
        match self.field("cluster_enabled") {
            Some(enabled) => Some(enabled == "1"),
            None => self.mode.map(|mode| mode != "standalone"),
        }
    }

    pub(super) fn capabilities(&self) -> Capabilities {
        let (durability, _) = self.persistence();
        let mut found = Capabilities::new("redis", TokenSource::ServerClock, durability);
        found.sharing = Sharing::Full;
        found.in_order = true;
        found.warn(self.findings());
        found
    }

    /// Returns the findings that affect the guarantees.
    pub(super) fn findings(&self) -> Vec<Finding> {
        let mut findings = vec![self.persistence().1, self.eviction()];
        findings.extend(self.topology());
        findings
    }

    pub(super) fn version_finding(&self) -> Finding {
        let (name, version) = match (self.field("valkey_version"), self.server) {
            (None, Some("valkey")) => ("Valkey", self.version()),
            (None, _) => ("Redis", self.version()),
            valkey => ("Valkey", valkey.0),
        };
        match version {
            Some(version) => Finding::note(
                "version",
                format!("the server is {name} {version}"),
                "check your vendor's list of vulnerabilities: some let a user who may run scripts take \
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
                    Some("always") if self.no_fsync_on_rewrite == Some("no") => Finding::ok(
                        "persistence",
                        "the server writes every change to disk before it answers",
                    ),
                    Some("always") => warning(
                        "the server may not flush its log while it saves (no-appendfsync-on-rewrite)",
                        "if its host crashes during a save, recent locks are lost \
                         and can be granted again",
                    ),
                    Some("everysec") => warning(
                        "the server flushes its log once a second (appendfsync everysec)",
                        "if its host crashes, recent locks are lost and can be granted again",
                    ),
                    Some(_) => warning(
                        "the server leaves flushing its log to the system (appendfsync no)",
                        "if its host crashes, locks are lost and can be granted again",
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
                    "a crash loses locks acquired since the last snapshot, and they can be granted again; \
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
            // Nothing is evicted without a limit ("Key eviction" in the Redis documentation).
            Some(policy) if self.field("maxmemory") == Some("0") => Finding::warning(
                "eviction",
                format!(
                    "the server will evict locks if it gets a memory limit (maxmemory-policy {policy})"
                ),
                "set that policy to noeviction, or clients will refuse the server then",
            ),
            Some(policy) => Finding::risk(
                "eviction",
                format!(
                    "the server may evict locks when its memory is full (maxmemory-policy {policy})"
                ),
                "an evicted lock can be granted again; set that policy to noeviction",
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
                "only locks in its slots can be used; unless it is a proxy, the URL redis-cluster://HOST uses all nodes",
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
    pub(super) fn spare_replica(&self) -> Option<Finding> {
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
                "a failover to another replica can lose recent locks, and they can be granted again",
            ),
            _ => Finding::warning(
                "replication",
                format!("replication is asynchronous (replicas: {replicas})"),
                "a failover can lose recent locks, and they can be granted again",
            ),
        })
    }

    /// Reports if the server cannot write to its disk.
    pub(super) fn disk(&self) -> Option<Finding> {
        let failed = ["aof_last_write_status", "rdb_last_bgsave_status"]
            .into_iter()
            .find(|field| self.field(field) == Some("err"))?;
        Some(Finding::warning(
            "disk",
            format!("the server cannot write to its disk ({failed} is err)"),
            "it may reject writes, and will lose its locks on restart",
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
        no_fsync_on_rewrite: Some("no"),
        policy: Some("noeviction"),
        acks: 0,
        is_node: false,
    };

    #[test]
    fn capabilities_have_no_warnings_for_durable_server() {
        let found = DURABLE.capabilities();
        assert_eq!(found.durability, Durability::Disk);
        assert_eq!(found.warnings, Vec::<String>::new());
    }

    #[test]
    fn capabilities_warn_of_unsafe_or_unknown_settings() {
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
        for no_fsync_on_rewrite in [Some("yes"), None] {
            assert!(
                warnings(Setup {
                    no_fsync_on_rewrite,
                    ..DURABLE
                })
                .contains("no-appendfsync-on-rewrite")
            );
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
    fn is_too_old_before_6_2() {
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
    fn is_cluster_uses_info_or_hello() {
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
    fn version_finding_names_product_and_version() {
        let version = |info, server| {
            let setup = Setup {
                info,
                server,
                ..DURABLE
            };
            setup.version_finding().what
        };
        let valkey = "redis_version:7.2.4\r\nvalkey_version:8.1.4\r\n";
        assert!(version(valkey, Some("redis")).ends_with("Valkey 8.1.4"));
        assert!(version("redis_version:8.2.2\r\n", None).ends_with("Redis 8.2.2"));
        assert!(version("", Some("valkey")).ends_with("Valkey 7.0.15"));
        assert!(Setup::default().version_finding().what.contains("unknown"));
    }

    #[test]
    fn disk_reports_failed_aof_write() {
        let info = "aof_last_write_status:err\r\n";
        assert!(DURABLE.disk().is_none());
        assert!(Setup { info, ..DURABLE }.disk().is_some());
    }
}
