//! Converts Postgres errors to [`StoreError`].

use std::io;

use lock_core::{
    StoreError, StoreErrorKind,
    backend::{
        connection::unknown_error,
        tls::{certificate_error, is_about_certificate},
    },
};
use sqlx::{
    error::DatabaseError,
    postgres::{PgDatabaseError, PgSeverity},
};

/// Converts an error of the driver. None of its messages contains a password.
pub(crate) fn store_error(error: sqlx::Error) -> StoreError {
    let (kind, message) = match &error {
        sqlx::Error::Database(reply)
            if !is_fatal(reply.as_ref()) && is_unknown(&code(reply.as_ref())) =>
        {
            return unknown_error(reply.message()).with_source(error);
        }
        sqlx::Error::Database(error) => {
            let code = code(error.as_ref());
            let (kind, advice) = if is_fatal(error.as_ref()) {
                classify_fatal(&code, error.message())
            } else {
                classify(&code)
            };
            (kind, format!("{advice}{}", error.message()))
        }
        sqlx::Error::Io(error)
            if error.kind() == io::ErrorKind::InvalidData
                && is_about_certificate(&error.to_string()) =>
        {
            (StoreErrorKind::Permanent, certificate_error(error))
        }
        sqlx::Error::Io(error) => (
            StoreErrorKind::Transient,
            format!("cannot reach the server: {error}"),
        ),
        sqlx::Error::PoolTimedOut => (
            StoreErrorKind::Transient,
            "timed out waiting for a connection".to_owned(),
        ),
        sqlx::Error::Protocol(_) => (
            StoreErrorKind::Transient,
            format!("the connection failed: {error}"),
        ),
        _ => (StoreErrorKind::Permanent, error.to_string()),
    };
    StoreError::new(kind, message).with_source(error)
}

/// Classifies an error with which the server or a pooler closes the connection.
fn classify_fatal(code: &str, message: &str) -> (StoreErrorKind, &'static str) {
    // PgBouncer uses one code for all its own errors (`disconnect_client` in its source). These message fragments
    // identify the permanent ones.
    const PERMANENT_MESSAGES: [&str; 6] = [
        "no such",
        "authentication failed",
        "auth failed",
        "required",
        "name mismatch",
        "not allowed",
    ];
    match code {
        "08P01" if message.contains("unsupported startup parameter") => (
            StoreErrorKind::Permanent,
            "the pooler rejected a startup parameter; remove PGOPTIONS and the URL's options, or add them to \
             its ignore_startup_parameters: ",
        ),
        "08P01"
            if PERMANENT_MESSAGES
                .iter()
                .any(|words| message.to_lowercase().contains(words)) =>
        {
            (
                StoreErrorKind::Permanent,
                "the pooler rejected the connection: ",
            )
        }
        // `ALLOW_CONNECTIONS false` (`CheckMyDatabase` in `postinit.c`), which operators set during maintenance.
        "55000" => (StoreErrorKind::Transient, ""),
        // Supavisor uses this code when it has no free connection.
        "XX000" => (StoreErrorKind::Transient, "the connection was closed: "),
        _ => classify(code),
    }
}

/// Converts an error that occurred in the application's transaction.
pub(crate) fn in_transaction(code: &str, message: &str) -> StoreError {
    let (kind, advice) = match code {
        "40001" | "40P01" => (
            StoreErrorKind::Transient,
            "conflict with another transaction; roll back and retry: ",
        ),
        "55P03" => (
            StoreErrorKind::Transient,
            "another transaction held the lock for longer than lock_timeout: ",
        ),
        _ => classify(code),
    };
    StoreError::new(kind, format!("{advice}{message}"))
}

