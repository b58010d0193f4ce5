//! Replaces a detached hold with a new one, so that a handoff yields only one guard.
//!
//! Each call of `attach` adds its own hold of the owner, and then releases the detached one. A store confirms that release
//! to one caller, which keeps its hold. The others withdraw theirs. The lock is held throughout, with the same ticket.

use crate::{
    Attempt, Claim, Error, Handoff, HoldId, LostReason, Release, Result, StoreError,
    acquire::resend::ResendWatch,
    client::{Inner, shutdown::Activity},
    watchdog::{Withdrawal, held::LeaseStart},
};

/// The new hold, which is withdrawn on drop unless it has a guard.
pub(super) struct Takeover<'a> {
    inner: &'a Inner,
    handoff: &'a Handoff,
    pub(super) claim: Claim,
    /// Whether a copy of the attempt for the new hold may still be applied.
    pub(super) attempt_in_flight: bool,
    has_guard: bool,
    _activity: Activity<'a>,
}

impl<'a> Takeover<'a> {
    pub(super) fn new(inner: &'a Inner, handoff: &'a Handoff) -> Self {
        Self {
            inner,
            handoff,
            claim: Claim {
                hold: HoldId::random(),
                queue: false,
                ..handoff.claim()
            },
            attempt_in_flight: true,
            has_guard: false,
            _activity: inner.lifecycle.begin(),
        }
    }

    /// Returns the new hold's lease and the owner's hold count, which was `holds_before` when the call began.
    pub(super) async fn replace_hold(&mut self, holds_before: u32) -> Result<(LeaseStart, u32)> {
        let (inner, handoff) = (self.inner, self.handoff);
        let (granted, is_reentrant) = self.add_hold().await?;
        // Some stores can confirm the release to two callers. If both have found the detached hold beside their own, the one
        // that began first also finds the other's hold afterward.
        let capabilities = inner.store.capabilities();
        let may_confirm_twice = capabilities.is_combined || capabilities.may_confirm_release_twice;
        if may_confirm_twice {
            handoff.count_holds(&handoff.claim(), inner).await?;
        }
        let max_holds = match self.release_detached().await? {
            (Release::Released { holds }, _) if !may_confirm_twice => return Ok((granted, holds)),
            (Release::Released { .. }, _) => holds_before,
            // The first try may have released it. If the owner has no other hold, no other call has a guard.
            (_, true) => u32::from(is_reentrant),
            (_, false) => return Err(handoff.lost(LostReason::TakenOver)),
        };
        let mut holds = handoff.count_holds(&self.claim, inner).await?;
        if holds > max_holds && may_confirm_twice {
            // The extra hold may be the detached one, if a store has missed its release or applied a late copy of its attempt.
            // Releasing it again removes no other call's hold. Count only once more: in time, that call releases its own.
            self.release_detached().await?;
            holds = handoff.count_holds(&self.claim, inner).await?;
        }
        if holds > max_holds {
            return Err(handoff.lost(LostReason::TakenOver));
        }
        Ok((granted, holds))
    }

    /// Also returns whether the owner held the lock already.
    async fn add_hold(&mut self) -> Result<(LeaseStart, bool)> {
        let inner = self.inner;
        let mut resends = ResendWatch::begin(&*inner.store, &self.claim).await;
        let sent = inner.clock.now();
        let attempt = inner.send(inner.store.try_acquire(&self.claim));
        let attempt = attempt.await.map_err(|error| self.failed(error))?;
        self.attempt_in_flight = resends.may_have_resent().await;
        match attempt {
            Attempt::Granted(grant) => {
                let ttl = grant.ttl;
                Ok((LeaseStart { sent, ttl }, grant.holds > 1))
            }
            // One of several stores may have refused it, although the detached hold is intact.
            Attempt::Busy(_) => {
                self.handoff
                    .count_holds(&self.handoff.claim(), inner)
                    .await?;
                let refused = "the store has refused another hold of the lock's owner";
                Err(self.failed(StoreError::transient(refused)))
            }
        }
    }

    /// Tries twice, because the lock may be released if the call fails from here on. Also returns whether the
    /// release may have been sent twice.
    async fn release_detached(&self) -> Result<(Release, bool)> {
        let (inner, claim) = (self.inner, self.handoff.claim());
        let release = || inner.send(inner.store.release(&claim));
        let mut resends = ResendWatch::of(&*inner.store).await;
        let (answer, is_repeated) = match release().await {
            Err(error) if error.is_transient() => (release().await, true),
            answer => (answer, resends.may_have_resent().await),
        };
        let answer = answer.map_err(|error| self.failed(error))?;
        if self.handoff.attempt_in_flight {
            let (now, limit) = (inner.clock.now(), inner.options.operation_timeout);
            inner.withdraw(Withdrawal::uncertain(claim, now, limit));
        }
        Ok((answer, is_repeated))
    }

    /// Leaves the new hold to its guard.
    pub(super) fn complete(mut self) {
        self.has_guard = true;
    }

    fn failed(&self, error: StoreError) -> Error {
        Error::store("attach", &self.claim.key, error)
    }
}

impl Drop for Takeover<'_> {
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
