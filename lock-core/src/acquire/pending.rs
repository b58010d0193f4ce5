//! A lock request between its first attempt and its grant.

use std::{pin::pin, sync::Arc, time::Duration};

use crate::{
    Attempt, Claim, Moment, StoreError,
    acquire::resend::ResendWatch,
    admission::{
        AdmissionPermit, Slot,
        place::{Place, PlaceFuture, State},
    },
    client::{
        Inner,
        outage::FailureStreak,
        shutdown::{Activity, Phase},
    },
    watchdog::{PriorReleases, Withdrawal},
};

/// A lock request without a guard. Dropping it leaves the request to an heir, or cancels it at the store.
#[derive(Debug)]
pub(crate) struct PendingRequest<'a> {
    inner: &'a Arc<Inner>,
    pub(super) place: Place,
    /// The limiter's slot for the first attempt. It moves into the request, which an heir may continue.
    pub(super) slot: Option<Slot>,
    attempts: u32,
    pub(super) failures: FailureStreak<'a>,
    /// `None` for a call that does not wait.
    permit: Option<Box<AdmissionPermit<'a>>>,
    /// Dropped only after `drop` has passed the request to the watchdog.
    _activity: Activity<'a>,
}

impl<'a> PendingRequest<'a> {
    pub(crate) fn new(
        inner: &'a Arc<Inner>,
        place: Place,
        permit: Option<Box<AdmissionPermit<'a>>>,
        slot: Option<Slot>,
        activity: Activity<'a>,
    ) -> Self {
        Self {
            inner,
            place,
            slot,
            attempts: 0,
            failures: FailureStreak::new(&inner.outages),
            permit,
            _activity: activity,
        }
    }

    pub(crate) fn claim(&self) -> &Claim {
        &self.place.claim
    }

