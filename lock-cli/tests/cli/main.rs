//! The `distlock` program on the SQLite store.

#![allow(clippy::unwrap_used, reason = "the helpers of tests are tests as well")]

mod as_by_itself;
#[cfg(feature = "bench")]
mod bench;
mod doctor;
mod exit;
mod mistakes;
mod queue;
mod run;
#[cfg(feature = "serve")]
mod serve;
mod settings;
mod sharing;
mod subcommands;
#[path = "../support/mod.rs"]
mod support;
mod waiting;
