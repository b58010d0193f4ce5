//! The builder and its URL parser.

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use etcetera::BaseStrategy;
use lock_core::{
    StoreError,
    backend::{
        Boxed,
        config::{Key, Keys},
        parameter::advice,
    },
};
use percent_encoding::percent_decode_str;
use url::Url;

use crate::{SqliteLock, handle, settings::SqliteConfig};

/// A builder for a [`SqliteLock`].
///
/// # Examples
///
/// ```
/// # mod distlock { pub use {lock_core::*, lock_sqlite as sqlite}; }
/// use std::time::Duration;
/// use distlock::sqlite::SqliteLock;
///
/// let store = SqliteLock::builder("/var/lib/app/locks.db").busy_timeout(Duration::from_secs(2));
/// ```
#[derive(Clone, Debug)]
#[must_use = "nothing is opened before `open`"]
pub struct SqliteLockBuilder {
    pub(crate) path: PathBuf,
    pub(crate) settings: SqliteConfig,
    create_directory: bool,
}

impl SqliteLockBuilder {
    /// Returns a builder for the file at `path`. A missing file is created, but its directory must
    /// exist.
    pub fn new(path: impl Into<PathBuf>) -> Self {
        Self {
            path: path.into(),
            settings: SqliteConfig::default(),
            create_directory: false,
        }
    }

    /// Returns a builder for `distlock/locks.db` in the user's state directory.
    ///
    /// That is `$XDG_STATE_HOME`, or `~/.local/state` if it is not set. Missing directories are
    /// created with access for this user only.
    ///
    /// # Errors
    ///
    /// Returns a permanent [`StoreError`] if the user has no home directory.
    pub fn in_state_folder() -> Result<Self, StoreError> {
        let directories = etcetera::choose_base_strategy().map_err(|error| {
            StoreError::permanent("cannot find a home directory; specify a lock file path")
                .with_source(error)
        })?;
        let state = directories
            .state_dir()
            .unwrap_or_else(|| directories.data_dir());
        Ok(Self {
            create_directory: true,
            ..Self::new(state.join("distlock").join("locks.db"))
        })
    }

    /// Returns a builder for a SQLite URL.
    ///
    /// The URL is `sqlite:PATH`, or `sqlite:///PATH` for an absolute path, with special characters
    /// percent-encoded, or just `sqlite:` for the [state directory](Self::in_state_folder). It can
    /// end with settings: `?busy_timeout_ms=2000&poll_interval_ms=10&claim_window_ms=1900`.
    ///
    /// # Errors
    ///
    /// Returns a permanent [`StoreError`] that names the invalid part.
    pub fn from_url(url: &str) -> Result<Self, StoreError> {
        // The URL may be meant for another store, and contain a secret.
        let shown = url.split(['?', '#']).next().filter(|_| !url.contains('@'));
        let shown = shown.unwrap_or("sqlite:…");
        let invalid = |what: String| StoreError::permanent(format!("store URL {shown:?}: {what}"));
        let with_drive = without_slashes_before_drive(url).filter(|_| cfg!(windows));
        let parsed = Url::parse(with_drive.as_deref().unwrap_or(url))
            .map_err(|error| invalid(error.to_string()))?;
        if parsed.scheme() != "sqlite" {
            return Err(invalid("it must begin with `sqlite:`".into()));
        }
        if parsed.has_host() && parsed.host_str() != Some("") {
            return Err(invalid(
                "it names a host; an absolute path begins with three slashes, `sqlite:///`, and a \
                 relative one with none"
                    .into(),
            ));
        }
        if parsed.fragment().is_some() {
            return Err(invalid("encode `#` in the path as `%23`".into()));
        }
        let path = percent_decode_str(parsed.path())
            .decode_utf8()
            .map_err(|_| invalid("the path is not UTF-8".into()))?;
        let mut builder = match &*path {
            "" => Self::in_state_folder()?,
            ":memory:" => {
                return Err(invalid(
                    "for locks within one process, use MemoryLock".into(),
                ));
            }
            path => Self::new(path),
        };
        for (name, value) in parsed.query_pairs() {
            let millis = value.parse().map(Duration::from_millis);
            let millis = millis.map_err(|_| invalid(format!("{name} is not a number: {value:?}")));
            match &*name {
                "busy_timeout_ms" => builder = builder.busy_timeout(millis?),
                "poll_interval_ms" => builder = builder.poll_interval(millis?),
                "claim_window_ms" => builder = builder.claim_window(millis?),
                // SQLite has no prefix, so there is no setting to recommend for it.
                "prefix" => {
                    return Err(invalid(
                        "it has no prefix; use one file per application".into(),
                    ));
                }
                _ => {
                    let advice = advice("SQLite", &builder.settings, &name);
                    return Err(invalid(format!("there is no parameter {name:?}{advice}")));
                }
            }
        }
        builder.check()?;
        Ok(builder)
    }

