//! An owner's part in a grant, from which a store derives the results of attempts and renewals.

use std::sync::Arc;

use crate::{Attempt, Claim, FencingToken, Grant, OwnerId, Renewal, Ttl};

/// A member's share of a lock. An exclusive holder is the only member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Membership {
    /// The TTL of the member's own lease; see [`Grant::ttl`].
    pub ttl: Ttl,
    /// The owner's hold count, including this hold.
    pub holds: u32,
    /// The group's fencing token.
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

    /// Returns the result of the attempt `claim`.
    pub fn granted(self, claim: &Claim) -> Attempt {
        Attempt::Granted(self.grant(claim))
    }

    /// Returns the result of the renewal `claim`.
    pub fn renewed(self, claim: &Claim) -> Renewal {
        Renewal::Renewed {
            ttl: self.ttl,
            grant: (!claim.mode.is_exclusive()).then(|| self.grant(claim)),
            revocation: self.revocation,
        }
    }

    fn grant(&self, claim: &Claim) -> Grant {
        Grant {
            token: self.token,
            ttl: self.ttl,
            holds: self.holds,
            founder: (!claim.mode.is_exclusive()).then_some(self.founder),
        }
    }
}
