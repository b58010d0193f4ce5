//! The operations on locks.

pub(crate) mod admin;
pub(crate) mod attempt;
pub(crate) mod cleanup;
pub(crate) mod entry;
pub(crate) mod foreign;
pub(crate) mod release;
pub(crate) mod renewal;
pub(crate) mod shared;
pub(crate) mod snapshot;
