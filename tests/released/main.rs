//! Programs written against the releases, commits 6172af1 to e1fe02d1. What does not compile or pass any more breaks
//! a user's program, so a check here is never changed.
//!
//! `.ci/api` runs cargo-semver-checks, which covers whether fields and variants exist or are added, auto traits and
//! derived standard traits. It does not see types, other traits, re-exports, hidden items or behavior, so those are here.
//! This program's required features are the released ones. External stores are in `lock-core/tests/released`, and the
//! command line is in `lock-cli/tests/released`.

#![allow(clippy::unwrap_used)]
#![allow(deprecated, reason = "former names go on working")]

mod client;
mod errors;
mod exports;
mod handoff;
mod records;
mod settings;
mod sharing;
mod stores;
mod switching;
mod types;
mod urls;
mod work;

use std::{sync::Arc, time::Duration};

use distlock::{LockClient, MemoryLock};

const SECOND: Duration = Duration::from_secs(1);

fn client() -> LockClient {
    LockClient::new(Arc::new(MemoryLock::new()))
}

/// Requires that a future can be spawned.
fn is_sent<T: Send>(future: T) -> T {
    future
}
