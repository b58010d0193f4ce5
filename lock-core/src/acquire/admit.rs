//! The first stage of an acquisition: waiting for [admission](crate::admission).
//!
//! In overload most calls end here, so this stage is small. Only a call that is admitted builds its request and the future
//! that [competes](super::compete) for the lock.

use std::{future::poll_fn, pin::pin, sync::Arc};

use crate::{
    Error, LockGuard, Moment, Result, StoreError, Wait,
    acquire::{acquisition::Acquisition, pending::PendingRequest},
    admission::{
        AdmissionPermit, Call, Exemption, InheritedPlace, Limiter, Refusal, Sample, Slot, Turn,
        place::{Place, RequestKind},
    },
    client::{reentry::ReentryPermit, shutdown::Activity},
    host::Runtime,
    metrics::Shed,
};

/// A call that has no request yet. Dropping it gives the call up.
struct Applicant<'a, 'b> {
    call: &'b Acquisition<'a>,
    /// When the call began to acquire this lock.
    begin: Moment,
    /// `None` for a call that does not wait.
    permit: Option<Box<AdmissionPermit<'a>>>,
    /// The deadline of the full attempt that a short wait is owed.
    owed_until: Option<Moment>,
    inherited: Option<Box<InheritedPlace>>,
    slot: Option<Slot>,
    /// Makes a shutdown wait, since the call can inherit a request at any time. `None` once this stage is over.
    activity: Option<Activity<'a>>,
}

impl<'a> Applicant<'a, '_> {
    /// Waits for a place in the store's queue, and then for the limiter. Both waits are boxed, since a free lock needs
    /// neither.
    async fn wait(&mut self, reentry_permit: Option<&ReentryPermit>) -> Result<()> {
        let call = self.call;
        if self
            .permit
            .as_deref()
            .is_some_and(AdmissionPermit::is_held_back)
        {
            if let Some(reentry_permit) = reentry_permit {
                reentry_permit.set_waiting();
            }
            match Box::pin(self.wait_for_place()).await {
                Some(Turn::Admitted) => {}
                Some(Turn::TooMany) => {
                    self.activity = None;
                    return Err(call.reject_excess_waiter(self.permit.take()));
                }
                Some(Turn::Refused) | None => return Err(self.fail()),
            }
        }
        let Some(limiter) = call
            .inner
            .admission
            .limiter
            .as_ref()
            .filter(|_| self.inherited.is_none())
        else {
            return Ok(());
        };
        let (has_rivals, is_contended) = self
            .permit
            .as_deref()
            .map_or_default(AdmissionPermit::rivals);
        let attempt = Sample {
            started: call.deadlines.started,
            time_limit: call.deadlines.first_limit(call.deadlines.started),
            has_long_wait: call.deadlines.has_long_wait(),
            is_contended,
            ..Sample::default()
        };
        let exemption = if call.may_reenter || call.holds_others {
            Exemption::Holder
        } else if has_rivals && !call.mode.is_exclusive() {
            Exemption::Group
        } else {
            Exemption::None
        };
        self.slot = limiter.try_enter(attempt, exemption);
        if self.slot.is_none() {
            Box::pin(self.wait_for_slot(limiter, attempt)).await;
        }
        match self.slot {
            Some(_) => Ok(()),
            None => Err(self.fail()),
        }
    }

    /// Sets the slot, unless the call is out of time or the client closes.
    async fn wait_for_slot(&mut self, limiter: &Arc<Limiter>, attempt: Sample) {
        let call = self.call;
        let end = self.owed_until.unwrap_or(call.deadlines.wait_end());
        let entered = pin!(limiter.enter(attempt, &call.metrics));
        if let Some((slot, poll_delay)) = call.until(end, entered).await {
            self.slot = Some(slot);
            // Without the limiter, the store would have answered while the future was not being polled.
            self.owed_until = poll_delay.map(|delay| end + delay).or(self.owed_until);
        }
    }

    /// Returns `None` if the call is out of time, or the client closes.
    async fn wait_for_place(&mut self) -> Option<Turn> {
        let (call, permit) = (self.call, self.permit.as_mut()?);
        let (mut end, mut is_overdue) = (call.deadlines.wait_end(), false);
        let (turn, inherited) = loop {
            if let Some(decided) = call.until(end, pin!(permit.turn())).await {
                break decided;
            }
            // A short wait stays until it is admitted, or the store refuses another call.
            end = self.owed_until.filter(|_| !is_overdue)?;
            is_overdue = true;
            permit.set_overdue();
        };
        self.inherited = inherited;
        // If the store has refused another call, this call no longer needs an attempt of its own.
        self.owed_until.take_if(|_| permit.is_refused());
        let has_time = !is_overdue && call.inner.clock.now() < end;
        let goes_on = has_time || self.owed_until.is_some() || self.inherited.is_some();
        (goes_on || turn != Turn::Admitted).then_some(turn)
    }

    /// Ends this stage with a request, which is new unless the call has inherited one.
    fn request(&mut self, activity: Activity<'a>) -> PendingRequest<'a> {
        let place = match self.inherited.take() {
            Some(inherited) => inherited.place,
            None => Place::new(self.call.claim()),
        };
        let (permit, slot) = (self.permit.take(), self.slot.take());
        PendingRequest::new(self.call.inner, place, permit, slot, activity)
    }

    /// Ends this stage without a request. Returns the last refusal of another call for the lock.
    fn give_up(&mut self) -> Option<Refusal> {
        let activity = self.activity.take()?;
        let Some(permit) = &mut self.permit else {
            // Calls that wait are counted by their permit.
            self.call.metrics.shed(Shed::Overload);
            return None;
        };
        let (refusal, inherited) = permit.stop_waiting();
        self.inherited = inherited;
        if self.inherited.is_some() {
            drop(self.request(activity));
        }
        refusal
    }

    /// Gives up, and builds the call's error.
    fn fail(&mut self) -> Error {
        let last = self.give_up();
        self.call
            .error_after(self.call.refusal_to_report(last, self.begin))
    }

    async fn compete(&mut self, reentry_permit: Option<&ReentryPermit>) -> Result<LockGuard> {
        let activity = self.activity.take().ok_or(Error::Closed)?;
        let mut pending = self.request(activity);
        (self.call)
            .compete(&mut pending, self.begin, self.owed_until, reentry_permit)
            .await
    }
}

