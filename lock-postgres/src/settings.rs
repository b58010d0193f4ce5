//! The settings, with their defaults and ranges.

use std::time::Duration;

use lock_core::backend::{
    NameRule,
    config::{
        Range, StoreUrl,
        duration::{self, DAY, HOUR, MILLISECOND, MINUTE, SECOND},
    },
};

use crate::{Pooler, PostgresLockBuilder, SchemaMode, SynchronousCommit};

lock_core::declare_settings! {
    /// The `postgres` section of the settings, with the options of [`PostgresLockBuilder`].
    pub struct PostgresConfig for PostgresLockBuilder {
        /// Schema for the lock tables.
        ///
        /// The default schema is `public`. Locks in different schemas are isolated. `connect` creates the schema if it is
        /// missing.
        pub schema: String {
            default: DEFAULT_SCHEMA.to_owned(),
            string: Range::Name(SCHEMA),
            setter: schema(impl Into<String>),
        }

        /// Whether to create missing tables or fail.
        pub schema_mode: SchemaMode {
            default: SchemaMode::Ensure,
            words: ["ensure", "check"],
            setter: schema_mode(SchemaMode),
        }

        /// Direct server address for notifications when `url` is a pooler.
        pub listen_url: Option<StoreUrl> {
            default: None,
            string: Range::Url,
        }

        /// Wakes waiters with notifications instead of polling.
        pub listen: bool {
            default: true,
            words: ["false", "true"],
        }

        /// Connection pooler mode.
        pub pooler: Pooler {
            default: Pooler::Detect,
            words: ["detect", "none", "transaction"],
            setter: pooler(Pooler),
        }

        /// Durability level of lock commits.
        pub synchronous_commit: SynchronousCommit {
            default: SynchronousCommit::ServerDefault,
            words: ["server_default", "on", "remote_apply", "local", "off"],
            setter: synchronous_commit(SynchronousCommit),
        }

        /// Timeout for one statement or connection attempt. Alias: `postgres.operation_timeout`.
        ///
        /// A connection whose statement times out is closed. With several hosts, each gets an equal
        /// share of the time to connect.
        #[serde(alias = "operation_timeout", deserialize_with = "duration::required")]
        pub request_timeout: Duration {
            default: 5 * SECOND,
            range: 100 * MILLISECOND..=HOUR,
            setter: operation_timeout(Duration),
        }

        /// Maximum requests per statement.
        ///
        /// Until it commits, a statement has one entry in the server's lock table per request, and two per grant.
        pub batch_limit: u32 {
            default: 256,
            range: 1..=1000,
        }

        /// How often to delete the rows of idle locks.
        ///
        /// `None` is never. A process sweeps only after an acquisition. This affects only the size of the table.
        #[serde(deserialize_with = "duration::or_never")]
        pub sweep_interval: Option<Duration> {
            default: Some(MINUTE),
            range: MILLISECOND..=366 * DAY,
            or: ["never"],
            setter: sweep_interval(impl Into<Option<Duration>>),
        }

        /// How long to keep an idle lock's row.
        #[serde(deserialize_with = "duration::required")]
        pub keep_idle: Duration {
            default: 10 * MINUTE,
            range: Duration::ZERO..=3660 * DAY,
            setter: keep_idle(Duration),
        }

        /// Polling interval when notifications are unavailable.
        ///
        /// One statement polls for all waiters in the process.
        #[serde(deserialize_with = "duration::required")]
        pub poll_interval: Duration {
            default: 100 * MILLISECOND,
            range: 10 * MILLISECOND..=SECOND,
            setter: poll_interval(Duration),
        }
    }

    other_fields {
        /// For the command line: create nothing, and read a database without the tables as empty.
        #[doc(hidden)]
        #[serde(skip)]
        pub only_reads: bool,
    }
}

impl PostgresLockBuilder {
    /// Sets the [maximum number of requests](PostgresConfig::batch_limit) per statement.
    pub fn batch_limit(mut self, requests: usize) -> Self {
        self.settings.batch_limit = requests.try_into().unwrap_or(u32::MAX);
        self
    }
}

pub(crate) const DEFAULT_SCHEMA: &str = "public";

pub(crate) const SCHEMA: NameRule = NameRule {
    expected: "1 to 63 ASCII letters, digits and underscores, not starting with a digit",
    is_valid: |schema| schema.len() <= 63 && is_identifier(schema),
};

pub(crate) const PREFIX: NameRule = NameRule {
    expected: "1 to 40 lowercase ASCII letters, digits and underscores, not starting with a digit",
    is_valid: |prefix| {
        prefix.len() <= 40 && is_identifier(prefix) && !prefix.contains(char::is_uppercase)
    },
};

fn is_identifier(name: &str) -> bool {
    name.starts_with(|c: char| !c.is_ascii_digit())
        && name.chars().all(|c| c.is_ascii_alphanumeric() || c == '_')
}
