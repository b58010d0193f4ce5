//! Findings about the server's setup, for `doctor` and the store's warnings.

use std::{
    collections::HashMap,
    time::{Duration, SystemTime},
};

use lock_core::{Finding, StoreError, backend::version_numbers};
use sqlx::mysql::{MySqlConnectOptions, MySqlSslMode};

use crate::{
    connection::Connection,
    schema,
    statements::{NOW_MICROS, Statements},
    url::tls_parameters,
};

/// `SHOW` skips the variables that a server does not have.
const VARIABLES: &str = "SHOW GLOBAL VARIABLES WHERE Variable_name IN ('version','innodb_flush_log_at_trx_commit',\
    'log_bin','sync_binlog','wsrep_on','group_replication_group_name','group_replication_single_primary_mode',\
    'rpl_semi_sync_master_enabled','rpl_semi_sync_source_enabled','rpl_semi_sync_master_wait_point',\
    'rpl_semi_sync_source_wait_point')";
const STATUS: &str = "SHOW GLOBAL STATUS WHERE Variable_name IN ('Slaves_connected','Slaves_running',\
    'wsrep_cluster_size','Rpl_semi_sync_master_status','Rpl_semi_sync_source_status')";
// MySQL has neither `Slaves_connected` nor `Slaves_running`. It shows these threads only with the PROCESS permission.
const REPLICAS: &str = "SELECT 'binlog_dumps',COUNT(*) FROM information_schema.PROCESSLIST \
    WHERE COMMAND LIKE 'Binlog Dump%'";
const APPLIERS: &str =
    "SELECT 'system_threads',COUNT(*) FROM information_schema.PROCESSLIST WHERE USER='system user'";
const PROCESS_GRANTS: &str = "SELECT 'process_grants',COUNT(*) FROM information_schema.USER_PRIVILEGES \
    WHERE PRIVILEGE_TYPE='PROCESS' AND REPLACE(GRANTEE,X'27',X'')=CURRENT_USER()";

/// Runs all checks. None of them changes a row.
pub(crate) async fn examine(connection: &Connection) -> Result<Vec<Finding>, StoreError> {
    let mut findings = server_findings(connection).await?;
    findings.push(tables(connection).await?);
    findings.extend(tls(&connection.connector.options.options()));
    let sent = SystemTime::now();
    let clock = connection.query(format!("SELECT {NOW_MICROS}")).await?;
    for row in clock.rows {
        let server = SystemTime::UNIX_EPOCH + Duration::from_micros(row.number(0)?);
        findings.push(Finding::clock(server, sent, SystemTime::now()));
    }
    Ok(findings)
}

/// Checks the version, durability and replication.
pub(crate) async fn server_findings(connection: &Connection) -> Result<Vec<Finding>, StoreError> {
    let statements = [VARIABLES, STATUS, REPLICAS, APPLIERS, PROCESS_GRANTS]
        .map(String::from)
        .into();
    let outputs = connection.read(statements).await?;
    let rows = outputs.iter().flat_map(|output| &output.rows);
    let variables = ServerVariables(
        rows.map(|row| (row.text(0).to_lowercase(), row.text(1)))
            .collect(),
    );
    Ok(vec![
        variables.version(),
        variables.persistence(),
        variables.replication(),
    ])
}

async fn tables(connection: &Connection) -> Result<Finding, StoreError> {
    let Statements { locks, waiters } = &connection.connector.statements;
    let writes = [locks, waiters].into_iter().flat_map(|table| {
        [
            format!("INSERT INTO {table} SELECT * FROM {table} WHERE name IS NULL"),
            format!("UPDATE {table} SET since=0 WHERE name=NULL"),
            format!("DELETE FROM {table} WHERE name=NULL"),
        ]
    });
    let writes = writes.collect();
    let checked = async {
        schema::prepare(connection, crate::SchemaMode::Check).await?;
        connection.execute(None, writes).await
    };
    match checked.await {
        Ok(_) => Ok(Finding::ok(
            "tables",
            "both tables use InnoDB and binary keys, and the user can write to them",
        )),
        Err(error) if error.is_transient() => Err(error),
        Err(error) => Ok(Finding::failure(
            "tables",
            error.to_string(),
            "locks cannot be used",
        )),
    }
}

