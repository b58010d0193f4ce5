//! The acquire loop: performs the actions that [`Retry`] chooses, and feeds the results back as events.

use std::{future::poll_fn, pin::pin, sync::Arc, time::Duration};

use crate::{
    Busy, Error, LockGuard, Moment, OwnerId, Result, SharedAttempt, StoreError, Wait,
    acquire::{
        acquisition::Acquisition,
        pending::PendingRequest,
        retry::{Action, Event, Refusal, Retry, WaitTarget, extra_delay, safety_retry},
    },
    admission::{
        AdmissionPermit, Call, Limiter, Turn,
        place::{PlaceFuture, RequestKind, Wakeup},
    },
    client::reentry::ReentryPermit,
    host::Runtime,
};

/// The result of an attempt.
enum Reply {
    Granted(LockGuard),
    Other(Event),
}

impl<'a> Acquisition<'a> {
    /// Waits for admission, then retries until the lock is granted or the wait elapses.
    pub(super) async fn compete(
        &self,
        owner: OwnerId,
        begin: Moment,
        mut permit: Option<AdmissionPermit<'a>>,
        reentry_permit: Option<&ReentryPermit>,
    ) -> Result<LockGuard> {
        if permit.is_none() && self.deadlines.wait != Wait::No {
            let is_holder = reentry_permit.is_some_and(|it| it.is_holder);
            permit = Some(self.arrive(is_holder, self.kind(), begin)?);
        }
        let poll_probe = permit.as_ref().map(AdmissionPermit::poll_probe);
        let mut steps = pin!(self.run_actions(owner, begin, permit, reentry_permit));
        poll_fn(|context| {
            if let Some(poll_probe) = &poll_probe {
                poll_probe.record_poll(context.waker());
            }
            steps.as_mut().poll(context)
        })
        .await
    }

    async fn run_actions(
        &self,
        owner: OwnerId,
        begin: Moment,
        permit: Option<AdmissionPermit<'a>>,
        reentry_permit: Option<&ReentryPermit>,
    ) -> Result<LockGuard> {
        let is_held_back = permit.as_ref().is_some_and(AdmissionPermit::is_held_back);
        let mut event = if is_held_back {
            Event::HeldBack
        } else {
            Event::Started
        };
        let mut pending = PendingRequest::new(self.inner, self.claim(owner), self.mode, permit);
        let mut retry = Retry::new(self.deadlines, begin);
        let mut now = begin;
        loop {
            let is_repeat = matches!(event, Event::ShortLease);
            event = match retry.step(event, now) {
                Action::Attempt(limit) => {
                    if let Err(limiter) = self.take_slot(&mut pending, now) {
                        Box::pin(self.wait_for_slot(&mut pending, limiter, retry.send_by())).await
                    } else {
                        match self
                            .attempt(&mut pending, &retry, now, limit, is_repeat)
                            .await?
                        {
                            Reply::Granted(guard) => return Ok(guard),
                            Reply::Other(event) => event,
                        }
                    }
                }
                Action::Wait(until) => {
                    if let Some(reentry_permit) = reentry_permit {
                        reentry_permit.set_waiting();
                    }
                    Box::pin(self.wait(&mut pending, until, retry.wait_end())).await
                }
                Action::GiveUp(limit) => {
                    let last = retry
                        .last_refusal
                        .or_else(|| pending.permit()?.last_refusal())
                        .or_else(|| self.refusal_by_limiter());
                    pending.give_up(limit).await;
                    return Err(
                        self.refused(last.or_else(|| self.deadlines.presumed_refusal(begin)))
                    );
                }
                Action::Reject(limit) => {
                    let error = self.reject(pending.take_permit());
                    pending.give_up(limit).await;
                    return Err(error);
                }
            };
            now = self.inner.clock.now();
        }
    }

