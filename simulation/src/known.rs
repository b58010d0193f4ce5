//! Known faults of the library that scenarios avoid. Delete each constant with its fault.

/// If a failover of the new store loses the record of a token switch, processes disagree on the tokens.
pub(crate) const FAILOVER_LOSES_THE_TOKEN_SWITCH: bool = true;
