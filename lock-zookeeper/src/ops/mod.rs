//! The operations on locks.

pub(crate) mod admin;
pub(crate) mod attempt;
pub(crate) mod cleanup;
pub(crate) mod create;
pub(crate) mod foreign;
pub(crate) mod join;
pub(crate) mod release;
pub(crate) mod renewal;
pub(crate) mod shared;
pub(crate) mod snapshot;
