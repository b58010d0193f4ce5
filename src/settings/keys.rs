//! Every key with its range and default, for the checks and for docs/configuration.md.

use std::time::Duration;

use humantime_serde::re::humantime::format_duration;
#[cfg(any(
    feature = "redis",
    feature = "postgres",
    feature = "etcd",
    feature = "sqlite",
    feature = "zookeeper"
))]
use lock_core::backend::Setting;

/// A setting.
#[derive(Debug)]
#[cfg_attr(
    not(test),
    expect(dead_code, reason = "some fields are used only by the generated page")
)]
pub(super) struct Key {
    /// Its name, with the section and a dot if it has one.
    pub(super) name: &'static str,
    pub(super) range: Range,
    pub(super) default: DefaultValue,
    pub(super) about: &'static str,
}

/// The valid values of a setting.
#[derive(Clone, Copy, Debug)]
#[cfg_attr(
    not(test),
    expect(dead_code, reason = "some fields are used only by the generated page")
)]
pub(super) enum Range {
    /// Between two durations, or one of these words.
    Time(Duration, Duration, &'static [&'static str]),
    Count(u64, u64),
    Words(&'static [&'static str]),
    /// A string, with a description of its valid values.
    Text(&'static str),
}

/// The value of a setting that is not set.
#[derive(Clone, Copy, Debug)]
pub(super) enum DefaultValue {
    Nothing,
    Text(&'static str),
    #[cfg_attr(not(feature = "redis"), allow(dead_code, reason = "stores have these"))]
    Time(Duration),
    #[cfg_attr(not(feature = "redis"), allow(dead_code, reason = "stores have these"))]
    Count(u64),
}

impl DefaultValue {
    /// The value as a user would write it.
    pub(super) fn written(self) -> Option<String> {
        match self {
            Self::Nothing => None,
            Self::Text(text) => Some(text.to_owned()),
            Self::Time(time) => Some(format_duration(time).to_string()),
            Self::Count(count) => Some(count.to_string()),
        }
    }
}

impl Key {
    #[cfg(test)]
    pub(super) fn section(&self) -> Option<&'static str> {
        self.name.split_once('.').map(|(section, _)| section)
    }

    /// Describes the valid values, for an error about a value of another kind.
    pub(super) fn wanted(&self) -> String {
        match self.range {
            Range::Time(..) => "a duration such as `500ms` or `30s`".to_owned(),
            Range::Count(least, most) => format!("a number between {least} and {most}"),
            Range::Words(words) => format!("`{}`", words.join("` or `")),
            Range::Text(_) => "text".to_owned(),
        }
    }
}

pub(super) fn find(name: &str) -> Option<&'static Key> {
    KEYS.iter().find(|key| key.name == name)
}

/// The sections, and whether their stores are compiled in.
const SECTIONS: [(&str, bool); 6] = [
    ("tls", true),
    ("redis", cfg!(feature = "redis")),
    ("postgres", cfg!(feature = "postgres")),
    ("etcd", cfg!(feature = "etcd")),
    ("zookeeper", cfg!(feature = "zookeeper")),
    ("sqlite", cfg!(feature = "sqlite")),
];

pub(super) fn is_section(name: &str) -> bool {
    SECTIONS.iter().any(|(section, _)| *section == name)
}

/// Whether the store of a section is compiled in.
pub(super) fn is_compiled_in(section: &str) -> bool {
    !SECTIONS.contains(&(section, false))
}

const MS: Duration = Duration::from_millis(1);
const HOUR: Duration = Duration::from_secs(60 * 60);
const YEAR: Duration = Duration::from_secs(366 * 24 * 60 * 60);
const DECADE: Duration = Duration::from_secs(10 * 366 * 24 * 60 * 60);
const FLAG: Range = Range::Words(&["false", "true"]);
const FILE: Range = Range::Text("PEM file");

const fn time(least: Duration, most: Duration) -> Range {
    Range::Time(least, most, &[])
}

const fn key(name: &'static str, range: Range, default: &'static str, about: &'static str) -> Key {
    let default = if default.is_empty() {
        DefaultValue::Nothing
    } else {
        DefaultValue::Text(default)
    };
    Key {
        name,
        range,
        default,
        about,
    }
}

