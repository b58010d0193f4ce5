//! Sessions and connections to the ensemble.

pub(crate) mod clock;
pub(crate) mod ensemble;
pub(crate) mod session;
#[cfg(feature = "tls-no-provider")]
pub(crate) mod tls;
pub(crate) mod version;
