//! Applications and the command line on every store.

#![allow(clippy::unwrap_used, reason = "test helpers may panic")]

mod any_of;
mod blocking;
mod commands;
mod connection_strings;
mod everyday;
mod fence;
mod hosted;
mod layers;
mod postgres_setups;
mod processes;
mod recipes;
mod risks;
