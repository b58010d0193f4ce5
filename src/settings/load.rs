//! Reads settings from files and variables. Errors name the source of an invalid one.

use std::{
    collections::BTreeMap,
    env,
    ffi::{OsStr, OsString},
    fmt, mem,
    path::PathBuf,
};

use config::{Config, ConfigError, Environment, Map, Value, ValueKind};
use lock_core::backend::config::InvalidSetting;

use super::{LockConfig, check, file, keys, unknown};
use crate::{Error, Result};

/// The sources of settings; later ones take precedence.
///
/// ```no_run
/// use distlock::LockConfig;
///
/// # fn example() -> distlock::Result<()> {
/// let config = LockConfig::loader()
///     .file("/etc/shop/locks.toml")
///     .optional_file("locks.local.yaml")
///     .environment("SHOP_LOCKS") // SHOP_LOCKS_TTL, SHOP_LOCKS_REDIS__CLAIM_WINDOW
///     .load()?;
/// # Ok(()) }
/// ```
#[derive(Clone, Default)]
#[must_use = "nothing is read before `load`"]
pub struct LockConfigLoader {
    sources: Vec<Source>,
}

#[derive(Clone)]
pub(super) enum Source {
    Explicit {
        key: String,
        value: String,
        origin: String,
    },
    File {
        path: PathBuf,
        required: bool,
    },
    Variables {
        prefix: String,
        variables: Vec<(OsString, OsString)>,
    },
}

/// Variables that the command line uses, and that are not settings.
const NOT_SETTINGS: [&str; 6] = [
    "key",
    "token",
    "owner",
    "outer",
    "exit_code_base",
    "bench_url",
];

impl LockConfigLoader {
    /// Adds a file that must exist: `.toml`, `.yaml`, `.yml` or `.json`.
    pub fn file(mut self, path: impl Into<PathBuf>) -> Self {
        let (path, required) = (path.into(), true);
        self.sources.push(Source::File { path, required });
        self
    }

    /// Adds a file that may be missing.
    pub fn optional_file(mut self, path: impl Into<PathBuf>) -> Self {
        let (path, required) = (path.into(), false);
        self.sources.push(Source::File { path, required });
        self
    }

    /// Adds the environment variables named `PREFIX_KEY`. The key is in uppercase, with two underscores in place of a
    /// dot. Empty variables are ignored.
    pub fn environment(self, prefix: impl Into<String>) -> Self {
        self.variables(prefix, env::vars_os())
    }

    /// Like [`environment`](Self::environment), but reads `variables` instead of the process's environment.
    pub fn variables<T: Into<OsString>>(
        mut self,
        prefix: impl Into<String>,
        variables: impl IntoIterator<Item = (T, T)>,
    ) -> Self {
        let variables = variables.into_iter();
        self.sources.push(Source::Variables {
            prefix: prefix.into(),
            variables: variables
                .map(|(name, value)| (name.into(), value.into()))
                .collect(),
        });
        self
    }

    /// Adds a single value. As the first source, it is a default; as the last, it overrides the others. Errors name
    /// `origin` as its source.
    pub fn set(
        mut self,
        key: impl Into<String>,
        value: impl Into<String>,
        origin: impl Into<String>,
    ) -> Self {
        self.sources.push(Source::Explicit {
            key: key.into(),
            value: value.into(),
            origin: origin.into(),
        });
        self
    }

    /// Reads the sources, and checks every key and every value.
    ///
    /// `url` may have a scheme that distlock does not know, such as `nats://`. Open that store yourself, and pass it to
    /// [`LockConfig::client`].
    ///
    /// # Errors
    ///
    /// [`Error::InvalidConfig`], which names the key, its valid values, and the file or variable; also for a
    /// file that cannot be read. It contains no secret.
    pub fn load(self) -> Result<LockConfig> {
        let (config, ..) = merge(self.read()?, check::check_for_any_store)?;
        Ok(config)
    }

    /// Reads the sources in their order.
    pub(super) fn read(self) -> Result<Vec<(Source, Map<String, Value>)>> {
        let mut read = Vec::new();
        for source in self.sources {
            if let Some(mut values) = source.read()? {
                trim(&mut values, "");
                read.push((source, values));
            }
        }
        Ok(read)
    }
}

