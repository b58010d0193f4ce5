//! All keys with their ranges and defaults, for validation and for docs/configuration.md.

use std::{path::Path, sync::LazyLock, time::Duration};

use humantime::format_duration;
use lock_core::backend::{
    DEFAULT_PREFIX, NameRule,
    config::{Key, Range, Value},
};

use super::LockConfig;
use crate::{
    Both, Finding, TokenOffset, Wait,
    stores::{MEMORY, STORES, Store},
};

/// Every key that is compiled in, with its default value.
pub(super) static KEYS: LazyLock<Vec<Key>> = LazyLock::new(|| {
    let mut keys = client_keys(&LockConfig::default());
    for store in STORES {
        if let Some(defaults) = store.defaults() {
            keys.extend(in_section(store.name, defaults.keys()));
        }
    }
    keys
});

/// Finds a key by its name or its alias.
pub(super) fn find(name: &str) -> Option<&'static Key> {
    KEYS.iter().find(|key| key.name == canonical(name))
}

/// Resolves an alias. Postgres also accepts the name that the other stores use for their timeout.
pub(super) fn canonical(name: &str) -> &str {
    match name {
        "postgres.operation_timeout" => "postgres.request_timeout",
        other => other,
    }
}

/// Returns the store that the section `name` belongs to.
pub(super) fn store_of_section(name: &str) -> Option<&'static Store> {
    STORES
        .iter()
        .find(|store| store.name == name && name != MEMORY)
}

/// Qualifies the names of a store's keys.
pub(super) fn in_section(section: &str, mut keys: Vec<Key>) -> Vec<Key> {
    for key in &mut keys {
        key.name = format!("{section}.{}", key.name);
    }
    keys
}

/// Formats a value as a user would write it, without secrets.
pub(super) fn format_value(value: &Value) -> Option<String> {
    match value {
        Value::Unset => None,
        Value::Time(time) => Some(format_duration(*time).to_string()),
        Value::Count(count) => Some(count.to_string()),
        Value::Text(text) => Some(text.clone()),
        Value::Url(url) => Some(url.to_string()),
    }
}

/// Describes the valid values, for an error about a value of another type.
pub(super) fn expected(key: &Key) -> String {
    match key.range {
        Range::Time(..) => "a duration such as `500ms` or `30s`".to_owned(),
        Range::Count(min, max) => format!("a number between {min} and {max}"),
        Range::Words(words) => format!("`{}`", words.join("` or `")),
        Range::Name(_) | Range::Text(_) | Range::Url => "a string".to_owned(),
    }
}

const MS: Duration = Duration::from_millis(1);
const HOUR: Duration = Duration::from_secs(60 * 60);
const YEAR: Duration = Duration::from_secs(366 * 24 * 60 * 60);
const DECADE: Duration = Duration::from_secs(10 * 366 * 24 * 60 * 60);
const POSITIVE: Range = Range::Count(1, u32::MAX as u64);
const LABEL: NameRule = NameRule {
    expected: "1 to 255 bytes, without control characters",
    is_valid: |label| (1..=255).contains(&label.len()) && !label.contains(char::is_control),
};

const ALLOW: NameRule = NameRule {
    expected: "any of `disk`, `eviction`, `replication` and `version`, separated by commas",
    is_valid: |list| {
        list.split(',')
            .all(|it| Finding::RISKS.contains(&it.trim()))
    },
};

const MOVE: NameRule = NameRule {
    expected: "1 to 64 ASCII letters, digits, `.`, `_` or `-`",
    is_valid: |name| Both::check_move_name(name).is_ok(),
};

/// Returns the keys outside the stores' sections, with their values in `config`.
pub(super) fn client_keys(config: &LockConfig) -> Vec<Key> {
    let up_to = |max| Range::Time(MS, max, &[]);
    let url = Some(&config.url).filter(|url| !url.expose().is_empty());
    let wait = match config.wait {
        Wait::AtMost(limit) => Value::Time(limit),
        Wait::No => "none".into(),
        Wait::Forever => "forever".into(),
    };
    let tls = config.tls.clone().unwrap_or_default();
    let file = |name, path: Option<&Path>, about| {
        Key::new(
            name,
            Range::Text("PEM file"),
            path.and_then(Path::to_str),
            about,
        )
    };
    vec![
        Key::new("url", Range::Url, url, "The store. Required."),
        Key::new(
            "prefix",
            Range::Text("See the store's section"),
            config.prefix.as_deref().unwrap_or(DEFAULT_PREFIX),
            "Namespace for keys or tables. Separates applications that share a store.",
        ),
        Key::new(
            "also",
            Range::Url,
            config.also.as_ref(),
            "The old store while [switching stores](switching-stores.md). Every lock is held there too.",
        ),
        Key::new(
            "also_prefix",
            Range::Text("Like `prefix`"),
            config.also_prefix.as_deref(),
            "The prefix in the old store. Defaults to `prefix`.",
        ),
        Key::new(
            "move",
            Range::Name(MOVE),
            config.move_name.as_deref(),
            "A new name for each move. Keeps the old store's tokens until `distlock move`.",
        ),
        Key::new(
            "token_offset",
            Range::Count(0, TokenOffset::MAX),
            Value::Count(config.token_offset),
            "Added to every fencing token of the store. Also a parameter of every URL.",
        ),
        Key::new(
            "ttl",
            up_to(YEAR),
            config.ttl,
            "Lease duration: how long a crashed holder blocks others.",
        ),
        Key::new(
            "wait",
            Range::Time(MS, DECADE, &["none", "forever"]),
            wait,
            "How long to wait for a busy lock.",
        ),
        Key::new(
            "max_hold",
            up_to(DECADE),
            config.max_hold,
            "Maximum total hold time. Unlimited by default.",
        ),
        Key::new(
            "renewal",
            up_to(YEAR),
            config.renewal,
            "Renewal interval. Defaults to a third of `ttl`.",
        ),
        Key::new(
            "operation_timeout",
            up_to(HOUR),
            config.operation_timeout,
            "Timeout for one store operation.",
        ),
        Key::new(
            "max_holds",
            POSITIVE,
            config.max_holds,
            "Maximum hold count of a reentrant lock.",
        ),
        Key::new(
            "max_waiters",
            POSITIVE,
            config.max_waiters,
            "Maximum number of waiters per client and lock; further calls fail with `Busy`.",
        ),
        Key::new(
            "max_in_flight",
            POSITIVE,
            config.max_in_flight,
            "Maximum number of new lock requests in flight per client, for a rush on many locks. Excludes `strict_fifo`.",
        ),
        Key::flag(
            "strict_fifo",
            config.strict_fifo,
            "Keeps FIFO order even in overload, at the cost of throughput.",
        ),
        Key::new(
            "label",
            Range::Name(LABEL),
            config.label.as_deref(),
            "Client name, shown by `inspect` and in the `client` metric label.",
        ),
        Key::flag(
            "metrics_by_key",
            config.metrics_by_key,
            "Labels metrics with the lock key, adding series for every key.",
        ),
        Key::new(
            "allow",
            Range::Name(ALLOW),
            config.allow.as_deref(),
            "Accepts [risks](#risky-stores) with which a healthy store can grant a lock twice.",
        ),
        file(
            "tls.ca",
            tls.ca.as_deref(),
            "CA certificates to trust instead of the system roots; on Postgres and MySQL, in addition to them.",
        ),
        file(
            "tls.certificate",
            tls.certificate.as_deref(),
            "Client certificate.",
        ),
        file(
            "tls.key",
            tls.key.as_deref(),
            "Private key for the client certificate.",
        ),
    ]
}
