//! The acquisition of one lock: reentrancy, the guard, and the errors.

use std::{
    borrow::Cow,
    pin::{Pin, pin},
    sync::Arc,
    time::Duration,
};

use tracing::Instrument;

use crate::{
    Asker, Claim, Error, Grant, HoldId, LockGuard, LockKey, Mode, Moment, OwnerId, Result,
    StoreError, Ttl, Wait,
    acquire::{pending::PendingRequest, retry::Deadlines},
    admission::{AdmissionPermit, Refusal},
    client::{Inner, reentry::Entry, shutdown::Phase},
    host::PausedTime,
    host::timeout,
    metrics::{AcquireMetrics, Metrics},
    watchdog::held::{GrantInfo, HoldOptions, LeaseStart},
};

/// An acquisition in progress, with its validated options.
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
    pub(crate) deadlines: Deadlines,
    /// When the call started by tokio's clock, if its wait uses paused time.
    pub(crate) paused_start: Option<PausedTime>,
    pub(crate) max_hold: Option<Duration>,
    pub(crate) min_hold: Duration,
    pub(crate) manual: bool,
    /// An owner that may hold the lock already; `None` for a new one.
    pub(crate) owner: Option<OwnerId>,
    /// Whether the owner may hold the lock, here or in another process.
    pub(crate) may_reenter: bool,
    /// A deadline for the hold, in addition to `max_hold`.
    pub(crate) not_after: Moment,
    /// Whether the owner is known to hold the lock in this client. Such a call is allowed during a drain.
    pub(crate) is_holder: bool,
    /// Whether the call holds earlier locks of a set.
    pub(crate) holds_others: bool,
}

impl<'a> Acquisition<'a> {
    /// Acquires the lock, starting at `now`. Takes the `permit`, if the call has already waited for admission.
    pub(crate) async fn acquire(
        &self,
        now: Moment,
        permit: &mut Option<Box<AdmissionPermit<'a>>>,
    ) -> Result<LockGuard> {
        let acquiring = self.metrics.acquiring(&self.key);
        let acquired = pin!(self.acquire_unrecorded(now, permit));
        let acquired = acquired.instrument(acquiring.span()).await;
        match &acquired {
            Ok(guard) => record_grant(acquiring, guard),
            Err(error) => acquiring.failed(error),
        }
        acquired
    }

    async fn acquire_unrecorded(
        &self,
        now: Moment,
        permit: &mut Option<Box<AdmissionPermit<'a>>>,
    ) -> Result<LockGuard> {
        match self.owner {
            None => self.admit_and_compete(now, permit, None).await,
            // Boxed, like everything that a free lock does not need: this future is moved several
            // times, and should stay small.
            Some(owner) => Box::pin(self.reenter_or_compete(owner, now, permit)).await,
        }
    }

    /// Acquires the lock if it is free, without joining the queue. A failure is not recorded in the metrics, since
    /// [`acquire`](Self::acquire) or [`fail_if_timed_out`](Self::fail_if_timed_out) follows.
    pub(super) async fn acquire_if_free(&self) -> Result<LockGuard> {
        let (now, mut once) = (self.inner.clock.now(), self.clone());
        once.deadlines.wait = Wait::No;
        // The set has been admitted already.
        once.holds_others = true;
        let limit = self.deadlines.first_limit(now);
        let acquired = timeout(limit, once.acquire_unrecorded(now, &mut None)).await;
        let cut_off = |_| Err(self.error_after(self.deadlines.presumed_refusal(now)));
        let mut guard = acquired.unwrap_or_else(cut_off)?;
        guard.wait = self.deadlines.wait;
        record_grant(self.metrics.acquiring(&self.key), &guard);
        Ok(guard)
    }

    /// Fails the call with an error from [`acquire_if_free`](Self::acquire_if_free), if no time is left to retry.
    pub(super) fn fail_if_timed_out(&self, error: Error) -> Result<()> {
        if self.inner.clock.now() < self.deadlines.wait_end() {
            return Ok(());
        }
        let error = match error {
            Error::Busy { busy, .. } => self.error_after(Some(Refusal::Busy(*busy))),
            Error::Timeout { busy, .. } => {
                self.error_after(Some(Refusal::Busy(*busy.unwrap_or_default())))
            }
            error => error,
        };
        self.metrics.acquiring(&self.key).failed(&error);
        Err(error)
    }

