//! Replaces a detached hold with a new one, so that a handoff yields only one guard.
//!
//! A call of `attach` adds its own hold of the owner, and then releases the detached one. The lock is held throughout, with
//! the same ticket, and a later call finds the detached hold gone.
//!
//! Calls for one handoff take turns, under a lock of their own. The release cannot decide between them, because etcd,
//! ZooKeeper and combined stores can confirm it to two callers.

use std::time::Duration;

use crate::{
    Attempt, Claim, Handoff, HoldId, LockKey, LostReason, Moment, OwnerId, Result, StoreError, Ttl,
    acquire::resend::ResendWatch,
    client::{Inner, shutdown::Activity},
    timing::jitter,
    watchdog::{Withdrawal, held::LeaseStart},
};

/// The longest pause between two attempts to get the turn.
const MAX_PAUSE: Duration = Duration::from_millis(50);

/// The exclusive right to attach a handoff, until this is dropped or its lease ends.
pub(super) struct Takeover<'a> {
    handoff: &'a Handoff,
    turn: Hold<'a>,
    deadline: Moment,
}

impl<'a> Takeover<'a> {
    /// Waits for any other call that is attaching `handoff`, for the operation timeout at most.
    pub(super) async fn begin(inner: &'a Inner, handoff: &'a Handoff) -> Result<Self> {
        let key = LockKey::new(format!("distlock/attach/{}", handoff.claim.hold))?;
        let limit = inner.options.operation_timeout;
        // The turn is not renewed, and has to last for several requests.
        let ttl = Ttl::new(limit).unwrap_or(handoff.claim.ttl);
        let ttl = (ttl.min(inner.store.capabilities().max_ttl)).max(handoff.claim.ttl);
        let give_up = inner.clock.now() + limit;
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
            if inner.clock.now() >= give_up {
                let busy = "another call is attaching this handoff, or the store grants no locks";
                return Err(handoff.failed(StoreError::transient(busy)));
            }
            inner.sleep(jitter(MAX_PAUSE)).await;
        }
    }

    /// Returns the new hold and its lease.
    pub(super) async fn replace_hold(self) -> Result<(Hold<'a>, LeaseStart)> {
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
        self.release_detached().await?;
        if inner.clock.now() >= self.deadline {
            return Err(handoff.lost(LostReason::Expired));
        }
        Ok((hold, lease))
    }

    /// Tries twice, because the lock may be released if the call fails from here on.
    async fn release_detached(&self) -> Result<()> {
        let (inner, claim) = (self.turn.inner, self.handoff.claim());
        let release = || inner.send(inner.store.release(&claim));
        let answer = match release().await {
            Err(error) if error.is_transient() => release().await,
            answer => answer,
        };
        answer.map_err(|error| self.handoff.failed(error))?;
        if self.handoff.attempt_in_flight {
            let (now, limit) = (inner.clock.now(), inner.options.operation_timeout);
            inner.withdraw(Withdrawal::uncertain(claim, now, limit));
        }
        Ok(())
    }
}

/// A request of `attach`, which is withdrawn on drop unless it has a guard.
pub(super) struct Hold<'a> {
    inner: &'a Inner,
    pub(super) claim: Claim,
    /// Whether a copy of the attempt may still be applied.
    pub(super) attempt_in_flight: bool,
    has_guard: bool,
    _activity: Activity<'a>,
}

impl<'a> Hold<'a> {
    fn new(inner: &'a Inner, claim: Claim) -> Self {
        Self {
            inner,
            claim,
            attempt_in_flight: true,
            has_guard: false,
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

    /// Leaves the hold to its guard.
    pub(super) fn keep(mut self) {
        self.has_guard = true;
    }
}

impl Drop for Hold<'_> {
    fn drop(&mut self) {
        if self.has_guard {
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