/// A duration of a store's builder.
#[cfg(any(
    feature = "redis",
    feature = "postgres",
    feature = "etcd",
    feature = "sqlite",
    feature = "zookeeper"
))]
const fn duration(name: &'static str, setting: &Setting<Duration>, about: &'static str) -> Key {
    Key {
        name,
        range: time(setting.least, setting.most),
        default: DefaultValue::Time(setting.default),
        about,
    }
}

/// A number of a store's builder.
#[cfg(any(feature = "redis", feature = "postgres", feature = "etcd"))]
const fn count(name: &'static str, setting: &Setting<usize>, about: &'static str) -> Key {
    Key {
        name,
        range: Range::Count(setting.least as u64, setting.most as u64),
        default: DefaultValue::Count(setting.default as u64),
        about,
    }
}

pub(super) const KEYS: &[Key] = &[
    key(
        "url",
        Range::Text("URL of an enabled store"),
        "",
        "The store. Required.",
    ),
    key(
        "prefix",
        Range::Text(
            "1 to 100 bytes without braces (Redis) or colons (etcd); a node name (ZooKeeper); 1 to \
         40 lowercase letters, digits or `_` (Postgres)",
        ),
        "distlock",
        "Namespace for keys or tables. Separates applications that share a store.",
    ),
    key(
        "ttl",
        time(MS, YEAR),
        "30s",
        "Lease duration: how long a crashed holder blocks others.",
    ),
    key(
        "wait",
        Range::Time(MS, DECADE, &["none", "forever"]),
        "35s",
        "How long to wait for a busy lock.",
    ),
    key(
        "max_hold",
        time(MS, DECADE),
        "",
        "Maximum total hold time. Unlimited by default.",
    ),
    key(
        "renewal",
        time(MS, YEAR),
        "",
        "Renewal interval. Defaults to a third of `ttl`.",
    ),
    key(
        "operation_timeout",
        time(MS, HOUR),
        "5s",
        "Timeout for one store operation.",
    ),
    key(
        "max_holds",
        Range::Count(1, u32::MAX as u64),
        "1000",
        "Maximum hold count of a reentrant lock.",
    ),
    key(
        "max_waiters",
        Range::Count(1, u32::MAX as u64),
        "",
        "Maximum number of waiters per client and lock; further calls fail with `Busy`.",
    ),
    key(
        "strict_fifo",
        FLAG,
        "false",
        "Keeps FIFO order even in overload, at the cost of throughput.",
    ),
    key(
        "label",
        Range::Text("1 to 255 bytes without control characters"),
        "",
        "Client name, shown by `inspect` and in the `client` metric label.",
    ),
    key(
        "metrics_by_key",
        FLAG,
        "false",
        "Labels metrics with the lock key, adding series for every key.",
    ),
    key(
        "tls.ca",
        FILE,
        "",
        "CA certificates to trust instead of the system roots.",
    ),
    key("tls.certificate", FILE, "", "Client certificate."),
    key(
        "tls.key",
        FILE,
        "",
        "Private key for the client certificate.",
    ),
    #[cfg(feature = "redis")]
    duration(
        "redis.operation_timeout",
        &lock_redis::settings::OPERATION_TIMEOUT,
        "Command timeout, including connecting. Keep it below `operation_timeout`.",
    ),
    #[cfg(feature = "redis")]
    duration(
        "redis.claim_window",
        &lock_redis::settings::CLAIM_WINDOW,
        "How long a released lock is reserved for the first waiter.",
    ),
    #[cfg(feature = "redis")]
    duration(
        "redis.token_retention",
        &lock_redis::settings::TOKEN_RETENTION,
        "How long the server keeps a lock's last fencing token.",
    ),
    #[cfg(feature = "redis")]
    count(
        "redis.acks",
        &lock_redis::settings::ACKS,
        "Replica acknowledgments required per grant or renewal; same as `?acks=`.",
    ),
    #[cfg(feature = "redis")]
    duration(
        "redis.max_ttl",
        &lock_redis::settings::MAX_TTL,
        "Maximum TTL with Redlock, and how long a restarted server has no vote; same as `?max_ttl=SECONDS`.",
    ),
    #[cfg(feature = "postgres")]
    key(
        "postgres.schema",
        Range::Text("1 to 63 ASCII letters, digits and `_`"),
        "public",
        "Schema for the lock tables.",
    ),
    #[cfg(feature = "postgres")]
    key(
        "postgres.schema_mode",
        Range::Words(&["ensure", "check"]),
        "ensure",
        "Whether to create missing tables or fail.",
    ),
    #[cfg(feature = "postgres")]
    key(
        "postgres.listen_url",
        Range::Text("Postgres URL"),
        "",
        "Direct server address for notifications when `url` is a pooler.",
    ),
    #[cfg(feature = "postgres")]
    key(
        "postgres.listen",
        FLAG,
        "true",
        "Wakes waiters with notifications instead of polling.",
    ),
    #[cfg(feature = "postgres")]
    key(
        "postgres.pooler",
        Range::Words(&["detect", "none", "transaction"]),
        "detect",
        "Connection pooler mode.",
    ),
    #[cfg(feature = "postgres")]
    key(
        "postgres.synchronous_commit",
        Range::Words(&["server_default", "on", "remote_apply", "local", "off"]),
        "server_default",
        "Durability level of lock commits.",
    ),
    #[cfg(feature = "postgres")]
    duration(
        "postgres.request_timeout",
        &lock_postgres::settings::REQUEST_TIMEOUT,
        "Timeout for one statement or connection attempt.",
    ),
    #[cfg(feature = "postgres")]
    count(
        "postgres.batch_limit",
        &lock_postgres::settings::BATCH_LIMIT,
        "Maximum requests per statement.",
    ),
    #[cfg(feature = "postgres")]
    Key {
        range: Range::Time(
            lock_postgres::settings::SWEEP_INTERVAL.least,
            lock_postgres::settings::SWEEP_INTERVAL.most,
            &["never"],
        ),
        ..duration(
            "postgres.sweep_interval",
            &lock_postgres::settings::SWEEP_INTERVAL,
            "How often to delete the rows of idle locks.",
        )
    },
    #[cfg(feature = "postgres")]
    duration(
        "postgres.keep_idle",
        &lock_postgres::settings::KEEP_IDLE,
        "How long to keep an idle lock's row.",
    ),
    #[cfg(feature = "postgres")]
    duration(
        "postgres.poll_interval",
        &lock_postgres::settings::POLL_INTERVAL,
        "Polling interval when notifications are unavailable.",
    ),
    #[cfg(feature = "etcd")]
    duration(
        "etcd.operation_timeout",
        &lock_etcd::settings::OPERATION_TIMEOUT,
        "Request timeout, including connecting and retries on other members. Keep it below \
         `operation_timeout`.",
    ),
    #[cfg(feature = "etcd")]
    count(
        "etcd.lease_pool",
        &lock_etcd::settings::LEASE_POOL,
        "Maximum idle leases kept for reuse.",
    ),
    #[cfg(feature = "zookeeper")]
    duration(
        "zookeeper.operation_timeout",
        &lock_zookeeper::settings::OPERATION_TIMEOUT,
        "Request timeout, including connecting. Keep it below `operation_timeout`.",
    ),
    #[cfg(feature = "sqlite")]
    duration(
        "sqlite.busy_timeout",
        &lock_sqlite::settings::BUSY_TIMEOUT,
        "How long to wait for a locked database file.",
    ),
    #[cfg(feature = "sqlite")]
    duration(
        "sqlite.poll_interval",
        &lock_sqlite::settings::POLL_INTERVAL,
        "How often waiters poll the file for changes.",
    ),
    #[cfg(feature = "sqlite")]
    duration(
        "sqlite.claim_window",
        &lock_sqlite::settings::CLAIM_WINDOW,
        "How long an unresponsive waiter keeps its queue position.",
    ),
    #[cfg(feature = "sqlite")]
    duration(
        "sqlite.forget_after",
        &lock_sqlite::settings::FORGET_AFTER,
        "Idle time before a lock's row may be deleted.",
    ),
];
