//! Events that the servers, the fault injector and the operator report to the checks.

use std::{sync::Arc, time::Duration};

use lock_core::{Asker, Claim, FencingToken, Grant, LockKey};

use super::{History, places::call_id, with_history};
use crate::{Process, SECOND, Server, now};

impl History {
    /// Returns the job that has made a request.
    fn job_of(&self, key: &LockKey, asker: &Asker) -> Option<usize> {
        Some(self.calls.get(self.call_id(key, asker)?)?.job)
    }

    fn end_grants(&mut self, key: &LockKey, holders: &[Arc<Asker>]) {
        for asker in holders {
            if let Some(job) = self.job_of(key, asker) {
                self.key(key).ended_grants.insert(job, now());
            }
        }
    }
}

/// Records which servers a process uses, by their indexes.
pub(crate) fn uses_servers(process: Process, servers: Vec<usize>) {
    with_history(|history| history.servers_of.insert(process, servers));
}

/// Records that a server has found the lock busy for a request.
pub(crate) fn refused(claim: &Claim) {
    if let Some(call) = call_id(&claim.key, &claim.asker) {
        with_history(|history| history.calls.get_mut(call).map(|it| it.refused(claim)));
    }
}

/// Records the ticket with which a voter has granted a request.
pub(crate) fn voted(claim: &Claim, vote: &Grant) {
    let ticket = (vote.token, vote.founder.unwrap_or(claim.owner));
    with_history(|history| {
        if let Some(call) = history
            .call_id(&claim.key, &claim.asker)
            .and_then(|id| history.calls.get_mut(id))
        {
            call.voted(claim);
        }
        let key = history.key(&claim.key);
        if *key.first_votes.entry(claim.hold).or_insert(ticket) != ticket {
            key.split_at = Some(now());
        }
    });
}

/// Returns whether the job that sent `claim` has finished.
pub(crate) fn has_ended(claim: &Claim) -> bool {
    with_history(|history| {
        let job = history.job_of(&claim.key, &claim.asker);
        job.is_some_and(|job| history.jobs[job].ended.is_some())
    })
}

/// Records that an operator is about to force-release a lock.
pub(crate) fn force_release_started(key: &LockKey) {
    with_history(|history| history.key(key).has_operator = true);
}

/// Returns whether an operator has tried to force-release this lock. If not, a forced release comes from a seeded bug.
pub(crate) fn is_force_release_expected(key: &LockKey) -> bool {
    with_history(|history| history.key(key).has_operator)
}

/// Records that an operator force-released the grant of `holders` on one server.
pub(crate) fn force_released(key: &LockKey, holders: &[Arc<Asker>]) {
    with_history(|history| {
        history.key(key).force_released_at = Some(now());
        history.end_grants(key, holders);
    });
}

/// Records that the grant with `token` was force-released on one voter.
pub(crate) fn vote_force_released(key: &LockKey, token: FencingToken) {
    with_history(|history| history.key(key).force_released_votes.insert(token));
}

/// Fails `server` over to a replica that is `lag` behind, and records whose grants that has ended, shortened or revived.
/// Returns the number of lost changes.
pub(crate) fn fail_over(server: &Server, keys: &[LockKey], lag: Duration) -> usize {
    let state_of = |key| (server.view(key).members, server.row_version(key));
    let before: Vec<_> = keys.iter().map(state_of).collect();
    let lost = server.fail_over(lag);
    for (key, (before, version)) in keys.iter().zip(before) {
        let after = server.view(key).members;
        let changed = before.iter().chain(&after);
        let changed = changed.filter(|it| !before.contains(it) || !after.contains(it));
        let holders: Vec<_> = changed.map(|it| it.asker.clone()).collect();
        // The replica may also have another founder for the same members. If it lacks a grant and its release, a late
        // copy of the grant's request applies again.
        if !before.is_empty() || !after.is_empty() || server.row_version(key) != version {
            with_history(|history| {
                history
                    .key(key)
                    .tokens
                    .failovers
                    .push((server.clone(), now()));
                history.track_tokens(key);
                history.end_grants(key, &holders);
            });
        }
    }
    lost
}

pub(crate) fn uses_offset(offset: u64) {
    with_history(|history| history.offsets.insert(offset));
}

pub(crate) fn uses_move(name: &str) {
    with_history(|history| history.moves.insert(name.to_owned()));
}

/// Records that an eligible voter refused to restore a holder's vote.
pub(crate) fn vote_refused(claim: &Claim) {
    with_history(|history| {
        if let Some(job) = history.job_of(&claim.key, &claim.asker) {
            history.key(&claim.key).refused_votes.insert(job, now());
        }
    });
}

/// Records the failure of a voter that `holder` needed for its majority.
pub(crate) fn majority_lost(key: &LockKey, holder: &Asker) {
    with_history(|history| {
        let Some(job) = history.job_of(key, holder) else {
            return;
        };
        // The pause between two minority faults lets holders restore their votes. After it, a grant may lack a vote
        // only if the grant is new or its last renewal found that vote taken.
        let mut holds = history.keys[key]
            .holds
            .by_call
            .values()
            .filter(|it| it.holder.job == job);
        let is_new =
            holds.clone().next().is_none() || holds.any(|it| now() < it.holder.since + SECOND);
        let refused_at = history.keys[key].refused_votes.get(&job);
        let was_refused = refused_at.is_some_and(|at| now() < *at + history.rules.max_ttl / 2);
        if is_new || was_refused || !history.rules.only_minority {
            history.key(key).lost_majorities.insert(job);
        }
    });
}

/// Records that a process has begun to drain, so that its waiters leave their queues.
pub(crate) fn draining(process: Process) {
    with_history(|history| history.draining.insert(process));
}

/// Records a fault that affects a request of `process`. One that `is_slow` only delays the reply a little.
pub(crate) fn disturbed(process: Process, until: Duration, is_slow: bool) {
    with_history(|history| {
        let faults = if is_slow {
            &mut history.slowed_until
        } else {
            &mut history.disturbed_until
        };
        let known = faults.entry(process).or_default();
        *known = until.max(*known);
    });
}

/// Records that a compare-and-swap has lost a conflict. With slow replies, a renewal can lose every time.
pub(crate) fn conflicted(process: Process) {
    let slowed_until = with_history(|history| history.slowed_until.get(&process).copied());
    if let Some(until) = slowed_until.filter(|until| *until >= now()) {
        disturbed(process, until, false);
    }
}

/// Suspends the token checks until the operator repeats the switch, as the manual requires.
pub(crate) fn switch_lost() {
    with_history(|history| history.tokens_disagree_until = Some(Duration::MAX));
}

/// Returns whether a switch was lost and has not been repeated.
pub(crate) fn is_switch_lost() -> bool {
    with_history(|history| history.tokens_disagree_until == Some(Duration::MAX))
}

pub(crate) fn switch_confirmed() {
    with_history(|history| {
        history.switch_confirmed_at = Some(now());
        history.tokens_disagree_until = history.tokens_disagree_until.map(|it| it.min(now()))
    });
}

/// Records that a server has answered a read with an outdated record.
pub(crate) fn read_stale(key: &LockKey) {
    with_history(|history| history.key(key).stale_read_at = Some(now()));
}
