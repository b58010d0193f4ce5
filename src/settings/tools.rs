//! Loads only the settings that select the locks, for tools that share an application's configuration.

use std::fmt;

use lock_core::backend::{
    config::{Key, Range, Value as KeyValue},
    parameter::is_decisive,
    security::{Demand, needs_tls},
    url::{Parts, redact},
};

use super::{
    LockConfig, StoreUrl,
    check::{check, is_valid_duration, without_tls},
    keys::{self, KEYS, format_value},
    load::{LockConfigLoader, Source, invalid, merge},
    unknown::meant_key,
    value::{Value, Values},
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
    /// The first setting that was ignored because it is for another store, with its origin.
    #[doc(hidden)]
    pub for_other_store: Option<String>,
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
    /// store and the settings of a move; and also `allow`, `ttl` and `operation_timeout`.
    ///
    /// This is for tools that use an application's locks, but have their own options for holding and waiting. It
    /// ignores unknown variables and settings for other stores, unless they could select other locks or protect them.
    /// [`StoreSettings::passed_over`] lists them.
    ///
    /// # Errors
    ///
    /// Same as [`load`](Self::load), for these settings.
    pub fn load_store(self) -> Result<StoreSettings> {
        let mut sources = self.read()?;
        let last = |key| {
            let url = sources.iter().rev().find_map(|(_, values)| values.get(key));
            url.map(|url| StoreUrl::new(url.text().unwrap_or_default()))
        };
        let urls = [Some(last("url").unwrap_or_default()), last("also")];
        let urls: Vec<_> = urls.into_iter().flatten().collect();
        let mut ignored = Vec::new();
        for (source, values) in &mut sources {
            retain(source, values, &urls, &mut ignored);
        }
        let (config, origins, values) = merge(sources, check)?;
        let used = KEYS
            .iter()
            .filter(|key| relevance(&key.name, &urls) == Relevance::Used);
        let in_url = keys_in_url(&config);
        let in_force = used.filter_map(|key| {
            let name = key.name.as_str();
            let written = values.get(name).and_then(Value::text);
            let (value, source) = match (in_url.iter().find(|it| it.name == name), written) {
                (Some(in_url), _) => (format_value(&in_url.value)?, "url"),
                (_, Some(url)) if matches!(key.range, Range::Url) => (redact(url), name),
                (_, Some(value)) => (value.to_owned(), name),
                (_, None) => (format_value(&key.value)?, name),
            };
            Some(SettingInForce {
                key: name,
                value,
                origin: origins.get(source).cloned(),
            })
        });
        let mut in_force = Vec::from_iter(in_force);
        for setting in &ignored {
            setting.check(&config, &in_force)?;
        }
        in_force.splice(1..1, address(&config, origins.get("url")));
        let for_other_store = ignored.iter().find(|it| it.reason == OTHER_STORE);
        Ok(StoreSettings {
            in_force,
            config,
            for_other_store: for_other_store.map(IgnoredSetting::to_string),
            passed_over: ignored.iter().map(IgnoredSetting::to_string).collect(),
        })
    }
}

const OTHER_STORE: &str = "it does not apply to this store";
const UNKNOWN: &str = "there is no such setting";

/// A key or a variable that has no effect.
struct IgnoredSetting {
    name: String,
    /// It may be a secret.
    value: String,
    reason: &'static str,
    source: Source,
}

impl IgnoredSetting {
    /// Applies the rule of [`lock_core::backend::parameter`].
    fn check(&self, config: &LockConfig, in_force: &[SettingInForce]) -> Result<()> {
        let Self {
            name,
            value,
            source,
            ..
        } = self;
        let (url, origin) = (config.url.expose(), source.origin(name));
        let store = store_of(url).unwrap_or_default();
        // Beside a chosen store, a URL under a name that resembles no setting is for something else.
        let is_url = url == "sqlite:" && value.contains(":/") && store_of(value).is_some();
        let key = match self.reason {
            UNKNOWN => meant_key(name, store).or(is_url.then(|| "url".to_owned())),
            _ => Some(name.clone()),
        };
        // A variable such as `DISTLOCK_SSL=true` needs a URL that uses TLS.
        let asks_for_tls = Demand::of(name, value).is_some_and(|it| it != Demand::Nothing);
        let asks_for_tls = asks_for_tls && !needs_tls(url.split_once('?').map(|it| it.1));
        let key = key.filter(|key| is_decisive(key));
        let Some(key) = key.or(asks_for_tls
            .then(|| "tls.".to_owned())
            .filter(|_| !has_tls_scheme(url)))
        else {
            return Ok(());
        };
        let is_harmless = match in_force.iter().find(|it| it.key == key) {
            // A script may have read the file, or passed it as an option.
            Some(setting)
                if name.ends_with("_file") && setting.origin.is_some() && url != "sqlite:" =>
            {
                true
            }
            _ if in_force
                .iter()
                .any(|it| it.origin == Some(format!("in {value}"))) =>
            {
                true
            }
            // A template may have built the URL from such variables.
            _ if key == "url" && store == "redis" && value == "0" => {
                Parts::split(url).is_some_and(|it| ["", "/", "/0"].contains(&it.path))
            }
            _ if key == "url" => config.urls().any(|url| has_part(url, value)),
            Some(setting) => setting.value == *value,
            // A file has no connection to protect.
            None if key.starts_with("tls.") => store == "sqlite",
            None => relevance_for(&key, &config.url) == Relevance::OtherStore,
        };
        match self.reason {
            _ if is_harmless => Ok(()),
            UNKNOWN if key == "tls." => Err(invalid(format!(
                "`{name}`: {UNKNOWN}; ask for TLS in `url` ({origin})"
            ))),
            UNKNOWN => Err(invalid(format!(
                "`{name}`: {UNKNOWN}{} ({origin})",
                source.hint(&key)
            ))),
            _ => Err(invalid(format!(
                "`{name}`: {} ({origin})",
                without_tls(url)
            ))),
        }
    }
}

