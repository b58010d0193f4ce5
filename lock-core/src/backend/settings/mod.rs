//! Reads and validates the URLs and settings of stores.
//!
//! Read `declare.rs` first: it declares a setting with its default and range. `url.rs` splits URLs, and `config/` describes a
//! store to the `distlock` crate.

pub mod config;
mod declare;
pub mod parameter;
pub mod security;
mod setting;
pub mod url;

pub use setting::{DEFAULT_PREFIX, NameRule};
