//! Validates settings before any I/O.

use std::time::Duration;

use humantime::format_duration;
use lock_core::backend::{
    NameRule,
    config::{InvalidSetting, Key, Range, StoreConfig, Target, Value, duration},
    tls::{self, NEEDS_FEATURE},
    url::has_scheme,
};

use super::{LockConfig, keys};
use crate::{
    Error,
    connect::{ONLY_AS_ALSO, is_plain},
    split_token_offset, store_of,
    stores::Store,
};

/// Checks the settings for a store that distlock opens itself.
pub(super) fn check(config: &LockConfig) -> Result<(), InvalidSetting> {
    let url = config.url.expose();
    if url.is_empty() {
        return Err(InvalidSetting::new("url", "it must be set"));
    }
    check_url("url", url)?;
    if is_plain(url) {
        return Err(InvalidSetting::new("url", ONLY_AS_ALSO));
    }
    check_options(config)
}

/// Like [`check`], but `url` may name a store that the application opens itself.
pub(super) fn check_for_any_store(config: &LockConfig) -> Result<(), InvalidSetting> {
    let url = config.url.expose();
    // RFC 3986, section 3.1
    let is_scheme = |text: &str| {
        text.starts_with(|c: char| c.is_ascii_alphabetic())
            && text
                .chars()
                .all(|c| c.is_ascii_alphanumeric() || "+-.".contains(c))
    };
    match url.split_once("://") {
        // `LockConfig::client` would ignore `also`, and so allow two holders during a move.
        Some((scheme, _))
            if is_scheme(scheme) && Store::of(url).is_none() && config.also.is_none() =>
        {
            check_options(config)
        }
        _ => check(config),
    }
}

fn check_options(config: &LockConfig) -> Result<(), InvalidSetting> {
    let url = config.url.expose();
    for key in keys::client_keys(config) {
        check_value(&key, &key.value)?;
    }
    if let Some(renewal) = config.renewal
        && renewal >= config.ttl
    {
        let (renewal, ttl) = (format_limit(renewal), format_limit(config.ttl));
        let message = format!("it is {renewal}; it must be shorter than `ttl`, which is {ttl}");
        return Err(InvalidSetting::new("renewal", message));
    }
    if config.max_in_flight.is_some() && config.strict_fifo {
        let message =
            "it is part of admission control, which `strict_fifo` turns off; remove one of them";
        return Err(InvalidSetting::new("max_in_flight", message));
    }
    check_token_offset(config)?;
    check_also(config)?;
    if let Some(prefix) = &config.prefix {
        let users = if config.also_prefix.is_some() { 1 } else { 2 };
        check_prefix("prefix", prefix, config.urls().take(users))?;
        check_plain_prefix(prefix)?;
    }
    for (name, section) in config.sections() {
        let fits = |url: &&str| store_of(url) == Some(name) && section.conflict_with(url).is_none();
        check_section(name, section, config.urls().find(fits).unwrap_or(url))?;
    }
    check_tls(config)?;
    check_targets(config)
}

fn check_token_offset(config: &LockConfig) -> Result<(), InvalidSetting> {
    match split_token_offset(config.url.expose()) {
        Ok((_, Some(in_url))) if ![0, in_url.get()].contains(&config.token_offset) => {
            let message = format!(
                "it is {}, but `url` has {}",
                config.token_offset,
                in_url.get()
            );
            Err(InvalidSetting::new("token_offset", message))
        }
        _ => Ok(()),
    }
}

/// Checks the settings of a move.
fn check_also(config: &LockConfig) -> Result<(), InvalidSetting> {
    let Some(also) = &config.also else {
        // A forgotten `also` would skip a phase of the move.
        let unused = [
            ("move", &config.move_name),
            ("also_prefix", &config.also_prefix),
        ];
        return match unused.iter().find(|(_, value)| value.is_some()) {
            Some((key, _)) => Err(InvalidSetting::new(
                key,
                "it is set, but `also` is not; set or remove both",
            )),
            None => Ok(()),
        };
    };
    let url = also.expose();
    check_url("also", url)?;
    if let Some(prefix) = &config.also_prefix {
        check_prefix("also_prefix", prefix, [url].into_iter())?;
    }
    if *also == config.url && config.old_prefix() == config.new_prefix() {
        return Err(InvalidSetting::new(
            "also",
            "it names the same store as `url`",
        ));
    }
    if is_plain(url) && config.move_name.is_some() {
        let message = "plain locks have no fencing tokens to continue; remove it";
        return Err(InvalidSetting::new("move", message));
    }
    Ok(())
}

