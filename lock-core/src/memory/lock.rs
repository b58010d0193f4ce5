//! One lock in memory: its holders and its queue. Callers pass the time.

use std::{num::NonZeroU32, sync::Arc};

use tokio::sync::Notify;

use super::queue::{Queue, QueueEntry};
use crate::{
    Attempt, Busy, Claim, FencingToken, GroupInfo, GroupWaiter, HoldId, LockInfo, LockKey, Mode,
    Moment, OwnerId, Release, Renewal, Ticket, Ttl,
    backend::{CLAIM_WINDOW, Group, fits, next},
};

/// A lock with a holder, a waiter or a limit.
#[derive(Debug, Default)]
pub(super) struct Lock {
    /// The holders. A group always has at least one member.
    group: Option<Group>,
    queue: Queue,
    /// For a free lock with waiters: until when it is reserved for the first.
    reserved_until: Moment,
    /// Overrides the limits in requests.
    pub(super) limit: Option<NonZeroU32>,
}

impl Lock {
    /// Removes expired leases, and waiters that are dead or have missed their claim window.
    pub(super) fn remove_expired(&mut self, now: Moment) {
        if let Some(group) = &mut self.group {
            let last = group.expires();
            if group.expire(now) {
                self.after_release(last);
            }
        }
        while self.group.is_none() && !self.queue.is_empty() && self.reserved_until <= now {
            self.queue.pop_front();
            self.hand_over(self.reserved_until);
        }
        // A group may last forever, so a dead first waiter would block the others.
        while self.group.as_ref().is_some_and(Group::is_shared)
            && self.queue.front().is_some_and(|first| first.is_dead(now))
        {
            self.queue.pop_front();
            self.notify_next();
        }
    }

