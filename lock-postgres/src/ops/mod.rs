//! The operations on locks.

mod absence;
pub(crate) mod admin;
pub(crate) mod batcher;
pub(crate) mod exclusive;
pub(crate) mod floor;
mod merge;
mod renewal;
pub(crate) mod shared;
mod shortcut;
pub(crate) mod statements;
pub(crate) mod task;