    /// Counts the next attempt as in flight. Returns the limiter as the error if the call has to wait for it.
    fn take_slot(
        &self,
        pending: &mut PendingRequest<'_>,
        now: Moment,
    ) -> Result<(), &'a Arc<Limiter>> {
        if let Some(limiter) = &self.inner.admission.limiter
            && pending.needs_slot()
        {
            pending.slot = Some(
                if pending.has_begun() || self.may_reenter || self.holds_others {
                    limiter.bypass(now)
                } else {
                    limiter.try_enter(now).ok_or(limiter)?
                },
            );
        }
        Ok(())
    }

    async fn wait_for_slot(
        &self,
        pending: &mut PendingRequest<'_>,
        limiter: &Arc<Limiter>,
        end: Moment,
    ) -> Event {
        let slot = limiter.enter(self.deadlines.started, &self.metrics);
        pending.slot = self.until(end, slot).await.ok();
        pending
            .slot
            .as_ref()
            .map_or(Event::Shed, |_| Event::Started)
    }

    /// Returns the refusal for a call that got no reply while the limiter is active. The lock may be free, so a call
    /// that does not wait must not get `Busy`.
    pub(super) fn refusal_by_limiter(&self) -> Option<Refusal> {
        let diagnosis = self.inner.admission.limiter.as_ref()?.diagnosis()?;
        Some(diagnosis.and_then(|()| match self.deadlines.wait {
            Wait::No => Err(StoreError::transient("the store is overloaded")),
            _ => Ok(Busy::default()),
        }))
    }

    /// Whether the call would be held back as a local waiter. Never true if its owner holds the lock in this client.
    pub(super) fn is_congested(&self) -> bool {
        let holds = |owner| !self.inner.watchdog.holds_of(owner, &self.key).is_empty();
        self.deadlines.wait != Wait::No
            && self.inner.admission.is_congested(&self.key)
            && !self.owner.is_some_and(holds)
    }

    /// Waits for admission ahead of the acquisition. Returns `None` if the wait ends without a refusal by the store.
    pub(super) async fn wait_for_admission(&self) -> Result<Option<AdmissionPermit<'a>>> {
        let mut permit = self.arrive(false, None, self.inner.clock.now())?;
        let turn = self.until(self.deadlines.wait_end(), permit.turn()).await;
        match turn.map(|(turn, _)| turn) {
            Ok(Turn::Admitted { .. }) => Ok(Some(permit)),
            Ok(Turn::TooMany) => Err(self.reject(Some(permit))),
            // The acquisition then decides whether the call is still owed an attempt.
            Ok(Turn::Refused) | Err(_) if !permit.is_refused() => {
                permit.release_unused();
                Ok(None)
            }
            Ok(Turn::Refused) | Err(_) => {
                let error = self.refused(permit.last_refusal());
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
    ) -> Result<AdmissionPermit<'a>> {
        let call = Call {
            started: self.deadlines.started,
            mode: self.mode,
            owner: self.owner,
            lookup_by: self.deadlines.lookup_by(now),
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
    fn reject(&self, permit: Option<AdmissionPermit<'_>>) -> Error {
        let last = permit.as_ref().and_then(AdmissionPermit::last_refusal);
        if let Some(permit) = permit {
            permit.reject();
        }
        Error::Busy {
            key: self.key.clone(),
            busy: Box::new(last.and_then(Result::ok).unwrap_or_default()),
        }
    }

    async fn attempt(
        &self,
        pending: &mut PendingRequest<'_>,
        retry: &Retry,
        now: Moment,
        limit: Duration,
        is_repeat: bool,
    ) -> Result<Reply> {
        // Start the watchdog before the first request, so that every grant is renewed.
        if let Err(error) = self.inner.watchdog.start() {
            pending.slot = None;
            return Ok(Reply::Other(Event::Refused(Err(error))));
        }
        if pending.place.request.is_none() {
            self.metrics.attempt();
        }
        if !pending.has_begun()
            && let Some(slot) = &mut pending.slot
        {
            slot.measure(
                &self.key,
                self.deadlines.first_limit(self.deadlines.started),
            );
        }
        let error = match pending.attempt(now, limit).await {
            // Repeat the request to get the full lease before creating the guard.
            Ok(SharedAttempt::Admitted(grant)) if grant.ttl < self.first_ttl && !is_repeat => {
                return Ok(Reply::Other(Event::ShortLease));
            }
            Ok(SharedAttempt::Admitted(grant)) => match self.granted(pending, grant)? {
                Some(guard) => return Ok(Reply::Granted(guard)),
                None => StoreError::transient("the reply arrived after the lease had expired"),
            },
            Ok(SharedAttempt::Busy(_))
                if !pending.claim().queue && self.deadlines.wait != Wait::No =>
            {
                pending.start_over_as_waiter();
                return Ok(Reply::Other(Event::Started));
            }
            Ok(SharedAttempt::Busy(busy)) => {
                return Ok(Reply::Other(Box::pin(self.busy(pending, busy)).await?));
            }
            Err(error) if error.is_transient() => error,
            Err(error) => return Err(self.failed(error)),
        };
        tracing::debug!(key = %self.key, %error, attempts = pending.attempts(), "attempt failed");
        let (sent, now) = (now, self.inner.clock.now());
        if error.requires_new_hold() {
            pending.start_over();
        } else if !retry.was_cut_off(now) {
            pending.failures.failed(&self.key, &error, sent, now);
            if let Some(permit) = pending.permit() {
                permit.failed(&error);
            }
        }
        Ok(Reply::Other(Event::Refused(Err(error))))
    }

    async fn busy(&self, pending: &mut PendingRequest<'_>, busy: Busy) -> Result<Event> {
        if pending.attempts() == 1 {
            self.metrics.busy(&busy);
        }
        if pending
            .permit_mut()
            .is_some_and(|permit| !permit.refused(&busy))
        {
            return Ok(Event::Decided(Turn::TooMany));
        }
        if self.is_deadlocked(pending.claim().owner, &busy).await {
            pending
                .take_permit()
                .into_iter()
                .for_each(AdmissionPermit::release_unused);
            pending
                .give_up(self.deadlines.limit(self.inner.clock.now()))
                .await;
            let key = self.key.clone();
            return Err(Error::Deadlock { key });
        }
        Ok(Event::Refused(Ok(busy)))
    }

    /// Whether the owner has a shared hold and requests more, while a waiter ahead of it needs that hold released.
    async fn is_deadlocked(&self, owner: OwnerId, busy: &Busy) -> bool {
        let holder = busy.holder.as_ref();
        let is_shared = holder.is_some_and(|holder| holder.owner == OwnerId::GROUP);
        let ahead = busy.position.map_or(busy.queued, |position| position - 1);
        if self.owner.is_none() || !is_shared || ahead == 0 {
            return false;
        }
        let group = self.inner.store.inspect_group(&self.key);
        let limit = self.deadlines.limit(self.inner.clock.now());
        let Ok(group) = self.inner.send_within(limit, group, || ()).await else {
            return false;
        };
        let mut ahead = group.waiters.iter().take(ahead as usize);
        group.members.iter().any(|member| member.owner == owner)
            && ahead.any(|other| other.waiter.owner != owner)
    }

    async fn wait(
        &self,
        pending: &mut PendingRequest<'_>,
        until: WaitTarget,
        mut end: Moment,
    ) -> Event {
        if let (WaitTarget::Overdue(limit), Some(permit)) = (&until, pending.permit()) {
            end = self.inner.clock.now() + *limit;
            permit.set_overdue();
        }
        let event = async {
            match (&until, pending.permit_mut()) {
                (WaitTarget::Elapsed(pause), _) => self.inner.sleep(*pause).await,
                (WaitTarget::Turn(busy), _) => return self.turn(pending, busy).await,
                (_, Some(permit)) => {
                    let (turn, inherited) = permit.turn().await;
                    if let Some(place) = inherited {
                        pending.place = place;
                    }
                    return match &pending.place.turn {
                        Some((busy, _)) => Event::Refused(Ok(Busy::clone(busy))),
                        None => Event::Decided(turn),
                    };
                }
                (_, None) => {}
            }
            Event::Due
        };
        self.until(end, event).await.unwrap_or_else(|end| end)
    }

    /// Returns when another attempt is worthwhile: on a notification, or when the lock may have
    /// become free without one.
    async fn turn(&self, pending: &mut PendingRequest<'_>, busy: &Busy) -> Event {
        if pending.place.turn.is_none() {
            let wakeup = self.wakeup(pending, busy.clone());
            pending.place.turn = wakeup.map(|it| (Box::new(busy.clone()), it));
        }
        let Some((_, wakeup)) = &mut pending.place.turn else {
            return Event::Due;
        };
        let wakeup = wakeup.output().await;
        pending.place.turn = None;
        match wakeup {
            Some(Wakeup::OwnRelease) | None => Event::Due,
            Some(Wakeup::Notification) => Event::Notified,
            Some(Wakeup::Timer) => Event::TimerFired,
        }
    }

    /// Creates the future that signals the next attempt. The place owns it, so an heir neither misses a notification
    /// nor restarts the timer.
    fn wakeup(&self, pending: &PendingRequest<'_>, busy: Busy) -> Option<PlaceFuture<Wakeup>> {
        let (signals, claim) = (pending.permit()?.signals()?, pending.claim().clone());
        let (store, clock) = (self.inner.store.clone(), self.inner.clock.clone());
        let admission = self.inner.admission.clone();
        Some(PlaceFuture::Polled(Box::pin(async move {
            let timer = async {
                if let Some(delay) = extra_delay(&busy) {
                    tokio::select! {
                        biased;
                        () = signals.first.notified() => {}
                        () = clock.sleep_until(clock.now() + delay) => {}
                    }
                }
                let pause = safety_retry(&busy, admission.locks());
                clock.sleep_until(clock.now() + pause).await;
            };
            tokio::select! {
                biased;
                () = signals.next.notified() => Wakeup::OwnRelease,
                () = store.wait(&claim, &busy) => Wakeup::Notification,
                () = timer => Wakeup::Timer,
            }
        })))
    }

    /// Awaits `future`, unless `end` passes or the client closes first.
    pub(super) async fn until<F: Future>(
        &self,
        end: Moment,
        future: F,
    ) -> Result<F::Output, Event> {
        let elapsed = match self.paused_start {
            Some(start) => Box::pin(start.sleep(end.since(self.deadlines.started))),
            None => self.inner.clock.sleep_until(end),
        };
        tokio::select! {
            biased;
            () = self.inner.lifecycle.reached(self.open_until()) => Err(Event::Closed),
            output = future => Ok(output),
            () = elapsed => Err(Event::WaitElapsed),
        }
    }
}
