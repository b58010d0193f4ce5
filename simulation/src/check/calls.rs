//! Checks of acquisitions: their order (clause 8), their deadlines (13), and that no free lock is refused (10).

use std::time::Duration;

use lock_core::{Claim, Error, HoldId, LockGuard, LockKey, Mode, Wait};

use super::{
    History, Hold, Job,
    exemptions::{CHANGED_QUEUE, HANDOVER_TO_READER, PAUSED_CALL, UNEQUAL_SETTINGS},
    stores::CLEANUP_TIME,
    violated, with_history,
};
use crate::{
    Process, SECOND, now,
    record::{count, trace},
};

const GRACE: Duration = Duration::from_millis(100);
const SHORT_WAIT: Duration = Duration::from_secs(1);
const OPERATION_TIMEOUT: Duration = Duration::from_secs(5);
/// Timers of a drifting clock are rounded up to nanoseconds.
const ROUNDING: Duration = Duration::from_micros(1);

/// How a call relates to the queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Order {
    /// The call neither overtakes nor is overtaken.
    Fifo,
    /// The call overtakes no waiter. Its requests have the label of an earlier call, so its position is unknown.
    Upgrade,
    /// The owner already holds the lock, so the call keeps the token and bypasses the queue.
    Reentrant,
}

pub(super) struct CallState {
    pub(super) job: usize,
    pub(super) process: Process,
    locks: Vec<(LockKey, Mode)>,
    wait: Wait,
    order: Order,
    pub(super) started: Duration,
    /// The start time of the first call that used this place in the queue. Clause 8 orders places, not calls.
    pub(super) place_since: Duration,
    was_refused: bool,
    /// The queue that the call joined most recently.
    queued: Option<QueueEntry>,
    /// The first hold that a voter granted immediately instead of queuing it.
    first_vote: Option<(LockKey, HoldId)>,
    has_returned: bool,
}

struct QueueEntry {
    key: LockKey,
    since: Duration,
    /// The hold ID of the first request. `has_started_over` is set if a later request used another ID.
    hold: HoldId,
    has_started_over: bool,
}

impl CallState {
    pub(super) fn inherit(&mut self, from: &mut Self, key: &LockKey) {
        if self.mode_at(key) != Some(Mode::Exclusive) {
            count("inherited places of shared locks");
        }
        if self.locks.len() > 1 {
            count("inherited places of sets");
        }
        self.place_since = self.place_since.min(from.place_since);
        self.was_refused |= from.was_refused;
        (self.queued, self.first_vote) = (from.queued.take(), from.first_vote.take());
    }

    pub(super) fn refused(&mut self, claim: &Claim) {
        self.was_refused = true;
        match &mut self.queued {
            _ if !claim.queue => {}
            Some(queued) if queued.key == claim.key => {
                queued.has_started_over |= queued.hold != claim.hold;
            }
            _ => {
                self.queued = Some(QueueEntry {
                    key: claim.key.clone(),
                    since: now(),
                    hold: claim.hold,
                    has_started_over: self.has_returned_vote(claim),
                });
            }
        }
    }

    pub(super) fn voted(&mut self, claim: &Claim) {
        if claim.queue
            && self
                .first_vote
                .as_ref()
                .is_none_or(|(key, _)| *key != claim.key)
        {
            self.first_vote = Some((claim.key.clone(), claim.hold));
        }
    }

    /// Returns whether an earlier request of this call got the vote of the server with the queue, but no majority.
    fn has_returned_vote(&self, claim: &Claim) -> bool {
        matches!(&self.first_vote, Some((key, hold)) if *key == claim.key && *hold != claim.hold)
    }

    pub(super) fn is_upgrade(&self) -> bool {
        self.order == Order::Upgrade
    }

    fn mode_at(&self, key: &LockKey) -> Option<Mode> {
        let lock = self.locks.iter().find(|(other, _)| other == key)?;
        Some(lock.1)
    }

    /// The longest time that clause 13 allows.
    fn limit(&self) -> Duration {
        // A set that fails also releases its earlier locks.
        let full_attempts = OPERATION_TIMEOUT * (2 * self.locks.len() as u32).saturating_sub(1);
        match self.wait {
            Wait::No => full_attempts,
            Wait::AtMost(wait) if wait < SHORT_WAIT => wait + full_attempts,
            Wait::AtMost(wait) => wait + GRACE,
            Wait::Forever => Duration::MAX,
        }
    }

