//! Loads only the settings that select the locks, for tools that share an application's configuration.

use std::collections::BTreeMap;

use config::{Map, Value, ValueKind};
use lock_core::backend::{
    config::{Key, Range, Value as KeyValue},
    url::redact,
};

use super::{
    LockConfig, StoreUrl,
    check::{ambiguous_prefix, check, is_valid_duration},
    keys::{self, KEYS, format_value, in_section},
    load::{LockConfigLoader, Source, merge},
};
use crate::{Result, split_token_offset, store_of, stores::Store};

/// The settings that select the locks; from [`LockConfigLoader::load_store`].
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct StoreSettings {
    /// The store with its options, `ttl` and `operation_timeout`; everything else is at its default.
    pub config: LockConfig,
    /// Every setting that has a value, without secrets. A URL shows only its scheme, host, port and path.
    pub in_force: Vec<SettingInForce>,
    /// Warnings about settings that are ignored or may have an unintended effect.
    pub passed_over: Vec<String>,
}

/// A setting with its value and its origin.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct SettingInForce {
    /// The key, such as `redis.claim_window`.
    pub key: &'static str,
    /// The value as a user would write it, without secrets.
    pub value: String,
    /// The file or the variable; `None` for a default.
    pub origin: Option<String>,
}

impl LockConfigLoader {
    /// Reads only the settings that decide which locks are used: `url`, `prefix`, `tls`, the section of the
    /// store and the settings of a move; and also `ttl` and `operation_timeout`.
    ///
    /// This is for tools that use an application's locks, but have their own options for holding and waiting. It
    /// ignores unknown variables and settings for other stores; [`StoreSettings::passed_over`] lists them.
    ///
    /// # Errors
    ///
    /// Same as [`load`](Self::load), for these settings.
    pub fn load_store(self) -> Result<StoreSettings> {
        let mut sources = self.read()?;
        let last = |key| {
            let url = sources.iter().rev().find_map(|(_, values)| values.get(key));
            url.map(|url| StoreUrl::new(url.to_string()))
        };
        let urls = [Some(last("url").unwrap_or_default()), last("also")];
        let urls: Vec<_> = urls.into_iter().flatten().collect();
        let mut passed_over = Vec::new();
        for (source, values) in &mut sources {
            retain(source, values, &urls, &mut passed_over);
        }
        let (config, origins, values) = merge(sources, check)?;
        passed_over.extend(ambiguous_prefix(&config));
        let values = flatten(&values);
        let used = KEYS
            .iter()
            .filter(|key| relevance(&key.name, &urls) == Relevance::Used);
        let in_url = keys_in_url(&config);
        let in_force = used.filter_map(|key| {
            let name = key.name.as_str();
            let (value, source) = match (in_url.iter().find(|it| it.name == name), values.get(name))
            {
                (Some(in_url), _) => (format_value(&in_url.value)?, "url"),
                (_, Some(url)) if matches!(key.range, Range::Url) => (redact(url), name),
                (_, Some(value)) => (value.clone(), name),
                (_, None) => (format_value(&key.value)?, name),
            };
            Some(SettingInForce {
                key: name,
                value,
                origin: origins.get(source).cloned(),
            })
        });
        Ok(StoreSettings {
            in_force: in_force.collect(),
            config,
            passed_over,
        })
    }
}

/// Returns the keys that take their value from the URL.
fn keys_in_url(config: &LockConfig) -> Vec<Key> {
    let (url, offset) = split_token_offset(config.url.expose()).unwrap_or_default();
    let mut keys = Vec::new();
    if let (Some(offset), Some(key)) = (offset, keys::find("token_offset")) {
        let value = KeyValue::Count(offset.get());
        keys.push(Key {
            value,
            ..key.clone()
        });
    }
    let Some(store) = Store::of(&url) else {
        return keys;
    };
    let defaults = store.defaults();
    let section = config.sections().find(|(name, _)| *name == store.name);
    if let Some(section) = section.map(|(_, section)| section).or(defaults.as_deref()) {
        keys.extend(in_section(store.name, section.keys_in_url(&url)));
    }
    keys
}

