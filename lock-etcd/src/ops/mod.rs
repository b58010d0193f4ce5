//! The operations on locks.

pub(crate) mod admin;
pub(crate) mod batcher;
pub(crate) mod exclusive;
pub(crate) mod hold;
mod late;
pub(crate) mod reads;
pub(crate) mod release;
pub(crate) mod renewal;
pub(crate) mod shared;
pub(crate) mod snapshot;
pub(crate) mod statements;
pub(crate) mod view;