    fn has_time_left(&self) -> bool {
        !matches!(self.wait, Wait::AtMost(wait) if self.process.elapsed_since(self.started) >= wait)
    }
}

/// One acquisition of a job, from its start until it returns or is dropped.
pub(crate) struct Call {
    id: usize,
    job: Job,
}

impl Job {
    pub(crate) fn call(&self, locks: Vec<(LockKey, Mode)>, wait: Wait, order: Order) -> Call {
        with_history(|history| {
            let (id, process) = (history.calls.len(), Process::current());
            trace!(
                "{process} c{id} of job {} requests {locks:?}, {wait:?}",
                self.id()
            );
            for (key, mode) in &locks {
                let key = history.key(key);
                key.users.push((self.id(), *mode));
                if order == Order::Fifo {
                    key.acquisitions.insert(self.id(), now());
                }
                if !mode.is_exclusive() {
                    key.tokens.read_by(self.id());
                }
                if order == Order::Fifo && wait != Wait::No {
                    key.waiting.insert(id);
                }
            }
            history.calls.push(CallState {
                job: self.id(),
                process,
                locks,
                wait,
                order,
                started: now(),
                place_since: now(),
                was_refused: false,
                queued: None,
                first_vote: None,
                has_returned: false,
            });
            let job = self.clone();
            Call { id, job }
        })
    }
}

impl Call {
    /// Returns the label that identifies this call's requests.
    pub(crate) fn label(&self) -> String {
        format!("c{}", self.id)
    }

    /// Checks a grant, and returns its hold.
    pub(crate) fn granted(&self, guard: &LockGuard) -> Hold {
        count("grants");
        let (key, token) = (guard.key(), guard.token());
        trace!(
            "{} c{} gets {key} with token {token}",
            Process::current(),
            self.id
        );
        let order = with_history(|history| {
            history.check_return(self.id);
            history.check_order(self.id, guard);
            history.key(key).held_at = now();
            match history.rules.only_minority {
                _ if history.is_calm_since(now()) => {}
                true => count("grants with only errors and order excused"),
                false => count("grants with liveness excused"),
            }
            if history.calls[self.id].mode_at(key) != Some(guard.mode()) {
                violated(
                    "mode",
                    format_args!("c{} got {key} as {:?}", self.id, guard.mode()),
                );
            }
            history.calls[self.id].order
        });
        Hold::register(&self.job, self.id, guard, order == Order::Reentrant)
    }

    /// Returns whether an error means that the lock was busy for this call. A call whose own attempt got no reply can
    /// report another call's refusal instead (clause 13).
    pub(crate) fn is_refusal(&self, error: &Error) -> bool {
        let was_refused = with_history(|history| history.calls[self.id].was_refused);
        matches!(error, Error::Busy { .. } | Error::Timeout { .. })
            && (was_refused || !self.job.is_disturbed())
    }

    /// Checks the result of the call, or of the work that ran under its lock.
    pub(crate) fn check<T>(&self, result: Result<T, Error>) -> Option<T> {
        if let Err(error) = &result {
            let message = || error.to_string().split(" by ").next().map(str::to_owned);
            trace!(
                "{} c{} fails: {}",
                Process::current(),
                self.id,
                message().unwrap_or_default()
            );
            with_history(|history| {
                history.check_return(self.id);
                history.check_refusal(self.id, error);
            });
        }
        self.job.check(result)
    }
}

impl Drop for Call {
    fn drop(&mut self) {
        if !with_history(|history| history.stop_waiting(self.id)) {
            trace!("c{} is dropped", self.id);
        }
    }
}

impl History {
    /// Returns whether the call had already returned.
    fn stop_waiting(&mut self, id: usize) -> bool {
        let call = &mut self.calls[id];
        for (key, _) in &call.locks {
            self.keys.get_mut(key).map(|key| key.waiting.remove(&id));
        }
        std::mem::replace(&mut call.has_returned, true)
    }

    /// Checks that a lock with waiters does not stay free for long while only a minority is faulty.
    pub(super) fn check_progress(&mut self, key: &LockKey) {
        let Some(state) = self.keys.get_mut(key).filter(|_| self.rules.only_minority) else {
            return;
        };
        let waiters = state.waiting.iter().map(|id| &self.calls[*id]);
        // A set holds its first locks before it returns.
        let has_set = waiters.clone().any(|it| it.locks.len() > 1);
        if has_set || !state.holds.by_call.is_empty() {
            state.held_at = now();
        }
        let Some(since) = waiters.map(|it| it.started.max(state.held_at)).min() else {
            return;
        };
        // Allow for the remaining lease of a finished job, plus a lost notification.
        if now() > since + self.rules.max_ttl + 15 * SECOND {
            violated(
                "liveness",
                format_args!("{key} has waiters, but has been free since {since:?}"),
            );
        }
    }

