//! Reads and validates the URLs and settings of stores.

pub mod config;
pub mod parameter;
pub mod security;
mod setting;
pub mod url;

pub use setting::{DEFAULT_PREFIX, NameRule, Setting};
