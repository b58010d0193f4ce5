//! Findings about the server's setup, for `doctor` and the store's warnings.

use std::{
    collections::HashMap,
    time::{Duration, SystemTime},
};

use lock_core::{Finding, StoreError};

use crate::{
    connection::Connection,
    schema,
    statements::{NOW_MICROS, Statements},
};

/// `SHOW` skips the variables that a server does not have.
const VARIABLES: &str = "SHOW GLOBAL VARIABLES WHERE Variable_name IN ('version','innodb_flush_log_at_trx_commit',\
    'log_bin','sync_binlog','wsrep_on','group_replication_group_name','group_replication_single_primary_mode')";
const STATUS: &str = "SHOW GLOBAL STATUS WHERE Variable_name IN ('Slaves_connected','wsrep_cluster_size',\
    'Rpl_semi_sync_master_status','Rpl_semi_sync_source_status')";
/// MySQL has no `Slaves_connected`. Without the PROCESS permission, this counts nothing.
const REPLICAS: &str = "SELECT 'binlog_dumps',COUNT(*) FROM information_schema.PROCESSLIST \
    WHERE COMMAND LIKE 'Binlog Dump%'";

/// Runs all checks. None of them changes a row.
pub(crate) async fn examine(connection: &Connection) -> Result<Vec<Finding>, StoreError> {
    let mut findings = of_server(connection).await?;
    findings.push(tables(connection).await?);
    let sent = SystemTime::now();
    let clock = connection.query(format!("SELECT {NOW_MICROS}")).await?;
    for row in clock.rows {
        let server = SystemTime::UNIX_EPOCH + Duration::from_micros(row.number(0)?);
        findings.push(Finding::clock(server, sent, SystemTime::now()));
    }
    Ok(findings)
}

/// Checks the version, durability and replication.
pub(crate) async fn of_server(connection: &Connection) -> Result<Vec<Finding>, StoreError> {
    let statements = [VARIABLES, STATUS, REPLICAS].map(String::from).into();
    let outputs = connection.execute(None, statements).await?.outputs;
    let rows = outputs.iter().flat_map(|output| &output.rows);
    let facts = Facts(rows.map(|row| (row.text(0), row.text(1))).collect());
    Ok(vec![
        facts.version(),
        facts.persistence(),
        facts.replication(),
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

/// Variables and counters by name.
struct Facts(HashMap<String, String>);

impl Facts {
    fn get(&self, name: &str) -> &str {
        self.0.get(name).map_or("", String::as_str)
    }

    fn count(&self, name: &str) -> u32 {
        self.get(name).parse().unwrap_or(0)
    }

    fn version(&self) -> Finding {
        let version = self.get("version");
        match version.split_once("-MariaDB") {
            Some((number, _)) => Finding::ok("version", format!("MariaDB {number}")),
            None => Finding::ok("version", format!("MySQL {version}")),
        }
    }

    fn persistence(&self) -> Finding {
        let relaxed = |name: &str, meaning: &str| {
            let what = format!("{name} is {}", self.get(name));
            Finding::warning("persistence", what, format!("{meaning}; set it to 1"))
        };
        let flush = "innodb_flush_log_at_trx_commit";
        match self.get(flush) {
            "0" => relaxed(flush, "a crash of the server can lose the latest locks"),
            "2" => relaxed(flush, "a crash of the machine can lose the latest locks"),
            // With a binary log, recovery rolls back the transactions that are not in it.
            _ if self.get("log_bin") == "ON" && self.get("sync_binlog") != "1" => relaxed(
                "sync_binlog",
                "a crash of the machine can lose the latest locks",
            ),
            _ => Finding::ok("persistence", "locks are on disk before they are granted"),
        }
    }

    fn replication(&self) -> Finding {
        let is_galera = self.get("wsrep_on") == "ON" && self.count("wsrep_cluster_size") > 1;
        let is_group = !self.get("group_replication_group_name").is_empty();
        let replicas = self
            .count("Slaves_connected")
            .max(self.count("binlog_dumps"));
        let is_semi_synchronous = ["master", "source"]
            .iter()
            .any(|role| self.get(&format!("Rpl_semi_sync_{role}_status")) == "ON");
        if is_galera || is_group && self.get("group_replication_single_primary_mode") == "OFF" {
            Finding::warning(
                "replication",
                "several nodes accept writes",
                "a node whose clock is ahead expires leases early; synchronize their clocks, or send all clients to one",
            )
        } else if replicas > 0 && is_semi_synchronous {
            Finding::note(
                "replication",
                "replication is semisynchronous",
                "a failover can lose locks after it has timed out and become asynchronous",
            )
        } else if replicas > 0 {
            Finding::warning(
                "replication",
                format!("the server has {replicas} asynchronous replica(s)"),
                "a failover can lose the latest locks; use semisynchronous replication and fencing",
            )
        } else {
            Finding::ok(
                "replication",
                "no asynchronous replica is visible to this user",
            )
        }
    }
}

#[cfg(test)]
mod tests {
    use lock_core::Severity::{Note, Ok, Warning};

    use super::*;

    fn facts(list: &str) -> Facts {
        let pairs = list.split(' ').filter_map(|pair| pair.split_once('='));
        Facts(
            pairs
                .map(|(name, value)| (name.into(), value.into()))
                .collect(),
        )
    }

    #[test]
    fn replicas_and_several_writers_are_reported() {
        let group = "group_replication_group_name=g group_replication_single_primary_mode";
        for (list, severity) in [
            ("Slaves_connected=0 wsrep_on=OFF", Ok),
            ("Slaves_connected=1", Warning),
            ("binlog_dumps=2", Warning),
            ("binlog_dumps=2 Rpl_semi_sync_source_status=ON", Note),
            ("wsrep_on=ON wsrep_cluster_size=3", Warning),
            (&format!("{group}=ON"), Ok),
            (&format!("{group}=OFF"), Warning),
        ] {
            assert_eq!(facts(list).replication().severity, severity, "{list}");
        }
    }

    #[test]
    fn relaxed_flushing_is_reported() {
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
            assert_eq!(facts(list).persistence().severity, severity, "{list}");
        }
    }
}
