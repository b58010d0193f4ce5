//! Logging in, and running statements.

use std::{
    net::IpAddr,
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};

use futures_util::TryStreamExt;
use lock_core::{
    StoreError,
    backend::{
        Rotation,
        certificates::NamedCertificates,
        connection::{Addresses, timed_out, warn_of_failover},
        instruments,
    },
};
use parking_lot::Mutex;
use sqlx::{
    AssertSqlSafe, ConnectOptions, Connection, Either, Executor, MySqlConnection, Row as _,
    mysql::MySqlConnectOptions,
};
use tokio::sync::watch;

use crate::{
    MySqlLockBuilder,
    error::{login_error, read_only, split_reads, store_error},
    record::Row,
    statements::Statements,
    url::certificate_files,
};

/// The largest `group_concat_max_len` that MariaDB accepts. A queue is read as one value.
const MAX_VALUE_LEN: u32 = 1 << 30;

/// Lifts the limits that a session inherits from the server, and that would truncate a result, refuse a read, or sort
/// keys by a prefix. `DEFAULT` would mean the server's value. 1024 is the stock `max_sort_length`, and exceeds any key.
const NO_LIMITS: &str =
    "sql_select_limit=9223372036854775807,sql_big_selects=1,max_sort_length=1024";

/// The variables that forbid writes. Aurora's readers set only the second. The last two are MariaDB's and MySQL's
/// names for the same flag, and `SHOW` skips the one that a server does not have.
const READ_ONLY_FLAGS: &str =
    "'read_only','innodb_read_only','tx_read_only','transaction_read_only'";

const SERVER_NAME: &str = "SELECT CONCAT_WS(':',@@hostname,@@port,@@server_id)";

/// Connection settings and state that all handles of a store share.
#[derive(Debug)]
pub(crate) struct Connector {
    pub(crate) options: MySqlLockBuilder,
    pub(crate) statements: Statements,
    /// Signaled when an open connection of any handle has closed or broken, before its requests are resent, and when a write
    /// succeeds on a different server than the previous write did.
    pub(crate) server_changes: watch::Sender<()>,
    /// The last server that accepted a write; empty after it has refused one.
    server: Mutex<Option<String>>,
    /// Whether a login has shown that reads reach the same server as writes.
    is_routing_checked: AtomicBool,
    rotation: Rotation,
    certificates: NamedCertificates,
}

/// The result of one statement.
#[derive(Debug, Default)]
pub(crate) struct Output {
    pub(crate) rows: Vec<Row>,
    /// The number of rows that a write has matched.
    pub(crate) count: u64,
}

/// Connection options with the host's resolved addresses.
pub(super) struct Target {
    options: MySqlConnectOptions,
    addresses: Addresses,
}

pub(super) struct Session {
    connection: MySqlConnection,
    /// The server's name, until a write has succeeded.
    unconfirmed_server: Option<String>,
}

impl Connector {
    pub(crate) fn new(options: MySqlLockBuilder) -> Self {
        Self {
            statements: Statements::new(&options.prefix),
            rotation: Rotation::new(options.has_pool()),
            certificates: NamedCertificates::new(options.certificates.clone()),
            options,
            server_changes: watch::Sender::new(()),
            server: Mutex::new(None),
            is_routing_checked: AtomicBool::new(false),
        }
    }

    /// Resolves the host, for one call of [`connect`](Self::connect).
    pub(super) async fn look_up(&self) -> Result<Target, StoreError> {
        let options = self.options.options();
        let addresses = match options.get_socket() {
            Some(_) => Addresses::default(),
            None => Addresses::look_up(options.get_host()).await?,
        };
        Ok(Target { options, addresses })
    }

    /// Connects to a server that accepts writes.
    pub(super) async fn connect(
        &self,
        target: Target,
        limit: Duration,
    ) -> Result<Session, StoreError> {
        let connect = |address| self.log_in(at_address(target.options.clone(), address));
        target.addresses.connect(limit, connect).await
    }

    async fn log_in(&self, options: MySqlConnectOptions) -> Result<Session, StoreError> {
        // Nothing depends on the session's time zone, character set or `sql_mode`, and Vitess rejects the statement
        // with which sqlx would set the last.
        let options = self.with_current_certificates(options).await;
        let options = options
            .pipes_as_concat(false)
            .no_engine_substitution(false)
            .timezone(None)
            .set_names(false)
            .found_rows(true)
            .disable_statement_logging();
        // Only in this mode does sqlx use the process's provider (`tls_rustls.rs` of sqlx-core 0.9).
        #[cfg(feature = "tls-no-provider")]
        if matches!(options.get_ssl_mode(), sqlx::mysql::MySqlSslMode::VerifyCa) {
            lock_core::backend::tls::ensure_provider().map_err(StoreError::permanent)?;
        }
        let connected = options
            .connect()
            .await
            .map_err(|error| login_error(error, &options));
        let mut session = Session {
            connection: self.rotation.login(connected)?,
            unconfirmed_server: None,
        };
        instruments::connected("mysql", "requests");
        // READ COMMITTED takes no gap locks, with which writes to different locks would deadlock.
        let setup = format!(
            "SET SESSION autocommit=1,sql_safe_updates=0,innodb_lock_wait_timeout=1,lock_wait_timeout={},\
             group_concat_max_len={},{NO_LIMITS};\
             SET SESSION TRANSACTION ISOLATION LEVEL READ COMMITTED;\
             {SERVER_NAME};\
             SHOW VARIABLES WHERE Variable_name IN ({READ_ONLY_FLAGS})",
            self.options.settings.operation_timeout.as_secs() + 1,
            MAX_VALUE_LEN,
        );
        let mut outputs = Vec::new();
        session
            .run(setup, &mut outputs)
            .await
            .map_err(store_error)?;
        let mut rows = outputs.iter().flat_map(|output| &output.rows);
        session.unconfirmed_server = rows.next().map(|row| row.text(0));
        if rows.any(|flag| !matches!(flag.bytes(1), b"OFF" | b"0")) {
            self.record_read_only();
            session.close().await;
            return Err(read_only());
        }
        if !self.is_routing_checked.load(Ordering::Relaxed) {
            session.check_routing().await?;
            self.is_routing_checked.store(true, Ordering::Relaxed);
        }
        Ok(session)
    }

