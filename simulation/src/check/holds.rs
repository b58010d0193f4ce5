//! Checks of holds: exclusion (clauses 1, 5 and 6), fenced writes, and the effects of their options.
//!
//! A new hold *challenges* the holds that it conflicts with. If one of their guards still reports `is_held`, the holds
//! overlap: a loss is final, so that guard was also held at the time of the grant.

use std::{
    cell::RefCell,
    collections::BTreeMap,
    future::{pending, poll_fn},
    pin::pin,
    rc::Rc,
    sync::Arc,
    time::Duration,
};

use futures_util::FutureExt;
use lock_core::{FenceGate, LockGuard, LockKey, LostReason, Mode, OwnerId};
use tokio::sync::Notify;

use super::{History, Job, exemptions::OVERLAP, violated, with_history};
use crate::{MS, Process, now, record::count, timeout};

/// The time for the round trips of a renewal.
const ROUND_TRIPS: Duration = Duration::from_millis(500);

/// The holds of one key, and the data that it protects.
#[derive(Default)]
pub(super) struct Holds {
    pub(super) by_call: BTreeMap<usize, HoldState>,
    fence: FenceGate,
    writes: u64,
}

pub(super) struct HoldState {
    pub(super) holder: Holder,
    /// The deadline that the guard last reported.
    pub(super) valid_until: Duration,
    /// The latest deadline that `max_hold` or a manual lease allows.
    latest_deadline: Duration,
    /// When the servers' leases were first seen to end before `valid_until`.
    pub(super) unbacked_at: Option<Duration>,
    /// For each voter on which the lock is free, when that was first seen.
    pub(super) missing_votes: BTreeMap<usize, Duration>,
    /// When the fence started rejecting the hold's ticket.
    rejected_since: Option<Duration>,
    release_requested_at: Option<Duration>,
    challenges: Vec<Rc<RefCell<Challenge>>>,
    pub(super) challenged: Arc<Notify>,
}

#[derive(Clone, Copy)]
pub(super) struct Holder {
    pub(super) call: usize,
    pub(super) job: usize,
    pub(super) process: Process,
    pub(super) owner: OwnerId,
    pub(super) mode: Mode,
    pub(super) job_started: Duration,
    pub(super) since: Duration,
    /// Whether half of the lease was left when the grant arrived.
    pub(super) is_timely: bool,
}

impl Holder {
    /// After an upgrade, the guard and its lease belong to the next hold.
    fn has_upgraded(&self, guard: &LockGuard) -> bool {
        guard.mode().is_exclusive() && !self.mode.is_exclusive()
    }
}

/// Records that the store has confirmed a release request that was sent at `sent`.
pub(crate) fn release_requested(key: &LockKey, sent: Duration) {
    with_history(|history| {
        for hold in history.key(key).holds.by_call.values_mut() {
            if hold.holder.since < sent {
                hold.release_requested_at.get_or_insert(now());
            }
        }
    });
}

/// A possible overlap.
struct Challenge {
    /// A new holder, followed by the earlier ones that have confirmed their holds since.
    holders: Vec<Holder>,
    /// When the last of their grants was ended. A job forgets that with its next call, before a slow holder confirms.
    ended_at: Option<Duration>,
}

/// Returns whether the first holder conflicts with the others.
fn conflicts(holders: &[Holder]) -> bool {
    let new = holders[0];
    let mut others = holders.iter().filter(|it| it.owner != new.owner);
    if others.any(|it| it.mode.is_exclusive() || new.mode.is_exclusive()) {
        return true;
    }
    let Mode::Shared { limit, .. } = new.mode else {
        return false;
    };
    // Readers are admitted even to a full semaphore, so they are not counted.
    let permits = holders.iter().filter_map(|it| match it.mode {
        Mode::Shared { permits, .. } if it.mode != Mode::READ => Some((it.owner, permits.get())),
        _ => None,
    });
    BTreeMap::from_iter(permits).values().sum::<u32>() > limit.get()
}

/// How work is stopped when its lock is lost.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Supervision {
    /// `run` cancels the work, which must never be polled again.
    Run,
    /// The work checks its guard itself. Like a blocked thread, it ignores the deadline of a drain.
    None,
}

/// A lock that a job relies on, until this is dropped.
pub(crate) struct Hold {
    pub(super) job: Job,
    pub(super) key: LockKey,
    pub(super) call: usize,
    challenged: Arc<Notify>,
}

