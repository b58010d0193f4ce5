//! Checks settings before anything is sent.

use std::{fmt, time::Duration};

use humantime_serde::re::humantime::format_duration;

use super::{
    LockConfig, StoreUrl,
    keys::{self, Range},
};
use crate::{Error, Wait};

/// An invalid setting.
#[derive(Debug)]
pub(super) struct Problem {
    pub(super) key: String,
    what: String,
}

impl Problem {
    pub(super) fn new(key: &str, what: impl Into<String>) -> Self {
        Self {
            key: key.to_owned(),
            what: what.into(),
        }
    }
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "`{}`: {}", self.key, self.what)
    }
}

impl From<Problem> for Error {
    fn from(problem: Problem) -> Self {
        Self::InvalidConfig {
            what: problem.to_string(),
        }
    }
}

pub(super) fn check(config: &LockConfig) -> Result<(), Problem> {
    if config.url.expose().is_empty() {
        return Err(Problem::new("url", "it must be set"));
    }
    check_url("url", &config.url)?;
    for (key, value) in values(config) {
        check_range(key, value)?;
    }
    check_texts(config)?;
    if let Some(renewal) = config.renewal
        && renewal >= config.ttl
    {
        let (renewal, ttl) = (shown(renewal), shown(config.ttl));
        let what = format!("it is {renewal}; it must be shorter than `ttl`, which is {ttl}");
        return Err(Problem::new("renewal", what));
    }
    check_sections(config)?;
    check_tls(config)
}

/// Checks that the store can read a URL, and looks for common mistakes.
fn check_url(key: &str, url: &StoreUrl) -> Result<(), Problem> {
    let text = url.expose();
    // A `#` in a password ends the URL for the parser, and the host would be another one.
    let is_cut = |(_, rest): (&str, &str)| rest.contains('@') && url.store() != Some("etcd");
    let read = match text.split_once('#') {
        Some((before, _)) if before.ends_with(' ') => {
            Err("` #` does not begin a comment here".to_owned())
        }
        Some(parts) if is_cut(parts) => Err("it ends at its `#`".to_owned()),
        _ => crate::connect::read(text)
            .map(drop)
            .map_err(|why| match why {
                Error::InvalidConfig { what } => what,
                other => other.to_string(),
            }),
    };
    read.map_err(|what| {
        let hint = if text.starts_with(['"', '\'']) {
            "; remove the quotes around it"
        } else if text.contains("${") || text.contains("$(") {
            "; a variable in it was not replaced by its value"
        } else if text.starts_with(['/', '.']) {
            "; write a file as `sqlite:` and its path"
        } else if has_password(text) {
            "; percent-encode special characters in a password, such as `/` as `%2F` and `#` as `%23`"
        } else {
            ""
        };
        Problem::new(key, format!("{what}{hint}"))
    })
}

fn has_password(url: &str) -> bool {
    let login = url
        .split_once("://")
        .and_then(|(_, rest)| rest.rsplit_once('@'));
    login.is_some_and(|(login, _)| login.contains(':'))
}

/// A warning for a prefix with quotes or white space around it. Some sources of settings remove them and others
/// do not, so that two programs would use different locks.
pub(super) fn ambiguous_prefix(config: &LockConfig) -> Option<String> {
    let prefix = config.prefix.as_deref()?;
    let is_around = |c: char| c.is_whitespace() || matches!(c, '"' | '\'');
    let plain = prefix.trim_matches(is_around);
    (plain != prefix).then(|| {
        format!("`prefix` is {prefix:?}; a program whose prefix is {plain:?} uses other locks")
    })
}

#[derive(Clone, Copy)]
enum Value {
    Time(Duration),
    Count(u64),
}

