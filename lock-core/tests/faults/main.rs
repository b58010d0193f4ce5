//! The client on a memory store with fault injection.

#![allow(clippy::unwrap_used)]

#[path = "../common/mod.rs"]
mod common;
mod lifecycle;
mod panics;
mod threads;
