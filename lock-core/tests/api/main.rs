//! The public API as an application uses it.

#![allow(clippy::unwrap_used)]

#[path = "../common/mod.rs"]
mod common;
mod decorator;
mod election;
mod migration;
mod testing;
mod texts;
mod types;
mod usage;
