//! Selects the store from the options, the configuration file and the environment.

use std::{
    env,
    hash::{BuildHasher, BuildHasherDefault, DefaultHasher},
    mem,
    path::Path,
    sync::{Arc, Mutex},
    time::Duration,
};

use distlock::{
    Both, DistributedLock, Finding, LockClient, LockConfig, SettingInForce, StoreSettings,
};
use futures_util::future::join_all;
use tokio::time::{sleep, timeout};

use crate::{
    args::global::Global,
    failure::{Failure, Kind, labeled_note, warn},
    output,
};

/// The default store: a file in this user's state directory.
#[cfg(feature = "sqlite")]
const DEFAULT_STORE: Option<&str> = Some("sqlite:");
#[cfg(not(feature = "sqlite"))]
const DEFAULT_STORE: Option<&str> = None;

const URL_VARIABLE: &str = "DISTLOCK_URL";
const BY_DEFAULT: &str = "by default";
const STORE_OPTION: &str = "--store";

/// Lists the keys with which an enclosing `run` has selected its locks, and that the environment lacks. Applications reject an
/// unknown variable that begins with `DISTLOCK_`.
const OUTER_KEYS: &str = "_DISTLOCK_OUTER_KEYS";

/// A store that is not connected yet.
#[derive(Clone, Debug)]
pub(crate) struct Store {
    pub(crate) settings: StoreSettings,
    /// Whether to print JSON.
    pub(crate) json: bool,
    verbose: bool,
    /// The open stores that must be [closed](Self::close).
    opened: Arc<Mutex<Vec<Arc<dyn DistributedLock>>>>,
}

impl Store {
    /// Loads the settings, and warns about those that are ignored.
    pub(crate) fn from_options(global: &Global) -> Result<Self, Failure> {
        let usage = |what: &str| Failure::new(Kind::Usage, what);
        let mut loader = LockConfig::loader();
        if let Some(url) = DEFAULT_STORE {
            loader = loader.set("url", url, BY_DEFAULT);
        }
        if let Some(file) = &global.config {
            loader = loader.file(file);
        }
        loader = loader.environment("DISTLOCK");
        match &global.store {
            // An empty URL often comes from an unset shell variable. Falling back to the default store would not
            // exclude processes on other machines.
            Some(url) if url.is_empty() => {
                return Err(usage("the URL in DISTLOCK_URL or --store is empty"));
            }
            Some(url) if env::var(URL_VARIABLE).ok().as_ref() != Some(url) => {
                loader = loader.set("url", url, STORE_OPTION);
            }
            _ => {}
        }
        let settings = loader.load_store()?;
        let url = settings.config.url.expose();
        if url.is_empty() {
            return Err(usage("no store is configured: set DISTLOCK_URL or --store"));
        }
        let also = settings.config.also.as_ref().map(|also| also.expose());
        let is_memory = |url: &str| url.to_ascii_lowercase().starts_with("memory:");
        if is_memory(url) || also.is_some_and(is_memory) {
            return Err(usage(
                "`memory:` does not exclude other processes; use another store",
            ));
        }
        let is_default = origin(&settings, "url") == Some(BY_DEFAULT);
        if let Some(file) = global.config.as_ref().filter(|_| is_default) {
            // A configuration file suggests a shared store, but the default store is local to this machine.
            return Err(usage(&format!(
                "{} has no `url` and DISTLOCK_URL is not set; set one of them, to `sqlite:` for the \
                 per-user file",
                file.display()
            )));
        }
        if is_default && also.is_some() {
            return Err(usage(
                "`also` names the old store, but no new store is set: set DISTLOCK_URL",
            ));
        }
        let in_pod =
            env::var_os("KUBERNETES_SERVICE_HOST").map(|_| "this is a Kubernetes pod".to_owned());
        if let Some(sign) = settings
            .for_other_store
            .clone()
            .or(in_pod)
            .filter(|_| is_default)
        {
            return Err(usage(&format!(
                "{sign}, and the default store is local to this machine: set DISTLOCK_URL to the store's URL, or to \
                 `sqlite:` for the per-user file"
            )));
        }
        if let Some(key) = missing_outer_key(&settings).filter(|_| global.config.is_none()) {
            return Err(usage(&format!(
                "the enclosing `run` has its `{key}` from --store or --config, which it does not pass on; repeat that \
                 option, or set that key for this command"
            )));
        }
        for what in &settings.passed_over {
            warn(global.json, what);
        }
        if is_default && Path::new("/.dockerenv").exists() {
            let what = "DISTLOCK_URL is not set, so the locks are only for this container; if you want that, \
                        set it to `sqlite:`";
            warn(global.json, what);
        }
        Ok(Self {
            settings,
            json: global.json,
            verbose: global.verbose,
            opened: Arc::default(),
        })
    }

