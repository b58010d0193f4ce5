//! The operations on locks.

pub(crate) mod shared;
pub(crate) mod statements;