/// Whether a setting applies to a tool.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Relevance {
    Used,
    /// The setting affects only holding and waiting, or is unknown.
    Ignored,
    /// The setting is for another store.
    OtherStore,
}

/// Classifies a key or a section. It is used if it applies to any of the stores.
fn relevance(name: &str, urls: &[StoreUrl]) -> Relevance {
    let uses = urls.iter().map(|url| relevance_for(name, url));
    uses.reduce(|first, second| {
        if first == Relevance::OtherStore {
            second
        } else {
            first
        }
    })
    .unwrap_or(Relevance::Ignored)
}

fn relevance_for(name: &str, url: &StoreUrl) -> Relevance {
    let url = url.expose();
    // For a store that is not compiled in, opening it reports that instead.
    let defaults = Store::of(url).and_then(Store::defaults);
    let descriptor = defaults.as_ref().map(|it| it.descriptor());
    let fits = match name.split('.').next().unwrap_or(name) {
        "url" | "also" | "also_prefix" | "move" | "token_offset" | "ttl" | "operation_timeout" => {
            true
        }
        "prefix" => descriptor.is_none_or(|it| it.prefix.is_ok()),
        "tls" => descriptor.is_none_or(|it| it.may_use_tls(url)),
        section if keys::store_of_section(section).is_some() => {
            store_of(url) == Some(section)
                && defaults.is_none_or(|it| it.conflict_with(url).is_none())
        }
        _ => return Relevance::Ignored,
    };
    if fits {
        Relevance::Used
    } else {
        Relevance::OtherStore
    }
}

/// Removes the unused settings. An unknown key in a file is kept, so that it causes an error later.
fn retain(
    source: &Source,
    values: &mut Map<String, Value>,
    urls: &[StoreUrl],
    passed_over: &mut Vec<String>,
) {
    let is_known = |name: &str| keys::find(name).is_some();
    let mut warn = |name: &str, reason: &str| {
        passed_over.push(format!(
            "`{name}` has no effect: {reason} ({})",
            source.origin(name)
        ));
    };
    let (other_store, unknown) = (
        "it does not apply to this store",
        "there is no such setting",
    );
    values.retain(
        |name, value| match (&mut value.kind, relevance(name, urls)) {
            (ValueKind::Table(section), Relevance::OtherStore) => {
                for key in section.keys() {
                    warn(&format!("{name}.{key}"), other_store);
                }
                false
            }
            (_, Relevance::OtherStore) => {
                warn(name, other_store);
                false
            }
            (ValueKind::Table(section), Relevance::Used) if source.is_variables() => {
                section.retain(|key, _| {
                    let name = format!("{name}.{key}");
                    let is_known = is_known(&name);
                    if !is_known {
                        warn(&name, unknown);
                    }
                    is_known
                });
                !section.is_empty()
            }
            // Other programs and earlier versions may ignore these, so a wrong value is not an error here.
            (_, Relevance::Used)
                if name == "ttl" && source.is_variables() || name == "operation_timeout" =>
            {
                let is_valid = is_valid_duration(name, &value.to_string());
                if !is_valid {
                    warn(name, "it is not a duration such as 30s, or out of range");
                }
                is_valid
            }
            (_, Relevance::Used) => true,
            (_, Relevance::Ignored) if is_known(name) => false,
            (_, Relevance::Ignored) if source.is_variables() => {
                warn(name, unknown);
                false
            }
            (_, Relevance::Ignored) => true,
        },
    );
}

/// Returns the values by their dotted keys.
fn flatten(values: &Map<String, Value>) -> BTreeMap<String, String> {
    let mut flatten = BTreeMap::new();
    for (name, value) in values {
        match &value.kind {
            ValueKind::Table(section) => {
                let section = section
                    .iter()
                    .filter(|(_, value)| value.kind != ValueKind::Nil);
                flatten.extend(
                    section.map(|(key, value)| (format!("{name}.{key}"), value.to_string())),
                );
            }
            ValueKind::Nil => {}
            _ => drop(flatten.insert(name.clone(), value.to_string())),
        }
    }
    flatten
}