    fn was_delayed(&self, call: &CallState) -> bool {
        call.process.was_paused_since(call.started)
            || self.jobs[self.jobs[call.job].root].was_parked
    }

    fn check_return(&mut self, id: usize) {
        if self.stop_waiting(id) {
            return;
        }
        let call = &self.calls[id];
        let took = call.process.elapsed_since(call.started);
        if took > call.limit().saturating_add(ROUNDING)
            && !PAUSED_CALL.covers(self.was_delayed(call))
        {
            let wait = call.wait;
            violated(
                "clause 13",
                format_args!("c{id} took {took:?}, too long for its wait of {wait:?}"),
            );
        }
    }

    fn check_order(&self, id: usize, guard: &LockGuard) {
        let (call, key) = (&self.calls[id], guard.key());
        if call.order == Order::Reentrant {
            return;
        }
        for other in &self.keys[key].waiting {
            let waiter = &self.calls[*other];
            let Some(queued) = waiter.queued.as_ref().filter(|it| it.key == *key) else {
                continue;
            };
            let is_writer = waiter.mode_at(key) == Some(Mode::Exclusive);
            let conflicts = guard.mode().is_exclusive() || is_writer;
            let is_waiting = waiter.has_time_left() && !self.draining.contains(&waiter.process);
            if !conflicts || queued.since >= call.place_since || !is_waiting {
                continue;
            }
            let has_started_over = |it: &QueueEntry| it.has_started_over;
            let has_changed_queue = self.rules.has_voters
                && (queued.has_started_over || call.queued.as_ref().is_some_and(has_started_over));
            let is_moving = self.servers_of[&waiter.process] != self.servers_of[&call.process];
            // A waiter may already have been granted the lock and lost it, without having returned yet.
            let is_exempt = self.is_disturbed_since(waiter.place_since)
                || UNEQUAL_SETTINGS.covers(is_moving)
                || waiter
                    .locks
                    .iter()
                    .any(|(key, _)| self.may_lose(waiter.job, key))
                || self.may_disagree_on(key)
                || CHANGED_QUEUE.covers(has_changed_queue && self.may_have_two_queues(key));
            if !is_exempt {
                violated(
                    "clause 8",
                    format_args!("c{id} overtook c{other} in the queue of {key}"),
                );
            }
        }
    }

    /// After a fault or a forced release, waiters can be split between the queues of two voters, until the second is
    /// empty.
    fn may_have_two_queues(&self, key: &LockKey) -> bool {
        !self.is_calm_since(Duration::ZERO) || self.keys[key].force_released_at.is_some()
    }

    fn check_refusal(&self, id: usize, error: &Error) {
        let call = &self.calls[id];
        let key = match error {
            Error::Timeout { key, waited, .. } => {
                let took = call.process.elapsed_since(call.started);
                if call.has_time_left() || waited.abs_diff(took) > ROUNDING {
                    violated(
                        "clause 13",
                        format_args!("c{id} reports a wait of {waited:?} after {took:?}"),
                    );
                }
                key
            }
            Error::Busy { key, .. } => key,
            _ => return,
        };
        if call.wait == Wait::No && call.order != Order::Reentrant && !call.was_refused {
            violated(
                "clause 13",
                format_args!("c{id} got `Busy`, but no server refused it"),
            );
        }
        let is_read = call.locks.contains(&(key.clone(), Mode::READ));
        let is_rival = |job: usize| {
            let other = self.jobs[job];
            let is_over = other
                .ended
                .is_some_and(|at| at + other.lingers + CLEANUP_TIME < call.started);
            job != call.job && !is_over
        };
        let conflicts =
            |(job, mode): &(usize, Mode)| is_rival(*job) && !(is_read && *mode == Mode::READ);
        let has_waited = |other: &CallState| {
            is_rival(other.job) && other.queued.as_ref().is_some_and(|it| it.key == *key)
        };
        if self.is_calm_since(call.place_since)
            && !self.keys[key].users.iter().any(conflicts)
            && !HANDOVER_TO_READER
                .covers(self.rules.has_voters && self.calls.iter().any(has_waited))
        {
            violated(
                "clause 10",
                format_args!("c{id} was refused {key}, which no other job uses"),
            );
        }
    }
}
