//! Competing for a lock: attempts, and waiting between them.

use std::{future::Future, pin::pin, sync::Arc, time::Duration};

use tracing::Instrument;

use crate::{
    Asker, Busy, Claim, Error, HoldId, LockGuard, LockKey, Membership, Mode, Moment, OwnerId,
    Result, SharedAttempt, StoreError, Ttl, Wait,
    acquire::pending::Pending,
    admission::{Call, Pass},
    backend::{CLAIM_WINDOW, backoff, jitter, timeout},
    client::{Inner, reentry::Entry, shutdown::Phase},
    metrics::{Acquiring, Metrics},
    watchdog::held::{GrantInfo, LeaseStart, Terms},
};

/// How long after its deadline a call waits for a request in flight, or for its withdrawal. With a healthy
/// store it then uses a grant that was on its way, and has left the queue when it returns.
const GRACE: Duration = Duration::from_millis(100);

/// A shorter wait does not cut off the first attempt: on a slow link, it could never get a free lock.
const SHORT_WAIT: Duration = Duration::from_secs(1);

/// The range of the pause after a failed attempt.
const MIN_BACKOFF: Duration = Duration::from_millis(40);
const MAX_BACKOFF: Duration = Duration::from_millis(1500);

/// Why an attempt was not granted: the lock is busy, or the store has a transient failure.
type Refusal = Result<Busy, StoreError>;

/// An acquisition that has begun, with its options.
#[derive(Clone, Debug)]
pub(crate) struct Acquisition<'a> {
    pub(crate) inner: &'a Arc<Inner>,
    pub(crate) key: LockKey,
    pub(crate) mode: Mode,
    pub(crate) metrics: Arc<Metrics>,
    pub(crate) ttl: Ttl,
    /// The length of the first lease, which also covers `min_hold`.
    pub(crate) first_ttl: Ttl,
    pub(crate) asker: Arc<Asker>,
    pub(crate) wait: Wait,
    pub(crate) max_hold: Option<Duration>,
    pub(crate) min_hold: Duration,
    pub(crate) manual: bool,
    /// An owner that may hold the lock already; `None` for a new one.
    pub(crate) owner: Option<OwnerId>,
    /// An end of the hold that applies besides `max_hold`.
    pub(crate) not_after: Moment,
    /// Whether the owner is known to hold the lock in this client. Such a call goes on during a drain.
    pub(crate) is_holder: bool,
    pub(crate) started: Moment,
}

impl<'a> Acquisition<'a> {
    /// Acquires the lock. `pass` is the call's admission, if it has waited for that already.
    pub(crate) async fn acquire(&self, pass: Option<Pass<'a>>) -> Result<LockGuard> {
        let acquiring = self.metrics.acquiring(&self.key);
        let acquired = pin!(self.acquire_unrecorded(pass));
        let acquired = acquired.instrument(acquiring.span()).await;
        match &acquired {
            Ok(guard) => record_grant(acquiring, guard),
            Err(error) => acquiring.failed(error),
        }
        acquired
    }

    async fn acquire_unrecorded(&self, pass: Option<Pass<'a>>) -> Result<LockGuard> {
        match self.owner {
            None => {
                let owner = OwnerId::from_u128(self.inner.random_ids.next());
                self.compete(owner, self.started, pass, false).await
            }
            // Boxed, like everything that a free lock does not need: this future is moved several
            // times, and should stay small.
            Some(owner) => Box::pin(self.enter(owner, pass)).await,
        }
    }

    /// Acquires the lock if it is free, without joining the queue. A failure is not recorded in the metrics, since
    /// [`acquire`](Self::acquire) or [`fail_if_over`](Self::fail_if_over) follows.
    pub(crate) async fn acquire_if_free(&self) -> Result<LockGuard> {
        let limit = if self.is_short() {
            self.inner.options.operation_timeout
        } else {
            self.limit(self.started)
        };
        let once = Self {
            wait: Wait::No,
            ..self.clone()
        };
        let acquired = timeout(limit, once.acquire_unrecorded(None)).await;
        let mut guard = acquired.unwrap_or_else(|_| Err(self.refused(None)))?;
        guard.wait = self.wait;
        record_grant(self.metrics.acquiring(&self.key), &guard);
        Ok(guard)
    }