impl Hold {
    pub(super) fn register(job: &Job, call: usize, guard: &LockGuard, is_reentrant: bool) -> Self {
        let hold = Self {
            job: job.clone(),
            key: guard.key().clone(),
            call,
            challenged: Arc::default(),
        };
        if guard.is_held() {
            with_history(|history| {
                let holder = Holder {
                    call,
                    job: job.id(),
                    process: Process::current(),
                    owner: guard.owner(),
                    mode: guard.mode(),
                    job_started: history.jobs[job.id()].started,
                    since: now(),
                    is_timely: guard.valid_for() >= guard.ttl() / 2,
                };
                history.check_token(guard, holder, is_reentrant);
                let ended_at = history.grant_ended_at(job.id(), &hold.key);
                let holds = &mut history.key(&hold.key).holds;
                holds.add(holder, ended_at, hold.challenged.clone());
            });
        }
        hold.verify(guard, Supervision::Run);
        hold
    }

    /// Records that the holder relies only on `mode` from now on.
    pub(crate) fn downgrade(&self, mode: Mode) {
        with_history(|history| {
            let key = history.key(&self.key);
            if let Some(hold) = key.holds.by_call.get_mut(&self.call) {
                hold.holder.mode = mode;
                key.tokens.downgrade();
            }
        });
    }

    /// Records that the guard must be lost within `time` on its process's clock, regardless of renewals.
    pub(crate) fn expect_end_within(&self, time: Duration) {
        let end = now() + Process::current().true_duration(time) + MS;
        with_history(|history| {
            if let Some(hold) = history.key(&self.key).holds.by_call.get_mut(&self.call) {
                hold.latest_deadline = end;
            }
        });
    }

    /// Works for `time`, or until the lock is lost.
    pub(crate) async fn work(&self, guard: &LockGuard, time: Duration, supervision: Supervision) {
        let mut watch = pin!(async {
            while self.verify(guard, supervision) {
                timeout(guard.ttl() / 4, self.challenged.notified()).await;
            }
            if supervision == Supervision::Run {
                pending().await
            }
        });
        let watch = poll_fn(|context| {
            if supervision == Supervision::Run && !guard.is_held() {
                violated(
                    "run",
                    format_args!(
                        "the work of c{} was polled after its lock was lost",
                        self.call
                    ),
                );
            }
            watch.as_mut().poll(context)
        });
        timeout(time, watch).await;
    }

    /// Reads a counter, works, and writes it back through a fence, even if the lock is lost by then.
    pub(crate) async fn update(&self, guard: &LockGuard, time: Duration, supervision: Supervision) {
        let read = self.pass_fence(guard, |writes| *writes);
        self.work(guard, time, supervision).await;
        let Some(read) = read else { return };
        self.pass_fence(guard, |writes| {
            if *writes != read {
                violated(
                    "fencing",
                    format_args!("c{} has overwritten a later write", self.call),
                );
            }
            *writes += 1;
        });
    }

    fn pass_fence<T>(&self, guard: &LockGuard, access: impl FnOnce(&mut u64) -> T) -> Option<T> {
        with_history(|history| {
            let holds = &mut history.key(&self.key).holds;
            let passage = holds.fence.pass(&guard.ticket()).now_or_never();
            if passage
                .expect("the fence is never held across steps")
                .is_err()
            {
                count("stale writes refused");
                return None;
            }
            Some(access(&mut holds.writes))
        })
    }

    /// Checks the guard, including against pending challenges. Returns whether the holder still relies on the lock.
    pub(crate) fn verify(&self, guard: &LockGuard, supervision: Supervision) -> bool {
        let loss =
            (!guard.is_held()).then(|| guard.lost().now_or_never().expect("the lock is lost"));
        with_history(|history| {
            if let Some(reason) = loss {
                history.check_loss(self.job.id(), &self.key, reason);
            }
            let Some(hold) = history.key(&self.key).holds.by_call.get_mut(&self.call) else {
                return false;
            };
            match loss {
                None => {
                    hold.valid_until = now() + Process::current().true_duration(guard.valid_for());
                }
                Some(LostReason::Closed)
                    if supervision == Supervision::None && now() < hold.valid_until => {}
                Some(LostReason::Expired | LostReason::Unreachable) => {
                    let since = hold.valid_until.saturating_sub(guard.ttl() / 2);
                    // The watchdog learns of a grant only when its future is polled.
                    if hold.holder.since <= since && !hold.holder.has_upgraded(guard) {
                        history.check_renewals(self, since);
                    }
                    return false;
                }
                Some(_) => return false,
            }
            let holder = hold.holder;
            for challenge in std::mem::take(&mut hold.challenges) {
                let mut challenge = challenge.borrow_mut();
                challenge.holders.push(holder);
                history.check_overlap(&self.key, &mut challenge);
            }
            if loss.is_none() {
                history.check_held(guard, holder);
            }
            true
        })
    }
}

