//! Maps the errors of the server to those of lock-core. The numbers are from the error references of MySQL and
//! MariaDB.

use std::{
    fs::File,
    io::{self, Read},
};

use lock_core::{
    StoreError,
    StoreErrorKind::{self, Permanent, Transient},
    backend::{connection::unknown_error, tls},
};
use sqlx::mysql::{MySqlConnectOptions, MySqlDatabaseError, MySqlSslMode};

use crate::url::tls_parameters;

const READ_ONLY: &str = "the server is read-only or not ready for writes; connect to the primary";

const REJECTED: &str = "the server rejected a statement";
const SPLIT_READS: &str = "a proxy splits reads from writes; route this user to the primary only";

/// The SQLSTATE classes for an invalid statement, invalid data or failed authorization.
const PERMANENT_CLASSES: [&str; 9] = ["0A", "21", "22", "23", "28", "3D", "42", "44", "45"];

/// Error numbers of a temporarily unavailable server or proxy. During the handshake they have no SQLSTATE.
const UNAVAILABLE: [u16; 9] = [
    1053, // The server shuts down.
    2002, 2003, 2006,
    2013, // A proxy passes on a client's error, as MySQL Router does without a destination.
    3032, // The server is in offline mode.
    3100, 3796, // A member of group replication is not online.
    9001, // ProxySQL reaches no server of the host group.
];

/// What a failed statement means for its request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Failure {
    /// The statement conflicted with a concurrent write and was rolled back.
    Conflict,
    /// Another session has locked a row or a table.
    Locked,
    /// The server accepts no writes. Its address may point to a new primary by now.
    ReadOnly,
    /// The connection is unusable, and the statement may have been applied.
    Broken,
    /// The server rejected the statement for another reason.
    Rejected,
}

impl Failure {
    pub(crate) fn of(error: &sqlx::Error) -> Self {
        let Some(error) = server_error(error) else {
            return Self::Broken;
        };
        match error.number() {
            // Changed row, duplicate key, deadlock; and a failed certification in Galera or group replication.
            1020 | 1062 | 1213 | 1180 | 3101 => Self::Conflict,
            // The second is MySQL's answer to NOWAIT.
            1205 | 3572 => Self::Locked,
            // The last is a Galera node outside the primary component.
            1036 | 1290 | 1792 | 1836 | 1874 | 1047 => Self::ReadOnly,
            // Killed by MariaDB; closed by MySQL after `wait_timeout`.
            1927 | 4031 => Self::Broken,
            number if UNAVAILABLE.contains(&number) => Self::Broken,
            _ if error.code().is_some_and(|state| state.starts_with("08")) => Self::Broken,
            _ => Self::Rejected,
        }
    }
}

/// Whether a [broken](Failure::Broken) connection was lost, between this client and the server or behind a proxy. Otherwise the
/// server has refused the statement, and it is the client that closes the connection.
pub(crate) fn is_disconnect(error: &sqlx::Error) -> bool {
    let number = server_error(error).map(MySqlDatabaseError::number);
    number.is_none_or(|it| matches!(it, 1053 | 2006 | 2013) || !UNAVAILABLE.contains(&it))
}

fn server_error(error: &sqlx::Error) -> Option<&MySqlDatabaseError> {
    error.as_database_error()?.try_downcast_ref()
}

/// Whether a statement has named a table that does not exist.
pub(crate) fn is_missing_table(error: &StoreError) -> bool {
    let source = std::error::Error::source(error).and_then(|source| source.downcast_ref());
    source
        .and_then(server_error)
        .map(MySqlDatabaseError::number)
        == Some(1146)
}

fn is_about_certificate(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::InvalidData && tls::is_about_certificate(&error.to_string())
}

