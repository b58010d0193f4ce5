//! The values that clients and stores exchange. Their constructors validate them, so no store has to.
//!
//! Each file has one type. Read `id.rs` first, for owners and holds, and then `mode.rs`, for who may share a lock.

pub(crate) mod id;
pub(crate) mod info;
pub(crate) mod key;
pub(crate) mod lost;
pub(crate) mod millis;
pub(crate) mod mode;
pub(crate) mod ticket;
pub(crate) mod token;
pub(crate) mod ttl;
pub(crate) mod wait;