    /// Ends the call with an error from [`acquire_if_free`](Self::acquire_if_free), if no time is left to retry.
    pub(crate) fn fail_if_over(&self, error: Error) -> Result<()> {
        if self.inner.clock.now() < self.deadline() {
            return Ok(());
        }
        let error = match error {
            Error::Busy { busy, .. } => self.refused(Some(Ok(*busy))),
            error => error,
        };
        self.metrics.acquiring(&self.key).failed(&error);
        Err(error)
    }

    /// The same acquisition, starting now with what is left of its wait.
    pub(crate) fn resume(mut self) -> Self {
        let now = self.inner.clock.now();
        if let Wait::AtMost(_) = self.wait {
            self.wait = Wait::AtMost(self.deadline().since(now));
        }
        self.started = now;
        self
    }

    /// Waits for admission ahead of the acquisition, if the lock is congested.
    pub(crate) async fn pass_if_congested(&self) -> Result<Option<Pass<'a>>> {
        if !self.inner.admission.is_congested(&self.key, self.started) {
            return Ok(None);
        }
        let mut pass = self.arrive(false)?;
        if let Some(pass) = &mut pass {
            self.wait_for_admission(pass).await?;
        }
        Ok(pass)
    }

    /// Registers the call with admission control, unless it does not wait.
    fn arrive(&self, is_holder: bool) -> Result<Option<Pass<'a>>> {
        if self.wait == Wait::No {
            return Ok(None);
        }
        let call = Call {
            started: self.started,
            deadline: self.deadline(),
            mode: self.mode,
            owner: self.owner,
            is_holder: is_holder || self.is_holder,
        };
        let pass = self.inner.admission.arrive(&self.key, call);
        pass.map(Some).map_err(|busy| {
            let key = self.key.clone();
            Error::Busy { key, busy }
        })
    }

    async fn wait_for_admission(&self, pass: &mut Pass<'_>) -> Result<()> {
        if !pass.is_held_back() || self.within_wait(pass.admitted()).await {
            return Ok(());
        }
        // A short wait is owed one full attempt. It shares the one that is in flight, or takes its place.
        if self.is_short() && self.inner.check_open(self.open_until()).is_ok() {
            let answered = timeout(self.inner.options.operation_timeout, pass.first_answer());
            if answered.await == Ok(false) {
                return Ok(());
            }
        }
        Err(self.refused(pass.last_refusal()))
    }

    fn is_short(&self) -> bool {
        matches!(self.wait, Wait::AtMost(wait) if wait < SHORT_WAIT)
    }

    /// Enters a lock that the owner holds in this process, or competes for it.
    async fn enter(&self, owner: OwnerId, pass: Option<Pass<'a>>) -> Result<LockGuard> {
        let inner = self.inner;
        let mut now = self.started;
        loop {
            match inner
                .reentry
                .enter(owner, &self.key, self.mode, inner, now)?
            {
                Entry::Reentered(held) => {
                    if let Some(pass) = pass {
                        pass.granted(now);
                    }
                    let waited = now.since(self.started);
                    return Ok(LockGuard::new(inner.clone(), held, self.wait, waited, 0));
                }
                Entry::First(permit) => {
                    let guard = self.compete(owner, now, pass, permit.is_holder).await?;
                    permit.complete(guard.held());
                    self.refresh_tickets(&guard).await;
                    return Ok(guard);
                }
                // Another task of the same owner is acquiring the lock; then this one can enter it.
                Entry::Wait(decided) => {
                    if !self.within_wait(decided).await {
                        return Err(self.refused(Some(Ok(Busy::default()))));
                    }
                    now = inner.clock.now();
                }
            }
        }
    }

    /// An exclusive grant to a member gives the group a new ticket. The owner's shared holds in this client get
    /// it by a renewal, which also proves that they still exist; otherwise a fence would refuse them from now on.
    async fn refresh_tickets(&self, guard: &LockGuard) {
        if !self.mode.is_exclusive() || guard.held().others == 0 {
            return;
        }
        for held in self.inner.watchdog.holds_of(guard.owner(), &self.key) {
            if !held.mode().is_exclusive() && held.token() != guard.token() {
                // After a failure, the next renewal brings the ticket.
                let renewal = self.inner.renew(&held, held.claim().ttl);
                timeout(self.limit(self.inner.clock.now()), renewal)
                    .await
                    .ok();
            }
        }
    }

    /// From this phase of the client on, the call fails.
    fn open_until(&self) -> Phase {
        if self.is_holder {
            Phase::Closed
        } else {
            Phase::Draining
        }
    }

    /// Waits for admission, then tries and waits for its turn until the lock is granted or the wait is over.
    async fn compete(
        &self,
        owner: OwnerId,
        mut now: Moment,
        mut pass: Option<Pass<'a>>,
        is_holder: bool,
    ) -> Result<LockGuard> {
        // Before the first request, so that every grant is renewed.
        self.inner
            .watchdog
            .start()
            .map_err(|error| self.failed(error))?;
        if pass.is_none() {
            pass = self.arrive(is_holder)?;
        }
        let mut is_full = self.is_short();
        if let Some(pass) = &mut pass
            && pass.is_held_back()
        {
            Box::pin(self.wait_for_admission(pass)).await?;
            now = self.inner.clock.now();
            is_full &= pass.last_refusal().is_none();
        }
        let mut pending = Pending::new(self.inner, self.claim(owner), self.mode, pass);
        let mut retry = Retry::default();
        loop {
            let refusal = match self.attempt(&mut pending, now, is_full).await? {
                Ok(guard) => return Ok(guard),
                Err(refusal) => refusal,
            };
            if !Box::pin(self.wait_to_retry(&mut pending, refusal, &mut retry)).await? {
                let last = retry.last.or_else(|| pending.pass()?.last_refusal());
                Box::pin(pending.give_up(self.limit(self.inner.clock.now()))).await;
                return Err(self.refused(last));
            }
            (now, is_full) = (self.inner.clock.now(), false);
        }
    }

    /// One attempt, sent at `sent`. With `is_full`, the deadline does not cut it off.
    async fn attempt(
        &self,
        pending: &mut Pending<'_>,
        mut sent: Moment,
        is_full: bool,
    ) -> Result<Result<LockGuard, Refusal>> {
        let mut asked_for_full_lease = false;
        loop {
            let limit = if is_full {
                self.inner.options.operation_timeout
            } else {
                self.limit(sent)
            };
            self.metrics.attempt();
            return match pending.attempt(limit).await {
                // A handover may grant a short lease: the same claim again gets the full lease,
                // before there is a guard.
                Ok(SharedAttempt::Admitted(grant))
                    if grant.ttl < self.first_ttl && !asked_for_full_lease =>
                {
                    (sent, asked_for_full_lease) = (self.inner.clock.now(), true);
                    continue;
                }
                Ok(SharedAttempt::Admitted(grant)) => {
                    let late = || StoreError::transient("the reply came after the lease had ended");
                    let guard = self.granted(pending, sent, grant)?;
                    Ok(guard.ok_or_else(|| Err(late())))
                }
                Ok(SharedAttempt::Busy(busy)) => Ok(Err(Ok(busy))),
                Err(error) if error.requires_new_hold() => {
                    pending.start_over();
                    Ok(Err(Err(error)))
                }
                Err(error) if error.is_transient() => Ok(Err(Err(error))),
                Err(error) => Err(self.failed(error)),
            };
        }
    }

    /// Waits after a refusal until another attempt is worthwhile; `false` when the wait is over.
    async fn wait_to_retry(
        &self,
        pending: &mut Pending<'_>,
        refusal: Refusal,
        retry: &mut Retry,
    ) -> Result<bool> {
        let now = || self.inner.clock.now();
        let is_due = match &refusal {
            Ok(busy) => {
                if pending.attempts() == 1 {
                    self.metrics.busy(busy);
                }
                if self.is_deadlocked(pending.claim().owner, busy).await {
                    pending.give_up(self.limit(now())).await;
                    let key = self.key.clone();
                    return Err(Error::Deadlock { key });
                }
                retry.failures = 0;
                let turn = self.turn(pending, busy, &mut retry.idle_wakes);
                self.within_wait(turn).await
            }
            // The deadline has cut the attempt off, which says nothing about the store.
            Err(_) if self.was_cut_off(pending, now()) => return Ok(false),
            Err(error) => {
                retry.failures += 1;
                tracing::debug!(key = %self.key, %error, failures = retry.failures, "attempt failed");
                if let Some(pass) = pending.pass() {
                    pass.failed(error);
                }
                // An idle connection may have died unnoticed, and is replaced only after a
                // request on it has failed.
                let once_more = self.wait == Wait::No && retry.failures == 1;
                let pause = self
                    .inner
                    .sleep(backoff(retry.failures, MIN_BACKOFF, MAX_BACKOFF));
                once_more || self.within_wait(pause).await
            }
        };
        retry.last = Some(refusal);
        Ok(is_due && now() < self.deadline())
    }

    fn was_cut_off(&self, pending: &Pending<'_>, now: Moment) -> bool {
        let was_full = pending.last_limit() == self.inner.options.operation_timeout;
        self.wait != Wait::No && !was_full && self.limit(now).is_zero()
    }

    /// After this moment no attempt starts. With [`Wait::No`], all attempts together have one operation
    /// timeout.
    fn deadline(&self) -> Moment {
        match self.wait {
            Wait::No => self.started + self.inner.options.operation_timeout,
            Wait::AtMost(limit) => self.started + limit,
            Wait::Forever => Moment::NEVER,
        }
    }

    /// How long a request that is sent at `now` may take.
    pub(crate) fn limit(&self, now: Moment) -> Duration {
        let end = match self.wait {
            Wait::No => self.deadline(),
            _ => self.deadline() + GRACE,
        };
        end.since(now).min(self.inner.options.operation_timeout)
    }

    fn claim(&self, owner: OwnerId) -> Claim {
        Claim {
            key: self.key.clone(),
            owner,
            hold: match self.owner {
                // See `Claim::is_only_hold`.
                None => HoldId::from_u128(owner.as_u128()),
                Some(_) => HoldId::from_u128(self.inner.random_ids.next()),
            },
            ttl: self.first_ttl,
            queue: self.wait != Wait::No,
            asker: self.asker.clone(),
        }
    }

    /// Makes a guard from a grant; `None` if its local deadline has passed already.
    fn granted(
        &self,
        pending: &mut Pending<'_>,
        sent: Moment,
        grant: Membership,
    ) -> Result<Option<LockGuard>> {
        let inner = self.inner;
        let granted = LeaseStart {
            sent,
            ttl: grant.ttl,
        };
        let now = inner.clock.now();
        if granted.deadline() <= now {
            pending.start_over();
            return Ok(None);
        }
        if grant.holds > inner.options.max_holds {
            let limit = inner.options.max_holds;
            let key = self.key.clone();
            return Err(Error::TooManyHolds { key, limit });
        }
        let terms = Terms {
            grant_info: GrantInfo {
                mode: self.mode,
                token: grant.token,
                founder: grant.founder,
            },
            others: grant.holds.saturating_sub(1),
            ttl: self.ttl,
            max_hold: self.max_hold,
            not_after: self.not_after,
            min_hold_end: now + self.min_hold,
            manual: self.manual,
            renew_every: inner.options.renew_every,
            reentrant: self.owner.is_some(),
            attempt_in_flight: pending.has_attempt_in_flight(),
            holding: self.metrics.holding(sent),
        };
        let held = inner.register(pending.claim().clone(), granted, terms, self.open_until())?;
        pending.granted(now);
        let waited = now.since(self.started);
        tracing::debug!(key = %self.key, token = %grant.token, owner = %held.claim.owner, ?waited, "lock acquired");
        Ok(Some(LockGuard::new(
            inner.clone(),
            held,
            self.wait,
            waited,
            pending.attempts(),
        )))
    }

    /// Whether the owner already shares the lock and asks for more of it, while a waiter ahead waits
    /// for this owner to leave.
    async fn is_deadlocked(&self, owner: OwnerId, busy: &Busy) -> bool {
        let holder = busy.holder.as_ref();
        let is_shared = holder.is_some_and(|holder| holder.owner == OwnerId::GROUP);
        let ahead = busy.position.map_or(busy.queued, |position| position - 1);
        if self.owner.is_none() || !is_shared || ahead == 0 {
            return false;
        }
        let group = self.inner.store.inspect_group(&self.key);
        let limit = self.limit(self.inner.clock.now());
        let Ok(group) = self.inner.send_within(limit, group, || ()).await else {
            return false;
        };
        let mut ahead = group.waiters.iter().take(ahead as usize);
        group.members.iter().any(|member| member.owner == owner)
            && ahead.any(|other| other.waiter.owner != owner)
    }

    /// Returns when another attempt is worthwhile: on a notification, or when the lock may have
    /// become free without one.
    async fn turn(&self, pending: &Pending<'_>, busy: &Busy, idle_wakes: &mut u32) {
        let Some(pass) = pending.pass() else { return };
        let timer = async {
            if let Some(delay) = extra_delay(busy) {
                pass.is_first_within(delay).await;
            }
            self.inner.sleep(safety_retry(busy)).await;
        };
        let notified = tokio::select! {
            biased;
            () = pass.is_next() => return,
            () = self.inner.store.wait(pending.claim(), busy) => true,
            () = timer => false,
        };
        if notified {
            // Notifications without a grant are rare; a store that sends many must not cause a
            // tight loop.
            *idle_wakes += 1;
            if *idle_wakes > 3 {
                self.inner
                    .sleep(jitter(Duration::from_millis(1) * (*idle_wakes).min(100)))
                    .await;
            }
        } else {
            *idle_wakes = 0;
        }
    }

    /// Awaits `future` while the wait lasts and the client is open; `false` when it is over.
    async fn within_wait(&self, future: impl Future<Output = ()>) -> bool {
        if self.wait == Wait::No {
            return false;
        }
        tokio::select! {
            biased;
            () = self.inner.lifecycle.reached(self.open_until()) => false,
            () = future => true,
            () = self.inner.clock.sleep_until(self.deadline()) => false,
        }
    }

    /// The error of a call whose wait is over, from the last refusal that is known.
    fn refused(&self, last: Option<Refusal>) -> Error {
        if let Err(closed) = self.inner.check_open(self.open_until()) {
            return closed;
        }
        let key = self.key.clone();
        let no_reply = || StoreError::transient("no reply before the wait ended");
        match last.unwrap_or_else(|| Err(no_reply())) {
            Ok(busy) if self.wait == Wait::No => Error::Busy {
                key,
                busy: Box::new(busy),
            },
            Ok(busy) => {
                let waited = self.inner.clock.now().since(self.started);
                Error::Timeout {
                    key,
                    // While tokio's time is paused, the wait ends earlier than by this clock.
                    waited: match self.wait {
                        Wait::AtMost(limit) => waited.max(limit),
                        _ => waited,
                    },
                    busy: Some(Box::new(busy)),
                }
            }
            Err(error) => self.failed(error),
        }
    }

    fn failed(&self, error: StoreError) -> Error {
        Error::store("acquire", &self.key, error)
    }
}

