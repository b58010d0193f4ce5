//! The values that clients and stores exchange.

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
