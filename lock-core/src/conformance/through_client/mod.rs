//! Behaviors of a client and its guards on top of the store.
//!
//! Read `client.rs` first. A *clause* is one of the numbered guarantees in `docs/guarantees.md`.

pub mod cancel;
pub mod client;
pub mod election;
pub mod guard;
pub mod lifecycle;
pub mod matrix;
pub mod overload;
pub mod reentry;
pub mod several;
