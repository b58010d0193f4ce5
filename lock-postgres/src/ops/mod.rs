//! The operations on locks.

pub(crate) mod admin;
pub(crate) mod batcher;
pub(crate) mod fast_path;
pub(crate) mod request;
pub(crate) mod shared;
