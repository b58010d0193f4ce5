//! Settings from files and the environment.

#![allow(clippy::unwrap_used)]

mod also;
mod limits;
mod secrets;
mod sources;
mod stores;
mod urls;

use std::{fs, path::PathBuf};

use distlock::{Error, LockConfig, LockConfigLoader};

struct Folder(tempfile::TempDir);

impl Folder {
    fn new() -> Self {
        Self(tempfile::tempdir().unwrap())
    }

    fn write(&self, name: &str, text: &str) -> PathBuf {
        let path = self.0.path().join(name);
        fs::write(&path, text).unwrap();
        path
    }
}

/// Settings of one file and no variable.
fn load(name: &str, text: &str) -> Result<LockConfig, Error> {
    let folder = Folder::new();
    LockConfig::loader().file(folder.write(name, text)).load()
}

fn variables(list: &[(&'static str, &'static str)]) -> LockConfigLoader {
    LockConfig::loader().variables("DISTLOCK", list.iter().copied())
}

/// The message; every error here is about the configuration.
fn error_of(refused: Result<LockConfig, Error>) -> String {
    let error = refused.unwrap_err();
    assert!(matches!(error, Error::InvalidConfig { .. }), "{error}");
    format!("{error}")
}