/// All settings with a range.
fn values(config: &LockConfig) -> Vec<(&'static str, Value)> {
    use Value::{Count, Time};
    let mut values = vec![
        ("ttl", Time(config.ttl)),
        ("operation_timeout", Time(config.operation_timeout)),
        ("max_holds", Count(config.max_holds.into())),
    ];
    let max_waiters = config.max_waiters.map(|max| Count(max.into()));
    values.extend(max_waiters.map(|max| ("max_waiters", max)));
    let wait = match config.wait {
        Wait::AtMost(limit) => Some(limit),
        Wait::No | Wait::Forever => None,
    };
    let optional = [
        ("wait", wait),
        ("max_hold", config.max_hold),
        ("renewal", config.renewal),
    ];
    values.extend(
        optional
            .map(|(key, time)| time.map(|time| (key, Time(time))))
            .into_iter()
            .flatten(),
    );
    #[cfg(feature = "redis")]
    if let Some(redis) = &config.redis {
        values.extend([
            ("redis.operation_timeout", Time(redis.operation_timeout)),
            ("redis.claim_window", Time(redis.claim_window)),
            ("redis.token_retention", Time(redis.token_retention)),
            ("redis.acks", Count(redis.acks.into())),
            ("redis.max_ttl", Time(redis.max_ttl)),
        ]);
    }
    #[cfg(feature = "postgres")]
    if let Some(postgres) = &config.postgres {
        values.extend([
            ("postgres.request_timeout", Time(postgres.request_timeout)),
            ("postgres.batch_limit", Count(postgres.batch_limit.into())),
            ("postgres.keep_idle", Time(postgres.keep_idle)),
            ("postgres.poll_interval", Time(postgres.poll_interval)),
        ]);
        let sweep = postgres.sweep_interval;
        values.extend(sweep.map(|every| ("postgres.sweep_interval", Time(every))));
    }
    #[cfg(feature = "etcd")]
    if let Some(etcd) = &config.etcd {
        values.extend([
            ("etcd.operation_timeout", Time(etcd.operation_timeout)),
            ("etcd.lease_pool", Count(etcd.lease_pool.into())),
        ]);
    }
    #[cfg(feature = "zookeeper")]
    if let Some(zookeeper) = &config.zookeeper {
        let limit = Time(zookeeper.operation_timeout);
        values.push(("zookeeper.operation_timeout", limit));
    }
    #[cfg(feature = "sqlite")]
    if let Some(sqlite) = &config.sqlite {
        values.extend([
            ("sqlite.busy_timeout", Time(sqlite.busy_timeout)),
            ("sqlite.poll_interval", Time(sqlite.poll_interval)),
            ("sqlite.claim_window", Time(sqlite.claim_window)),
            ("sqlite.forget_after", Time(sqlite.forget_after)),
        ]);
    }
    values
}

fn check_range(key: &str, value: Value) -> Result<(), Problem> {
    let range = keys::find(key).map(|key| key.range);
    match (value, range) {
        (Value::Time(time), Some(Range::Time(least, most, words))) => {
            if time >= least && time <= most {
                return Ok(());
            }
            let [time, least, most] = [time, least, most].map(shown);
            let mut what = format!("it is {time}; it must be between {least} and {most}");
            for word in words {
                what += &format!(", or `{word}`");
            }
            Err(Problem::new(key, what))
        }
        (Value::Count(count), Some(Range::Count(least, most))) => {
            if count >= least && count <= most {
                return Ok(());
            }
            let what = format!("it is {count}; it must be between {least} and {most}");
            Err(Problem::new(key, what))
        }
        _ => unreachable!("{key} has no such range"),
    }
}

/// Checks the texts that become a part of names in the store.
fn check_texts(config: &LockConfig) -> Result<(), Problem> {
    if let Some(label) = &config.label
        && (label.is_empty() || label.len() > 255 || label.contains(char::is_control))
    {
        let what =
            format!("it is {label:?}; it must have 1 to 255 bytes, without control characters");
        return Err(Problem::new("label", what));
    }
    let Some(prefix) = &config.prefix else {
        return Ok(());
    };
    let sized = |most| !prefix.is_empty() && prefix.len() <= most;
    let free_of = |bad: &[char]| !prefix.contains(|c: char| c.is_control() || bad.contains(&c));
    let (good, what) = match config.url.store() {
        Some("redis") => (
            sized(100) && free_of(&['{', '}']),
            "1 to 100 bytes, without braces and control characters",
        ),
        Some("etcd") => (
            sized(100) && free_of(&[':']),
            "1 to 100 bytes, without colons and control characters",
        ),
        Some("postgres") => {
            let word = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '_';
            let digit_first = prefix.starts_with(|c: char| c.is_ascii_digit());
            (
                sized(40) && prefix.chars().all(word) && !digit_first,
                "1 to 40 lower-case ASCII letters, digits and underscores, and begin with no digit",
            )
        }
        #[cfg(feature = "zookeeper")]
        Some("zookeeper") => (
            lock_zookeeper::settings::is_prefix(prefix),
            "1 to 100 bytes that are the name of a node",
        ),
        // The crate that knows its rule is not compiled in.
        #[cfg(not(feature = "zookeeper"))]
        Some("zookeeper") => return Ok(()),
        Some("sqlite") => {
            let what = "SQLite has no prefix; use a file for each application";
            return Err(Problem::new("prefix", what));
        }
        _ => {
            let what = "the memory store has no prefix";
            return Err(Problem::new("prefix", what));
        }
    };
    if good {
        return Ok(());
    }
    let what = format!("it is {prefix:?}; it must have {what}");
    Err(Problem::new("prefix", what))
}