/// Converts a login error, with advice based on the connection options.
pub(crate) fn login_error(error: sqlx::Error, options: &MySqlConnectOptions) -> StoreError {
    use MySqlSslMode::{Disabled, Preferred, Required};
    let mode = options.get_ssl_mode();
    let is_plain_socket =
        options.get_socket().is_some() && (matches!(mode, Disabled) || !cfg!(feature = "tls"));
    let message = match (&error, server_error(&error)) {
        // sqlx asks for the server's RSA key (`connection/auth.rs`), and on a socket MySQL takes that for the password.
        (_, Some(server)) if server.number() == 1045 && is_plain_socket => Some(format!(
            "the server rejected the login; check the user name and password. On a socket, a user with \
             caching_sha2_password also needs distlock's `tls` feature, without ssl-mode=disabled: {}",
            server.message()
        )),
        (sqlx::Error::Tls(cause), _) if cause.to_string().contains("built without TLS") => {
            Some(tls::SQLX_NEEDS_FEATURE.to_owned())
        }
        // rustls parses the certificate even if it verifies nothing.
        (sqlx::Error::Io(cause), _)
            if cause.to_string().contains("invalid peer certificate")
                && matches!(mode, Preferred | Required) =>
        {
            Some(format!(
                "the server's certificate is unusable; install an X.509 version 3 certificate, or set \
                 ssl-mode=disabled: {cause}"
            ))
        }
        (sqlx::Error::Io(cause), _) if tls::is_about_name(&cause.to_string()) => Some(format!(
            "the server cannot be trusted: {cause}; connect by a name in its certificate, or set ssl-mode=verify_ca"
        )),
        (sqlx::Error::Io(cause), _) if !matches!(mode, Disabled) => {
            unreadable_file(options, cause.kind())
        }
        _ => None,
    };
    match message {
        Some(message) => StoreError::permanent(message).with_source(error),
        None => store_error(error),
    }
}

/// Describes the TLS file whose read fails with `kind`, if any. sqlx reports that like a network error.
fn unreadable_file(options: &MySqlConnectOptions, kind: io::ErrorKind) -> Option<String> {
    tls_parameters(options)
        .into_iter()
        .find_map(|(name, path)| {
            let path = path?;
            let error = File::open(&path)
                .and_then(|mut file| file.read(&mut [0]))
                .err()
                .filter(|it| it.kind() == kind)?;
            // The value may be a private key in place of its path.
            let is_secret = name == "ssl-key" || path.contains("-----");
            let path = if is_secret { "" } else { &format!(" {path}") };
            Some(format!("cannot read the {name} file{path}: {error}"))
        })
}

/// Converts an error of the driver. None of its messages contains a password.
pub(crate) fn store_error(error: sqlx::Error) -> StoreError {
    let (kind, message) = match (&error, server_error(&error)) {
        (_, Some(server)) => {
            let Some((kind, advice)) = classify(server, Failure::of(&error)) else {
                return unknown_error(format!("{REJECTED}: {}", server.message())).with_source(error);
            };
            (kind, format!("{advice}: {}", server.message()))
        }
        (sqlx::Error::Io(error), _) if is_about_certificate(error) => {
            (Permanent, tls::certificate_error(error))
        }
        (sqlx::Error::Io(error), _) => (Transient, format!("cannot reach the server: {error}")),
        (sqlx::Error::Protocol(message), _) if message.contains("authentication plugin") => (
            Permanent,
            format!("{message}; give the user caching_sha2_password or mysql_native_password"),
        ),
        (sqlx::Error::Protocol(message), _) if message.contains("mysql_cleartext_plugin") => (
            Permanent,
            "the server requires a cleartext password, as for IAM or LDAP; pass options with \
             `enable_cleartext_plugin` to `builder_with`, or use another user"
                .to_owned(),
        ),
        (sqlx::Error::Protocol(_), _) => (Transient, format!("the connection failed: {error}")),
        // `caching_sha2_password` needs TLS or RSA until the server has cached the user.
        (sqlx::Error::Configuration(cause), _) if cause.to_string().contains("RSA") => (
            Permanent,
            "the server requires an encrypted password; enable distlock's `tls` feature and do not set \
             ssl-mode=disabled, or enable sqlx's `mysql-rsa` feature"
                .to_owned(),
        ),
        _ => (Permanent, error.to_string()),
    };
    StoreError::new(kind, message).with_source(error)
}