impl fmt::Display for IgnoredSetting {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { name, reason, .. } = self;
        write!(
            f,
            "`{name}` has no effect: {reason} ({})",
            self.source.origin(name)
        )
    }
}

/// Whether `part` is all of `url`, or lies between two of its delimiters.
fn has_part(url: &str, part: &str) -> bool {
    let delimited = |text: &str| format!("/{}/", text.replace([':', '@', ',', '?', '&', '='], "/"));
    delimited(url).contains(&delimited(part))
}

/// Whether the scheme alone turns on TLS.
fn has_tls_scheme(url: &str) -> bool {
    let descriptor = Store::of(url).and_then(Store::descriptor);
    descriptor.is_some_and(|it| it.tls_schemes != it.schemes && it.may_use_tls(url))
}

/// Returns the parts of the server's address that the environment can supply.
fn address(config: &LockConfig, url_origin: Option<&String>) -> Vec<SettingInForce> {
    let (url, _) = split_token_offset(config.url.expose()).unwrap_or_default();
    let defaults = Store::of(&url).and_then(Store::defaults);
    // A URL that cannot be redacted may have a part of its password in these places.
    let parts = defaults
        .filter(|_| redact(&url) != "…")
        .map(|it| it.address(&url));
    let setting = |(key, value, origin): (_, _, Option<&str>)| SettingInForce {
        key,
        value,
        origin: match origin {
            Some("url") => url_origin.cloned(),
            variable => variable.map(|name| format!("variable {name}")),
        },
    };
    parts.into_iter().flatten().map(setting).collect()
}

/// Returns the keys that take their value from the URL.
fn keys_in_url(config: &LockConfig) -> Vec<Key> {
    let (_, offset) = split_token_offset(config.url.expose()).unwrap_or_default();
    let mut keys = config.keys_in_url(config.url.expose());
    if let (Some(offset), Some(key)) = (offset, keys::find("token_offset")) {
        let value = KeyValue::Count(offset.get());
        keys.push(Key {
            value,
            ..key.clone()
        });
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
        "url" | "also" | "also_prefix" | "move" | "token_offset" | "allow" | "ttl"
        | "operation_timeout" => true,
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
    values: &mut Values,
    urls: &[StoreUrl],
    ignored: &mut Vec<IgnoredSetting>,
) {
    let is_known = |name: &str| keys::find(name).is_some();
    let is_variable = source.is_variables();
    values.retain(|name, value| {
        let section = name.split_once('.').map(|(section, _)| section);
        // Other programs and earlier versions may ignore these, so a wrong value is not an error here.
        let is_optional = name == "ttl" && is_variable || name == "operation_timeout";
        let text = value.text().map_or_else(|| value.to_string(), String::from);
        let reason = match relevance(name, urls) {
            Relevance::OtherStore if section.is_none() && matches!(value, Value::Section) => {
                return false;
            }
            Relevance::OtherStore => OTHER_STORE,
            Relevance::Used if is_variable && section.is_some() && !is_known(name) => UNKNOWN,
            Relevance::Used if is_optional && !is_valid_duration(name, &text) => {
                "it is not a duration such as 30s, or out of range"
            }
            Relevance::Used => return true,
            Relevance::Ignored if is_known(section.unwrap_or(name)) => return false,
            Relevance::Ignored if is_variable => UNKNOWN,
            Relevance::Ignored => return true,
        };
        ignored.push(IgnoredSetting {
            name: name.clone(),
            value: text,
            reason,
            source: source.clone(),
        });
        false
    });
}
