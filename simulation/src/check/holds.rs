//! Checks of holds: exclusion (clauses 1, 5 and 6), tokens (3 and 4) and fenced writes.
//!
//! A new hold *challenges* the holds that it conflicts with. If their guards still say that they are held, the two
//! overlap: a loss is final, so they also said so at the time of the grant.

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
use lock_core::{FenceGate, FencingToken, LockGuard, LockKey, LostReason, Mode, OwnerId};
use tokio::sync::Notify;

use super::{History, Job, violated, with};
use crate::{Process, now, record::count, timeout};

/// The holds of one key, and the data that it protects.
#[derive(Default)]
pub(super) struct Holds {
    by_call: BTreeMap<usize, HoldState>,
    newest: Option<Granted>,
    newest_exclusive: Option<Granted>,
    /// The newest exclusive grant that was downgraded.
    downgraded: Option<Granted>,
    fence: FenceGate,
    writes: u64,
}

#[derive(Clone, Copy)]
struct Granted {
    token: FencingToken,
    owner: OwnerId,
    job_started: Duration,
}

struct HoldState {
    holder: Holder,
    since: Duration,
    /// Until when its guard last promised the lock.
    valid_until: Duration,
    challenges: Vec<Challenge>,
    challenged: Arc<Notify>,
}

#[derive(Clone, Copy)]
struct Holder {
    call: usize,
    owner: OwnerId,
    mode: Mode,
    job_started: Duration,
}

/// A new holder, followed by the earlier ones that have confirmed their holds since.
type Challenge = Rc<RefCell<Vec<Holder>>>;

/// Whether the first holder may not be beside the others.
fn conflicts(holders: &[Holder]) -> bool {
    let new = holders[0];
    let mut others = holders.iter().filter(|it| it.owner != new.owner);
    if others.any(|it| it.mode.is_exclusive() || new.mode.is_exclusive()) {
        return true;
    }
    let Mode::Shared { limit, .. } = new.mode else {
        return false;
    };
    // Readers enter a full semaphore, so they are not counted.
    let permits = holders.iter().filter_map(|it| match it.mode {
        Mode::Shared { permits, .. } if it.mode != Mode::READ => Some((it.owner, permits.get())),
        _ => None,
    });
    BTreeMap::from_iter(permits).values().sum::<u32>() > limit.get()
}

/// What stops work after a loss.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Supervision {
    /// `run` does, so the work must never be polled again.
    Run,
    /// The work watches its guard. It ignores the end of a drain, as a blocked thread does.
    None,
}