/// Merges the sources. Returns the settings, the origin of each, and the values as they were written.
pub(super) fn merge(
    sources: Vec<(Source, Map<String, Value>)>,
    check: fn(&LockConfig) -> Result<(), InvalidSetting>,
) -> Result<(LockConfig, Origins, Map<String, Value>)> {
    let mut merged = Config::builder();
    let mut origins = BTreeMap::new();
    let url_origins = sources.iter().map(|(source, _)| source.origin("url"));
    let url_origins = url_origins.collect::<Vec<_>>().join(" or ");
    for (source, mut values) in sources {
        let mut names = source.keys(&values)?;
        // Aliases come first, so that the main name wins.
        names.sort_by_key(|name| keys::canonical(name) == name);
        for name in names {
            origins.insert(keys::canonical(&name).to_owned(), source.origin(&name));
        }
        resolve_aliases(&mut values, "");
        merged = merged.add_source(ParsedSource(values));
    }
    let merged = merged
        .build()
        .map_err(|error| convert_error(&error, &origins))?;
    let values = merged.cache.clone().into_table().unwrap_or_default();
    let settings: LockConfig = merged
        .try_deserialize()
        .map_err(|error| convert_error(&error, &origins))?;
    if settings.url.expose().is_empty() && !url_origins.is_empty() {
        origins.entry("url".to_owned()).or_insert(url_origins);
    }
    check(&settings).map_err(|error| with_origin(&error.key, &error.to_string(), &origins))?;
    Ok((settings, origins, values))
}

impl fmt::Debug for LockConfigLoader {
    /// Omits the values, which may contain a password.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let sources = self.sources.iter().map(|source| match source {
            Source::Explicit { key, origin, .. } => format!("{key} ({origin})"),
            Source::File { path, .. } => path.display().to_string(),
            Source::Variables { prefix, .. } => format!("{prefix}_…"),
        });
        f.debug_list().entries(sources).finish()
    }
}

/// Trims numbers, flags, durations and keywords, which often have stray whitespace in variables. In other strings,
/// whitespace may be intended.
fn trim(values: &mut Map<String, Value>, section: &str) {
    for (name, value) in values {
        let name = format!("{section}{name}");
        match &mut value.kind {
            ValueKind::Table(section) => trim(section, &format!("{name}.")),
            ValueKind::String(text)
                if keys::find(&name).is_some_and(|key| !key.range.is_string()) =>
            {
                *text = text.trim().to_owned();
            }
            _ => {}
        }
    }
}

/// Renames aliases, so that a later source overrides a setting under either name. Within a source, the main name wins.
fn resolve_aliases(values: &mut Map<String, Value>, section: &str) {
    for (name, mut value) in mem::take(values) {
        let path = format!("{section}{name}");
        if let ValueKind::Table(inner) = &mut value.kind {
            resolve_aliases(inner, &format!("{path}."));
        }
        match keys::canonical(&path).strip_prefix(section) {
            Some(main) if main != name => _ = values.entry(main.to_owned()).or_insert(value),
            _ => _ = values.insert(name, value),
        }
    }
}

pub(super) type Origins = BTreeMap<String, String>;

impl Source {
    fn read(&self) -> Result<Option<Map<String, Value>>> {
        match self {
            Self::Explicit { key, value, .. } => {
                let set = Config::builder().set_override(key, value.as_str());
                let values = set.and_then(|set| set.build()?.cache.into_table());
                values
                    .map(Some)
                    .map_err(|error| invalid(format!("`{key}`: {error}")))
            }
            Self::File { path, required } => file::read(path, *required),
            Self::Variables { prefix, variables } => read_variables(prefix, variables).map(Some),
        }
    }

    pub(super) fn is_variables(&self) -> bool {
        matches!(self, Self::Variables { .. })
    }

    /// Returns the full names of the keys in this source, or an error if one is unknown.
    fn keys(&self, values: &Map<String, Value>) -> Result<Vec<String>> {
        let mut names = Vec::new();
        for (name, value) in values {
            match &value.kind {
                ValueKind::Table(section) => {
                    names.extend(section.keys().map(|key| format!("{name}.{key}")));
                    names.push(name.clone());
                }
                _ => names.push(name.clone()),
            }
        }
        for name in &names {
            let section = name.split('.').next().unwrap_or(name);
            let store = keys::store_of_section(section);
            let is_section = name == "tls" || store.is_some_and(|store| store.name == name);
            let what = if store.is_some_and(|store| store.defaults().is_none()) {
                format!("the store is not compiled in; enable the feature `{section}`")
            } else if !is_section && keys::find(name).is_none() {
                let hint = unknown::suggestion(name).map(|key| self.hint(key));
                format!("there is no such setting{}", hint.unwrap_or_default())
            } else {
                continue;
            };
            return Err(invalid(format!("`{name}`: {what} ({})", self.origin(name))));
        }
        Ok(names)
    }

    /// Returns a clause with the right spelling of `key` in this source.
    pub(super) fn hint(&self, key: &str) -> String {
        match self {
            Self::Variables { .. } => format!("; did you mean `{key}`, the {}?", self.origin(key)),
            _ => format!("; did you mean `{key}`?"),
        }
    }

    /// Describes where this source sets `key`, for error messages.
    pub(super) fn origin(&self, key: &str) -> String {
        match self {
            Self::Explicit { origin, .. } => origin.clone(),
            Self::File { path, .. } => format!("in {}", path.display()),
            Self::Variables { prefix, .. } => {
                let name = key.to_uppercase().replace('.', "__");
                format!("variable {prefix}_{name}")
            }
        }
    }
}