    async fn with_current_certificates(
        &self,
        mut options: MySqlConnectOptions,
    ) -> MySqlConnectOptions {
        let files = certificate_files(&options);
        if let Some(pem) = self.certificates.current(files).await {
            if let Some(ca) = pem.ca {
                options = options.ssl_ca_from_pem(ca);
            }
            if let Some((certificate, key)) = pem.identity {
                options = options
                    .ssl_client_cert_from_pem(certificate)
                    .ssl_client_key_from_pem(key);
            }
        }
        options
    }

    /// Records a successful write, and signals if the server has changed. The watchdog skips its backoff on that
    /// signal, so a login alone must not send it.
    pub(super) fn record_write(&self, session: &mut Session) {
        let Some(server) = session.unconfirmed_server.take() else {
            return;
        };
        let last = self.server.lock().replace(server.clone());
        if last.is_some_and(|last| last != server) && self.server_changes.send(()).is_ok() {
            warn_of_failover();
        }
    }

    /// Signals that an open connection has closed or broken.
    pub(super) fn record_disconnect(&self) {
        self.server_changes.send_replace(());
    }

    /// Makes the next successful write signal a server change, even if the server's name is the same.
    pub(super) fn record_read_only(&self) {
        *self.server.lock() = Some(String::new());
    }

    pub(crate) fn timeout_error(&self) -> StoreError {
        let limit = self.options.settings.operation_timeout;
        timed_out(format!("the server did not answer within {limit:?}"))
    }
}

/// Returns the options for one address of the host. TLS still verifies the host name, or the user's
/// `tls-sni-servername`, which sqlx reveals only through `Debug`.
fn at_address(mut options: MySqlConnectOptions, address: Option<IpAddr>) -> MySqlConnectOptions {
    let Some(address) = address else {
        return options;
    };
    if format!("{options:?}").contains("tls_sni_servername: None") {
        let name = options.get_host().to_owned();
        options = options.tls_sni_servername(&name);
    }
    options.host(&address.to_string())
}

impl Session {
    /// Detects read/write splitting: fails if a standalone `SELECT` reaches a different server than the login did. A
    /// replica would return stale queues.
    async fn check_routing(&mut self) -> Result<(), StoreError> {
        let mut outputs = Vec::new();
        self.run(SERVER_NAME.into(), &mut outputs)
            .await
            .map_err(store_error)?;
        let reader = outputs.first().and_then(|it| it.rows.first());
        if reader.map(|row| row.text(0)) != self.unconfirmed_server {
            return Err(split_reads());
        }
        Ok(())
    }

    /// Sends statements in one packet, and collects their results. The server stops at the first that fails.
    pub(super) async fn run(
        &mut self,
        sql: String,
        outputs: &mut Vec<Output>,
    ) -> Result<(), sqlx::Error> {
        let mut results = self
            .connection
            .fetch_many(sqlx::raw_sql(AssertSqlSafe(sql)));
        let mut rows = Vec::new();
        while let Some(result) = results.try_next().await? {
            match result {
                Either::Left(done) => outputs.push(Output {
                    rows: std::mem::take(&mut rows),
                    count: done.rows_affected(),
                }),
                Either::Right(row) => {
                    let value = |column| {
                        let value: Option<Vec<u8>> = row.try_get_unchecked(column)?;
                        Ok(value.unwrap_or_default())
                    };
                    let values: Result<_, sqlx::Error> = (0..row.len()).map(value).collect();
                    rows.push(Row(values?));
                }
            }
        }
        Ok(())
    }

    pub(super) async fn ping(&mut self) -> Result<(), sqlx::Error> {
        self.connection.ping().await
    }

    /// Closes gracefully, so that the server logs no aborted connection.
    pub(super) async fn close(self) {
        let _ = self.connection.close().await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn at_address_keeps_tls_server_name() {
        for (url, name) in [
            ("mysql://db/d", "db"),
            ("mysql://db/d?tls-sni-servername=other", "other"),
        ] {
            let options = at_address(url.parse().unwrap(), Some([10, 0, 0, 1].into()));
            assert_eq!(options.get_host(), "10.0.0.1");
            let expected = format!("tls_sni_servername: Some({name:?})");
            assert!(format!("{options:?}").contains(&expected), "{url}");
        }
    }
}
