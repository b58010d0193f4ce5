//! URL parameters that a store does not know, and what to use instead.

/// The setting keys, which users may mistake for URL parameters. A test in `distlock` checks that none is missing.
pub const SETTINGS: &[(&str, &str)] = &[
    (
        "",
        "prefix also also_prefix move token_offset ttl wait max_hold renewal operation_timeout max_holds \
         max_waiters max_in_flight strict_fifo label metrics_by_key tls.ca tls.certificate tls.key",
    ),
    (
        "redis",
        "operation_timeout claim_window token_retention acks max_ttl",
    ),
    (
        "postgres",
        "schema schema_mode listen_url listen pooler synchronous_commit request_timeout batch_limit \
         sweep_interval keep_idle poll_interval",
    ),
    (
        "mysql",
        "schema schema_mode operation_timeout poll_interval sweep_interval keep_idle",
    ),
    ("etcd", "operation_timeout lease_pool"),
    ("zookeeper", "operation_timeout"),
    (
        "sqlite",
        "busy_timeout poll_interval claim_window forget_after",
    ),
];

/// Returns the name of a parameter for a message, or `…` if it may be part of a password that
/// contains a `?`.
pub fn shown_name(name: &str, query: Option<&str>) -> String {
    let may_be_secret = query.is_some_and(|query| query.contains('@'));
    if may_be_secret { "…" } else { name }.to_owned()
}

/// Logs a warning for each parameter that has no effect. Pass names from [`shown_name`].
pub fn warn_ignored(store: &str, parameters: &[String]) {
    for parameter in parameters {
        let advice = advice(store, parameter);
        tracing::warn!("the parameter {parameter:?} of the {store} URL is ignored{advice}");
    }
}

/// Returns a clause that names the setting which `parameter` resembles, or an empty string.
pub fn advice(store: &str, parameter: &str) -> String {
    let Some(key) = setting(&store.to_ascii_lowercase(), parameter) else {
        return String::new();
    };
    let variable = key.replace('.', "__").to_ascii_uppercase();
    format!("; `{key}` is a setting: use DISTLOCK_{variable}, a configuration file or a builder")
}

/// Returns the [`advice`] for all parameters of a query.
pub fn advice_for_query(store: &str, query: &str) -> String {
    let names = query.split('&').filter_map(|it| it.split('=').next());
    names.map(|name| advice(store, name)).collect()
}

/// Returns the key of the setting that `parameter` resembles. A store's own section comes before the client's keys.
fn setting(store: &str, parameter: &str) -> Option<String> {
    let parameter = normalize(parameter);
    // Other drivers' names for the same things.
    let parameter = match &*parameter {
        "keyprefix" | "namespace" => "prefix",
        "currentschema" | "searchpath" => "schema",
        "sslcacerts" => "tlsca",
        "sslcertfile" => "tlscertificate",
        "sslkeyfile" => "tlskey",
        other => other,
    };
    for (section, names) in SETTINGS.iter().rev() {
        for name in names.split_whitespace() {
            let key = match *section {
                "" => name.to_owned(),
                section if section == store => format!("{section}.{name}"),
                _ => break,
            };
            if parameter == normalize(name) || parameter == normalize(&key) {
                return Some(key);
            }
        }
    }
    None
}

/// Returns the letters and digits of `name` in lowercase, so that `sslMode` equals `ssl_mode`.
pub fn normalize(name: &str) -> String {
    let kept = name.chars().filter(char::is_ascii_alphanumeric);
    kept.map(|c| c.to_ascii_lowercase()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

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
            assert_eq!(setting(store, parameter).as_deref(), key, "{parameter}");
        }
        let advice = advice("Postgres", "schema");
        assert!(advice.contains("DISTLOCK_POSTGRES__SCHEMA"), "{advice}");
    }
}
