//! One lock in memory: its holders, its queue, and whose turn it is. Plain state; callers pass the time.

use std::{num::NonZeroU32, sync::Arc};

use tokio::sync::Notify;

use super::queue::{Queue, Queued};
use crate::{
    Busy, Claim, FencingToken, GroupInfo, GroupWaiter, HoldId, LockInfo, LockKey, Mode, Moment,
    OwnerId, Release, SharedAttempt, SharedRenewal, Ttl,
    backend::{CLAIM_WINDOW, Group, fits, next},
};

/// A lock with a holder, a waiter or a limit.
#[derive(Debug, Default)]
pub(super) struct Lock {
    /// Never without members.
    group: Option<Group>,
    queue: Queue,
    /// While the lock is free and the queue is not empty: until when the first may claim it.
    reserved_until: Moment,
    /// Replaces the limits of the claims.
    pub(super) limit: Option<NonZeroU32>,
}

impl Lock {
    /// Ends what has run out by `now`.
    pub(super) fn remove_expired(&mut self, now: Moment) {
        if let Some(group) = &mut self.group {
            let last = group.expires();
            if group.expire(now) {
                self.left(last);
            }
        }
        while self.group.is_none() && !self.queue.is_empty() && self.reserved_until <= now {
            self.queue.pop_front();
            self.hand_over(self.reserved_until);
        }
        // A group may never end; a dead waiter at the front would keep out the others.
        while self.group.as_ref().is_some_and(Group::is_shared)
            && self.queue.front().is_some_and(|first| first.is_dead(now))
        {
            self.queue.pop_front();
            self.notify_next();
        }
    }

    /// A member has left at `at`.
    fn left(&mut self, at: Moment) {
        if self
            .group
            .take_if(|group| group.members.is_empty())
            .is_some()
        {
            self.hand_over(at);
        } else {
            self.notify_next();
        }
    }

    /// The lock is free since `at`: the first waiter's turn.
    fn hand_over(&mut self, at: Moment) {
        self.reserved_until = at + CLAIM_WINDOW;
        self.notify_next();
    }

    /// Notifies the waiters that may enter now.
    pub(super) fn notify_next(&self) {
        if self.queue.is_empty() {
            return;
        }
        let waiting = self.queue.iter().map(Queued::claim);
        let next = next(self.group.as_ref(), waiting, self.limit);
        for queued in self.queue.iter().take(next) {
            queued.turn.notify_one();
        }
    }

    fn admits(&self, claim: (OwnerId, HoldId, Mode)) -> bool {
        let (owner, hold, mode) = claim;
        let ahead = self.queue.index(owner, hold).unwrap_or(usize::MAX);
        let ahead = self.queue.iter().take(ahead);
        let ahead = ahead.map(|queued| queued.mode);
        match &self.group {
            Some(group) => group.admits(claim, ahead, self.limit),
            None => fits([], ahead, mode, self.limit),
        }
    }

    /// Raises the token of a grant to that of other stores, if this is its only hold.
    pub(super) fn raise(&mut self, hold: HoldId, token: FencingToken) {
        if let Some(group) = &mut self.group
            && let [member] = group.members.as_slice()
            && matches!(member.holds[..], [(only, _)] if only == hold)
        {
            group.token = group.token.max(token);
        }
    }

    /// One attempt; a new grant gets `token`.
    pub(super) fn attempt(
        &mut self,
        claim: &Claim,
        mode: Mode,
        ttl: Ttl,
        token: FencingToken,
        now: Moment,
    ) -> SharedAttempt {
        if !self.admits((claim.owner, claim.hold, mode)) {
            if claim.queue {
                self.queue.join(claim, mode, now);
            }
            return SharedAttempt::Busy(self.busy(claim, mode, now));
        }
        let was_queued = self.queue.remove(claim).is_some();
        let group = self
            .group
            .get_or_insert_with(|| Group::new(token, claim.owner, now));
        let had = group.mode_of(claim.owner);
        let membership = group.enter(claim, mode, ttl, token, now);
        if had.is_some() && had != group.mode_of(claim.owner) {
            self.notify_next();
        }
        if was_queued {
            // The owner's other claims in the queue may enter at once.
            for queued in self.queue.of_owner(claim.owner) {
                queued.turn.notify_one();
            }
        }
        SharedAttempt::Admitted(membership)
    }

