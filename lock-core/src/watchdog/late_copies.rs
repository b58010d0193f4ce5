//! The released holds that a late copy of an attempt may still take again.
//!
//! The watchdog repeats their release for a TTL. A copy that arrives later expires like the hold of a crashed process,
//! unless its owner keeps acquiring the lock: a lease belongs to the owner, and covers all its holds. Such a grant
//! reports further holds, and the release is then sent again.

use std::collections::VecDeque;

use super::Withdrawal;
use crate::{Claim, Moment, timing::MAX_OUTAGE};

/// Bounds the memory in an overload, where most attempts go unanswered. The newest holds are kept.
const MAX_HOLDS: usize = 1000;

#[derive(Debug, Default)]
pub(super) struct LateCopies(VecDeque<ReleasedHold>);

#[derive(Debug)]
struct ReleasedHold {
    claim: Claim,
    /// The owner's further holds may be legitimate, so the release is repeated twice per TTL at most.
    not_before: Moment,
    forget_at: Moment,
}

impl LateCopies {
    pub(super) fn add(&mut self, claim: Claim, now: Moment) {
        if self.0.len() == MAX_HOLDS {
            self.0.pop_front();
        }
        self.0.push_back(ReleasedHold {
            claim,
            not_before: now,
            forget_at: now + MAX_OUTAGE,
        });
    }

    /// Returns the releases to repeat, given a grant whose owner has further holds.
    pub(super) fn due_for(&mut self, granted: &Claim, now: Moment) -> Vec<Withdrawal> {
        self.0.retain(|hold| now < hold.forget_at);
        let mut due = Vec::new();
        for hold in &mut self.0 {
            let claim = &hold.claim;
            if claim.owner == granted.owner && claim.key == granted.key && hold.not_before <= now {
                hold.not_before = now + claim.ttl.as_duration() / 2;
                due.push(Withdrawal::certain(claim.clone(), now, now));
            }
        }
        due
    }
}
