//! Checks of docs/guarantees.md. The workload reports its calls and holds, and a violation ends the run.
//!
//! Safety is checked at all times. Liveness and order are checked for jobs that lie within one *calm* period, in
//! which no fault has happened for long enough that all its effects must be over.

mod calls;
mod holds;
mod stores;

use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet},
    ops::Range,
    sync::Arc,
    time::Duration,
};

use lock_core::{Claim, Error, LockKey, LostReason, Mode};

pub(crate) use calls::{Call, Order};
pub(crate) use holds::{Hold, Supervision};
pub(crate) use stores::{check_empty, watch_servers};

use crate::{
    Process, now,
    record::{self, count},
};

thread_local! {
    static HISTORY: RefCell<History> = RefCell::default();
}

/// What depends on the deployment.
#[derive(Debug, Default)]
pub(crate) struct Rules {
    pub(crate) calm: Vec<Range<Duration>>,
    /// Whether all clients wait in one queue.
    pub(crate) has_one_queue: bool,
    /// Whether readers are excepted from the order of the queue and of each other's tokens, as on Redlock.
    pub(crate) regroups_readers: bool,
    pub(crate) has_voters: bool,
    pub(crate) max_disagreement: Duration,
}

#[derive(Default)]
struct History {
    rules: Rules,
    jobs: Vec<JobState>,
    calls: Vec<calls::CallState>,
    keys: BTreeMap<LockKey, KeyState>,
    /// When a failover last lost changes, which can cause two holders.
    data_lost_at: Option<Duration>,
    /// Until when processes may disagree on tokens, because a failover has lost the record of a token switch.
    tokens_disagree_until: Option<Duration>,
    switch_confirmed_at: Option<Duration>,
    /// When a voter last lost its data, which can only cost a holder its lock.
    votes_lost_at: Option<Duration>,
    /// When the last fault of each process's requests ends.
    disturbed_until: BTreeMap<Process, Duration>,
}

#[derive(Default)]
struct KeyState {
    holds: holds::Holds,
    /// The pending calls that no later call may overtake.
    waiting: BTreeSet<usize>,
    /// The jobs that have asked for the lock, and in which mode.
    users: Vec<(usize, Mode)>,
    force_released_at: Option<Duration>,
}

#[derive(Clone, Copy)]
struct JobState {
    started: Duration,
    ended: Option<Duration>,
    /// How long its lock may stay in the store after its end.
    lingers: Duration,
    may_expire: bool,
    /// The job whose future contains this one, or else the job itself.
    root: usize,
    was_parked: bool,
}

fn with<T>(job: impl FnOnce(&mut History) -> T) -> T {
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

    /// Whether the store has ended a grant behind its holder's back, which the manual names as an exception.
    fn is_excused_since(&self, key: &LockKey, time: Duration) -> bool {
        let forced = self.keys.get(key).and_then(|key| key.force_released_at);
        forced.max(self.data_lost_at) >= Some(time)
    }

    /// Whether one voter may still have a grant that a forced release has missed. Its holder renews it once more.
    fn may_disagree_on(&self, key: &LockKey) -> bool {
        let since = now().saturating_sub(2 * self.rules.max_disagreement);
        self.rules.has_voters && self.is_excused_since(key, since)
    }

    fn check_loss(&self, job: usize, key: &LockKey, reason: LostReason) {
        let job = self.jobs[job];
        let is_excused = self.is_excused_since(key, job.started);
        match reason {
            LostReason::Closed => {}
            _ if is_excused || job.may_expire => {}
            LostReason::TakenOver | LostReason::ForceReleased
                if self.votes_lost_at < Some(job.started) =>
            {
                violated(
                    "clause 7",
                    format_args!("{key} was taken from its holder: {reason}"),
                );
            }
            _ if self.is_calm_since(job.started) => {
                violated(
                    "liveness",
                    format_args!("{key} was lost without a fault: {reason}"),
                );
            }
            _ => {}
        }
    }
}

/// Forgets the previous run.
pub(crate) fn start(rules: Rules) {
    HISTORY.set(History {
        rules,
        ..History::default()
    });
}