fn record_grant(acquiring: Acquiring, guard: &LockGuard) {
    acquiring.granted(
        guard.owner(),
        guard.token(),
        guard.attempts(),
        guard.waited(),
    );
}

/// What an acquisition remembers between attempts.
#[derive(Default)]
struct Retry {
    last: Option<Refusal>,
    /// Consecutive transient failures.
    failures: u32,
    /// Consecutive notifications without a grant.
    idle_wakes: u32,
}

/// What a waiter far back in the queue adds to [`safety_retry`], unless it is the first of its client. If
/// all retried every 10 s, requests would grow with the queue, and their cost with its square.
fn extra_delay(busy: &Busy) -> Option<Duration> {
    let beyond = busy.position?.checked_sub(500)?;
    Some((Duration::from_millis(20) * beyond).min(Duration::from_secs(30)))
}

/// How long a waiter sleeps without a notification: until the lease and the claim windows of those
/// ahead have ended, but no longer than 2 s for the first in the queue, 4 s for the second, and 10 s
/// from the fifth on. A lost notification costs no more than that.
fn safety_retry(busy: &Busy) -> Duration {
    let ahead = busy
        .position
        .map_or(0, |position| position.saturating_sub(1))
        .min(4);
    let until_free = busy.remaining + CLAIM_WINDOW * ahead;
    let pause = until_free.min(CLAIM_WINDOW * (ahead + 1));
    pause + jitter(Duration::from_millis(5) + pause / 5)
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    /// Asserts that many pauses are between `min` and `max`, and not all the same.
    fn assert_between(min: Duration, max: Duration, pause: impl Fn() -> Duration) {
        let pauses: Vec<_> = (0..100).map(|_| pause()).collect();
        assert!(pauses.iter().all(|p| (min..max).contains(p)), "{pauses:?}");
        assert!(pauses.iter().any(|pause| *pause != pauses[0]));
    }

    #[test]
    fn a_waiter_tries_again_when_the_lock_could_be_free() {
        // The queue position, what is left of the lease, and the pause.
        let cases = [
            (None, 100, 100),
            (Some(1), 100, 100),
            (Some(3), 1000, 5000),
            // The lease is long: the upper limit applies.
            (Some(1), 60_000, 2000),
            (Some(3), 60_000, 6000),
            (Some(10), 60_000, 10_000),
        ];
        for (position, remaining, pause) in cases {
            let busy = Busy {
                position,
                remaining: remaining * MS,
                ..Busy::default()
            };
            let pause = pause * MS;
            let longest = pause + 5 * MS + pause / 5;
            assert_between(pause + MS / 2, longest, || safety_retry(&busy));
        }
    }
}
