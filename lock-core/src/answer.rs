//! What a store answers.

use std::{sync::Arc, time::Duration};

use serde::{Deserialize, Serialize};

use crate::{Asker, FencingToken, OwnerId, Ttl, millis};

/// The answer to one attempt.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Attempt {
    /// The owner holds the lock.
    Granted(Grant),
    /// Another owner holds the lock, or is ahead in the queue.
    Busy(Busy),
}

/// A lock that was granted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Grant {
    /// The fencing token of this grant; the same for every hold of one grant.
    pub token: FencingToken,
    /// The ttl that the store granted, counted from the attempt.
    ///
    /// It is shorter than requested only after a wait in the queue: a hand-over may grant no more than
    /// the claim window. Another attempt with the same claim gets the full lease; the client makes it
    /// before it returns a guard.
    pub ttl: Ttl,
    /// How many holds the owner has now, this one included.
    pub holds: u32,
}

/// Why an attempt was not granted.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Busy {
    /// Who holds the lock; `None` while it is reserved for the first waiter, in stores where that one
    /// has to claim it.
    pub holder: Option<Holder>,
    /// How long the lock stays busy at most if nothing else happens: until the lease or the claim
    /// window ends.
    #[serde(rename = "remaining_ms", with = "millis")]
    pub remaining: Duration,
    /// The queue position of this claim, from 1; `None` if it does not queue.
    pub position: Option<u32>,
    /// How many claims are in the queue.
    pub queued: u32,
}

/// Who holds a lock.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Holder {
    /// The owner.
    pub owner: OwnerId,
    /// Who asked for it.
    #[serde(flatten)]
    pub asker: Arc<Asker>,
    /// The fencing token of the grant.
    pub token: FencingToken,
    /// How many holds the owner has.
    pub holds: u32,
    /// How long the owner has held it, by the store's clock.
    #[serde(rename = "held_for_ms", with = "millis")]
    pub held_for: Duration,
    /// How long the lease still runs if nobody renews it, by the store's clock.
    #[serde(rename = "remaining_ms", with = "millis")]
    pub remaining: Duration,
    /// The reason of a release request, if there is one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub revocation: Option<Arc<str>>,
}

/// The answer to a renewal.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Renewal {
    /// The lease now runs for at least this long.
    Renewed {
        /// The ttl that the store granted, counted from when it got the request.
        ttl: Ttl,
        /// The reason of a release request, if there is one.
        revocation: Option<Arc<str>>,
    },
    /// The owner certainly no longer holds the lock.
    Gone {
        /// Whether another owner holds it now.
        taken_over: bool,
    },
}

/// The answer to a release.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Release {
    /// The hold has ended.
    Released {
        /// How many holds the owner has left; the lock is free at 0.
        holds: u32,
    },
    /// The claim has left the queue.
    Withdrawn,
    /// There was neither a live hold nor a queued claim.
    NotHeld,
}

/// The answer to a member of a group, when it is admitted and at each renewal.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Membership {
    /// The length of its own lease, counted from the request, as in [`Grant::ttl`].
    pub ttl: Ttl,
    /// How many holds its owner has now, this one included.
    pub holds: u32,
    /// The fencing token of the group; with `founder` it is the ticket of all members.
    pub token: FencingToken,
    /// The first member.
    pub founder: OwnerId,
    /// The reason of a release request to this member, if there is one.
    pub revocation: Option<Arc<str>>,
}

impl Membership {
    /// A membership without a release request.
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

/// The answer to one attempt in shared mode.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum SharedAttempt {
    /// The owner holds the lock, alone or together with others.
    Admitted(Membership),
    /// The claim does not fit, or another one is ahead in the queue.
    Busy(Busy),
}

impl From<Result<Membership, Busy>> for SharedAttempt {
    fn from(answer: Result<Membership, Busy>) -> Self {
        answer.map_or_else(Self::Busy, Self::Admitted)
    }
}

impl From<SharedAttempt> for Attempt {
    /// The answer to an exclusive claim.
    fn from(attempt: SharedAttempt) -> Self {
        match attempt {
            SharedAttempt::Admitted(alone) => Self::Granted(Grant {
                token: alone.token,
                ttl: alone.ttl,
                holds: alone.holds,
            }),
            SharedAttempt::Busy(busy) => Self::Busy(busy),
        }
    }
}

/// The answer to a renewal in shared mode.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum SharedRenewal {
    /// The lease of this owner now runs for at least [`Membership::ttl`].
    Renewed(Membership),
    /// The owner certainly no longer holds the lock.
    Gone {
        /// Whether others hold it now.
        taken_over: bool,
    },
}
