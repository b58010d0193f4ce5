//! Applications and the command line on every store.

#![allow(clippy::unwrap_used, reason = "the helpers of tests are tests as well")]

mod blocking;
mod commands;
mod connection_strings;
mod everyday;
mod fence;
mod hosted;
mod layers;
mod processes;
mod recipes;
