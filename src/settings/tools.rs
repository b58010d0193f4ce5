//! The settings that decide which locks are used, for tools next to an application.

use std::collections::BTreeMap;

use config::{Map, Value, ValueKind};

use super::{
    LockConfig, StoreUrl,
    check::{ambiguous_prefix, is_time},
    keys::{self, KEYS},
    load::{LockConfigLoader, Source, merge},
};
use crate::Result;

/// The settings that decide which locks are used; from [`LockConfigLoader::load_store`].
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct StoreSettings {
    /// The store with its options, and the `ttl`; everything else is at its default.
    pub config: LockConfig,
    /// Every setting with a value, without secrets: of a URL, only scheme, host, port and path.
    pub in_force: Vec<SettingInForce>,
    /// Warnings about settings without effect, or with an effect that was perhaps not intended.
    pub passed_over: Vec<String>,
}

/// A setting with its value and its origin.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct SettingInForce {
    /// Its key, such as `redis.claim_window`.
    pub key: &'static str,
    /// Its value as a user would write it, without secrets.
    pub value: String,
    /// The file or the variable; `None` for a default.
    pub origin: Option<String>,
}

impl LockConfigLoader {
    /// Reads only the settings that decide which locks are used: `url`, `prefix`, `tls` and the section of the
    /// store; and also `ttl`.
    ///
    /// It is for tools that use the locks of an application, but hold them and wait for them in their own way.
    /// It ignores variables that are no settings, and settings for other stores;
    /// [`StoreSettings::passed_over`] lists them.
    ///
    /// # Errors
    ///
    /// Those of [`load`](Self::load), for these settings.
    pub fn load_store(self) -> Result<StoreSettings> {
        let mut sources = self.read()?;
        let url = sources
            .iter()
            .rev()
            .find_map(|(_, values)| values.get("url"));
        let url = StoreUrl::new(url.map(Value::to_string).unwrap_or_default());
        let mut passed_over = Vec::new();
        for (source, values) in &mut sources {
            retain(source, values, &url, &mut passed_over);
        }
        let (config, origins, values) = merge(sources)?;
        passed_over.extend(ambiguous_prefix(&config));
        let values = flat(&values);
        let used = KEYS.iter().filter(|key| use_of(key.name, &url) == Use::Yes);
        let from_url = from_url(&config);
        let in_force = used.filter_map(|key| {
            if let Some(value) = from_url.get(key.name) {
                return Some(SettingInForce {
                    key: key.name,
                    value: value.clone(),
                    origin: origins.get("url").cloned(),
                });
            }
            let value = match values.get(key.name) {
                Some(value) if key.name.ends_with("url") => StoreUrl::new(value).to_string(),
                Some(value) => value.clone(),
                None => key.default.written()?,
            };
            Some(SettingInForce {
                key: key.name,
                value,
                origin: origins.get(key.name).cloned(),
            })
        });
        Ok(StoreSettings {
            in_force: in_force.collect(),
            config,
            passed_over,
        })
    }
}

/// The settings that are at their defaults, but have a value in the URL.
#[cfg(feature = "redis")]
fn from_url(config: &LockConfig) -> BTreeMap<&'static str, String> {
    use humantime_serde::re::humantime::format_duration;

    let mut values = BTreeMap::new();
    let Ok(builder) = lock_redis::RedisLock::builder(config.url.expose()) else {
        return values;
    };
    let (acks, max_ttl) = builder.url_options();
    let (set, default) = (
        config.redis.clone().unwrap_or_default(),
        super::RedisConfig::default(),
    );
    if set.acks == default.acks && acks != default.acks {
        values.insert("redis.acks", acks.to_string());
    }
    if set.max_ttl == default.max_ttl && max_ttl != default.max_ttl {
        values.insert("redis.max_ttl", format_duration(max_ttl).to_string());
    }
    values
}

#[cfg(not(feature = "redis"))]
fn from_url(_: &LockConfig) -> BTreeMap<&'static str, String> {
    BTreeMap::new()
}

/// What a tool does with a setting.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Use {
    Yes,
    /// It concerns holding and waiting.
    No,
    /// It is for another store.
    Unfit,
}

/// How a tool uses a key or a section.
fn use_of(name: &str, url: &StoreUrl) -> Use {
    let store = url.store();
    let section = name.split('.').next().unwrap_or(name);
    let fits = match section {
        "url" | "ttl" => true,
        "prefix" => matches!(store, Some("redis" | "postgres" | "etcd" | "zookeeper")),
        "tls" => url.is_for_tls(),
        // If the URL has parameters, they count instead.
        "sqlite" => store == Some("sqlite") && !url.expose().contains('?'),
        "redis" | "postgres" | "etcd" | "zookeeper" => store == Some(section),
        _ => return Use::No,
    };
    if fits { Use::Yes } else { Use::Unfit }
}

/// Removes settings that are not used. An unknown key in a file stays, and is an error.
fn retain(
    source: &Source,
    values: &mut Map<String, Value>,
    url: &StoreUrl,
    passed_over: &mut Vec<String>,
) {
    let is_known = |name: &str| keys::find(name).is_some();
    let mut pass = |name: &str, why: &str| {
        passed_over.push(format!(
            "`{name}` has no effect: {why} ({})",
            source.origin(name)
        ));
    };
    let (unfit, unknown) = ("it does not fit the store", "there is no such setting");
    values.retain(|name, value| match (&mut value.kind, use_of(name, url)) {
        (ValueKind::Table(section), Use::Unfit) => {
            for key in section.keys() {
                pass(&format!("{name}.{key}"), unfit);
            }
            false
        }
        (_, Use::Unfit) => {
            pass(name, unfit);
            false
        }
        (ValueKind::Table(section), Use::Yes) if source.is_variables() => {
            section.retain(|key, _| {
                let name = format!("{name}.{key}");
                let is_known = is_known(&name);
                if !is_known {
                    pass(&name, unknown);
                }
                is_known
            });
            !section.is_empty()
        }
        // Other programs may ignore this variable, so a wrong value is no error here.
        (_, Use::Yes) if name == "ttl" && source.is_variables() => {
            let is_time = is_time(name, &value.to_string());
            if !is_time {
                pass(name, "it is not a duration such as 30s, or out of range");
            }
            is_time
        }
        (_, Use::Yes) => true,
        (_, Use::No) if is_known(name) => false,
        (_, Use::No) if source.is_variables() => {
            pass(name, unknown);
            false
        }
        (_, Use::No) => true,
    });
}

/// The values by their full keys.
fn flat(values: &Map<String, Value>) -> BTreeMap<String, String> {
    let mut flat = BTreeMap::new();
    for (name, value) in values {
        match &value.kind {
            ValueKind::Table(section) => {
                let section = section
                    .iter()
                    .filter(|(_, value)| value.kind != ValueKind::Nil);
                flat.extend(
                    section.map(|(key, value)| (format!("{name}.{key}"), value.to_string())),
                );
            }
            ValueKind::Nil => {}
            _ => drop(flat.insert(name.clone(), value.to_string())),
        }
    }
    flat
}
