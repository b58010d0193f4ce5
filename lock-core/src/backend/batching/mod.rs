//! Combines concurrent requests into one.

mod batcher;
mod key_batcher;

pub use batcher::{Batcher, QueuedRequest, Transport};
pub use key_batcher::KeyBatcher;
