//! Detects SQLite versions that can lose writes.

use lock_core::{Finding, backend::version_numbers};

/// Reports whether this version of SQLite is safe to use.
pub(crate) fn finding(version: &str) -> Finding {
    let what = format!("SQLite {version} is built in");
    if !loses_writes(version) {
        return Finding::ok("version", what);
    }
    Finding::risk(
        "version",
        what + ", which can lose committed writes or damage the file when several connections write at the \
                same moment",
        "build with SQLite 3.51.3 or newer: update libsqlite3-sys",
    )
}

/// Whether `version` has the WAL-reset bug, <https://www.sqlite.org/wal.html#walresetbug>: 3.7.0 to 3.51.2, except the
/// fixed releases of 3.44 and 3.50.
fn loses_writes(version: &str) -> bool {
    match version_numbers(version) {
        [3, 44, patch] => patch < 6,
        [3, 50, patch] => patch < 7,
        version => ([3, 7, 0]..[3, 51, 3]).contains(&version),
    }
}

#[cfg(test)]
mod tests {
    use lock_core::Severity;

    use super::*;

    #[test]
    fn finding_warns_about_wal_reset_bug() {
        for affected in ["3.7.0", "3.44.5", "3.46.0", "3.50.6", "3.51.2"] {
            let finding = finding(affected);
            assert_eq!(finding.severity, Severity::Warning);
            assert!(finding.what.contains(affected), "{finding}");
        }
        for sound in ["3.6.23", "3.44.6", "3.50.7", "3.51.3", "3.54.0", "4.0.0"] {
            assert_eq!(finding(sound).severity, Severity::Ok);
        }
    }
}
