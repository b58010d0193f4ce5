//! Checks of docs/guarantees.md. The workload reports its calls and holds, and a violation ends the run.
//!
//! Safety is checked at all times. Liveness and order are checked for jobs that lie within one *calm* period, in
//! which no fault has happened for long enough that all its effects must be over. Every exception is an entry of
//! [`exemptions`].

mod calls;
mod events;
pub(crate) mod exemptions;
mod handles;
mod holds;
mod leases;
mod places;
#[cfg(test)]
mod scripts;
mod stores;
mod tokens;

use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet, HashMap},
    ops::Range,
    sync::Arc,
    time::Duration,
};

use lock_core::{
    Error, FencingToken, HoldId, LockKey, LostReason, Mode, OwnerId, backend::CLAIM_WINDOW,
};

pub(crate) use calls::{Call, Order};
pub(crate) use events::*;
pub(crate) use handles::opened_handle;
pub(crate) use holds::{Hold, Supervision, release_requested};
pub(crate) use leases::leases_changed;
pub(crate) use places::{call_of_label, inherited};
pub(crate) use stores::{check_empty, watch_servers};

use crate::{
    Process, Server, now,
    record::{self, count, trace},
};
use exemptions::{
    BARE_MAJORITY, CONTENTION, DISAGREEMENT, ENDED_GRANT, LOST_SWITCH, RECOVERY, REFUSED_REENTRY,
    SPLIT_TICKET, STALE_READ,
};

thread_local! {
    static HISTORY: RefCell<History> = RefCell::default();
}

/// The properties of the scenario that the checks depend on.
#[derive(Debug, Default)]
pub(crate) struct Rules {
    pub(crate) calm: Vec<Range<Duration>>,
    pub(crate) has_voters: bool,
    /// Whether faults affect only a minority of the voters at a time, and no process.
    pub(crate) only_minority: bool,
    pub(crate) min_ttl: Duration,
    pub(crate) max_ttl: Duration,
}

#[derive(Default)]
struct History {
    rules: Rules,
    servers: Vec<Server>,
    /// The indexes of the servers that each process uses.
    servers_of: BTreeMap<Process, Vec<usize>>,
    draining: BTreeSet<Process>,
    jobs: Vec<JobState>,
    calls: Vec<calls::CallState>,
    keys: BTreeMap<LockKey, KeyState>,
    /// Until when processes may disagree on tokens, because a failover has lost the record of a token switch.
    tokens_disagree_until: Option<Duration>,
    switch_confirmed_at: Option<Duration>,
    /// The token offsets that processes have used.
    offsets: BTreeSet<u64>,
    /// The names of the moves that processes have used.
    moves: BTreeSet<String>,
    /// For each process, when the last fault that affects its requests ends, except for slow replies.
    disturbed_until: BTreeMap<Process, Duration>,
    /// For each process, when its last slow reply arrives.
    slowed_until: BTreeMap<Process, Duration>,
    /// When each process has recently opened a handle on each server.
    handles: BTreeMap<(Process, String), Vec<Duration>>,
}

#[derive(Default)]
struct KeyState {
    holds: holds::Holds,
    tokens: tokens::Tokens,
    /// The pending calls that no later call may overtake.
    waiting: BTreeSet<usize>,
    /// The jobs that have requested the lock, with their modes.
    users: Vec<(usize, Mode)>,
    /// Maps each call to the call that inherited its place.
    heirs: BTreeMap<usize, usize>,
    /// When a voter last refused to restore the vote of each job, because it had given the lock to another request.
    refused_votes: BTreeMap<usize, Duration>,
    /// When a job, or the `min_hold` of a finished one, last held the lock.
    held_at: Duration,
    /// When a server last answered a read with an outdated record.
    stale_read_at: Option<Duration>,
    has_operator: bool,
    force_released_at: Option<Duration>,
    /// The tokens of the grants that were force-released on a voter.
    force_released_votes: BTreeSet<FencingToken>,
    /// When each job last asked for a new grant.
    acquisitions: BTreeMap<usize, Duration>,
    /// The jobs whose grant a forced release or a failover has changed, and when.
    ended_grants: BTreeMap<usize, Duration>,
    /// The jobs that have lost a vote of a bare majority.
    lost_majorities: BTreeSet<usize>,
    /// The ticket of each hold's first vote.
    first_votes: HashMap<HoldId, (FencingToken, OwnerId)>,
    /// When a hold last got a vote whose ticket differed from its first.
    split_at: Option<Duration>,
}

#[derive(Clone, Copy)]
struct JobState {
    started: Duration,
    ended: Option<Duration>,
    /// How long the lock may stay in the store after the job ends.
    lingers: Duration,
    may_expire: bool,
    /// The job whose future contains this one, or else the job itself.
    root: usize,
    was_parked: bool,
}

