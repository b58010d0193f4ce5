//! The command lines of the release, with their exit codes and output. They stand in crontabs, units and scripts, so a
//! check here is never changed.

#![allow(clippy::unwrap_used)]

mod commands;
mod exit_codes;
mod json;
#[path = "../support/mod.rs"]
mod support;
