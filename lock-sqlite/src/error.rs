//! SQLite's errors as errors of the contract.

use std::{path::Path, time::Duration};

use lock_core::{StoreError, StoreErrorKind};

use crate::disk;

/// The error of a request to the file at `path`.
pub(crate) fn explain(path: &Path, busy_timeout: Duration, error: sqlx::Error) -> StoreError {
    let (kind, what) = match &error {
        sqlx::Error::Database(refusal) => refused(path, refusal.as_ref(), busy_timeout),
        sqlx::Error::WorkerCrashed | sqlx::Error::Io(_) => {
            (StoreErrorKind::Transient, "the connection broke".to_owned())
        }
        _ => (
            StoreErrorKind::Permanent,
            "its data is not as expected".to_owned(),
        ),
    };
    StoreError::new(kind, format!("lock file {}: {what}", path.display())).with_source(error)
}

/// Whether another connection had the file locked.
pub(crate) fn is_busy(error: &sqlx::Error) -> bool {
    let refusal = error.as_database_error();
    refusal.is_some_and(|refusal| code(refusal) & 0xff == BUSY)
}

fn code(refusal: &dyn sqlx::error::DatabaseError) -> i32 {
    let code = refusal.code().and_then(|code| code.parse().ok());
    code.unwrap_or_default()
}

/// The busy timeout is over.
pub(crate) fn too_busy(path: &Path, busy_timeout: Duration) -> StoreError {
    StoreError::transient(format!(
        "lock file {}: {}",
        path.display(),
        locked(busy_timeout)
    ))
}

/// A value in the file that this crate did not write.
pub(crate) fn foreign_value(path: &Path, what: &str) -> StoreError {
    StoreError::permanent(format!(
        "lock file {}: {what} was not written by this program",
        path.display()
    ))
}

fn locked(busy_timeout: Duration) -> String {
    format!("it was kept locked by another program for {busy_timeout:?}")
}

fn refused(
    path: &Path,
    refusal: &dyn sqlx::error::DatabaseError,
    busy_timeout: Duration,
) -> (StoreErrorKind, String) {
    match code(refusal) & 0xff {
        BUSY | LOCKED => (StoreErrorKind::Transient, locked(busy_timeout)),
        // The file itself is fine, and SQLite does not pass on the system's error.
        CANTOPEN if disk::is_usable(path) => (
            StoreErrorKind::Transient,
            "it cannot be opened now; this process may have too many open files".to_owned(),
        ),
        code => {
            let (kind, what) = meaning(code);
            (kind, format!("{what} (SQLite: {})", refusal.message()))
        }
    }
}

/// What a primary result code means.
fn meaning(code: i32) -> (StoreErrorKind, &'static str) {
    use StoreErrorKind::{Permanent, Transient};
    match code {
        FULL => (Transient, "the disk or the file is full"),
        IOERR => (Transient, "the disk failed"),
        READONLY => (Permanent, "it, or its directory, cannot be written"),
        PERM | AUTH => (Permanent, "access is refused"),
        CANTOPEN => (
            Permanent,
            "it cannot be opened or created; check that its directory exists and can be written",
        ),
        CORRUPT => (Permanent, "it is damaged"),
        NOTADB => (
            Permanent,
            "it is not an SQLite database; it was left untouched",
        ),
        ERROR | TOOBIG..=NOLFS | RANGE => (Permanent, "SQLite refused the request"),
        _ => (Transient, "SQLite could not do it now"),
    }
}

// SQLite's primary result codes, https://www.sqlite.org/rescode.html
const ERROR: i32 = 1;
const PERM: i32 = 3;
const BUSY: i32 = 5;
const LOCKED: i32 = 6;
const READONLY: i32 = 8;
const IOERR: i32 = 10;
const CORRUPT: i32 = 11;
const FULL: i32 = 13;
const CANTOPEN: i32 = 14;
const TOOBIG: i32 = 18;
const NOLFS: i32 = 22;
const AUTH: i32 = 23;
const RANGE: i32 = 25;
const NOTADB: i32 = 26;

#[cfg(test)]
mod tests {
    use std::{collections::BTreeSet, io};

    use super::*;

    #[test]
    fn every_code_has_its_kind_and_its_own_words() {
        const NOMEM: i32 = 7;
        const UNKNOWN: i32 = 99;
        for transient in [FULL, IOERR, NOMEM, UNKNOWN] {
            assert_eq!(meaning(transient).0, StoreErrorKind::Transient);
        }
        let permanent = [READONLY, PERM, AUTH, CANTOPEN, CORRUPT, NOTADB, ERROR];
        let texts: BTreeSet<_> = permanent.map(|code| meaning(code).1).into();
        assert_eq!(texts.len(), permanent.len() - 1, "two are about rights");
        for permanent in permanent {
            assert_eq!(meaning(permanent).0, StoreErrorKind::Permanent);
        }
    }

    #[test]
    fn a_broken_connection_may_be_replaced() {
        for broken in [
            sqlx::Error::WorkerCrashed,
            sqlx::Error::Io(io::Error::other("")),
        ] {
            let error = explain(Path::new("locks"), Duration::ZERO, broken);
            assert!(error.is_transient(), "{error}");
        }
    }
}