/// Records that a server has found the lock busy for a request.
pub(crate) fn refused(claim: &Claim) {
    if let Some(call) = calls::id_of(&claim.asker) {
        with(|history| history.calls.get_mut(call).map(|it| it.refused(claim.hold)));
    }
}

/// Returns whether the job that has sent a request has ended.
pub(crate) fn has_ended(claim: &Claim) -> bool {
    let is_over = |call: usize| with(|history| history.jobs[history.calls.get(call)?.job].ended);
    calls::id_of(&claim.asker).and_then(is_over).is_some()
}

pub(crate) fn force_released(key: &LockKey) {
    with(|history| history.key(key).force_released_at = Some(now()));
}

pub(crate) fn disturbed(process: Process, until: Duration) {
    with(|history| {
        let known = history.disturbed_until.entry(process).or_default();
        *known = until.max(*known);
    });
}

pub(crate) fn data_lost() {
    with(|history| history.data_lost_at = Some(now()));
}

/// Suspends the checks of tokens until the operator has repeated the switch, as the manual demands.
pub(crate) fn switch_lost() {
    with(|history| history.tokens_disagree_until = Some(Duration::MAX));
}

pub(crate) fn switch_confirmed() {
    with(|history| {
        history.switch_confirmed_at = Some(now());
        history.tokens_disagree_until = history.tokens_disagree_until.map(|it| it.min(now()))
    });
}

pub(crate) fn votes_lost() {
    with(|history| history.votes_lost_at = Some(now()));
}

pub(crate) fn is_calm() -> bool {
    with(|history| history.is_calm_since(now()))
}

/// Returns how many jobs have not ended.
pub(crate) fn open_jobs() -> usize {
    with(|history| history.jobs.iter().filter(|it| it.ended.is_none()).count())
}

/// One unit of the workload, with all its calls and tasks. It ends when its last clone is dropped.
#[derive(Clone)]
pub(crate) struct Job(Arc<JobId>);

struct JobId(usize);

impl Job {
    pub(crate) fn start() -> Self {
        with(|history| {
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
        with(|history| history.jobs[part.id()].root = self.id());
        part
    }

    fn id(&self) -> usize {
        self.0.0
    }

    /// Allows the job's lock to stay in the store for `time` after the job has ended.
    pub(crate) fn set_lingering(&self, time: Duration) {
        with(|history| history.jobs[self.id()].lingers = time);
    }

    /// Allows the job's lease to run out.
    pub(crate) fn allow_expiry(&self) {
        with(|history| history.jobs[self.id()].may_expire = true);
    }

    /// Records that the job's future is not polled for a while.
    pub(crate) fn park(&self) {
        with(|history| history.jobs[self.id()].was_parked = true);
    }

    /// Fails the run unless `is_true`, or the store has ended a grant of `key` during the job.
    pub(crate) fn expect(&self, key: &LockKey, is_true: bool, clause: &str, what: &str) {
        let is_excused = with(|history| {
            let started = history.jobs[self.id()].started;
            history.is_excused_since(key, started)
                || history.votes_lost_at.max(history.tokens_disagree_until) >= Some(started)
        });
        if !is_true && !is_excused {
            violated(clause, format_args!("{key}: {what}"));
        }
    }

    /// Returns whether no fault can have affected the job.
    pub(crate) fn is_calm(&self) -> bool {
        with(|history| history.is_calm_since(history.jobs[self.id()].started))
    }

    /// Checks the error of any operation, and returns the value if there is none.
    pub(crate) fn check<T>(&self, result: Result<T, Error>) -> Option<T> {
        match &result {
            Ok(_) | Err(Error::Busy { .. } | Error::Timeout { .. }) => {}
            Err(Error::Deadlock { .. } | Error::Closed) => {}
            Err(Error::Lost { key, reason }) => {
                count("lost locks");
                with(|history| history.check_loss(self.id(), key, *reason));
            }
            Err(error) if error.is_retryable() && !self.is_calm() => count("store errors"),
            Err(error @ Error::Store { key: Some(key), .. })
                if error.is_retryable() && with(|history| history.may_disagree_on(key)) =>
            {
                count("store errors")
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
        with(|history| history.jobs[self.0].ended = Some(now()));
    }
}
