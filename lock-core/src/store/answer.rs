//! The results of a store's operations.

use std::{sync::Arc, time::Duration};

use serde::{Deserialize, Serialize};

use crate::{Asker, FencingToken, OwnerId, Ttl, types::millis};

/// The result of one attempt to acquire a lock.
#[derive(Clone, Debug, PartialEq, Eq)]
#[must_use = "the lock may be busy"]
pub enum Attempt {
    /// The owner holds the lock, in a shared mode possibly beside other members.
    Granted(Grant),
    /// The request does not fit beside the holders, or another one is ahead in the queue.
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
    /// For a shared request, the group's first member. With `token`, it forms the ticket of every member.
    ///
    /// `None` for an exclusive request, whose ticket names its own owner.
    pub founder: Option<OwnerId>,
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
        /// For a shared request, the grant as a repeated attempt would return it, because the ticket of a group can
        /// change. `None` for an exclusive request, so that a store need not read it.
        grant: Option<Grant>,
    },
    /// The owner definitely no longer holds the lock.
    Gone {
        /// Whether another owner holds it now.
        taken_over: bool,
    },
}

impl Renewal {
    /// Returns the grant of a shared hold that was renewed.
    pub(crate) fn grant(&self) -> Option<Grant> {
        match self {
            Self::Renewed { grant, .. } => *grant,
            Self::Gone { .. } => None,
        }
    }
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