fn classify(
    error: &MySqlDatabaseError,
    failure: Failure,
) -> Option<(StoreErrorKind, &'static str)> {
    let number = error.number();
    let class = error.code().and_then(|state| state.get(..2));
    Some(match (number, failure) {
        // ProxySQL has tied the session to the writer, and a rule sends this statement elsewhere.
        (9006, _) => (Permanent, SPLIT_READS),
        // A blocked host, a missing plugin, an expired password or a locked account.
        (1129 | 1524 | 1820 | 1862 | 3118 | 3955 | 4150 | 4151, _) => {
            (Permanent, "the server rejected the login")
        }
        // A table that cannot be created, is damaged or has an extra column; an unknown variable.
        (1005 | 1194 | 1195 | 1712 | 1364 | 1193, _) => (Permanent, REJECTED),
        (1045 | 1130 | 1698, _) => (
            Permanent,
            "the server rejected the login; check the user name, password and host",
        ),
        (1049, _) => (
            Permanent,
            "the database is missing; create it with CREATE DATABASE",
        ),
        (1044 | 1142 | 1143, _) => (
            Permanent,
            "the user lacks a permission (as an administrator run lock-mysql/sql/schema.sql, then GRANT \
             SELECT, INSERT, UPDATE, DELETE on both tables)",
        ),
        (1054 | 1146, _) => (
            Permanent,
            "a distlock table is missing or was altered; run lock-mysql/sql/schema.sql",
        ),
        (1153, _) => (
            Permanent,
            "the lock has too many holders; raise max_allowed_packet",
        ),
        (1665, _) => (Permanent, "set binlog_format to ROW or MIXED"),
        (3159, _) => (
            Permanent,
            "the server requires TLS; enable distlock's `tls` feature",
        ),
        (1040 | 1203 | 1226, _) => (Transient, "too many connections or requests"),
        (1021 | 1037 | 1038 | 1041 | 1114 | 1135 | 1637, _) => {
            (Transient, "the server is out of resources")
        }
        (1317 | 1969 | 3024, _) => (Transient, "canceled by an administrator or a timeout"),
        (1412, _) => (Transient, "the table has just been rebuilt"),
        _ if UNAVAILABLE.contains(&number) => (Transient, "the server is temporarily unavailable"),
        (_, Failure::Conflict) => (Transient, "the statement conflicted with another session"),
        (_, Failure::Locked) => (Transient, "another session has locked the row or the table"),
        (_, Failure::ReadOnly) => (Transient, READ_ONLY),
        (_, Failure::Broken) => (Transient, "the server closed the connection"),
        _ if class.is_some_and(|it| PERMANENT_CLASSES.contains(&it)) => (Permanent, REJECTED),
        (_, Failure::Rejected) => return None,
    })
}

pub(crate) fn read_only() -> StoreError {
    StoreError::transient(READ_ONLY)
}

pub(crate) fn split_reads() -> StoreError {
    StoreError::permanent(SPLIT_READS)
}

pub(crate) fn invalid_value(what: &str) -> StoreError {
    StoreError::permanent(format!(
        "{what} was not written by this version of distlock; delete the row, or choose another prefix"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The text is that of `protocol/connect/auth_switch.rs` in sqlx-mysql 0.9.
    #[test]
    fn cleartext_plugin_error_is_permanent() {
        let error = store_error(sqlx::Error::Protocol(
            "mysql_cleartext_plugin disabled".into(),
        ));
        assert!(!error.is_transient() && error.to_string().contains("enable_cleartext_plugin"));
    }
}
