//! Turns the decisions of [`LockState`](lock_core::backend::LockState) into writes.

use std::time::Duration;

use lock_core::{
    Claim, LockKey, Mode, StoreError,
    backend::{Change, Group, Outcome, Queued, millis, moment, permits},
};

use super::{Reply, Request};
use crate::{
    connection::Connection,
    record::{Id, Loaded, LockRecord, id},
    statements::{QueueChange, WAITER_LEASE},
    wait::HEARTBEAT,
};

/// How long after its read a write may be applied. A much later one could recreate a swept row with an old token.
const MAX_WRITE_DELAY: Duration = Duration::from_secs(5);

/// The replies to a batch, which hold once its writes have succeeded.
pub(super) struct Plan {
    /// With the state after all requests.
    pub(super) loaded: Loaded,
    pub(super) replies: Vec<Reply>,
    /// The requests that are in the queue afterwards.
    pub(super) waiting: Vec<Id>,
    pub(super) queue: QueueChange,
    writes_lock: bool,
    /// When the decisions become invalid, by the server's clock.
    deadline: i64,
}

/// The requests that are released or canceled.
pub(super) fn releases(requests: &[Request]) -> impl Iterator<Item = Id> {
    requests.iter().filter_map(|request| match request {
        Request::Change(Change::Leave(claim)) => Some(id(claim)),
        _ => None,
    })
}

impl Plan {
    /// `is_waiting` tells whether this handle has queued a request, whose row may have expired since.
    pub(super) fn new(
        key: &LockKey,
        loaded: Loaded,
        requests: &[Request],
        is_waiting: impl Fn(Id) -> bool,
    ) -> Self {
        let state = &loaded.state;
        // A lease that has ended must not be written back.
        let members = state.group.iter().flat_map(|group| &group.members);
        let deadline = members
            .map(|it| it.next_expiry())
            .fold(state.now + MAX_WRITE_DELAY, Ord::min);
        let mut plan = Self {
            loaded,
            replies: Vec::with_capacity(requests.len()),
            waiting: Vec::new(),
            queue: QueueChange {
                key: key.clone(),
                leaving: Vec::new(),
                joining: Vec::new(),
            },
            writes_lock: false,
            deadline: millis(deadline),
        };
        for request in requests {
            let reply = plan.decide(request, &is_waiting);
            // On a cluster the read may have been stale. A write confirms that a hold is gone, since it fails if the
            // row has changed. It also keeps a delayed renewal from reviving the hold.
            plan.writes_lock |= !matches!(
                reply,
                Reply::Changed(Outcome::Busy { .. }) | Reply::Withdrawn | Reply::Found(false)
            );
            plan.replies.push(reply);
            if let Some(group) = &plan.loaded.state.group {
                plan.loaded.last_token = group.token.as_u64();
            }
        }
        plan
    }

    fn decide(&mut self, request: &Request, is_waiting: impl Fn(Id) -> bool) -> Reply {
        let state = &mut self.loaded.state;
        let change = match request {
            Request::Change(change) => change,
            Request::ForceRelease(token) => {
                let is_meant = |group: &mut Group| token.is_none_or(|token| token == group.token);
                return Reply::Found(state.group.take_if(is_meant).is_some());
            }
            Request::AskToRelease(token, reason) => {
                let group = state.group.as_mut();
                return Reply::Found(group.is_some_and(|it| it.request_release(*token, reason)));
            }
            Request::SetLimit(limit) => {
                state.limit = *limit;
                return Reply::Found(true);
            }
        };
        let outcome = state.change(change);
        match (change, &outcome) {
            (Change::Enter(claim, mode, _), Outcome::Busy { has_queued, .. }) if claim.queue => {
                self.join(claim, *mode, *has_queued);
                return Reply::Changed(self.loaded.state.refusal(change));
            }
            (Change::Enter(claim, ..), Outcome::Member(_)) | (Change::Leave(claim), _) => {
                let was_queued = self.leave(id(claim), is_waiting);
                if was_queued && outcome == Outcome::NotHeld {
                    return Reply::Withdrawn;
                }
            }
            (Change::Remove(_), _) => return Reply::Found(outcome != Outcome::NotHeld),
            _ => {}
        }
        Reply::Changed(outcome)
    }

    fn join(&mut self, claim: &Claim, mode: Mode, has_queued: bool) {
        let Loaded {
            state, next_place, ..
        } = &mut self.loaded;
        self.waiting.push(id(claim));
        // Its heartbeats pause while it is notified.
        let is_fresh = |it: &Queued| moment(it.alive_until) > state.now + 2 * HEARTBEAT;
        if has_queued
            && state
                .waiters()
                .iter()
                .any(|it| it.hold == claim.hold && is_fresh(it))
        {
            return;
        }
        let queued = Queued {
            seq: *next_place,
            owner: claim.owner,
            hold: claim.hold,
            permits: permits(mode),
            asker: claim.asker.clone(),
            since: millis(state.now),
            alive_until: millis(state.now + WAITER_LEASE),
            position: None,
        };
        *next_place += 1;
        state.enqueue(queued.clone());
        self.queue.joining.push(queued);
    }

    /// Returns whether the request was in the queue.
    fn leave(&mut self, id: Id, is_waiting: impl Fn(Id) -> bool) -> bool {
        let has_left = self.queue.leaving.contains(&id);
        let was_queued =
            self.waiting.contains(&id) || !has_left && self.loaded.queued.contains(&id);
        if was_queued || is_waiting(id) {
            self.loaded.state.dequeue(id.0, id.1);
            self.waiting.retain(|other| *other != id);
            self.queue.joining.retain(|it| (it.owner, it.hold) != id);
            self.queue.leaving.push(id);
        }
        was_queued
    }

    /// Sends all writes in one round trip. Returns whether they succeeded, and whether they were resent.
    pub(super) async fn write(&self, connection: &Connection) -> Result<(bool, bool), StoreError> {
        let Self { loaded, queue, .. } = self;
        if !self.writes_lock {
            if queue.leaving.is_empty() && queue.joining.is_empty() {
                return Ok((true, false));
            }
            let executed = connection.change_queue(queue.clone()).await?;
            return Ok((!executed.outputs.is_empty(), false));
        }
        let sql = &connection.connector.statements;
        let record = LockRecord::of(&loaded.state, loaded.last_token);
        let mut statements = vec![sql.store(&queue.key, loaded.version, &record, self.deadline)];
        statements.extend(sql.change_queues(&[queue], true));
        let executed = connection.execute(Some(&queue.key), statements).await?;
        let is_written = executed.outputs.first().is_some_and(|it| it.count == 1);
        Ok((is_written, executed.is_repeated))
    }
}