fn classify(code: &str) -> (StoreErrorKind, &'static str) {
    use StoreErrorKind::{Permanent, Transient};
    match code {
        "25006" => (
            Transient,
            "the server is a standby, or default_transaction_read_only is on; unless a failover is in progress, check the \
             host, and that setting for the role, the database and the server: ",
        ),
        "57P01" | "57P02" => (Transient, "the server is shutting down: "),
        "57P03" => (Transient, "the server is starting, or not ready: "),
        "57P05" => (Transient, "the connection was idle for too long: "),
        "57014" => (
            Transient,
            "canceled by an administrator or by statement_timeout: ",
        ),
        "55P03" => (Transient, "another session has locked a table: "),
        "53300" => (Transient, "too many connections: "),
        "25P03" => (Transient, "idle_in_transaction_session_timeout: "),
        "25P04" => (Transient, "transaction_timeout: "),
        "40001" | "40P01" => (Transient, "repeated conflicts with other transactions: "),
        "42P01" | "42883" | "42703" | "42804" | "3F000" => (
            Permanent,
            "a distlock table or function is missing or has an incompatible version; \
             run ensure_schema() or sql/schema.sql: ",
        ),
        "26000" | "42P05" => (
            Permanent,
            "the connection goes through an undetected pooler; set Pooler::Transaction: ",
        ),
        "42501" => (
            Permanent,
            "the role lacks a permission (as the owner run lock-postgres/sql/schema.sql, then GRANT USAGE \
             ON SCHEMA and SELECT, INSERT, UPDATE, DELETE ON its tables; or set `postgres.schema` to a schema \
             that the role owns, in every process that shares these locks): ",
        ),
        "28000" | "28P01" => (Permanent, "the server rejected the login: "),
        "3D000" => (Permanent, "the database is missing: "),
        _ if is_unknown(code) => (Transient, ""),
        _ => match code.get(..2).unwrap_or_default() {
            // Connection, insufficient resources, operator intervention, rollback, system error.
            "08" | "53" | "57" | "40" | "58" => (Transient, ""),
            _ => (Permanent, ""),
        },
    }
}

/// Whether a code says nothing about the cause. Poolers report their own failures as `internal_error`, or in a class that
/// Postgres does not have. <https://www.postgresql.org/docs/current/errcodes-appendix.html>
pub(crate) fn is_unknown(code: &str) -> bool {
    const CLASSES: &str = "08 09 0A 0B 0F 0L 0P 0Z 20 21 22 23 24 25 26 27 28 2B 2D 2F 34 38 39 3B 3D 3F 40 42 44 \
                           53 54 55 57 58 F0 HV P0 XX";
    code == "XX000" || !CLASSES.split(' ').any(|class| code.starts_with(class))
}

fn code(error: &dyn DatabaseError) -> String {
    error.code().unwrap_or_default().into_owned()
}

/// The SQLSTATE, if the server has answered with an error.
pub(crate) fn sqlstate(error: &sqlx::Error) -> Option<String> {
    error.as_database_error().map(code)
}

/// Whether the connection is unusable, or leads to the wrong server.
pub(crate) fn breaks_connection(error: &sqlx::Error) -> bool {
    match error.as_database_error() {
        Some(error) => {
            let code = code(error);
            is_fatal(error)
                || code.starts_with("08")
                || code.starts_with("57P")
                || matches!(code.as_str(), "25006" | "25P03" | "25P04" | "25P02")
        }
        None => true,
    }
}

/// Whether the server ends the connection with this error.
fn is_fatal(error: &dyn DatabaseError) -> bool {
    let error = error.try_downcast_ref::<PgDatabaseError>();
    error.is_some_and(|error| matches!(error.severity(), PgSeverity::Fatal | PgSeverity::Panic))
}

