//! The results of a store's operations.

use std::{sync::Arc, time::Duration};

use serde::{Deserialize, Serialize};

use crate::{Asker, FencingToken, OwnerId, Ttl, types::millis};

/// The result of one attempt to acquire a lock exclusively.
#[derive(Clone, Debug, PartialEq, Eq)]
#[must_use = "the lock may be busy"]
pub enum Attempt {
    /// The owner holds the lock.
    Granted(Grant),
    /// Another owner holds the lock, or is ahead in the queue.
    Busy(Busy),
}

/// A granted lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Grant {
    /// The fencing token, which all holds of this grant share.
    pub token: FencingToken,
    /// The granted TTL, measured from the attempt.
    ///
    /// It is shorter than requested only after a wait: in the queue, where a handover may grant no
    /// more than the claim window, or for a [token switch](crate::Both::switch_tokens). Repeating the
    /// attempt gets the full lease, which the client does before it returns a guard.
    pub ttl: Ttl,
    /// The owner's hold count, including this hold.
    pub holds: u32,
}

/// The state of a lock that could not be granted.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Busy {
    /// The holder, or `None` while the lock is reserved for the first waiter.
    pub holder: Option<Holder>,
    /// The time until the lease or the claim window expires, unless it is extended.
    #[serde(rename = "remaining_ms", with = "millis")]
    pub remaining: Duration,
    /// This request's queue position, starting at 1, or `None` if it is not queued.
    pub position: Option<u32>,
    /// The number of requests in the queue.
    pub queued: u32,
}

/// The current holder of a lock.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Holder {
    /// The owner's ID, or [`OwnerId::GROUP`] for a group.
    pub owner: OwnerId,
    /// The process that acquired the lock.
    #[serde(flatten)]
    pub asker: Arc<Asker>,
    /// The fencing token of the grant.
    pub token: FencingToken,
    /// The owner's hold count.
    pub holds: u32,
    /// How long the owner has held the lock, by the store's clock.
    #[serde(rename = "held_for_ms", with = "millis")]
    pub held_for: Duration,
    /// The time until the lease expires unless it is renewed, by the store's clock.
    #[serde(rename = "remaining_ms", with = "millis")]
    pub remaining: Duration,
    /// The reason for a release request, if there is one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub revocation: Option<Arc<str>>,
}

/// The result of a renewal.
#[derive(Clone, Debug, PartialEq, Eq)]
#[must_use = "the lock may be lost"]
pub enum Renewal {
    /// The lease was extended.
    Renewed {
        /// The granted TTL, measured from when the store received the request.
        ttl: Ttl,
        /// The reason for a release request, if there is one.
        revocation: Option<Arc<str>>,
    },
    /// The owner definitely no longer holds the lock.
    Gone {
        /// Whether another owner holds it now.
        taken_over: bool,
    },
}

/// The result of a release.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Release {
    /// The hold was released.
    Released {
        /// The owner's remaining hold count. At 0, it no longer holds the lock.
        holds: u32,
    },
    /// The request was removed from the queue.
    Withdrawn,
    /// There was neither a live hold nor a queued request.
    NotHeld,
}

/// A member's share of a lock, returned on admission and with each renewal.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Membership {
    /// The TTL of the member's own lease; see [`Grant::ttl`].
    pub ttl: Ttl,
    /// The owner's hold count, including this hold.
    pub holds: u32,
    /// The group's fencing token. With `founder`, it forms the ticket of every member.
    pub token: FencingToken,
    /// The group's first member.
    pub founder: OwnerId,
    /// The reason for a release request to this member, if there is one.
    pub revocation: Option<Arc<str>>,
}

impl Membership {
    /// Creates a membership without a release request.
    pub fn new(ttl: Ttl, holds: u32, token: FencingToken, founder: OwnerId) -> Self {
        Self {
            ttl,
            holds,
            token,
            founder,
            revocation: None,
        }
    }
}

/// The result of one attempt to acquire a lock in a shared mode.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
#[must_use = "the lock may be busy"]
pub enum SharedAttempt {
    /// The owner holds the lock, possibly with other members.
    Admitted(Membership),
    /// The request does not fit, or another one is ahead in the queue.
    Busy(Busy),
}

impl From<Result<Membership, Busy>> for SharedAttempt {
    fn from(answer: Result<Membership, Busy>) -> Self {
        answer.map_or_else(Self::Busy, Self::Admitted)
    }
}

impl From<SharedAttempt> for Attempt {
    /// Converts the result of an exclusive request.
    fn from(attempt: SharedAttempt) -> Self {
        match attempt {
            SharedAttempt::Admitted(grant) => Self::Granted(Grant {
                token: grant.token,
                ttl: grant.ttl,
                holds: grant.holds,
            }),
            SharedAttempt::Busy(busy) => Self::Busy(busy),
        }
    }
}

impl Attempt {
    /// Converts the result of `owner`'s exclusive request, whose grant is a group of one.
    pub fn into_shared(self, owner: OwnerId) -> SharedAttempt {
        match self {
            Self::Granted(Grant { token, ttl, holds }) => {
                SharedAttempt::Admitted(Membership::new(ttl, holds, token, owner))
            }
            Self::Busy(busy) => SharedAttempt::Busy(busy),
        }
    }
}

/// The result of a renewal in a shared mode.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
#[must_use = "the lock may be lost"]
pub enum SharedRenewal {
    /// The lease of this owner now runs for at least [`Membership::ttl`].
    Renewed(Membership),
    /// The owner definitely no longer holds the lock.
    Gone {
        /// Whether other owners hold it now.
        taken_over: bool,
    },
}

impl From<SharedRenewal> for Renewal {
    /// Converts the result for an exclusive hold.
    fn from(renewal: SharedRenewal) -> Self {
        match renewal {
            SharedRenewal::Renewed(Membership {
                ttl, revocation, ..
            }) => Self::Renewed { ttl, revocation },
            SharedRenewal::Gone { taken_over } => Self::Gone { taken_over },
        }
    }
}
