//! Helpers for tests: lock requests, metrics and child processes.

pub mod claims;
pub mod counters;
pub mod process;
pub mod program;
pub mod taker;
