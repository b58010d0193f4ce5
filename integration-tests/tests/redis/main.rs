//! The Redis store against real servers.
//!
//! The tests start private servers, using `redis-server` from PATH or the program in `DISTLOCK_TEST_REDIS_SERVER`, such
//! as `valkey-server`.

#![allow(clippy::unwrap_used)] // also in test helpers

mod conformance;
mod crashes;
mod errors;
mod examine;
mod frozen;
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
