//! The public API as an application uses it.

#![allow(clippy::unwrap_used)]

mod any;
#[path = "../common/mod.rs"]
mod common;
mod debug;
mod decorator;
mod display;
mod election;
mod metrics;
mod once;
mod paused_time;
mod records;
mod sharing;
mod testing;
mod types;
mod usage;
mod work;
