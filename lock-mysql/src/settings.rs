//! The settings, with their defaults and ranges.

use std::time::Duration;

use lock_core::backend::{
    NameRule,
    config::{
        Range,
        duration::{self, DAY, HOUR, MILLISECOND, MINUTE, SECOND},
        not_null,
    },
};

use crate::{MySqlLockBuilder, SchemaMode};

lock_core::declare_settings! {
    /// The `mysql` section of the settings, with the options of [`MySqlLockBuilder`].
    pub struct MySqlConfig for MySqlLockBuilder {
        /// Database for the lock tables, in place of the one in `url`.
        #[serde(deserialize_with = "not_null")]
        pub schema: Option<String> {
            default: None,
            string: Range::Name(SCHEMA),
        }

        /// Whether to create missing tables or fail.
        pub schema_mode: SchemaMode {
            default: SchemaMode::Ensure,
            words: ["ensure", "check"],
            setter: schema_mode(SchemaMode),
        }

        /// Timeout for one request to the server, including connecting.
        ///
        /// A connection whose request times out is closed.
        #[serde(deserialize_with = "duration::required")]
        pub operation_timeout: Duration {
            default: 5 * SECOND,
            range: 100 * MILLISECOND..=HOUR,
            setter: operation_timeout(Duration),
        }

        /// Longest pause between two checks of a lock that this process waits for.
        ///
        /// A lock that has recently changed hands is checked more often.
        #[serde(deserialize_with = "duration::required")]
        pub poll_interval: Duration {
            default: 100 * MILLISECOND,
            range: 2 * MILLISECOND..=SECOND,
            setter: poll_interval(Duration),
        }

        /// How often to delete the rows of idle locks.
        ///
        /// `None` is never. A process sweeps only after an acquisition. This affects only the size of the tables.
        #[serde(deserialize_with = "duration::or_never")]
        pub sweep_interval: Option<Duration> {
            default: Some(MINUTE),
            range: MILLISECOND..=366 * DAY,
            or: ["never"],
            setter: sweep_interval(impl Into<Option<Duration>>),
        }

        /// How long to keep an idle lock's row.
        ///
        /// Tokens keep increasing if the server's clock is set back by less than this.
        #[serde(deserialize_with = "duration::required")]
        pub keep_idle: Duration {
            default: 10 * MINUTE,
            // A row must be kept until all writes prepared before its creation have expired, or one of them could
            // recreate it with an old token. The minimum is far above `MAX_WRITE_DELAY`.
            range: MINUTE..=3660 * DAY,
            setter: keep_idle(Duration),
        }
    }

    other_fields {
        /// For the command line: create nothing, and read a database without the tables as empty.
        #[doc(hidden)]
        #[serde(skip)]
        pub only_reads: bool,
    }
}

impl MySqlLockBuilder {
    /// Sets the database for the lock tables, in place of the one in the URL or the pool.
    ///
    /// It must exist. Locks in different databases are isolated.
    pub fn schema(mut self, database: impl Into<String>) -> Self {
        self.settings.schema = Some(database.into());
        self
    }
}

const SCHEMA: NameRule = NameRule {
    expected: "1 to 64 characters, none of them a control character",
    is_valid: |schema| {
        (1..=64).contains(&schema.chars().count()) && !schema.contains(char::is_control)
    },
};

/// Lowercase, because table names ignore case on some systems (`lower_case_table_names`).
pub(crate) const PREFIX: NameRule = NameRule {
    expected: "1 to 40 lowercase ASCII letters, digits and underscores",
    is_valid: |prefix| {
        let is_allowed = |c: char| matches!(c, 'a'..='z' | '0'..='9' | '_');
        (1..=40).contains(&prefix.len()) && prefix.chars().all(is_allowed)
    },
};