/// sqlx adds a given CA to the system roots (`net/tls/tls_rustls.rs` of sqlx-core 0.9).
fn tls(options: &MySqlConnectOptions) -> Option<Finding> {
    let has_ca = || {
        tls_parameters(options)
            .iter()
            .any(|(name, _)| name == "ssl-ca")
    };
    match options.get_ssl_mode() {
        MySqlSslMode::VerifyCa => Some(Finding::warning(
            "tls",
            "the server's name is not verified, and the system roots are trusted in addition to any given CA",
            "a publicly signed certificate for any host is accepted; set ssl-mode=verify_identity",
        )),
        MySqlSslMode::VerifyIdentity if has_ca() => Some(Finding::note(
            "tls",
            "the system roots are trusted in addition to the given CA",
            "a publicly signed certificate for the server's name is accepted too",
        )),
        _ => None,
    }
}

/// Variables and counters by their lowercase names.
struct ServerVariables(HashMap<String, String>);

impl ServerVariables {
    fn get(&self, name: &str) -> &str {
        self.0.get(name).map_or("", String::as_str)
    }

    fn count(&self, name: &str) -> u32 {
        self.get(name).parse().unwrap_or(0)
    }

    /// A variable of semisynchronous replication, under MariaDB's name or MySQL's.
    fn semi_sync(&self, name: &str) -> &str {
        let of = |role| self.get(&format!("rpl_semi_sync_{role}_{name}"));
        of("master").max(of("source"))
    }

    fn is_mariadb(&self) -> bool {
        self.get("version").contains("-MariaDB")
    }

    fn version(&self) -> Finding {
        let version = self.get("version");
        let (what, [major, minor]) = match version.split_once("-MariaDB") {
            Some((number, _)) => (format!("MariaDB {number}"), [10, 11]),
            None => (format!("MySQL {version}"), [8, 0]),
        };
        if version_numbers(version) >= [major, minor, 0] {
            return Finding::ok("version", what);
        }
        let meaning = format!("versions before {major}.{minor} are not supported");
        Finding::warning("version", what, meaning)
    }

    fn persistence(&self) -> Finding {
        let relaxed = |name: &str, meaning: &str| {
            let what = format!("{name} is {}", self.get(name));
            Finding::warning("persistence", what, format!("{meaning}; set it to 1"))
        };
        let flush = "innodb_flush_log_at_trx_commit";
        match self.get(flush) {
            "0" => relaxed(flush, "a server crash can lose the latest locks"),
            "2" => relaxed(flush, "a machine crash can lose the latest locks"),
            // With a binary log, recovery rolls back the transactions that are not in it.
            _ if self.get("log_bin") == "ON" && self.get("sync_binlog") != "1" => {
                relaxed("sync_binlog", "a machine crash can lose the latest locks")
            }
            _ => Finding::ok("persistence", "locks are on disk before they are granted"),
        }
    }

