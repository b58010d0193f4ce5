//! A claim between its first request and its grant.

use std::{sync::Arc, time::Duration};

use crate::{
    Claim, Mode, Moment, SharedAttempt, StoreError, StoreErrorKind,
    admission::Pass,
    client::{
        Inner,
        shutdown::{Activity, Phase},
    },
    store::dispatch,
    watchdog::{Earlier, Withdrawal},
};

/// A lock request without a guard. Dropping it cancels the request at the store.
#[derive(Debug)]
pub(crate) struct Pending<'a> {
    inner: &'a Arc<Inner>,
    claim: Claim,
    mode: Mode,
    state: State,
    attempts: u32,
    /// Whether an attempt that was given up may still be applied.
    attempt_in_flight: bool,
    /// `None` for a claim that does not wait.
    pass: Option<Pass<'a>>,
    /// Ends after `drop` has passed the request to the watchdog.
    _activity: Activity<'a>,
}

/// What the store has of a claim.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    NothingToCancel,
    /// An attempt has got no reply, and may still be applied.
    Unanswered,
    /// The store has at most a hold or a queued claim.
    Recorded,
}

impl<'a> Pending<'a> {
    pub(crate) fn new(
        inner: &'a Arc<Inner>,
        claim: Claim,
        mode: Mode,
        pass: Option<Pass<'a>>,
    ) -> Self {
        Self {
            inner,
            claim,
            mode,
            state: State::NothingToCancel,
            attempts: 0,
            attempt_in_flight: false,
            pass,
            _activity: inner.lifecycle.begin(),
        }
    }

    pub(crate) fn claim(&self) -> &Claim {
        &self.claim
    }

    pub(crate) fn pass(&self) -> Option<&Pass<'a>> {
        self.pass.as_ref()
    }

    pub(crate) fn pass_mut(&mut self) -> Option<&mut Pass<'a>> {
        self.pass.as_mut()
    }

    pub(crate) fn take_pass(&mut self) -> Option<Pass<'a>> {
        self.pass.take()
    }

    pub(crate) fn attempts(&self) -> u32 {
        self.attempts
    }

    /// Whether an attempt that was given up may still be applied.
    pub(crate) fn has_attempt_in_flight(&self) -> bool {
        self.attempt_in_flight
    }

    pub(crate) async fn attempt(
        &mut self,
        now: Moment,
        limit: Duration,
    ) -> Result<SharedAttempt, StoreError> {
        let before = self.state;
        self.attempts += 1;
        if let Some(pass) = &mut self.pass {
            pass.sending(now);
        }
        // After the activity has begun: a shutdown either waits for this request, or prevents it.
        if self.inner.lifecycle.has_reached(Phase::Closed) {
            return Err(StoreError::transient("the client is shut down"));
        }
        let mut limit = limit;
        if before == State::NothingToCancel
            && let Some(earlier) = self.inner.watchdog.releases_before(&self.claim, self.mode)
        {
            limit = Box::pin(self.follow(earlier, limit)).await?;
        }
        self.state = State::Unanswered;
        let request = dispatch::acquire(&*self.inner.store, &self.claim, self.mode);
        let answer = self.inner.send_within(limit, request, || ()).await;
        match &answer {
            Ok(SharedAttempt::Admitted(_)) => self.state = State::Recorded,
            Ok(SharedAttempt::Busy(_)) if self.claim.queue => self.state = State::Recorded,
            Ok(SharedAttempt::Busy(_)) => self.state = State::NothingToCancel,
            Err(error) if error.is_transient() => self.attempt_in_flight = true,
            // The store may have failed after it applied the attempt, for example while replicating it.
            Err(error) if error.kind() == StoreErrorKind::Permanent => self.state = State::Recorded,
            Err(_) => self.state = before,
        }
        answer
    }

    /// Waits for the releases of guards that the client has dropped, and returns what is left of `limit`. An earlier
    /// attempt would find the lock busy. With the same owner it would be reentrant, and be granted ahead of all
    /// waiters with the old token.
    async fn follow(&self, earlier: Earlier, limit: Duration) -> Result<Duration, StoreError> {
        let inner = self.inner;
        let begin = inner.clock.now();
        let released = inner.watchdog.released(&earlier);
        inner.send_within(limit, released, || ()).await?;
        Ok(limit.saturating_sub(inner.clock.now().since(begin)))
    }

    /// Cancels the request in the background, and continues with a new one.
    pub(crate) fn start_over(&mut self) {
        self.withdraw();
        self.settle();
        self.claim = self.claim.successor();
    }

    /// Like [`start_over`](Self::start_over), with a request that queues.
    pub(crate) fn start_over_as_waiter(&mut self) {
        self.start_over();
        self.claim.queue = true;
    }

    /// Withdraws the claim now if one release within `limit` is enough. Otherwise the watchdog does it, on
    /// drop.
    pub(crate) async fn give_up(&mut self, limit: Duration) {
        if self.state == State::Recorded && !self.attempt_in_flight && !limit.is_zero() {
            let release = dispatch::release(&*self.inner.store, &self.claim, self.mode);
            if self.inner.send_within(limit, release, || ()).await.is_ok() {
                self.state = State::NothingToCancel;
            }
        }
    }

    /// A guard is responsible for the claim from now on, also for an attempt in flight.
    pub(crate) fn granted(&mut self, now: Moment) {
        if let Some(pass) = self.pass.take() {
            pass.granted(now);
        }
        self.settle();
    }

    fn settle(&mut self) {
        self.state = State::NothingToCancel;
        self.attempt_in_flight = false;
    }

    fn withdraw(&self) {
        if self.state == State::NothingToCancel && !self.attempt_in_flight {
            return;
        }
        let now = self.inner.clock.now();
        let claim = self.claim.clone();
        let withdrawal = if self.attempt_in_flight || self.state == State::Unanswered {
            Withdrawal::uncertain(claim, now, self.inner.options.operation_timeout)
        } else if self.state == State::Recorded {
            let end = now + claim.ttl.as_duration();
            Withdrawal::certain(claim, now, end)
        } else {
            return;
        };
        let withdrawal = withdrawal.in_mode(self.mode);
        self.inner.watchdog.withdraw(if self.claim.queue {
            withdrawal.of_waiter()
        } else {
            withdrawal
        });
    }
}

impl Drop for Pending<'_> {
    fn drop(&mut self) {
        self.withdraw();
    }
}