fn with_history<T>(job: impl FnOnce(&mut History) -> T) -> T {
    HISTORY.with_borrow_mut(job)
}

fn violated(clause: &str, what: impl std::fmt::Display) {
    record::fail(format_args!("{clause}: {what}"));
}

impl History {
    fn key(&mut self, key: &LockKey) -> &mut KeyState {
        self.keys.entry(key.clone()).or_default()
    }

    fn is_calm_since(&self, time: Duration) -> bool {
        let mut periods = self.rules.calm.iter();
        periods.any(|calm| calm.contains(&time) && calm.contains(&now()))
    }

    /// Whether a fault since `time` excuses a call that has failed or was overtaken.
    fn is_disturbed_since(&self, time: Duration) -> bool {
        let exemption = if self.rules.only_minority {
            CONTENTION
        } else {
            RECOVERY
        };
        exemption.covers(!self.is_calm_since(time))
    }

    /// When a forced release or a failover last changed the job's current grant.
    fn grant_ended_at(&self, job: usize, key: &LockKey) -> Option<Duration> {
        let key = self.keys.get(key)?;
        let ended = key.ended_grants.get(&job);
        ended
            .copied()
            .filter(|_| ended >= key.acquisitions.get(&job))
    }

    /// Returns whether the job's grant ended early for a documented reason.
    fn may_lose(&self, job: usize, key: &LockKey) -> bool {
        ENDED_GRANT.covers(self.grant_ended_at(job, key).is_some())
            || BARE_MAJORITY.covers(
                self.keys
                    .get(key)
                    .is_some_and(|it| it.lost_majorities.contains(&job)),
            )
    }

    /// Returns whether one voter may still have a grant that a forced release missed. The holder renews such a grant
    /// once more.
    fn may_disagree_on(&self, key: &LockKey) -> bool {
        self.rules.has_voters
            && self.is_exempt(
                DISAGREEMENT,
                self.keys.get(key).and_then(|it| it.force_released_at),
            )
    }

    /// Whether a fault or a forced release has left the voters with different tickets for a grant since `time`.
    fn may_be_split(&self, key: &LockKey, time: Duration) -> bool {
        let key = &self.keys[key];
        let has_cause = !self.is_calm_since(Duration::ZERO) || key.force_released_at.is_some();
        SPLIT_TICKET.covers(has_cause && key.split_at >= Some(time))
    }

    /// Whether no fault has affected a process since `time`.
    fn is_undisturbed_since(&self, process: Process, time: Duration) -> bool {
        self.can_renew_since(process, time) && self.slowed_until.get(&process) < Some(&time)
    }

    /// Whether no fault other than slow replies has affected a process since `time`.
    fn can_renew_since(&self, process: Process, time: Duration) -> bool {
        self.disturbed_until.get(&process) < Some(&time) && !process.was_paused_since(time)
    }

    /// Whether a fault may have kept the current process from renewing a lock of the job. Slow replies may only if they
    /// have delayed its grant.
    fn may_miss_renewals(&self, job: usize, key: &LockKey) -> bool {
        let (process, since) = (Process::current(), self.jobs[job].started);
        let holds = self.keys.get(key).into_iter();
        let mut holds = holds.flat_map(|it| it.holds.by_call.values());
        if holds.any(|it| it.holder.job == job && it.holder.is_timely) {
            !self.can_renew_since(process, since)
        } else {
            !self.is_undisturbed_since(process, since)
        }
    }

    fn check_loss(&self, job: usize, key: &LockKey, reason: LostReason) {
        let state = self.jobs[job];
        // A future that is not polled is a fault of its process, not of a minority.
        let may_be_faulty = self.jobs[state.root].was_parked
            || !self.rules.only_minority && self.may_miss_renewals(job, key);
        match reason {
            LostReason::Closed => {}
            // The guard's deadline had not passed.
            LostReason::TakenOver | LostReason::ForceReleased => {
                if !self.may_lose(job, key) {
                    violated(
                        "clause 7",
                        format_args!("{key} was taken from job {job}: {reason}"),
                    );
                }
            }
            _ if state.may_expire => {}
            _ if RECOVERY.covers(may_be_faulty && !self.is_calm_since(state.started)) => {}
            _ if self.may_lose(job, key) => {}
            _ => violated(
                "liveness",
                format_args!("{key} was lost without a fault: {reason}"),
            ),
        }
    }
}

/// Resets the history for a new run.
pub(crate) fn start(rules: Rules) {
    HISTORY.set(History {
        rules,
        ..History::default()
    });
}

pub(crate) fn set_servers(servers: Vec<Server>) {
    with_history(|history| history.servers = servers);
}

