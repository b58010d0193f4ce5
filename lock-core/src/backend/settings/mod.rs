//! Reads and validates the URLs and settings of stores.
//!
//! Read `setting.rs` first: it defines a default and a range. `url.rs` splits URLs, and `config/` describes a store to the
//! `distlock` crate.

pub mod config;
pub mod parameter;
pub mod security;
mod setting;
pub mod url;

pub use setting::{DEFAULT_PREFIX, NameRule, Setting};
