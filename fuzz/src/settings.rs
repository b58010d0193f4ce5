//! Any settings file or variable is accepted or rejected without a panic. Nothing connects.
#![no_main]

use std::{fs, sync::LazyLock};

use distlock::LockConfig;
use tempfile::TempDir;

static DIRECTORY: LazyLock<TempDir> = LazyLock::new(|| TempDir::new().expect("a directory"));

libfuzzer_sys::fuzz_target!(|data: &[u8]| {
    for name in ["locks.toml", "locks.yaml", "locks.json"] {
        let path = DIRECTORY.path().join(name);
        fs::write(&path, data).expect("a file");
        let _ = format!("{:?}", LockConfig::load(path));
    }
    let text = String::from_utf8_lossy(data);
    let variables = text.lines().filter_map(|line| line.split_once('='));
    let loader = LockConfig::loader().set("url", "memory:", "the default");
    let _ = format!("{:?}", loader.variables("X", variables).load());
});