pub(crate) fn is_calm() -> bool {
    with_history(|history| history.is_calm_since(now()))
}

/// Returns how many jobs have not ended.
pub(crate) fn open_jobs() -> usize {
    with_history(|history| history.jobs.iter().filter(|it| it.ended.is_none()).count())
}

/// One unit of the workload, with all its calls and tasks. It ends when its last clone is dropped.
#[derive(Clone)]
pub(crate) struct Job(Arc<JobId>);

struct JobId(usize);

impl Job {
    pub(crate) fn start() -> Self {
        with_history(|history| {
            let id = history.jobs.len();
            history.jobs.push(JobState {
                started: now(),
                ended: None,
                lingers: Duration::ZERO,
                may_expire: false,
                root: id,
                was_parked: false,
            });
            Self(Arc::new(JobId(id)))
        })
    }

    /// Starts another job, which is polled as part of this one.
    pub(crate) fn start_part(&self) -> Self {
        let part = Self::start();
        with_history(|history| history.jobs[part.id()].root = self.id());
        part
    }

    fn id(&self) -> usize {
        self.0.0
    }

    /// Allows the job's lock to stay in the store for `time` after the job has ended.
    pub(crate) fn set_lingering(&self, time: Duration) {
        with_history(|history| {
            // A voter's handover starts a lease of one claim window, which a shorter TTL does not shorten.
            let has_handover = history.rules.has_voters && !time.is_zero();
            let shortest = if has_handover { CLAIM_WINDOW } else { time };
            history.jobs[self.id()].lingers = time.max(shortest);
        });
    }

    /// Allows the job's lease to expire.
    pub(crate) fn allow_expiry(&self) {
        with_history(|history| history.jobs[self.id()].may_expire = true);
    }

    /// Records that the job's future is not polled for a while.
    pub(crate) fn park(&self) {
        trace!("job {} is not polled for a while", self.id());
        with_history(|history| history.jobs[self.id()].was_parked = true);
    }

    /// Fails the run unless `is_true`, or the job's grant of `key` has ended early.
    pub(crate) fn expect(&self, key: &LockKey, is_true: bool, clause: &str, what: &str) {
        if !is_true && !with_history(|history| history.may_lose(self.id(), key)) {
            violated(clause, format_args!("job {} at {key}: {what}", self.id()));
        }
    }

    /// Like [`expect`](Self::expect), for conditions that require all voters and processes to agree on the grant's token.
    pub(crate) fn expect_one_token(&self, key: &LockKey, is_true: bool, clause: &str, what: &str) {
        let is_split = |history: &mut History| {
            let started = history.jobs[self.id()].started;
            history.may_be_split(key, started)
                || LOST_SWITCH.covers(history.tokens_disagree_until >= Some(started))
        };
        self.expect(key, is_true || with_history(is_split), clause, what);
    }

    /// Reports that a reentrant call was refused although its owner held the lock. Fails the run unless that is exempt.
    pub(crate) fn refused_reentry(&self, key: &LockKey) {
        let is_exempt = with_history(|history| {
            let started = history.jobs[self.id()].started;
            let is_calm = history.is_calm_since(started);
            REFUSED_REENTRY.covers(history.rules.has_voters && !is_calm)
                || STALE_READ.covers(history.keys[key].stale_read_at >= Some(started))
                || history.may_disagree_on(key)
        });
        self.expect(key, is_exempt, "clause 3", "a reentrant call was refused");
    }

    /// Returns whether no fault can have affected the job.
    pub(crate) fn is_calm(&self) -> bool {
        with_history(|history| history.is_calm_since(history.jobs[self.id()].started))
    }

    fn is_disturbed(&self) -> bool {
        with_history(|history| history.is_disturbed_since(history.jobs[self.id()].started))
    }

    /// Fails the run if `result` is an unexpected error. Returns the value on success.
    pub(crate) fn check<T>(&self, result: Result<T, Error>) -> Option<T> {
        match &result {
            Ok(_) | Err(Error::Busy { .. } | Error::Timeout { .. }) => {}
            Err(Error::Deadlock { .. } | Error::Closed) => {}
            Err(Error::Lost { key, reason }) => {
                count("lost locks");
                with_history(|history| history.check_loss(self.id(), key, *reason));
            }
            Err(error) if error.is_retryable() && self.is_disturbed() => {}
            Err(error @ Error::Store { key: Some(key), .. })
                if error.is_retryable() && with_history(|history| history.may_disagree_on(key)) => {
            }
            Err(error) => violated(
                "liveness",
                format_args!("a call failed without a fault: {error}"),
            ),
        }
        result.ok()
    }
}

impl Drop for JobId {
    fn drop(&mut self) {
        with_history(|history| history.jobs[self.0].ended = Some(now()));
    }
}