impl Drop for Applicant<'_, '_> {
    fn drop(&mut self) {
        self.give_up();
    }
}

impl<'a> Acquisition<'a> {
    /// Waits for admission, and then competes for the lock. `permit` is set if the call has a place already.
    pub(super) async fn admit_and_compete(
        &self,
        begin: Moment,
        permit: &mut Option<Box<AdmissionPermit<'a>>>,
        reentry_permit: Option<&ReentryPermit>,
    ) -> Result<LockGuard> {
        let mut applicant = Applicant {
            call: self,
            begin,
            permit: match permit.take() {
                Some(permit) => Some(permit),
                None if self.deadlines.wait == Wait::No => None,
                None => {
                    let is_holder = reentry_permit.is_some_and(|it| it.is_holder);
                    Some(self.arrive(is_holder, self.kind(), begin)?)
                }
            },
            owed_until: self.deadlines.owed_until(begin),
            inherited: None,
            slot: None,
            activity: Some(self.inner.lifecycle.begin()),
        };
        let poll_probe = applicant.permit.as_deref().map(AdmissionPermit::poll_probe);
        let mut stages = pin!(async {
            applicant.wait(reentry_permit).await?;
            Box::pin(applicant.compete(reentry_permit)).await
        });
        poll_fn(|context| {
            if let Some(poll_probe) = &poll_probe {
                poll_probe.record_poll(context.waker());
            }
            stages.as_mut().poll(context)
        })
        .await
    }

