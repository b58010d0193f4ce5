//! The client with a store that fails: the memory store behind one that causes faults.

#![allow(clippy::unwrap_used)]

#[path = "../common/mod.rs"]
mod common;
mod lifecycle;
mod threads;