    /// Extends the lease of a live hold.
    pub(super) fn renew(
        &mut self,
        claim: &Claim,
        mode: Mode,
        ttl: Ttl,
        now: Moment,
    ) -> SharedRenewal {
        let gone = |taken_over| SharedRenewal::Gone { taken_over };
        let Some(group) = &mut self.group else {
            return gone(false);
        };
        let Some(had) = group.mode_of(claim.owner) else {
            return gone(true);
        };
        let Some(membership) = group.renew(claim, mode, ttl, now) else {
            return gone(false);
        };
        if group.mode_of(claim.owner) != Some(had) {
            self.notify_next();
        }
        SharedRenewal::Renewed(membership)
    }

    pub(super) fn release(&mut self, claim: &Claim, now: Moment) -> Release {
        if let Some(holds) = self.group.as_mut().and_then(|group| group.leave(claim)) {
            self.left(now);
            return Release::Released { holds };
        }
        let Some(place) = self.queue.remove(claim) else {
            return Release::NotHeld;
        };
        if place == 0 && self.group.is_none() {
            self.hand_over(now);
        } else {
            self.notify_next();
        }
        Release::Withdrawn
    }

    /// Ends the grant; with a token, only that one. Returns whether there was one.
    pub(super) fn end(&mut self, token: Option<FencingToken>, now: Moment) -> bool {
        let is_match = |group: &mut Group| token.is_none_or(|token| token == group.token);
        let ended = self.group.take_if(is_match).is_some();
        if ended {
            self.hand_over(now);
        }
        ended
    }

    /// Ends all holds of one owner. Returns whether it had any.
    pub(super) fn remove(&mut self, owner: OwnerId, now: Moment) -> bool {
        let removed = self.group.as_mut().is_some_and(|group| group.remove(owner));
        if removed {
            self.left(now);
        }
        removed
    }

    /// Asks the holder to release the lock. Returns whether there is one.
    pub(super) fn request_release(&mut self, token: Option<FencingToken>, reason: &str) -> bool {
        let group = self.group.as_mut();
        group.is_some_and(|group| group.request_release(token, &reason.into()))
    }

    /// Notifies a waiter of its turn.
    pub(super) fn turn(&mut self, claim: &Claim) -> Option<Arc<Notify>> {
        Some(self.queue.get_mut(claim)?.turn.clone())
    }

    /// A waiter no longer waits for its turn, maybe to try again.
    pub(super) fn stopped_waiting(&mut self, claim: &Claim, now: Moment) {
        if let Some(queued) = self.queue.get_mut(claim) {
            queued.seen = now;
        }
    }

    fn busy(&self, claim: &Claim, mode: Mode, now: Moment) -> Busy {
        let position = self.queue.index(claim.owner, claim.hold);
        let group = self.group.as_ref();
        Busy {
            holder: group.and_then(|group| group.holder(now)),
            remaining: group.map_or_else(
                || self.reserved_until.since(now),
                |group| group.remaining(mode, now),
            ),
            position: position.map(|place| place as u32 + 1),
            queued: self.queue.len() as u32,
        }
    }

    /// The holder and the waiters; `None` if there are none.
    pub(super) fn info(&self, key: &LockKey, now: Moment) -> Option<LockInfo> {
        if self.is_idle() {
            return None;
        }
        Some(LockInfo {
            key: key.clone(),
            holder: self.group.as_ref().and_then(|group| group.holder(now)),
            waiters: self.queue.iter().map(|q| q.info(now)).collect(),
        })
    }

    pub(super) fn group(&self, now: Moment) -> GroupInfo {
        let members = self.group.as_ref().map(|group| group.info(now));
        let waiters = self
            .queue
            .iter()
            .map(|q| GroupWaiter::new(q.info(now), q.mode));
        GroupInfo::new(members.unwrap_or_default(), waiters.collect(), self.limit)
    }

    /// Whether it has neither holders nor waiters.
    fn is_idle(&self) -> bool {
        self.group.is_none() && self.queue.is_empty()
    }

    /// Whether it has no state that must be kept.
    pub(super) fn can_be_removed(&self) -> bool {
        self.is_idle() && self.limit.is_none()
    }
}
