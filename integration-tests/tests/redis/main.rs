//! The Redis store against real servers.
//!
//! Every test starts servers of its own. They are `redis-server` from PATH, or the program that
//! the environment variable `DISTLOCK_TEST_REDIS_SERVER` names, such as `valkey-server`.

#![allow(clippy::unwrap_used)] // in what the tests share, too

mod conformance;
mod errors;
mod examine;
mod lifecycle;
mod model;
mod permissions;
mod plain;
mod queue;
mod scale;
mod server;
mod sharing;
mod support;
mod tokens;
mod topology;
