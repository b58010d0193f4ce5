//! Leases: their pool, and the requests that grant, renew and revoke them.

pub(crate) mod pool;
pub(crate) mod requests;
