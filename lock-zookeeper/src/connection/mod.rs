//! Sessions and connections to the ensemble.

pub(crate) mod clock;
pub(crate) mod ensemble;
mod heartbeat;
pub(crate) mod session;
#[cfg(feature = "tls-no-provider")]
pub(crate) mod tls;
pub(crate) mod version;
mod watches;
