//! Adds and removes waiters, for a store that writes a lock's queue together with its row.

use std::time::Duration;

use super::{Change, LockState, Outcome, Queued, millis, moment, permits};
use crate::{Claim, HoldId, OwnerId};

/// Identifies a hold or a waiter. It includes the owner, so that another owner's request cannot affect the hold.
pub type RequestId = (OwnerId, HoldId);

/// Returns the ID of a lock request.
pub fn request_id(claim: &Claim) -> RequestId {
    (claim.owner, claim.hold)
}

/// What a store knows about a queue besides its [`LockState`], which must have all live waiters.
#[derive(Debug)]
pub struct Queue {
    /// All live entries, including any whose request holds the lock already.
    pub live: Vec<RequestId>,
    /// The requests that this handle has queued. Their entries may have expired since.
    pub own: Vec<RequestId>,
    /// The [`Queued::seq`] of the next waiter.
    pub next_seq: i64,
    /// How long an entry lives without a heartbeat.
    pub lease: Duration,
    /// The remaining lease at which another attempt of a waiter writes its entry again.
    pub refresh_at: Duration,
}

/// The maximum holds and waiters of a lock. Further requests are refused without joining the queue.
#[derive(Clone, Copy, Debug)]
pub struct Capacity {
    pub holds: usize,
    pub waiters: usize,
}

impl Capacity {
    pub(super) const UNLIMITED: Self = Self {
        holds: usize::MAX,
        waiters: usize::MAX,
    };

    /// Whether `hold` is new and the lock already has its maximum number of holds.
    pub(crate) fn excludes(self, state: &LockState, hold: HoldId) -> bool {
        let members = state.group.iter().flat_map(|group| &group.members);
        let mut holds = members.flat_map(|member| &member.holds);
        self.holds < usize::MAX
            && holds.clone().count() >= self.holds
            && holds.all(|it| it.0 != hold)
    }
}

/// The effect of a batch on a queue.
#[derive(Clone, Debug, Default)]
pub struct QueueUpdate {
    /// The entries to delete.
    pub leaving: Vec<RequestId>,
    /// The entries to write. An existing entry keeps its position.
    pub joining: Vec<Queued>,
    /// The requests of the batch that are in the queue afterward.
    pub waiting: Vec<RequestId>,
}

impl Queue {
    /// Applies a change and updates the queue: a refused `Enter` joins it if [`Claim::queue`] is set, while a granted
    /// `Enter` and a `Leave` are removed from it.
    pub(super) fn change(
        &mut self,
        state: &mut LockState,
        change: &Change,
        capacity: Capacity,
        update: &mut QueueUpdate,
    ) -> Outcome {
        if let Change::Enter(claim, _) = change
            && capacity.excludes(state, claim.hold)
            && state.admits(claim)
        {
            return state.refusal(change);
        }
        let has_room = state.waiters().len() < capacity.waiters;
        let outcome = state.change(change);
        match (change, &outcome) {
            (Change::Enter(claim, _), Outcome::Busy { has_queued, .. })
                if claim.queue && (has_room || *has_queued) =>
            {
                update.waiting.push(request_id(claim));
                if !(*has_queued && self.is_fresh(state, claim)) {
                    update.joining.push(self.join(state, claim));
                }
                return state.refusal(change);
            }
            (Change::Enter(claim, ..), Outcome::Member(_)) | (Change::Leave(claim), _) => {
                let was_queued = self.leave(state, request_id(claim), update);
                if was_queued && outcome == Outcome::NotHeld {
                    return Outcome::Withdrawn;
                }
            }
            _ => {}
        }
        outcome
    }

    fn is_fresh(&self, state: &LockState, claim: &Claim) -> bool {
        let mut waiters = state.waiters().iter();
        waiters
            .any(|it| it.hold == claim.hold && moment(it.alive_until) > state.now + self.refresh_at)
    }

    fn join(&mut self, state: &mut LockState, claim: &Claim) -> Queued {
        let queued = Queued {
            seq: self.next_seq,
            owner: claim.owner,
            hold: claim.hold,
            permits: permits(claim.mode),
            asker: claim.asker.clone(),
            since: millis(state.now),
            alive_until: millis(state.now + self.lease),
            position: None,
        };
        self.next_seq += 1;
        state.enqueue(queued.clone());
        queued
    }

    /// Returns whether the request was in the queue.
    fn leave(&self, state: &mut LockState, id: RequestId, update: &mut QueueUpdate) -> bool {
        let has_left = update.leaving.contains(&id);
        let was_queued = update.waiting.contains(&id) || !has_left && self.live.contains(&id);
        if was_queued || self.own.contains(&id) {
            state.dequeue(id.0, id.1);
            update.waiting.retain(|other| *other != id);
            update.joining.retain(|it| (it.owner, it.hold) != id);
            update.leaving.push(id);
        }
        was_queued
    }
}