/// A lock that a job relies on, until this is dropped.
pub(crate) struct Hold {
    job: Job,
    key: LockKey,
    call: usize,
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
            with(|history| {
                let holder = Holder {
                    call,
                    owner: guard.owner(),
                    mode: guard.mode(),
                    job_started: history.jobs[job.id()].started,
                };
                history.check_token(guard, holder, is_reentrant);
                let holds = &mut history.key(&hold.key).holds;
                holds.add(holder, hold.challenged.clone());
            });
        }
        hold.verify(guard, Supervision::Run);
        hold
    }

    /// Records that the holder relies only on `mode` from now on.
    pub(crate) fn downgrade(&self, mode: Mode) {
        with(|history| {
            let holds = &mut history.key(&self.key).holds;
            if let Some(hold) = holds.by_call.get_mut(&self.call) {
                hold.holder.mode = mode;
                holds.downgraded = holds.newest_exclusive;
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
                    format_args!("the work of c{} was polled after its loss", self.call),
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
        with(|history| {
            let holds = &mut history.key(&self.key).holds;
            let passage = holds.fence.pass(&guard.ticket()).now_or_never();
            if passage.expect("no passage outlives a step").is_err() {
                count("stale writes refused");
                return None;
            }
            Some(access(&mut holds.writes))
        })
    }

    /// Answers the challenges. Returns whether the holder still relies on the lock.
    pub(crate) fn verify(&self, guard: &LockGuard, supervision: Supervision) -> bool {
        let loss = (!guard.is_held()).then(|| guard.lost().now_or_never().expect("it is lost"));
        with(|history| {
            if let Some(reason) = loss {
                history.check_loss(self.job.id(), &self.key, reason);
            }
            let Some(hold) = history.key(&self.key).holds.by_call.get_mut(&self.call) else {
                return false;
            };
            match loss {
                // The guard's clock may be fast.
                None => hold.valid_until = now() + guard.valid_for().mul_f64(0.99),
                Some(LostReason::Closed)
                    if supervision == Supervision::None && now() < hold.valid_until => {}
                Some(LostReason::Expired | LostReason::Unreachable) => {
                    let since = hold.valid_until.saturating_sub(guard.ttl() / 2);
                    // The watchdog learns of a grant only when its future is polled.
                    if hold.since <= since {
                        history.check_renewals(self, since);
                    }
                    return false;
                }
                Some(_) => return false,
            }
            let (holder, since) = (hold.holder, hold.since);
            for challenge in std::mem::take(&mut hold.challenges) {
                let mut holders = challenge.borrow_mut();
                holders.push(holder);
                history.check_overlap(&self.key, &holders);
            }
            if loss.is_none() {
                history.check_force_release(guard, holder, since);
            }
            true
        })
    }
}

impl Drop for Hold {
    fn drop(&mut self) {
        with(|history| history.key(&self.key).holds.by_call.remove(&self.call));
    }
}

impl Holds {
    fn add(&mut self, holder: Holder, challenged: Arc<Notify>) {
        let others = self.by_call.values().map(|hold| hold.holder);
        if conflicts(&Vec::from_iter([holder].into_iter().chain(others))) {
            let challenge = Challenge::new(vec![holder].into());
            for other in self.by_call.values_mut() {
                other.challenges.push(challenge.clone());
                other.challenged.notify_one();
            }
        }
        let state = HoldState {
            holder,
            since: now(),
            valid_until: now(),
            challenges: Vec::new(),
            challenged,
        };
        self.by_call.insert(holder.call, state);
    }
}

impl History {
    fn check_overlap(&self, key: &LockKey, holders: &[Holder]) {
        if !conflicts(holders) {
            return;
        }
        if holders
            .iter()
            .any(|it| self.is_excused_since(key, it.job_started))
        {
            return count("documented overlaps");
        }
        let calls: Vec<_> = holders.iter().map(|it| format!("c{}", it.call)).collect();
        violated(
            "clause 1",
            format_args!("{} hold {key} at once", calls.join(" and ")),
        );
    }

    /// The watchdog needs no more than the second half of a lease to renew it.
    fn check_renewals(&self, hold: &Hold, since: Duration) {
        let (job, call, process) = (self.jobs[hold.job.id()], hold.call, Process::current());
        let was_disturbed =
            self.disturbed_until.get(&process) >= Some(&since) || process.was_paused_since(since);
        let is_excused = self.is_excused_since(&hold.key, job.started)
            || self.votes_lost_at >= Some(job.started);
        if !was_disturbed && !is_excused && !job.may_expire {
            violated(
                "renewal",
                format_args!("c{call} was not renewed, although its store was reachable"),
            );
        }
    }

    /// A holder learns of a forced release with its next renewal, which is due within 11/30 of the TTL.
    fn check_force_release(&self, guard: &LockGuard, holder: Holder, since: Duration) {
        let round_trips = Duration::from_millis(250);
        let forced = self.keys[guard.key()].force_released_at;
        let is_overdue = |at| at > since && now() > at + guard.ttl() * 11 / 30 + round_trips;
        let is_renewed = !self.jobs[self.calls[holder.call].job].may_expire;
        if forced.is_some_and(is_overdue) && is_renewed && self.is_calm_since(holder.job_started) {
            violated(
                "loss",
                format_args!("c{} has not noticed its forced release", holder.call),
            );
        }
    }

    fn check_token(&mut self, guard: &LockGuard, holder: Holder, is_reentrant: bool) {
        let (key, token) = (guard.key(), guard.token());
        let holds = &self.keys[key].holds;
        let is_exclusive = holder.mode.is_exclusive();
        let earlier = if is_exclusive || !self.rules.regroups_readers {
            holds.newest
        } else {
            holds.newest_exclusive
        };
        if let Some(earlier) = earlier {
            // After a fault, the owner's last release may not have reached the store.
            let continues = is_reentrant || !self.is_calm_since(earlier.job_started);
            let may_repeat = !is_exclusive || earlier.owner == holder.owner && continues;
            let since = earlier.job_started.min(holder.job_started);
            // The manual excepts those who join a lock that was held across a token switch and then downgraded.
            let spans_switch = |it: Granted| {
                it.token == earlier.token && Some(it.job_started) < self.switch_confirmed_at
            };
            let joins_downgraded = !is_exclusive && holds.downgraded.is_some_and(spans_switch);
            // A voter that has lost the earlier token accepts the one of a request that was in flight by then.
            // A later reader can get it from a group that another voter has kept. See "Fencing" in the Redlock manual.
            let is_forgotten = self.votes_lost_at >= Some(earlier.job_started)
                && (!is_exclusive || self.votes_lost_at >= Some(holder.job_started));
            if (token < earlier.token || token == earlier.token && !may_repeat)
                && !self.is_excused_since(key, since)
                && !is_forgotten
                && self.tokens_disagree_until < Some(since)
                && !joins_downgraded
            {
                let (call, earlier) = (holder.call, earlier.token);
                violated(
                    "clause 4",
                    format_args!("c{call} got token {token} for {key} after {earlier}"),
                );
            }
        }
        let granted = Granted {
            token,
            owner: holder.owner,
            job_started: holder.job_started,
        };
        let holds = &mut self.key(key).holds;
        let raise = |newest: &mut Option<Granted>| {
            if newest.is_none_or(|it| it.token <= token) {
                *newest = Some(granted);
            }
        };
        raise(&mut holds.newest);
        if is_exclusive {
            raise(&mut holds.newest_exclusive);
        }
    }
}
