//! All keys with their ranges and defaults, for validation and for docs/configuration.md.

use std::sync::LazyLock;

use humantime::format_duration;
use lock_core::backend::config::{Key, Keys, Range, Value};

use super::LockConfig;
use crate::stores::{MEMORY, STORES, Store};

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

/// Returns the keys outside the stores' sections, with their values in `config`.
pub(super) fn client_keys(config: &LockConfig) -> Vec<Key> {
    let mut keys = config.keys();
    for key in &mut keys {
        match key.name.as_str() {
            "url" if config.url.expose().is_empty() => key.value = Value::Unset,
            "prefix" => key.value = Value::Text(config.new_prefix().to_owned()),
            // `move` is a keyword, so its field has another name.
            "move_name" => key.name = "move".to_owned(),
            _ => {}
        }
    }
    let tls = config.tls.clone().unwrap_or_default();
    keys.extend(in_section("tls", tls.keys()));
    keys
}