    /// Reacquires a lock that the owner holds in this process, or competes for it.
    async fn reenter_or_compete(
        &self,
        owner: OwnerId,
        mut now: Moment,
        permit: &mut Option<Box<AdmissionPermit<'a>>>,
    ) -> Result<LockGuard> {
        let (inner, Deadlines { started, wait, .. }) = (self.inner, self.deadlines);
        let end = match wait {
            Wait::No => now + self.deadlines.operation_timeout,
            _ => self.deadlines.wait_end(),
        };
        let mut call = Cow::Borrowed(self);
        loop {
            let entry = inner
                .reentry
                .enter(owner, &self.key, self.mode, inner, now)?;
            if let Some(permit) = permit.take_if(|_| !matches!(entry, Entry::First(_))) {
                permit.release_unused();
            }
            match entry {
                Entry::Reentered(held) => {
                    return Ok(LockGuard::new(
                        inner.clone(),
                        held,
                        wait,
                        now.since(started),
                        0,
                    ));
                }
                Entry::First(reentry_permit) => {
                    let guard = call
                        .admit_and_compete(now, permit, Some(&reentry_permit))
                        .await?;
                    reentry_permit.complete(guard.held());
                    self.refresh_tickets(&guard).await;
                    return Ok(guard);
                }
                // Another task of the same owner is acquiring the lock, after which this task can reacquire it. With
                // `Wait::No`, the call waits only for that task's first attempt.
                Entry::Wait { changed, is_busy } => {
                    if wait == Wait::No && is_busy || self.until(end, pin!(changed)).await.is_none()
                    {
                        let overload = self.refusal_by_limiter().filter(|_| !is_busy);
                        let refusal = overload.unwrap_or_else(Refusal::busy_without_details);
                        return Err(self.error_after(Some(refusal)));
                    }
                    now = inner.clock.now();
                    if wait == Wait::No {
                        // This call's own attempt gets only the remaining time.
                        call.to_mut().deadlines.operation_timeout = end.since(now);
                    }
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
                timeout(self.deadlines.limit(self.inner.clock.now()), renewal)
                    .await
                    .ok();
            }
        }
    }

    /// Returns the first client phase in which the call fails.
    pub(super) fn open_until(&self) -> Phase {
        if self.is_holder {
            Phase::Closed
        } else {
            Phase::Draining
        }
    }

    /// Awaits `future`, unless `end` passes or the client closes first.
    pub(super) async fn until<F: Future>(
        &self,
        end: Moment,
        future: Pin<&mut F>,
    ) -> Option<F::Output> {
        let elapsed = match self.paused_start {
            Some(start) => Box::pin(start.sleep(end.since(self.deadlines.started))),
            None => self.inner.clock.sleep_until(end),
        };
        tokio::select! {
            biased;
            () = self.inner.lifecycle.reached(self.open_until()) => None,
            output = future => Some(output),
            () = elapsed => None,
        }
    }

    pub(super) fn claim(&self) -> Claim {
        let owner = self.owner.unwrap_or_else(OwnerId::random);
        Claim {
            key: self.key.clone(),
            owner,
            hold: match self.owner {
                // See `Claim::is_only_hold`.
                None => HoldId::from_u128(owner.as_u128()),
                Some(_) => HoldId::random(),
            },
            mode: self.mode,
            ttl: self.first_ttl,
            // A store without FIFO order may keep a free lock from waiters for longer than a short wait. Such a
            // call queues only once it has found the lock busy.
            queue: self.deadlines.wait != Wait::No
                && (self.inner.is_fifo || !self.deadlines.is_short()),
            asker: self.asker.clone(),
        }
    }

    /// Creates a guard from a grant. Returns `None` if the local deadline has already passed.
    pub(super) fn granted(
        &self,
        pending: &mut PendingRequest<'_>,
        grant: Grant,
    ) -> Result<Option<LockGuard>> {
        let (inner, sent) = (self.inner, pending.place.sent);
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
        let hold_options = HoldOptions {
            grant_info: GrantInfo {
                mode: self.mode,
                token: grant.token,
                founder: grant.founder.unwrap_or(pending.claim().owner),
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
        let held = inner.register(
            pending.claim().clone(),
            granted,
            hold_options,
            self.open_until(),
        )?;
        pending.granted(now);
        let waited = now.since(self.deadlines.started);
        tracing::debug!(key = %self.key, token = %grant.token, owner = %held.claim.owner, ?waited, "lock acquired");
        Ok(Some(LockGuard::new(
            inner.clone(),
            held,
            self.deadlines.wait,
            waited,
            pending.attempts(),
        )))
    }

    /// Builds the error for a call whose wait has elapsed, from the last known refusal.
    pub(super) fn error_after(&self, last: Option<Refusal>) -> Error {
        if let Err(closed) = self.inner.check_open(self.open_until()) {
            return closed;
        }
        let key = self.key.clone();
        let no_reply = || StoreError::transient("no reply before the wait ended");
        match last.unwrap_or_else(|| Refusal::Failure(no_reply())) {
            Refusal::Busy(busy) if self.deadlines.wait == Wait::No => Error::Busy {
                key,
                busy: Box::new(busy),
            },
            Refusal::Busy(busy) => {
                let waited = self.inner.clock.now().since(self.deadlines.started);
                Error::Timeout {
                    key,
                    // While tokio's time is paused, the client's clock shows less than the full wait.
                    waited: match self.deadlines.wait {
                        Wait::AtMost(limit) => waited.max(limit),
                        _ => waited,
                    },
                    busy: Some(Box::new(busy)),
                }
            }
            Refusal::Failure(error) => self.failed(error),
        }
    }

    pub(super) fn failed(&self, error: StoreError) -> Error {
        Error::store("acquire", &self.key, error)
    }
}

fn record_grant(acquiring: AcquireMetrics, guard: &LockGuard) {
    acquiring.granted(
        guard.owner(),
        guard.token(),
        guard.attempts(),
        guard.waited(),
    );
}
