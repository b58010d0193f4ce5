//! Replaces a detached hold with a new one, so that a handoff yields only one guard.
//!
//! A call of `attach` adds its own hold of the owner, and then releases the detached one. The lock is held throughout, with
//! the same ticket, and a later call finds the detached hold gone.
//!
//! Calls for one handoff take turns, under a lock of their own. The release alone cannot decide between them: its reply can
//! be lost, and etcd, ZooKeeper and combined stores can confirm it to two callers. A call must not touch the detached hold
//! before its turn, since a renewal on Redlock restores the votes that another call has just released.

use std::time::Duration;

use crate::{
    Attempt, Claim, Handoff, HoldId, LockKey, LostReason, Moment, OwnerId, Release, Result,
    StoreError, Ttl,
    acquire::resend::ResendWatch,
    client::{
        Inner,
        shutdown::{Activity, Phase},
    },
    host::{Instant, sleep},
    timing::jitter,
    watchdog::{Withdrawal, held::LeaseStart},
};

/// The longest pause between two attempts to get the turn.
const MAX_PAUSE: Duration = Duration::from_millis(50);

/// The requests of a turn on a single store, each of which can take an operation timeout.
const REQUESTS: u32 = 6;

/// The turns that all handoffs share: enough to make collisions rare, and bounded because a record store keeps every key.
const TURNS: u128 = 1 << 16;

/// The exclusive right to attach a handoff, until this is dropped or its lease ends.
pub(super) struct Takeover<'a> {
    handoff: &'a Handoff,
    turn: Hold<'a>,
    deadline: Moment,
}

impl<'a> Takeover<'a> {
    /// Waits for any other call that has the turn of `handoff`, for as long as a slow one can take.
    pub(super) async fn begin(inner: &'a Inner, handoff: &'a Handoff) -> Result<Self> {
        let number = handoff.claim.hold.as_u128() % TURNS;
        let key = LockKey::new(format!("distlock/attach/{number}"))?;
        let limit = inner.options.operation_timeout;
        // The turn is not renewed, and has to last for several requests.
        let ttl = Ttl::new(limit.saturating_mul(2)).unwrap_or(handoff.claim.ttl);
        let ttl = (ttl.min(inner.store.capabilities().max_ttl)).max(handoff.claim.ttl);
        let patience = limit.saturating_mul(REQUESTS).min(ttl.as_duration());
        let started = Instant::now();
        loop {
            let mut turn = Hold::new(inner, Claim::new(key.clone(), OwnerId::random(), ttl));
            if let Some(lease) = turn.attempt().await.map_err(|it| handoff.failed(it))? {
                return Ok(Self {
                    handoff,
                    turn,
                    deadline: lease.deadline(),
                });
            }
            drop(turn);
            if started.elapsed() >= patience {
                let busy = "another call is attaching this handoff, or the store grants no locks";
                return Err(handoff.failed(StoreError::transient(busy)));
            }
            sleep(jitter(MAX_PAUSE)).await;
            inner.check_open(Phase::Draining)?;
        }
    }

    /// Returns the new hold and its lease.
    pub(super) async fn replace_hold(&self) -> Result<(Hold<'a>, LeaseStart)> {
        let (inner, handoff) = (self.turn.inner, self.handoff);
        let claim = Claim {
            hold: HoldId::random(),
            queue: false,
            ..handoff.claim()
        };
        let mut hold = Hold::new(inner, claim);
        let lease = hold.attempt().await.map_err(|it| handoff.failed(it))?;
        // If the lock has been lost since the last check, the new hold is a new grant with another token.
        handoff.renew(inner).await?;
        // One of several stores may have refused it, although the detached hold is intact.
        let refused = "the store has refused another hold of the lock's owner";
        let lease = lease.ok_or_else(|| handoff.failed(StoreError::transient(refused)))?;
        // A closing client would release the lock, whereas another process can still attach the detached hold.
        inner.check_open(Phase::Draining)?;
        self.release_detached().await?;
        if inner.clock.now() >= self.deadline {
            return Err(handoff.lost(LostReason::Expired));
        }
        Ok((hold, lease))
    }

    /// Ends the turn. Otherwise that happens in the background.
    pub(super) async fn finish(self) {
        let Hold { inner, claim, .. } = &self.turn;
        let released = inner.send(inner.store.release(claim)).await;
        if released.is_ok() && !self.turn.attempt_in_flight {
            self.turn.disarm();
        }
    }

    /// Tries twice, because the lock may be released if the call fails from here on.
    async fn release_detached(&self) -> Result<()> {
        let (inner, claim) = (self.turn.inner, self.handoff.claim());
        let release = || inner.send(inner.store.release(&claim));
        let mut resends = ResendWatch::of(&*inner.store).await;
        let (answer, is_repeated) = match release().await {
            Err(error) if error.is_transient() => (release().await, true),
            answer => (answer, resends.may_have_resent().await),
        };
        let answer = answer.map_err(|error| self.handoff.failed(error))?;
        if self.handoff.attempt_in_flight {
            let (now, limit) = (inner.clock.now(), inner.options.operation_timeout);
            inner.withdraw(Withdrawal::uncertain(claim, now, limit));
        }
        // A failover can lose the turn and keep the detached hold, which another call may then have released.
        if !is_repeated && !matches!(answer, Release::Released { .. }) {
            return Err(self.handoff.lost(LostReason::TakenOver));
        }
        Ok(())
    }
}

/// A request of `attach`, which is withdrawn on drop.
pub(super) struct Hold<'a> {
    inner: &'a Inner,
    pub(super) claim: Claim,
    /// Whether a copy of the attempt may still be applied.
    pub(super) attempt_in_flight: bool,
    is_armed: bool,
    _activity: Activity<'a>,
}

impl<'a> Hold<'a> {
    fn new(inner: &'a Inner, claim: Claim) -> Self {
        Self {
            inner,
            claim,
            attempt_in_flight: true,
            is_armed: true,
            _activity: inner.lifecycle.begin(),
        }
    }

    /// Returns the lease, or `None` if the lock is busy.
    async fn attempt(&mut self) -> Result<Option<LeaseStart>, StoreError> {
        let inner = self.inner;
        let mut resends = ResendWatch::begin(&*inner.store, &self.claim).await;
        let sent = inner.clock.now();
        let attempt = inner.send(inner.store.try_acquire(&self.claim)).await?;
        self.attempt_in_flight = resends.may_have_resent().await;
        Ok(match attempt {
            Attempt::Granted(grant) => Some(LeaseStart {
                sent,
                ttl: grant.ttl,
            }),
            Attempt::Busy(_) => None,
        })
    }

    /// Drops a hold that has a guard or has been released.
    pub(super) fn disarm(mut self) {
        self.is_armed = false;
    }
}

impl Drop for Hold<'_> {
    fn drop(&mut self) {
        if !self.is_armed {
            return;
        }
        let (inner, claim, now) = (self.inner, self.claim.clone(), self.inner.clock.now());
        let withdrawal = if self.attempt_in_flight {
            Withdrawal::uncertain(claim, now, inner.options.operation_timeout)
        } else {
            Withdrawal::certain(claim, now, now + self.claim.ttl.as_duration())
        };
        inner.withdraw(withdrawal);
    }
}