    /// Returns where the setting `key` comes from.
    pub(crate) fn origin(&self, key: &str) -> Option<&str> {
        origin(&self.settings, key)
    }

    /// The variables that let a nested command find the same locks, or refuse to use others.
    pub(crate) fn environment(&self) -> Vec<(&'static str, String)> {
        let is_default_file = Some(self.settings.config.url.expose()) == DEFAULT_STORE;
        let is_missing = |key: &&str| {
            let is_option = self
                .origin(key)
                .is_some_and(|it| !it.starts_with("variable "));
            is_option && !(*key == "url" && is_default_file)
        };
        let keys = ["url", "also", "prefix", "postgres.schema", "mysql.schema"];
        let mut keys = Vec::from_iter(keys.into_iter().filter(is_missing)).join(" ");
        if is_missing(&"url") {
            keys += &format!(" {}", url_variable_hash());
        }
        let urls = [URL_VARIABLE, "DISTLOCK_ALSO"]
            .into_iter()
            .filter_map(absolute_url_variable);
        let is_needed = !keys.is_empty() || env::var_os(OUTER_KEYS).is_some();
        urls.chain(is_needed.then_some((OUTER_KEYS, keys)))
            .collect()
    }

    /// The same store for a command that acquires no lock for work, and so runs none of the store's risks.
    pub(crate) fn despite_risks(&self) -> Self {
        let mut store = self.clone();
        store.settings.config.allow = Some(Finding::RISKS.join(","));
        store
    }

    /// The same store for a command that only reads, which must create nothing in it.
    ///
    /// During a move, connecting acquires a lock to compare the two stores, and so needs their tables.
    pub(crate) fn for_reading(&self) -> Self {
        let mut store = self.despite_risks();
        let config = &mut store.settings.config;
        if config.also.is_some() {
            return store;
        }
        match distlock::store_of(config.url.expose()) {
            #[cfg(feature = "postgres")]
            Some("postgres") => config.postgres.get_or_insert_default().only_reads = true,
            #[cfg(feature = "mysql")]
            Some("mysql") => config.mysql.get_or_insert_default().only_reads = true,
            _ => {}
        }
        store
    }

    /// Connects for a single read. A missing SQLite file counts as an empty store, and is not created.
    pub(crate) async fn connect_to_read(&self) -> Result<(LockClient, Option<Both>), Failure> {
        #[cfg(feature = "sqlite")]
        if self.is_missing_file() {
            self.print_name_if_verbose();
            let empty = Arc::new(distlock::MemoryLock::new());
            return Ok((self.settings.config.client(empty)?, None));
        }
        self.for_reading().connect_both().await
    }

    /// Whether the store is a missing SQLite file. A missing directory stays an error, except that of the default file.
    #[cfg(feature = "sqlite")]
    fn is_missing_file(&self) -> bool {
        let config = &self.settings.config;
        let Some(store) = sqlite_store(config.url.expose()) else {
            return false;
        };
        let Ok(path) = std::path::absolute(store.path()) else {
            return false;
        };
        let is_default = sqlite_store("sqlite:").is_some_and(|it| it.path() == store.path());
        config.also.is_none()
            && matches!(path.try_exists(), Ok(false))
            && (is_default || path.parent().is_some_and(Path::is_dir))
    }

    pub(crate) async fn connect(&self) -> Result<LockClient, Failure> {
        Ok(self.connect_both().await?.0)
    }

    /// Connects, and also returns the pair of stores during a move.
    pub(crate) async fn connect_both(&self) -> Result<(LockClient, Option<Both>), Failure> {
        self.print_name_if_verbose();
        let config = &self.settings.config;
        let (client, both) = match config.open_both().await? {
            Some(both) => (config.client(Arc::new(both.clone()))?, Some(both)),
            None => (config.connect().await?, None),
        };
        let found = client.capabilities();
        // Only this server logs a connection that ends without notice. Closing other stores would take time.
        if [Some(found.store), found.also].contains(&Some("mysql"))
            && let Ok(mut opened) = self.opened.lock()
        {
            opened.push(client.store().clone());
        }
        Ok((client, both))
    }

    /// Closes the connections in order, unless the server is slow.
    pub(crate) async fn close(&self) {
        let opened = self.opened.lock().map(|mut it| mem::take(&mut *it));
        let opened = opened.unwrap_or_default();
        let closed = join_all(opened.iter().map(async |store| {
            drop(store.close().await);
            // A client's background thread keeps the store until it has closed its own connection.
            while Arc::strong_count(store) > 1 {
                sleep(Duration::from_millis(1)).await;
            }
        }));
        drop(timeout(Duration::from_millis(200), closed).await);
    }

    fn print_name_if_verbose(&self) {
        if self.verbose {
            labeled_note(self.json, "store", self.name());
        }
    }