    /// Completes a release or an expiry that happened at `at`.
    fn after_release(&mut self, at: Moment) {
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

    /// Reserves the lock, which became free at `at`, for the first waiter.
    fn hand_over(&mut self, at: Moment) {
        self.reserved_until = at + CLAIM_WINDOW;
        self.notify_next();
    }

    /// Notifies the waiters that can be granted now.
    pub(super) fn notify_next(&self) {
        if self.queue.is_empty() {
            return;
        }
        let waiting = self.queue.iter().map(QueueEntry::claim);
        let next = next(self.group.as_ref(), waiting, self.limit);
        for queued in self.queue.iter().take(next) {
            queued.signal.notify_one();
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

    /// Raises the token of the grant to that of other stores, if it has this hold.
    pub(super) fn raise_token(&mut self, hold: HoldId, token: FencingToken) {
        let Some(group) = &mut self.group else {
            return;
        };
        let mut holds = group.members.iter().flat_map(|member| &member.holds);
        if holds.any(|(other, _)| *other == hold) {
            group.token = group.token.max(token);
        }
    }

    /// Replaces the ticket of the grant, if it has the token `current`.
    pub(super) fn replace_ticket(&mut self, current: FencingToken, ticket: &Ticket) {
        if let Some(group) = &mut self.group
            && group.token == current
        {
            group.token = ticket.token;
            if group.is_shared() {
                group.founder = ticket.owner;
            }
        }
    }

    /// Makes one attempt. A new grant gets `token`.
    pub(super) fn attempt(
        &mut self,
        claim: &Claim,
        ttl: Ttl,
        token: FencingToken,
        now: Moment,
    ) -> Attempt {
        if !self.admits((claim.owner, claim.hold, claim.mode)) {
            if claim.queue {
                self.queue.join(claim, now);
            }
            return Attempt::Busy(self.busy(claim, now));
        }
        let was_queued = self.queue.remove(claim).is_some();
        let group = self
            .group
            .get_or_insert_with(|| Group::new(token, claim.owner, now));
        let mode_before = group.mode_of(claim.owner);
        let membership = group.enter(claim, ttl, token, now);
        if mode_before.is_some() && mode_before != group.mode_of(claim.owner) {
            self.notify_next();
        }
        if was_queued {
            // The owner's other queued requests are now reentrant.
            for queued in self.queue.of_owner(claim.owner) {
                queued.signal.notify_one();
            }
        }
        membership.granted(claim)
    }

    /// Extends the lease of a live hold.
    pub(super) fn renew(&mut self, claim: &Claim, ttl: Ttl, now: Moment) -> Renewal {
        let gone = |taken_over| Renewal::Gone { taken_over };
        let Some(group) = &mut self.group else {
            return gone(false);
        };
        let Some(mode_before) = group.mode_of(claim.owner) else {
            return gone(true);
        };
        let Some(membership) = group.renew(claim, ttl, now) else {
            return gone(false);
        };
        if group.mode_of(claim.owner) != Some(mode_before) {
            self.notify_next();
        }
        membership.renewed(claim)
    }

    pub(super) fn release(&mut self, claim: &Claim, now: Moment) -> Release {
        if let Some(holds) = self.group.as_mut().and_then(|group| group.leave(claim)) {
            self.after_release(now);
            return Release::Released { holds };
        }
        let Some(index) = self.queue.remove(claim) else {
            return Release::NotHeld;
        };
        if index == 0 && self.group.is_none() {
            self.hand_over(now);
        } else {
            self.notify_next();
        }
        Release::Withdrawn
    }

    pub(super) fn shorten(&mut self, claim: &Claim, now: Moment) {
        let is_shortened = self.group.as_mut().is_some_and(|it| it.shorten(claim, now));
        if let Some(first) = self.queue.iter().next().filter(|_| is_shortened) {
            // Its timer is set to the former end.
            first.signal.notify_one();
        }
    }

    /// Releases the grant, if it has this token or none is given. Returns whether it did.
    pub(super) fn force_release(&mut self, token: Option<FencingToken>, now: Moment) -> bool {
        let is_match = |group: &mut Group| token.is_none_or(|token| token == group.token);
        let released = self.group.take_if(is_match).is_some();
        if released {
            self.hand_over(now);
        }
        released
    }

    /// Releases all holds of one owner. Returns whether it had any.
    pub(super) fn remove_member(&mut self, owner: OwnerId, now: Moment) -> bool {
        let removed = self.group.as_mut().is_some_and(|group| group.remove(owner));
        if removed {
            self.after_release(now);
        }
        removed
    }

    /// Records a release request. Returns whether the lock has a holder.
    pub(super) fn request_release(&mut self, token: Option<FencingToken>, reason: &str) -> bool {
        let group = self.group.as_mut();
        group.is_some_and(|group| group.request_release(token, &reason.into()))
    }

    /// Returns the signal on which a queued request is notified.
    pub(super) fn signal_of(&mut self, claim: &Claim) -> Option<Arc<Notify>> {
        Some(self.queue.get_mut(claim)?.signal.clone())
    }

    /// Records that a waiter has stopped listening, perhaps to make another attempt.
    pub(super) fn stopped_waiting(&mut self, claim: &Claim, now: Moment) {
        if let Some(queued) = self.queue.get_mut(claim) {
            queued.last_active = now;
        }
    }

    fn busy(&self, claim: &Claim, now: Moment) -> Busy {
        let position = self.queue.index(claim.owner, claim.hold);
        let group = self.group.as_ref();
        Busy {
            holder: group.and_then(|group| group.holder(now)),
            remaining: group.map_or_else(
                || self.reserved_until.since(now),
                |group| group.remaining(claim.mode, now),
            ),
            position: position.map(|index| index as u32 + 1),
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

    /// Whether the lock has neither holders nor waiters.
    fn is_idle(&self) -> bool {
        self.group.is_none() && self.queue.is_empty()
    }

    /// Whether the lock has no state that must be kept.
    pub(super) fn can_be_removed(&self) -> bool {
        self.is_idle() && self.limit.is_none()
    }
}