    /// Returns the path of the file, which may not exist yet.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Opens the file, creating it and its tables if they are missing.
    ///
    /// # Errors
    ///
    /// * A permanent error if a setting is out of range or permissions are missing, or if the file
    ///   is not a SQLite database, belongs to another program, is corrupt or has a newer version.
    /// * A transient error if the file stays locked or the disk is full.
    pub async fn open(self) -> Result<SqliteLock, StoreError> {
        self.open_boxed().await
    }

    fn open_boxed(self) -> Boxed<Result<SqliteLock, StoreError>> {
        Box::pin(async {
            let store = lock_core::read_recorded_offset(self.open_inner().await?).await;
            store.map_err(|error| match error {
                lock_core::Error::Store { source, .. } => source,
                other => StoreError::permanent(other.to_string()),
            })
        })
    }

    async fn open_inner(self) -> Result<SqliteLock, StoreError> {
        self.check()?;
        let path = std::path::absolute(&self.path).map_err(|error| {
            let path = self.path.display();
            StoreError::permanent(format!("lock file {path}: invalid path")).with_source(error)
        })?;
        if self.create_directory
            && let Some(directory) = path.parent()
        {
            create_private_dir(directory)?;
        }
        handle::open(path, self.settings).await
    }

    fn check(&self) -> Result<(), StoreError> {
        self.settings.keys().iter().try_for_each(Key::check)?;
        let path = self.path.to_str();
        if path.is_none_or(|path| path.is_empty() || path.contains('\0')) {
            return Err(StoreError::permanent(format!(
                "the path of a lock file must be UTF-8 without NUL, and not empty: {:?}",
                self.path
            )));
        }
        Ok(())
    }
}

fn create_private_dir(directory: &Path) -> Result<(), StoreError> {
    let mut builder = std::fs::DirBuilder::new();
    #[cfg(unix)]
    std::os::unix::fs::DirBuilderExt::mode(&mut builder, 0o700);
    builder.recursive(true).create(directory).map_err(|error| {
        StoreError::permanent(format!(
            "cannot create the directory {}",
            directory.display()
        ))
        .with_source(error)
    })
}

/// Turns `sqlite:///C:/a.db` and `sqlite://C:\a.db` into the form without slashes. A URL parser would keep a slash
/// before the drive letter, or mistake the letter for a host.
fn without_slashes_before_drive(url: &str) -> Option<String> {
    let (scheme, path) = url.split_once(':')?;
    let path = path.trim_start_matches('/');
    let has_drive =
        matches!(path.as_bytes(), [letter, b':', b'/' | b'\\', ..] if letter.is_ascii_alphabetic());
    has_drive.then(|| format!("{scheme}:{path}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn path(url: &str) -> Result<PathBuf, String> {
        let builder = SqliteLockBuilder::from_url(url).map_err(|error| error.to_string())?;
        Ok(builder.path)
    }

    #[test]
    fn from_url_parses_absolute_and_relative_paths() {
        assert_eq!(path("sqlite:///var/lib/x.db"), Ok("/var/lib/x.db".into()));
        assert_eq!(path("sqlite:/var/lib/x.db"), Ok("/var/lib/x.db".into()));
        assert_eq!(path("sqlite:locks.db"), Ok("locks.db".into()));
        assert_eq!(path("sqlite:../a b.db"), Ok("../a b.db".into()));
        assert_eq!(path("sqlite:///a%20b%3F%23.db"), Ok("/a b?#.db".into()));
        assert_eq!(path("sqlite:x.db?busy_timeout_ms=10"), Ok("x.db".into()));
    }

    #[test]
    fn from_url_accepts_a_windows_drive_after_any_slashes() {
        for file in [r"C:\data\a.db", "c:/data/a.db"] {
            for slashes in ["", "/", "//", "///"] {
                let url = without_slashes_before_drive(&format!("sqlite:{slashes}{file}"));
                assert_eq!(path(&url.unwrap()), Ok(file.into()));
            }
        }
        assert_eq!(without_slashes_before_drive("sqlite://h:1/a.db"), None);
    }

    #[test]
    fn from_url_errors_name_the_invalid_part() {
        for (url, part) in [
            ("sqlite://locks.db", "three slashes"),
            ("postgres://localhost", "`sqlite:`"),
            ("sqlite:x.db#y", "%23"),
            ("sqlite::memory:", "MemoryLock"),
            ("sqlite:%FF.db", "UTF-8"),
            ("sqlite:a%00b.db", "NUL"),
            ("sqlite:x.db?mode=ro", "mode"),
            ("sqlite:x.db?busy_timeout_ms=-1", "busy_timeout_ms"),
            ("sqlite:x.db?busy_timeout_ms=60001", "busy_timeout"),
            ("sqlite:x.db?poll_interval_ms=0", "poll_interval"),
            (
                "sqlite:x.db?claim_window_ms=18446744073709551615",
                "claim_window",
            ),
            ("no url", "no url"),
        ] {
            let error = SqliteLockBuilder::from_url(url).expect_err(url);
            assert!(error.to_string().contains(part), "{error}");
            assert!(!error.is_transient(), "{error}");
        }
    }
}