    /// Returns the store's URL without secrets.
    pub(crate) fn name(&self) -> String {
        let url = &self.settings.config.url;
        #[cfg(feature = "sqlite")]
        if let Some(store) = sqlite_store(url.expose()) {
            let path = std::path::absolute(store.path());
            return format!(
                "sqlite:{}",
                path.as_deref().unwrap_or(store.path()).display()
            );
        }
        url.to_string()
    }

    /// Returns a title for the locks whose keys start with `key_prefix`.
    #[cfg(any(feature = "serve", feature = "watch"))]
    pub(crate) fn title(&self, key_prefix: &str) -> String {
        let mut title = self.name();
        for setting in &self.settings.in_force {
            if setting.origin.is_some()
                && ["prefix", "postgres.schema", "mysql.schema"].contains(&setting.key)
            {
                title += &format!(", {} {}", setting.key, setting.value);
            }
        }
        match key_prefix {
            "" => title,
            key_prefix => format!("{title}, only {key_prefix}…"),
        }
    }
}

/// Returns a key with which the enclosing `run` has selected its locks, and that applies here but is not set.
fn missing_outer_key(settings: &StoreSettings) -> Option<&'static str> {
    let outer = env::var(OUTER_KEYS).ok()?;
    let has = |word: &str| outer.split(' ').any(|it| it == word);
    let is_missing = |setting: &&SettingInForce| match setting.origin.as_deref() {
        None | Some(BY_DEFAULT) => has(setting.key),
        // The enclosing `run` has overridden this very variable.
        Some(origin) => {
            origin.ends_with(URL_VARIABLE) && setting.key == "url" && has(&url_variable_hash())
        }
    };
    let missing = settings.in_force.iter().find(is_missing).map(|it| it.key);
    // Settings without a default are not listed.
    let is_mysql = distlock::store_of(settings.config.url.expose()) == Some("mysql");
    let others = ["also"]
        .into_iter()
        .chain(is_mysql.then_some("mysql.schema"));
    missing.or_else(|| {
        others
            .into_iter()
            .find(|key| has(key) && origin(settings, key).is_none())
    })
}

/// Identifies the value of the variable without its password.
fn url_variable_hash() -> String {
    BuildHasherDefault::<DefaultHasher>::default()
        .hash_one(env::var_os(URL_VARIABLE))
        .to_string()
}

/// `distlock config`.
pub(crate) fn config(global: &Global) -> Result<i32, Failure> {
    let store = Store::from_options(global)?;
    store.settings.config.check_files()?;
    let settings = &store.settings.in_force;
    output::print(&if global.json {
        let settings = settings.iter().map(
            |SettingInForce {
                 key, value, origin, ..
             }| { serde_json::json!({ "key": key, "value": value, "origin": origin }) },
        );
        let settings: Vec<_> = settings.collect();
        serde_json::json!({ "store": store.name(), "settings": settings }).to_string()
    } else {
        output::settings(&store.name(), settings)
    })?;
    Ok(0)
}

#[cfg(feature = "sqlite")]
fn sqlite_store(url: &str) -> Option<distlock::sqlite::SqliteLockBuilder> {
    let (url, _) = distlock::split_token_offset(url).ok()?;
    distlock::sqlite::SqliteLockBuilder::from_url(&url).ok()
}

/// Replaces an inherited variable that names a relative SQLite file, so that it works from any directory.
#[cfg(feature = "sqlite")]
fn absolute_url_variable(variable: &'static str) -> Option<(&'static str, String)> {
    use percent_encoding::{AsciiSet, CONTROLS, utf8_percent_encode};

    const ESCAPED: &AsciiSet = &CONTROLS.add(b' ').add(b'%').add(b'?').add(b'#');
    let url = env::var(variable).ok()?;
    let store = sqlite_store(&url)?;
    let path = Some(store.path()).filter(|path| path.is_relative())?;
    let path = std::path::absolute(path).ok()?;
    // A URL parser removes `..` textually, which is wrong after a symbolic link.
    let path = match path.parent()?.canonicalize() {
        Ok(directory) => directory.join(path.file_name()?),
        Err(_) => path,
    };
    let path = utf8_percent_encode(path.to_str()?, ESCAPED);
    let query = url.find('?').map_or("", |start| &url[start..]);
    Some((variable, format!("sqlite://{path}{query}")))
}

#[cfg(not(feature = "sqlite"))]
fn absolute_url_variable(_: &'static str) -> Option<(&'static str, String)> {
    None
}

fn origin<'a>(settings: &'a StoreSettings, key: &str) -> Option<&'a str> {
    let setting = settings
        .in_force
        .iter()
        .find(|setting| setting.key == key)?;
    setting.origin.as_deref()
}