/// Checks a prefix against the rules of each store. Fails if none of the stores supports prefixes.
fn check_prefix<'a>(
    key: &str,
    prefix: &str,
    urls: impl Iterator<Item = &'a str>,
) -> Result<(), InvalidSetting> {
    let mut unused = Vec::new();
    let mut is_used = false;
    for url in urls {
        // Only a store's own crate knows its rules.
        match Store::of(url)
            .and_then(Store::descriptor)
            .map(|it| it.prefix)
        {
            _ if is_plain(url) => unused.push("plain locks have no prefix; use `?key=` in the URL"),
            Some(Err(message)) => unused.push(message),
            rule => {
                is_used = true;
                rule.and_then(Result::ok)
                    .map_or(Ok(()), |rule| check_name(key, rule, prefix))?;
            }
        }
    }
    match unused.first() {
        Some(message) if !is_used => Err(InvalidSetting::new(key, *message)),
        _ => Ok(()),
    }
}

/// Checks that the store can parse `url`, and looks for common mistakes.
fn check_url(key: &str, url: &str) -> Result<(), InvalidSetting> {
    let descriptor = Store::of(url).and_then(Store::descriptor);
    let allows_raw_password = descriptor.is_some_and(|it| it.allows_raw_password);
    let message = match url.split_once('#') {
        Some((before, _)) if before.ends_with(' ') => {
            "` #` does not begin a comment here".to_owned()
        }
        // The parser would mistake the username for the host.
        Some((_, after)) if after.contains('@') && !allows_raw_password => {
            "an unescaped `#` truncates the URL".to_owned()
        }
        _ => match crate::connect::prepare(Target::new(url)) {
            Ok(_) => return Ok(()),
            Err(Error::InvalidConfig { what }) => what,
            Err(other) => other.to_string(),
        },
    };
    // A message names a parameter only if the name cannot be part of an unescaped password.
    let names_parameter = message.contains("parameter `") && !message.contains("`…`");
    let hint = if url.starts_with(['"', '\'']) {
        "; remove the quotes around it"
    } else if url.contains("${") || url.contains("$(") {
        "; it contains an unexpanded variable"
    } else if url.starts_with(['/', '.']) {
        "; write a file as `sqlite:` and its path"
    } else if has_password(url) && !names_parameter {
        "; percent-encode special characters in a password, such as `/` as `%2F` and `#` as `%23`"
    } else {
        ""
    };
    Err(InvalidSetting::new(key, format!("{message}{hint}")))
}

fn has_password(url: &str) -> bool {
    let login = url
        .split_once("://")
        .and_then(|(_, rest)| rest.rsplit_once('@'));
    login.is_some_and(|(login, _)| login.contains(':'))
}

/// Checks that a section belongs to the store of `url`, and that its values are valid.
fn check_section(name: &str, section: &dyn StoreConfig, url: &str) -> Result<(), InvalidSetting> {
    let store = store_of(url).unwrap_or("unknown");
    if name != store {
        let message = format!("this section is for another store; the store of `url` is {store}");
        return Err(InvalidSetting::new(name, message));
    }
    if let Some(message) = section.conflict_with(url) {
        return Err(InvalidSetting::new(name, message));
    }
    section.check()?;
    let schemes = section.descriptor().schemes;
    for key in keys::in_section(name, section.keys()) {
        match &key.value {
            Value::Url(url) if has_scheme(url.expose(), schemes) => {
                check_url(&key.name, url.expose())?
            }
            Value::Url(_) => {
                let message = format!("it must begin with `{}://`", schemes[0]);
                return Err(InvalidSetting::new(&key.name, message));
            }
            value => check_value(&key, value)?,
        }
    }
    Ok(())
}

/// Checks `value` against the range of `key`. Deserialization has already checked keywords.
fn check_value(key: &Key, value: &Value) -> Result<(), InvalidSetting> {
    let message = match (value, key.range) {
        (&Value::Time(time), Range::Time(min, max, words)) if !(min..=max).contains(&time) => {
            let [time, min, max] = [time, min, max].map(format_limit);
            let words: String = words.iter().map(|word| format!(", or `{word}`")).collect();
            format!("it is {time}; it must be between {min} and {max}{words}")
        }
        (Value::Count(count), Range::Count(min, max)) if !(min..=max).contains(count) => {
            format!("it is {count}; it must be between {min} and {max}")
        }
        (Value::Text(text), Range::Name(rule)) => return check_name(&key.name, rule, text),
        _ => return Ok(()),
    };
    Err(InvalidSetting::new(&key.name, message))
}

