//! Reads settings from files and variables. Errors name the source of an invalid one.

use std::{
    collections::BTreeMap,
    env,
    ffi::{OsStr, OsString},
    fmt,
    path::PathBuf,
};

use lock_core::backend::config::InvalidSetting;

use super::{
    LockConfig, check, file, keys, unknown,
    value::{self, Value, Values},
};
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
const NOT_SETTINGS: [&str; 7] = [
    "key",
    "item",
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
    pub(super) fn read(self) -> Result<Vec<(Source, Values)>> {
        let mut read = Vec::new();
        for source in self.sources {
            if let Some(mut values) = source.read()? {
                trim(&mut values);
                read.push((source, values));
            }
        }
        Ok(read)
    }
}

/// Merges the sources. Returns the settings, the origin of each, and the values as they were written.
pub(super) fn merge(
    sources: Vec<(Source, Values)>,
    check: fn(&LockConfig) -> Result<(), InvalidSetting>,
) -> Result<(LockConfig, Origins, Values)> {
    let (mut merged, mut origins) = (Values::new(), Origins::new());
    let url_origins = sources.iter().map(|(source, _)| source.origin("url"));
    let url_origins = url_origins.collect::<Vec<_>>().join(" or ");
    for (source, values) in sources {
        let mut values = Vec::from_iter(values);
        // Aliases come first, so that the main name wins.
        values.sort_by_key(|(name, _)| keys::canonical(name) == name);
        for (name, value) in values {
            source.check_key(&name, &value)?;
            if let Some((section, _)) = name.split_once('.') {
                origins.insert(section.to_owned(), source.origin(section));
            } else if matches!(value, Value::Null) {
                // Null resets a whole section.
                merged.retain(|key, _| !key.starts_with(&format!("{name}.")));
            }
            let key = keys::canonical(&name).to_owned();
            origins.insert(key.clone(), source.origin(&name));
            merged.insert(key, value);
        }
    }
    let config = value::deserialize(&merged).map_err(|error| with_origin(&error, &origins))?;
    if config.url.expose().is_empty() && !url_origins.is_empty() {
        origins.entry("url".to_owned()).or_insert(url_origins);
    }
    check(&config).map_err(|error| with_origin(&error, &origins))?;
    Ok((config, origins, merged))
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
fn trim(values: &mut Values) {
    for (name, value) in values {
        if let Value::Text(text) = value
            && keys::find(name).is_some_and(|key| !key.range.is_string())
        {
            *text = text.trim().to_owned();
        }
    }
}

pub(super) type Origins = BTreeMap<String, String>;

impl Source {
    fn read(&self) -> Result<Option<Values>> {
        match self {
            Self::Explicit { key, value, .. } => {
                Ok(Some([(key.clone(), Value::Text(value.clone()))].into()))
            }
            Self::File { path, required } => file::read(path, *required),
            Self::Variables { prefix, variables } => read_variables(prefix, variables).map(Some),
        }
    }

    pub(super) fn is_variables(&self) -> bool {
        matches!(self, Self::Variables { .. })
    }

    /// Checks that `name` is a key, or a section with a suitable value.
    fn check_key(&self, name: &str, value: &Value) -> Result<()> {
        let section = name.split('.').next().unwrap_or(name);
        let store = keys::store_of_section(section);
        let is_section = name == "tls" || store.is_some_and(|store| store.name == name);
        let what = if name.contains("://") || name.contains('@') {
            // As with YAML's `{url:redis://…}`, which lacks a space. The message omits a possible password.
            let origin = self.origin("url");
            return Err(invalid(format!(
                "a key contains a URL; write it as the value of `url` ({origin})"
            )));
        } else if store.is_some_and(|store| store.defaults().is_none()) {
            format!("the store is not compiled in; enable the feature `{section}`")
        } else if is_section && !matches!(value, Value::Section | Value::Null) {
            // The message omits the value, which may be a URL with a password.
            "it must be a section".to_owned()
        } else if !is_section && keys::find(name).is_none() {
            let hint = unknown::suggestion(name).map(|key| self.hint(key));
            format!("there is no such setting{}", hint.unwrap_or_default())
        } else {
            return Ok(());
        };
        Err(invalid(format!("`{name}`: {what} ({})", self.origin(name))))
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

fn read_variables(prefix: &str, all: &[(OsString, OsString)]) -> Result<Values> {
    let mut values = Values::new();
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
        if !value.is_empty() {
            let key = key.to_lowercase().replace("__", ".");
            values.insert(key, Value::Text(value.to_owned()));
        }
    }
    Ok(values)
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

fn with_origin(error: &InvalidSetting, origins: &Origins) -> Error {
    invalid(match origins.get(&error.key) {
        Some(origin) => format!("{error} ({origin})"),
        None => error.to_string(),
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
