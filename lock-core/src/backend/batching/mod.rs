//! Combines concurrent requests into one.
//!
//! Read `batcher.rs` first: it batches requests for any locks, but only under load. `key_batcher.rs` has one batch in flight
//! for each key.

mod batcher;
mod key_batcher;

pub use batcher::{Batcher, QueuedRequest, Transport};
pub use key_batcher::KeyBatcher;
