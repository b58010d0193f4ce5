//! Behaviors of a store's operations, tested without a client.
//!
//! Read `exclusion.rs` first. A *clause* is one of the numbered guarantees in `docs/guarantees.md`.

pub mod errors;
pub mod exclusion;
pub mod holds;
pub mod lease;
pub mod limits;
pub mod names;
pub mod operator;
pub mod ownership;
pub mod queue;
pub mod revocation;
pub mod sharing;
pub mod tokens;
pub mod upgrade;