    /// Returns the refusal to report for a call that began this lock at `begin`, given the `last` one that is known.
    pub(super) fn refusal_to_report(
        &self,
        last: Option<Refusal>,
        begin: Moment,
    ) -> Option<Refusal> {
        last.or_else(|| self.refusal_by_limiter())
            .or_else(|| self.deadlines.presumed_refusal(begin))
    }

    /// Returns the refusal for a call that got no reply while the limiter is active. The lock may be free, so a call
    /// that does not wait must not get `Busy`.
    pub(super) fn refusal_by_limiter(&self) -> Option<Refusal> {
        let limiter = self.inner.admission.limiter.as_ref()?;
        Some(match limiter.diagnosis(self.deadlines.started)? {
            Err(error) => Refusal::Failure(error),
            Ok(()) if self.deadlines.wait == Wait::No => {
                Refusal::Failure(StoreError::transient("the store is overloaded"))
            }
            Ok(()) => Refusal::busy_without_details(),
        })
    }

    /// Whether the call would be held back as a local waiter. Never true if its owner holds the lock in this client.
    pub(super) fn is_congested(&self) -> bool {
        let holds = |owner| !self.inner.watchdog.holds_of(owner, &self.key).is_empty();
        self.deadlines.wait != Wait::No
            && self.inner.admission.is_congested(&self.key)
            && !self.owner.is_some_and(holds)
    }

    /// Waits for admission ahead of the acquisition. Returns `None` if the wait ends without a refusal by the store.
    pub(super) async fn wait_for_admission(&self) -> Result<Option<Box<AdmissionPermit<'a>>>> {
        let mut permit = self.arrive(false, None, self.inner.clock.now())?;
        let turn = self
            .until(self.deadlines.wait_end(), pin!(permit.turn()))
            .await;
        match turn.map(|(turn, _)| turn) {
            Some(Turn::Admitted) => Ok(Some(permit)),
            Some(Turn::TooMany) => Err(self.reject_excess_waiter(Some(permit))),
            // The acquisition then decides whether the call is still owed an attempt.
            Some(Turn::Refused) | None if !permit.is_refused() => {
                permit.release_unused();
                Ok(None)
            }
            Some(Turn::Refused) | None => {
                let error = self.error_after(permit.last_refusal());
                self.metrics.acquiring(&self.key).failed(&error);
                Err(error)
            }
        }
    }

    /// Returns `None` if the call cannot inherit a request. An heir adopts the request's owner ID, so it must not have
    /// an explicit owner.
    fn kind(&self) -> Option<RequestKind> {
        if self.owner.is_some() || self.holds_others {
            return None;
        }
        Some(RequestKind {
            mode: self.mode,
            ttl: self.first_ttl,
            asker: self.asker.clone(),
            runtime: Runtime::current()?,
        })
    }

    fn arrive(
        &self,
        is_holder: bool,
        kind: Option<RequestKind>,
        now: Moment,
    ) -> Result<Box<AdmissionPermit<'a>>> {
        let call = Call {
            started: self.deadlines.started,
            has_long_wait: self.deadlines.has_long_wait(),
            mode: self.mode,
            owner: self.owner,
            lookup_by: self.may_reenter.then(|| self.deadlines.lookup_by(now)),
            is_holder: is_holder || self.is_holder,
            holds_others: self.holds_others,
            kind,
            poll_probe: Arc::default(),
        };
        let permit = self.inner.admission.arrive(&self.key, call, now);
        permit.map_err(|busy| {
            let key = self.key.clone();
            Error::Busy { key, busy }
        })
    }

    /// Builds the error for a call that exceeds `max_waiters`.
    pub(super) fn reject_excess_waiter(&self, permit: Option<Box<AdmissionPermit<'_>>>) -> Error {
        let last = permit.as_deref().and_then(AdmissionPermit::last_refusal);
        if let Some(permit) = permit {
            permit.reject();
        }
        Error::Busy {
            key: self.key.clone(),
            busy: Box::new(last.and_then(Refusal::into_busy).unwrap_or_default()),
        }
    }
}