/// Whether the statement ran, but its commit timed out on a lock. A commit with notifications takes a server-wide lock
/// (`PreCommit_Notify`), and keeps it while waiting for a standby. Earlier lock timeouts occur inside a function, and
/// so have a `where` field.
pub(crate) fn is_stuck_commit(error: &sqlx::Error) -> bool {
    sqlstate(error).as_deref() == Some("55P03")
        && error
            .as_database_error()
            .and_then(|error| error.try_downcast_ref::<PgDatabaseError>())
            .is_some_and(|error| error.r#where().is_none())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn classify_maps_sqlstate_to_kind() {
        for code in [
            "25006", "57P01", "57P03", "57014", "55P03", "53300", "40001", "08006", "53100",
            "25P04", "XX000", "",
        ] {
            assert_eq!(classify(code).0, StoreErrorKind::Transient, "{code}");
        }
        for code in ["42P01", "42501", "28P01", "3D000", "22021", "XX001"] {
            assert_eq!(classify(code).0, StoreErrorKind::Permanent, "{code}");
        }
    }

    #[test]
    fn classify_returns_distinct_messages() {
        let codes = [
            "25006", "57P01", "57P03", "57P05", "57014", "55P03", "53300", "25P03", "40001",
            "42P01", "26000", "42501", "28000", "3D000", "",
        ];
        let texts: std::collections::BTreeSet<_> = codes.map(|code| classify(code).1).into();
        assert_eq!(texts.len(), codes.len());
    }

    #[test]
    fn store_error_classifies_errors_without_sqlstate() {
        let kind = |error| store_error(error).kind();
        let io = |kind, text| sqlx::Error::Io(io::Error::new(kind, text));
        for transient in [
            io(io::ErrorKind::ConnectionReset, "certificate"),
            io(io::ErrorKind::InvalidData, "garbage"),
            sqlx::Error::PoolTimedOut,
            sqlx::Error::Protocol("garbage".into()),
        ] {
            assert_eq!(kind(transient), StoreErrorKind::Transient);
        }
        let untrusted = io(io::ErrorKind::InvalidData, "invalid peer certificate");
        assert_eq!(kind(untrusted), StoreErrorKind::Permanent);
    }

    #[test]
    fn classify_fatal_separates_rejection_from_overload() {
        for refusal in [
            "password authentication failed",
            "no such user",
            "no such database: shop",
            "SASL authentication failed",
            "TLS client certificate required",
        ] {
            let (kind, _) = classify_fatal("08P01", refusal);
            assert_eq!(kind, StoreErrorKind::Permanent, "{refusal}");
        }
        for (code, transient) in [
            ("08P01", "query_wait_timeout"),
            ("08P01", "database \"shop\" is disabled"),
            ("08P01", "no more connections allowed (max_client_conn)"),
            ("08P01", "client_login_timeout (server down)"),
            ("XX000", "no connection to check out"),
        ] {
            let (kind, _) = classify_fatal(code, transient);
            assert_eq!(kind, StoreErrorKind::Transient, "{transient}");
        }
    }

    /// A server error with the given SQLSTATE.
    #[derive(Debug)]
    struct FakeDbError(&'static str);

    impl std::fmt::Display for FakeDbError {
        fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
            f.write_str(self.0)
        }
    }

    impl std::error::Error for FakeDbError {}

    impl DatabaseError for FakeDbError {
        fn message(&self) -> &str {
            self.0
        }

        fn code(&self) -> Option<std::borrow::Cow<'_, str>> {
            Some(self.0.into())
        }

        fn as_error(&self) -> &(dyn std::error::Error + Send + Sync + 'static) {
            self
        }

        fn as_error_mut(&mut self) -> &mut (dyn std::error::Error + Send + Sync + 'static) {
            self
        }

        fn into_error(self: Box<Self>) -> Box<dyn std::error::Error + Send + Sync + 'static> {
            self
        }

        fn kind(&self) -> sqlx::error::ErrorKind {
            sqlx::error::ErrorKind::Other
        }
    }

    #[test]
    fn breaks_connection_only_for_unusable_sessions() {
        let breaks = |code| breaks_connection(&sqlx::Error::Database(Box::new(FakeDbError(code))));
        for code in ["08006", "57P01", "25006", "25P03", "25P02"] {
            assert!(breaks(code), "{code}");
        }
        for code in ["57014", "40001", "42P01"] {
            assert!(!breaks(code), "{code}");
        }
        assert!(breaks_connection(&sqlx::Error::WorkerCrashed));
    }
}