fn check_name(key: &str, rule: NameRule, name: &str) -> Result<(), InvalidSetting> {
    if (rule.is_valid)(name) {
        return Ok(());
    }
    let message = format!("it is {name:?}; it must have {}", rule.expected);
    Err(InvalidSetting::new(key, message))
}

/// Describes a URL to which the `tls` settings do not apply.
pub(super) fn without_tls(url: &str) -> String {
    let descriptor = Store::of(url).and_then(Store::descriptor);
    match descriptor.map_or(&[][..], |it| it.tls_schemes) {
        [] => "the store of `url` does not use TLS".to_owned(),
        schemes => format!(
            "`url` does not use TLS; a TLS URL begins with `{}:`",
            schemes.join(":` or `")
        ),
    }
}

fn check_tls(config: &LockConfig) -> Result<(), InvalidSetting> {
    let Some(tls) = &config.tls else {
        return Ok(());
    };
    if !tls::IS_ENABLED {
        return Err(InvalidSetting::new("tls", format!("it {NEEDS_FEATURE}")));
    }
    // `None` for a store that is not compiled in.
    let descriptor = |url| Store::of(url)?.descriptor();
    let may_use_tls = |url| descriptor(url).is_none_or(|it| it.may_use_tls(url));
    if !config.urls().any(may_use_tls) {
        return Err(InvalidSetting::new("tls", without_tls(config.url.expose())));
    }
    match (&tls.certificate, &tls.key) {
        (Some(_), None) => Err(InvalidSetting::new(
            "tls.key",
            "it is required if a certificate is set",
        )),
        (None, Some(_)) => Err(InvalidSetting::new(
            "tls.certificate",
            "it is required if a key is set",
        )),
        _ => Ok(()),
    }
}

/// Rejects quotes and whitespace around the prefix. Some sources of settings strip them and others do not, so two programs
/// would use different locks.
fn check_plain_prefix(prefix: &str) -> Result<(), InvalidSetting> {
    let plain = prefix.trim_matches(|c: char| c.is_whitespace() || matches!(c, '"' | '\''));
    if plain == prefix {
        return Ok(());
    }
    let message = format!(
        "it is {prefix:?}, which selects other locks than {plain:?}; remove the quotes or whitespace around it"
    );
    Err(InvalidSetting::new("prefix", message))
}

/// Checks each URL against the other settings.
fn check_targets(config: &LockConfig) -> Result<(), InvalidSetting> {
    let ttl = Some(config.ttl).filter(|ttl| *ttl != LockConfig::default().ttl);
    let stores = [("url", config.new_prefix()), ("also", config.old_prefix())];
    for (url, (key, prefix)) in config.urls().zip(stores) {
        let (url, _) = split_token_offset(url).unwrap_or_default();
        let (target, section) = config.target(&url, prefix);
        let defaults = Store::of(&url).and_then(Store::defaults);
        if let Some(section) = section.or(defaults.as_deref())
            && let Err(Error::InvalidConfig { what }) = section.check_target(target, ttl)
        {
            // A message that begins with a key is about that setting.
            let named = what.strip_prefix('`').and_then(|it| it.split_once("`: "));
            let (key, what) = named.unwrap_or((key, &what));
            return Err(InvalidSetting::new(key, what));
        }
    }
    Ok(())
}

/// Whether `text` is a valid duration for the key `name`.
pub(super) fn is_valid_duration(name: &str, text: &str) -> bool {
    let (key, time) = (keys::find(name), duration::parse(text).ok());
    key.zip(time)
        .is_some_and(|(key, time)| check_value(key, &time.into()).is_ok())
}

/// Formats a duration as a user would write it, with days as the largest unit.
pub(super) fn format_limit(time: Duration) -> String {
    const DAY: u64 = 24 * 60 * 60;
    match (time.as_secs(), time.subsec_nanos()) {
        (seconds, 0) if seconds > DAY && seconds % DAY == 0 => format!("{}days", seconds / DAY),
        _ => format_duration(time).to_string(),
    }
}