impl Drop for Hold {
    fn drop(&mut self) {
        with_history(|history| history.key(&self.key).holds.by_call.remove(&self.call));
    }
}

impl Holds {
    fn add(&mut self, holder: Holder, ended_at: Option<Duration>, challenged: Arc<Notify>) {
        let others = self.by_call.values().map(|hold| hold.holder);
        if conflicts(&Vec::from_iter([holder].into_iter().chain(others))) {
            let challenge = Rc::new(RefCell::new(Challenge {
                holders: vec![holder],
                ended_at,
            }));
            for other in self.by_call.values_mut() {
                other.challenges.push(challenge.clone());
                other.challenged.notify_one();
            }
        }
        let state = HoldState {
            holder,
            valid_until: now(),
            latest_deadline: Duration::MAX,
            unbacked_at: None,
            missing_votes: BTreeMap::new(),
            rejected_since: None,
            release_requested_at: None,
            challenges: Vec::new(),
            challenged,
        };
        self.by_call.insert(holder.call, state);
    }
}

impl History {
    fn check_overlap(&self, key: &LockKey, challenge: &mut Challenge) {
        let Challenge { holders, ended_at } = challenge;
        let ended = holders.iter().map(|it| self.grant_ended_at(it.job, key));
        *ended_at = ended.fold(*ended_at, Ord::max);
        if !conflicts(holders) || self.was_exempt(OVERLAP, *ended_at, holders[0].since) {
            return;
        }
        let calls: Vec<_> = holders.iter().map(|it| format!("c{}", it.call)).collect();
        violated(
            "clause 1",
            format_args!("{} hold {key} at the same time", calls.join(" and ")),
        );
    }

    /// Checks a guard that reports `is_held`.
    fn check_held(&mut self, guard: &LockGuard, holder: Holder) {
        let (key, call) = (guard.key(), holder.call);
        if holder.has_upgraded(guard) {
            return;
        }
        let is_accepted = self.present_ticket(guard, holder);
        let Some(hold) = self.key(key).holds.by_call.get_mut(&call) else {
            return;
        };
        if hold.valid_until > hold.latest_deadline {
            violated(
                "options",
                format_args!("c{call} is valid beyond its `max_hold` or its manual lease"),
            );
        }
        if is_accepted {
            hold.rejected_since = None;
        } else {
            hold.rejected_since.get_or_insert(now());
        }
        let unbacked_at = hold.unbacked_at.take();
        let hold = &self.keys[key].holds.by_call[&call];
        self.check_backing(key, holder, hold.valid_until, unbacked_at);
        if let Some(since) = hold.rejected_since {
            self.check_rejection(guard, holder, since);
        }
        self.check_overrides(guard, hold);
        self.check_votes(guard, holder);
    }

    /// Checks that an expiry has a cause. Without faults, the second half of a lease is enough to renew it.
    fn check_renewals(&self, hold: &Hold, since: Duration) {
        let (job, call) = (hold.job.id(), hold.call);
        if self.can_renew_since(Process::current(), since)
            && !self.jobs[job].may_expire
            && !self.may_lose(job, &hold.key)
        {
            violated(
                "renewal",
                format_args!("c{call} was not renewed, although its store was reachable"),
            );
        }
    }

    /// A holder learns of a forced release or a release request with its next renewal, which is due within 11/30 of
    /// the TTL.
    fn check_overrides(&self, guard: &LockGuard, hold: &HoldState) {
        let Holder { call, job, .. } = hold.holder;
        if self.jobs[job].may_expire || !self.is_calm_since(hold.holder.job_started) {
            return;
        }
        let is_overdue =
            |at| at > hold.holder.since && now() > at + guard.ttl() * 11 / 30 + ROUND_TRIPS;
        // One voter can have a reader in an older group than the others. Ending that group leaves its grant intact.
        let ended_votes = &self.keys[guard.key()].force_released_votes;
        let is_its_grant = !self.rules.has_voters || ended_votes.contains(&guard.token());
        let ended_at = self.grant_ended_at(job, guard.key());
        if is_its_grant && ended_at.is_some_and(is_overdue) {
            violated(
                "loss",
                format_args!("c{call} has not noticed its forced release"),
            );
        }
        if hold.release_requested_at.is_some_and(is_overdue) && guard.release_requested().is_none()
        {
            violated(
                "release request",
                format_args!("c{call} has not noticed the request in time"),
            );
        }
    }
}