fn read_variables(prefix: &str, all: &[(OsString, OsString)]) -> Result<Map<String, Value>> {
    let mut variables = Map::new();
    for (name, value) in all {
        let Some(name) = name.to_str() else { continue };
        let Some(key) = name
            .strip_prefix(prefix)
            .and_then(|rest| rest.strip_prefix('_'))
        else {
            continue;
        };
        if NOT_SETTINGS.contains(&key.to_lowercase().as_str()) || is_from_kubernetes(key, value) {
            continue;
        }
        let value = value
            .to_str()
            .ok_or_else(|| invalid(format!("the variable {name} is not UTF-8")))?;
        variables.insert(name.to_owned(), value.to_owned());
    }
    let source = Environment::with_prefix(prefix)
        .prefix_separator("_")
        .separator("__")
        .ignore_empty(true)
        .source(Some(variables));
    Config::builder()
        .add_source(source)
        .build()
        .and_then(|config| config.cache.into_table())
        .map_err(|error| invalid(format!("the variables {prefix}_… cannot be used: {error}")))
}

/// Returns whether Kubernetes has set this variable. It sets several in each container for every Service, whose name
/// may equal our prefix: `NAME_SERVICE_HOST`, `NAME_PORT=tcp://…`, `NAME_PORT_7070_TCP_ADDR` and others (kubernetes.io,
/// "Accessing the Service").
fn is_from_kubernetes(key: &str, value: &OsStr) -> bool {
    const PROTOCOLS: [&str; 3] = ["tcp", "udp", "sctp"];
    let name = format!("_{}", key.to_lowercase());
    let value = value.to_string_lossy();
    let is_address = || {
        PROTOCOLS
            .iter()
            .any(|name| value.starts_with(&format!("{name}://")))
    };
    let names_protocol = |rest: &str| {
        let (port, rest) = rest.split_once('_').unwrap_or_default();
        port.parse::<u16>().is_ok() && PROTOCOLS.iter().any(|name| rest.starts_with(name))
    };
    name.ends_with("_service_host")
        || name.contains("_service_port")
        || (name.ends_with("_port") && is_address())
        || name
            .split_once("_port_")
            .is_some_and(|(_, rest)| names_protocol(rest))
}

/// Values that were already read.
#[derive(Clone, Debug)]
struct ParsedSource(Map<String, Value>);

impl config::Source for ParsedSource {
    fn clone_into_box(&self) -> Box<dyn config::Source + Send + Sync> {
        Box::new(self.clone())
    }

    fn collect(&self) -> Result<Map<String, Value>, ConfigError> {
        Ok(self.0.clone())
    }
}

/// Converts an error from the `config` crate, such as a type mismatch.
fn convert_error(error: &ConfigError, origins: &Origins) -> Error {
    let (key, what) = match error {
        ConfigError::At { error, key, .. } => (key.clone(), error.to_string()),
        ConfigError::Type {
            unexpected,
            expected,
            key,
            ..
        } => {
            let description = key.as_deref().and_then(keys::find).map(keys::expected);
            let (is, description) = (
                without_type_name(&unexpected.to_string()),
                description.unwrap_or_else(|| (*expected).to_owned()),
            );
            (key.clone(), format!("it is {is}; it must be {description}"))
        }
        other => (None, other.to_string()),
    };
    match key {
        Some(key) => with_origin(&key, &InvalidSetting::new(&key, what).to_string(), origins),
        None => invalid(what),
    }
}

/// Removes the parser's name for the type of a value: "64-bit integer `7`" becomes `7`.
fn without_type_name(value: &str) -> String {
    match value {
        "unit value" => "null".to_owned(),
        "sequence" => "a list".to_owned(),
        "map" => "a section".to_owned(),
        _ => match value.strip_prefix("string ") {
            Some(text) => text.to_owned(),
            None => value
                .split_inclusive(' ')
                .skip_while(|word| !word.starts_with('`'))
                .collect(),
        },
    }
}

fn with_origin(key: &str, what: &str, origins: &Origins) -> Error {
    invalid(match origins.get(key) {
        Some(origin) => format!("{what} ({origin})"),
        None => what.to_owned(),
    })
}

pub(super) fn invalid(what: impl Into<String>) -> Error {
    /// The number of characters to keep at each end of a message that contains an overlong value.
    const KEPT: usize = 400;
    let mut what = what.into();
    let mut starts = what.char_indices().map(|(start, _)| start);
    if let (Some(from), Some(to)) = (starts.nth(KEPT), starts.nth_back(KEPT - 1)) {
        what.replace_range(from..to, "…");
    }
    Error::InvalidConfig { what }
}
