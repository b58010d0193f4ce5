//! What earlier versions stored, and the documented settings, URLs and paths of the release.
//!
//! `integration-tests/tests/mixed_versions` runs the release's examples. This program's required features are the released ones.

#![allow(clippy::unwrap_used)]

mod exports;
mod handoff;
mod records;
mod settings;
mod sharing;
mod switching;
mod urls;

use std::{sync::Arc, time::Duration};

use distlock::{LockClient, MemoryLock};

const SECOND: Duration = Duration::from_secs(1);

fn client() -> LockClient {
    LockClient::new(Arc::new(MemoryLock::new()))
}