/// Checks that only the section of the store is there, and its own rules.
fn check_sections(config: &LockConfig) -> Result<(), Problem> {
    let given: &[(&str, bool)] = &[
        #[cfg(feature = "redis")]
        ("redis", config.redis.is_some()),
        #[cfg(feature = "postgres")]
        ("postgres", config.postgres.is_some()),
        #[cfg(feature = "etcd")]
        ("etcd", config.etcd.is_some()),
        #[cfg(feature = "zookeeper")]
        ("zookeeper", config.zookeeper.is_some()),
        #[cfg(feature = "sqlite")]
        ("sqlite", config.sqlite.is_some()),
    ];
    let store = config.url.store();
    for (section, given) in given {
        if *given && Some(*section) != store {
            let what = format!(
                "this section is for another store; that of `url` is {}",
                store.unwrap_or("unknown")
            );
            return Err(Problem::new(section, what));
        }
    }
    #[cfg(feature = "postgres")]
    if let Some(postgres) = &config.postgres {
        check_postgres(postgres)?;
    }
    #[cfg(feature = "sqlite")]
    if config.sqlite.is_some() && config.url.expose().contains('?') {
        let what = "`url` has parameters; write all settings either here or there";
        return Err(Problem::new("sqlite", what));
    }
    Ok(())
}

#[cfg(feature = "postgres")]
fn check_postgres(postgres: &super::PostgresConfig) -> Result<(), Problem> {
    let schema = &postgres.schema;
    let word = |c: char| c.is_ascii_alphanumeric() || c == '_';
    if !(1..=63).contains(&schema.len())
        || !schema.chars().all(word)
        || schema.starts_with(|c: char| c.is_ascii_digit())
    {
        let what = format!(
            "it is {schema:?}; it must have 1 to 63 ASCII letters, digits and underscores, and begin \
             with no digit"
        );
        return Err(Problem::new("postgres.schema", what));
    }
    if postgres.listen_url.is_some() && !postgres.listen {
        let what = "it has no effect, since `postgres.listen` is false";
        return Err(Problem::new("postgres.listen_url", what));
    }
    if let Some(url) = &postgres.listen_url {
        if url.store() != Some("postgres") {
            let what = "it must begin with `postgres://`";
            return Err(Problem::new("postgres.listen_url", what));
        }
        check_url("postgres.listen_url", url)?;
    }
    Ok(())
}

fn check_tls(config: &LockConfig) -> Result<(), Problem> {
    let Some(tls) = &config.tls else {
        return Ok(());
    };
    if !cfg!(feature = "tls") {
        return Err(Problem::new("tls", "it needs the feature `tls`"));
    }
    if !config.url.is_for_tls() {
        let what = "`url` does not use TLS; that begins with `rediss:`, `valkeys:`, `etcds:`, `zks:` or \
                    `postgres:`";
        return Err(Problem::new("tls", what));
    }
    match (&tls.certificate, &tls.key) {
        (Some(_), None) => Err(Problem::new(
            "tls.key",
            "it is missing, although there is a certificate",
        )),
        (None, Some(_)) => Err(Problem::new(
            "tls.certificate",
            "it is missing, although there is a key",
        )),
        _ => Ok(()),
    }
}

/// Whether `text` is a valid duration for the setting `key`.
pub(super) fn is_time(key: &str, text: &str) -> bool {
    let time = super::text::duration(text);
    time.is_ok_and(|time| check_range(key, Value::Time(time)).is_ok())
}

/// Formats a duration as a user would write it; whole days as days.
pub(super) fn shown(time: Duration) -> String {
    const DAY: u64 = 24 * 60 * 60;
    match (time.as_secs(), time.subsec_nanos()) {
        (seconds, 0) if seconds > DAY && seconds % DAY == 0 => format!("{}days", seconds / DAY),
        _ => format_duration(time).to_string(),
    }
}
