//! Why a lock was lost.

use std::fmt;

use serde::{Deserialize, Serialize};

/// Why the client can no longer prove that it holds a lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum LostReason {
    /// The lease expired before it was renewed, because the process was paused or a manual renewal
    /// came too late.
    Expired,
    /// Another owner holds the lock.
    TakenOver,
    /// An operator force-released the lock, or the store lost or evicted it.
    ForceReleased,
    /// The lease expired while renewals went unanswered.
    Unreachable,
    /// The [`max_hold`](crate::Acquire::max_hold) limit elapsed.
    MaxHold,
    /// The client was shut down, or the guard was inherited by a forked child.
    Closed,
}

impl fmt::Display for LostReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Expired => "its lease expired",
            Self::TakenOver => "another owner holds it",
            Self::ForceReleased => "it was force-released, or the store lost it",
            Self::Unreachable => "its lease expired while the store could not be reached",
            Self::MaxHold => "its maximum hold time elapsed",
            Self::Closed => "the client is closed",
        })
    }
}
