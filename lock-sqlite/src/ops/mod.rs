//! The operations on locks.

pub(crate) mod admin;
pub(crate) mod exclusive;
pub(crate) mod shared;
