//! The operations on locks.

pub(crate) mod admin;
pub(crate) mod rows;
