//! Leader election: the holder of a lock leads, its fencing token is the term, and its label is the
//! value that it publishes.
//!
//! Read `lead.rs` first: it is the loop of a candidate. `observer.rs` follows the leader without competing.

pub(crate) mod backoff;
mod lead;
mod metrics;
pub(crate) mod observer;