    pub(crate) fn permit(&self) -> Option<&AdmissionPermit<'a>> {
        self.permit.as_deref()
    }

    pub(crate) fn permit_mut(&mut self) -> Option<&mut AdmissionPermit<'a>> {
        self.permit.as_deref_mut()
    }

    pub(crate) fn take_permit(&mut self) -> Option<Box<AdmissionPermit<'a>>> {
        self.permit.take()
    }

    pub(crate) fn attempts(&self) -> u32 {
        self.attempts
    }

    /// Whether the call has sent a request, or inherited one.
    pub(crate) fn has_begun(&self) -> bool {
        self.attempts > 0 || self.place.state != State::NothingToCancel
    }

    /// Whether an abandoned attempt may still be applied.
    pub(crate) fn has_attempt_in_flight(&self) -> bool {
        self.place.attempt_in_flight
    }

    /// Sends an attempt, or awaits the reply to an inherited one.
    pub(crate) async fn attempt(
        &mut self,
        now: Moment,
        own_limit: Duration,
    ) -> Result<Attempt, StoreError> {
        let mut slot = self.slot.take();
        let has_slot = slot.is_some();
        self.attempts += 1;
        if let Some(permit) = &mut self.permit {
            permit.sending();
        }
        // Checked after the activity has begun, so a shutdown either waits for this request or prevents it.
        if self.inner.lifecycle.has_reached(Phase::Closed) {
            return Err(StoreError::transient("the client is shut down"));
        }
        let mut limit = own_limit;
        if self.place.state == State::NothingToCancel
            && let Some(prior) = self.inner.watchdog.releases_before(&self.place.claim)
        {
            limit = Box::pin(self.wait_for_releases(prior, limit)).await?;
        }
        let Place {
            claim,
            state,
            sent,
            request,
            ..
        } = &mut self.place;
        let request = request.get_or_insert_with(|| {
            (*state, *sent) = (State::Unanswered, now);
            let (store, claim) = (self.inner.store.clone(), claim.clone());
            PlaceFuture::Polled(Box::pin(async move {
                let mut resends = ResendWatch::begin(&*store, &claim).await;
                let request = pin!(store.try_acquire(&claim));
                let answer = match &mut slot {
                    Some(slot) => slot.send(request).await,
                    None => request.await,
                };
                (answer, resends.may_have_resent().await)
            }))
        });
        let left = (*sent + self.inner.options.operation_timeout).since(now);
        let reply = async { Ok(request.output().await) };
        let answer = match self.inner.send_within(limit.min(left), reply, || ()).await {
            Ok(Some((answer, may_have_resent))) => {
                self.place.attempt_in_flight |= may_have_resent;
                answer
            }
            Ok(None) => Err(StoreError::transient(
                "the runtime that sent the request has shut down",
            )),
            // The call has ended before the request's timeout, so an heir may still get the reply.
            Err(error) if own_limit < left => return Err(error),
            Err(error) => Err(error),
        };
        self.place.request = None;
        if let Some(limiter) = self.inner.admission.limiter.as_ref().filter(|_| !has_slot) {
            limiter.answered(&answer);
        }
        if answer.is_ok() {
            self.failures.answered();
        }
        match &answer {
            Ok(Attempt::Granted(_)) => self.place.state = State::Recorded,
            Ok(Attempt::Busy(_)) if self.place.claim.queue => self.place.state = State::Recorded,
            Ok(Attempt::Busy(_)) => self.place.state = State::NothingToCancel,
            Err(error) if error.is_transient() => self.place.attempt_in_flight = true,
            // The store may have failed after it applied the attempt, for example while replicating it.
            Err(_) => self.place.state = State::Recorded,
        }
        answer
    }

    /// Waits for the releases of guards that the client has dropped, and returns what is left of `limit`. An earlier
    /// attempt would find the lock busy. With the same owner it would be reentrant, and be granted ahead of all
    /// waiters with the old token.
    async fn wait_for_releases(
        &mut self,
        prior: PriorReleases,
        limit: Duration,
    ) -> Result<Duration, StoreError> {
        let inner = self.inner;
        let begin = inner.clock.now();
        let released = inner.watchdog.released(&prior);
        inner.send_within(limit, released, || ()).await?;
        Ok(limit.saturating_sub(inner.clock.now().since(begin)))
    }

    /// Cancels the request in the background, and continues with a new one.
    pub(crate) fn start_over(&mut self) {
        self.withdraw();
        self.disarm();
        self.place.claim = self.place.claim.successor();
    }

    /// Like [`start_over`](Self::start_over), with a request that queues.
    pub(crate) fn start_over_as_waiter(&mut self) {
        self.start_over();
        self.place.claim.queue = true;
    }

    /// Leaves the request to an heir, or cancels it now if one release within `limit` is enough. Otherwise the watchdog
    /// does it, on drop.
    pub(crate) async fn give_up(&mut self, limit: Duration) {
        self.leave_admission();
        self.place.turn = None;
        if self.place.state == State::Recorded && !self.place.attempt_in_flight && !limit.is_zero()
        {
            let release = self.inner.store.release(&self.place.claim);
            if self.inner.send_within(limit, release, || ()).await.is_ok() {
                self.place.state = State::NothingToCancel;
            }
        }
    }

    /// Removes the call from admission control. This consumes its permit, so no other call can inherit a request that
    /// is about to be canceled.
    fn leave_admission(&mut self) {
        let Some(mut permit) = self.permit.take() else {
            return;
        };
        permit.stop_requesting();
        if self.place.state != State::NothingToCancel
            && self.place.claim.queue
            && !self.inner.lifecycle.has_reached(Phase::Draining)
        {
            permit.transfer_place(&mut self.place);
        }
    }

    /// Transfers responsibility for the request, including any attempt in flight, to the guard.
    pub(crate) fn granted(&mut self, now: Moment) {
        if let Some(permit) = self.permit.take() {
            permit.granted(now);
        }
        self.disarm();
    }

    fn disarm(&mut self) {
        self.place.state = State::NothingToCancel;
        self.place.attempt_in_flight = false;
    }

    fn withdraw(&mut self) {
        (self.place.request, self.place.turn) = (None, None);
        if self.place.state == State::NothingToCancel && !self.place.attempt_in_flight {
            return;
        }
        let now = self.inner.clock.now();
        let claim = self.place.claim.clone();
        let withdrawal = if self.place.attempt_in_flight || self.place.state == State::Unanswered {
            Withdrawal::uncertain(claim, now, self.inner.options.operation_timeout)
        } else if self.place.state == State::Recorded {
            let end = now + claim.ttl.as_duration();
            Withdrawal::certain(claim, now, end)
        } else {
            return;
        };
        self.inner.withdraw(if self.place.claim.queue {
            withdrawal.of_waiter()
        } else {
            withdrawal
        });
    }
}

impl Drop for PendingRequest<'_> {
    fn drop(&mut self) {
        self.leave_admission();
        self.withdraw();
    }
}
