//! Switching stores, and sharing locks with other programs, on real servers.

mod conformance;
mod failures;
mod handoffs;
mod joining;
mod moves;
mod offsets;

use distlock::{LockConfig, StoreUrl};

/// The settings of a process that uses both stores.
fn both(new: &str, old: &str) -> LockConfig {
    let mut config = LockConfig::new(new);
    config.also = Some(StoreUrl::new(old));
    config
}
