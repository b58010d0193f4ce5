//! URL parameters and variables that distlock does not know, and what to use instead.
//!
//! One rule covers them all. If the setting that a name resembles could select other locks or protect them, the name is refused,
//! unless its value is in force anyway. Any other name gets a warning.

use std::fmt;

use super::config::Keys;
use crate::{Error, Result};

/// The client's keys, which users may mistake for URL parameters. The `distlock` crate declares them, and one of its tests
/// checks that none is missing here.
pub const CLIENT_KEYS: &str = "prefix also also_prefix move token_offset ttl wait max_hold renewal operation_timeout \
    max_holds max_waiters max_in_flight strict_fifo label metrics_by_key allow tls.ca tls.certificate tls.key";

/// Returns the name of a parameter for a message, or `…` if it may be part of a password that
/// contains a `?`.
pub fn shown_name(name: &str, query: Option<&str>) -> String {
    let may_be_secret = query.is_some_and(|query| query.contains('@'));
    if may_be_secret { "…" } else { name }.to_owned()
}

/// The settings that select the locks or protect them.
const DECISIVE: &str = "url prefix also also_prefix move token_offset tls.ca tls.certificate tls.key redis.acks \
    postgres.schema postgres.synchronous_commit mysql.schema";

/// Other programs' names for a setting, [normalized](normalize).
const SYNONYMS: [(&str, &str); 6] = [
    (
        "url",
        "url urls uri dsn store backend config db dbname database service socket unixsocket cloudsqlinstance \
         endpoints",
    ),
    ("prefix", "keyprefix lockprefix namespace"),
    ("schema", "currentschema searchpath"),
    ("tlsca", "sslcacerts sslrootcert sslca ca cacert"),
    ("tlscertificate", "sslcertfile tlscert"),
    ("tlskey", "sslkeyfile"),
];

/// Whether the setting `key` selects the locks or protects them.
pub fn is_decisive(key: &str) -> bool {
    DECISIVE.split_whitespace().any(|it| it == key)
}

/// A URL parameter that has no effect.
#[derive(Clone)]
pub struct Ignored {
    /// The name, which may be part of a password.
    pub name: String,
    /// The value, which may be a secret.
    pub value: String,
    shown: String,
}

impl Ignored {
    /// Takes a decoded parameter of `query`.
    pub fn new(name: &str, value: &str, query: Option<&str>) -> Self {
        Self {
            name: name.to_owned(),
            value: value.to_owned(),
            shown: shown_name(name, query),
        }
    }
}

impl fmt::Debug for Ignored {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.shown.fmt(f)
    }
}

impl PartialEq<&str> for Ignored {
    fn eq(&self, name: &&str) -> bool {
        self.shown == *name
    }
}

/// Applies the rule to the parameters of a URL. `is_in_force` takes the key of a setting and a value. For the key `url`, that
/// value may be the database.
///
/// # Errors
///
/// Names the parameter and its setting, but not its value.
pub fn check_ignored(
    store: &str,
    section: &dyn Keys,
    parameters: &[Ignored],
    is_in_force: impl Fn(&str, &str) -> bool,
) -> Result<()> {
    for Ignored { name, value, shown } in parameters {
        let key = setting(&store.to_ascii_lowercase(), section, name);
        if key
            .is_some_and(|key| is_decisive(&key) && !value.is_empty() && !is_in_force(&key, value))
        {
            let advice = advice(store, section, name);
            return Err(Error::InvalidConfig {
                what: format!(
                    "the parameter `{shown}` of the {store} URL would be ignored{advice}"
                ),
            });
        }
    }
    Ok(())
}

/// Logs a warning for each parameter that has no effect.
pub fn warn_ignored(store: &str, section: &dyn Keys, parameters: &[Ignored]) {
    for Ignored { shown: name, .. } in parameters {
        let advice = advice(store, section, name);
        tracing::warn!("the parameter {name:?} of the {store} URL is ignored{advice}");
    }
}

/// Returns a clause that names the setting which `parameter` resembles, or an empty string.
pub fn advice(store: &str, section: &dyn Keys, parameter: &str) -> String {
    match setting(&store.to_ascii_lowercase(), section, parameter) {
        None => String::new(),
        Some(key) if key == "url" => {
            "; write the server as the URL's host, and the database as its path".to_owned()
        }
        Some(key) => {
            let variable = key.replace('.', "__").to_ascii_uppercase();
            format!(
                "; `{key}` is a setting: use DISTLOCK_{variable}, a configuration file or a builder"
            )
        }
    }
}

/// Returns the [`advice`] for all parameters of a query.
pub fn advice_for_query(store: &str, section: &dyn Keys, query: &str) -> String {
    let names = query.split('&').filter_map(|it| it.split('=').next());
    names.map(|name| advice(store, section, name)).collect()
}

/// Returns the key of the setting that a name resembles. The store's own `section` comes before the client's keys.
pub fn setting(store: &str, section: &dyn Keys, name: &str) -> Option<String> {
    let parameter = normalize(name);
    let is_synonym = |(_, names): &&(_, &str)| names.split_whitespace().any(|it| it == parameter);
    let parameter = match SYNONYMS.iter().find(is_synonym) {
        Some(("url", _)) => return Some("url".to_owned()),
        Some((name, _)) => name,
        None => &*parameter,
    };
    for own in section.keys() {
        let key = format!("{store}.{}", own.name);
        if parameter == normalize(&own.name) || parameter == normalize(&key) {
            return Some(key);
        }
    }
    let mut keys = CLIENT_KEYS.split_whitespace();
    keys.find(|key| parameter == normalize(key))
        .map(String::from)
}

/// Returns the letters and digits of `name` in lowercase, so that `sslMode` equals `ssl_mode`.
pub fn normalize(name: &str) -> String {
    let kept = name.chars().filter(char::is_ascii_alphanumeric);
    kept.map(|c| c.to_ascii_lowercase()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backend::config::{Key, Range, Value};

    /// A section with a single key.
    struct Section(&'static str);

    impl Keys for Section {
        fn keys(&self) -> Vec<Key> {
            vec![Key::new(self.0, Range::Text(""), Value::Unset, "")]
        }
    }

    #[test]
    fn advice_names_setting_similar_to_parameter() {
        for (store, parameter, key) in [
            ("redis", "prefix", Some("prefix")),
            ("redis", "keyPrefix", Some("prefix")),
            ("redis", "TTL", Some("ttl")),
            ("redis", "tls_ca", Some("tls.ca")),
            (
                "redis",
                "operation-timeout",
                Some("redis.operation_timeout"),
            ),
            ("redis", "schema", None),
            ("postgres", "schema", Some("postgres.schema")),
            ("postgres", "postgres.schema", Some("postgres.schema")),
            ("postgres", "search_path", Some("postgres.schema")),
            ("postgres", "operation_timeout", Some("operation_timeout")),
            ("postgres", "connection_limit", None),
            ("postgres", "…", None),
        ] {
            let section = match store {
                "redis" => Section("operation_timeout"),
                _ => Section("schema"),
            };
            assert_eq!(
                setting(store, &section, parameter).as_deref(),
                key,
                "{parameter}"
            );
        }
        let advice = advice("Postgres", &Section("schema"), "schema");
        assert!(advice.contains("DISTLOCK_POSTGRES__SCHEMA"), "{advice}");
    }
}