    fn replication(&self) -> Finding {
        let is_galera = self.get("wsrep_on") == "ON" && self.count("wsrep_cluster_size") > 1;
        let is_group = !self.get("group_replication_group_name").is_empty();
        let replicas = self
            .count("slaves_connected")
            .max(self.count("binlog_dumps"));
        // Group replication, Galera and MariaDB have system threads on a primary too.
        let is_replica = self.count("slaves_running") > 0
            || !self.is_mariadb()
                && !is_group
                && self.get("wsrep_on") != "ON"
                && self.count("system_threads") > 0;
        let warning = |what: &str, meaning| Finding::warning("replication", what, meaning);
        if is_replica {
            Finding::risk(
                "replication",
                "the server is a replica, but accepts writes",
                "its primary can grant the same locks, which also breaks replication; connect to the primary, and set \
                 read_only on replicas",
            )
        } else if is_galera
            || is_group && self.get("group_replication_single_primary_mode") == "OFF"
        {
            warning(
                "several nodes accept writes",
                "a node whose clock is ahead expires leases early; synchronize their clocks, or send all clients to one",
            )
        } else if self.semi_sync("status") == "ON" {
            let mut meaning =
                "a failover can lose locks if replication times out and becomes asynchronous"
                    .to_owned();
            if self.semi_sync("wait_point") == "AFTER_COMMIT" {
                meaning += "; set its wait point to AFTER_SYNC, so that no session sees a lock that no replica has";
            }
            Finding::note("replication", "replication is semisynchronous", meaning)
        } else if self.semi_sync("enabled") == "ON" {
            warning(
                "semisynchronous replication has fallen back to asynchronous",
                "a failover can lose the latest locks; check the replicas, and raise the timeout",
            )
        } else if replicas > 0 {
            warning(
                &format!("the server has {replicas} asynchronous replica(s)"),
                "a failover can lose the latest locks; use semisynchronous replication with AFTER_SYNC, and fencing",
            )
        } else if !self.is_mariadb() && self.count("process_grants") == 0 {
            Finding::note(
                "replication",
                "this user cannot see whether the server has or is a replica",
                "to enable this check, GRANT PROCESS ON *.* to the user",
            )
        } else {
            Finding::ok(
                "replication",
                "the server is not a replica and has no asynchronous replica",
            )
        }
    }
}

#[cfg(test)]
mod tests {
    use lock_core::Severity::{Note, Ok, Warning};

    use super::*;

    fn variables(list: &str) -> ServerVariables {
        let pairs = list.split(' ').filter_map(|pair| pair.split_once('='));
        ServerVariables(
            pairs
                .map(|(name, value)| (name.to_lowercase(), value.into()))
                .collect(),
        )
    }

    #[test]
    fn replication_finding_reports_replicas_and_multiple_writers() {
        let group = "group_replication_group_name=g group_replication_single_primary_mode";
        for (list, severity) in [
            (
                "version=10.11.6-MariaDB Slaves_connected=0 wsrep_on=OFF system_threads=2",
                Ok,
            ),
            ("version=10.11.6-MariaDB Slaves_running=1", Warning),
            ("process_grants=1", Ok),
            ("process_grants=1 system_threads=2", Warning),
            ("process_grants=0", Note),
            (
                "rpl_semi_sync_master_enabled=ON Rpl_semi_sync_master_status=OFF",
                Warning,
            ),
            ("Slaves_connected=1", Warning),
            ("binlog_dumps=2", Warning),
            ("binlog_dumps=2 Rpl_semi_sync_source_status=ON", Note),
            ("wsrep_on=ON wsrep_cluster_size=3", Warning),
            (&format!("process_grants=1 system_threads=2 {group}=ON"), Ok),
            (&format!("{group}=OFF"), Warning),
        ] {
            assert_eq!(variables(list).replication().severity, severity, "{list}");
        }
    }

    #[test]
    fn version_finding_warns_if_unsupported() {
        for (version, severity) in [
            ("5.7.44-log", Warning),
            ("8.0.36", Ok),
            ("10.6.18-MariaDB", Warning),
            ("11.4.2-MariaDB-log", Ok),
        ] {
            let finding = variables(&format!("version={version}")).version();
            assert_eq!(finding.severity, severity, "{version}");
        }
    }

    #[test]
    fn persistence_finding_warns_about_relaxed_flushing() {
        for (list, severity) in [
            (
                "innodb_flush_log_at_trx_commit=1 log_bin=OFF sync_binlog=0",
                Ok,
            ),
            (
                "innodb_flush_log_at_trx_commit=1 log_bin=ON sync_binlog=0",
                Warning,
            ),
            ("innodb_flush_log_at_trx_commit=2", Warning),
        ] {
            assert_eq!(variables(list).persistence().severity, severity, "{list}");
        }
    }
}
