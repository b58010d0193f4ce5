//! Transferring a lock to another process.

use std::{sync::Arc, time::Duration};

use serde::{Deserialize, Serialize};

use crate::{
    Claim, Error, FencingToken, Grant, LockClient, LockGuard, LockKey, LostReason, Mode, Moment,
    OwnerId, Renewal, Result, StoreError, Ttl,
    client::{Inner, shutdown::Phase},
    guard::takeover::Takeover,
    store::{claim::is_exclusive, renewals::no_result},
    watchdog::held::{GrantInfo, HoldOptions},
};

/// A serializable lock in transit from one process to another.
///
/// [`LockGuard::detach`] creates it, and [`LockClient::attach`] turns it back into a guard.
/// Only one call of `attach` succeeds. Any process that has it can take over the lock; it contains no other
/// secret. Deserialization validates its fields.
///
/// # Examples
///
/// ```
/// # use std::sync::Arc;
/// # use lock_core::*;
/// # tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
/// # let locks = LockClient::new(Arc::new(MemoryLock::new()));
/// let guard = locks.acquire("deploy").await?;
/// let token = guard.token();
/// let message = serde_json::to_string(&guard.detach()?)?;
///
/// // In another process, before the lease expires:
/// let handoff: Handoff = serde_json::from_str(&message)?;
/// let guard = locks.attach(&handoff, None).await?;
/// assert_eq!(guard.token(), token);
/// guard.release().await?;
/// # Ok::<(), Box<dyn std::error::Error>>(()) })?;
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Handoff {
    /// The request without its mode, which the format has in `mode`.
    pub(crate) claim: Claim,
    pub(crate) token: FencingToken,
    /// The owner in the ticket, if that is another member of the group.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) founder: Option<OwnerId>,
    #[serde(default, skip_serializing_if = "is_exclusive")]
    pub(crate) mode: Mode,
    /// The mode that an upgraded guard returns to on a downgrade.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) downgrade_to: Option<Mode>,
    /// Whether an abandoned attempt may restore the hold after its release, which must then be repeated.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) attempt_in_flight: bool,
    /// Whether the lock is held in two stores. Version 0.1.1 omits this even then.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) in_two_stores: bool,
}

impl Handoff {
    /// Returns the lock's key.
    pub fn key(&self) -> &LockKey {
        &self.claim.key
    }

    /// Returns the fencing token of the grant.
    pub fn token(&self) -> FencingToken {
        self.token
    }
}

impl LockClient {
    /// Takes over a [detached](LockGuard::detach) lock and starts renewing it.
    ///
    /// `max_hold` limits the hold from this call on; with `None` there is no limit. See [`Handoff`]
    /// for an example.
    ///
    /// A handoff yields one guard. If it is delivered twice, the second call fails with
    /// [`Error::Lost`], even if the calls overlap.
    ///
    /// # Errors
    ///
    /// * [`Error::Lost`] if the lock is no longer held, the handoff has been attached already, or an
    ///   exclusive lock is held with another token.
    /// * [`Error::InvalidConfig`] if only one of the two clients uses [two stores](crate::Both), and
    ///   this one cannot continue the lock. The lock stays held.
    /// * [`Error::Store`] if the store fails.
    /// * [`Error::Closed`] if the client is draining or shut down.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the store fails or the client shuts down, you can attach again. That
    /// fails with [`Error::Lost`] if the first call had already taken over the lock, which it then
    /// releases.
    pub async fn attach(&self, handoff: &Handoff, max_hold: Option<Duration>) -> Result<LockGuard> {
        let inner = &self.inner;
        inner.check_open(Phase::Draining)?;
        let claim = &handoff.claim();
        inner.check_mode("attach", &claim.key, claim.mode)?;
        let failed = |error| handoff.failed(error);
        inner.watchdog.start().map_err(failed)?;
        let started = inner.clock.now();
        let takeover = Takeover::begin(inner, handoff).await?;

        // Otherwise the renewal could find half of the lock missing, and release the other half.
        if inner.has_two_stores && !handoff.in_two_stores {
            let is_adopted = inner.send(inner.store.composition().adopt(claim)).await;
            if !is_adopted.map_err(failed)? {
                return Err(handoff
                    .held_in("one store, and this client cannot acquire it in the second store"));
            }
        }
        let (grant, revocation) = handoff.check(inner).await?;
        let (hold, lease) = takeover.replace_hold().await?;
        let mut grant_info = GrantInfo {
            mode: handoff.mode,
            token: handoff.token,
            founder: handoff.founder.unwrap_or(claim.owner),
        };
        grant_info.update_ticket(&grant);
        let hold_options = HoldOptions {
            grant_info,
            others: grant.holds.saturating_sub(1),
            ttl: claim.ttl,
            max_hold,
            not_after: Moment::NEVER,
            min_hold_end: started,
            manual: false,
            renew_every: inner.options.renew_every,
            reentrant: false,
            attempt_in_flight: hold.attempt_in_flight,
            holding: inner.metrics.of(&claim.key).holding(started),
        };
        // The detached hold is gone, so a drain that has begun meanwhile must not fail the call.
        let held = inner.register(hold.claim.clone(), lease, hold_options, Phase::Closed)?;
        hold.disarm();
        held.set_release_request(revocation);
        let waited = inner.clock.now().since(started);
        let mut guard = LockGuard::new(inner.clone(), held, inner.options.wait, waited, 2);
        if let Some(mode) = handoff.downgrade_to.filter(|mode| !mode.is_exclusive()) {
            guard.shared = mode;
        }
        takeover.finish().await;
        Ok(guard)
    }
}

impl Handoff {
    /// Returns the detached request.
    pub(super) fn claim(&self) -> Claim {
        self.claim.with_mode(self.mode)
    }

    pub(super) fn failed(&self, error: StoreError) -> Error {
        Error::store("attach", self.key(), error)
    }

    pub(super) fn lost(&self, reason: LostReason) -> Error {
        let key = self.key().clone();
        Error::Lost { key, reason }
    }

    fn gone(&self, taken_over: bool) -> Error {
        self.lost(if taken_over {
            LostReason::TakenOver
        } else {
            LostReason::Expired
        })
    }

    /// Renews the detached hold. Returns its TTL, its grant if it is shared, and the reason of a release request.
    pub(super) async fn renew(
        &self,
        inner: &Inner,
    ) -> Result<(Ttl, Option<Grant>, Option<Arc<str>>)> {
        let renewal = inner.send(inner.store.renew(&self.claim())).await;
        match renewal.map_err(|error| self.failed(error))? {
            Renewal::Renewed {
                ttl,
                grant,
                revocation,
            } => Ok((ttl, grant, revocation)),
            Renewal::Gone { taken_over } => Err(self.gone(taken_over)),
        }
    }

    /// Renews the detached hold, and checks the token of an exclusive one. Also returns the reason of a release request.
    async fn check(&self, inner: &Inner) -> Result<(Grant, Option<Arc<str>>)> {
        let (store, claim) = (&inner.store, &self.claim);
        let failed = |error| self.failed(error);
        let (ttl, grant, revocation) = self.renew(inner).await?;
        if !self.mode.is_exclusive() {
            return Ok((grant.ok_or_else(|| failed(no_result()))?, revocation));
        }
        let info = inner
            .send(store.inspect(&claim.key))
            .await
            .map_err(failed)?;
        let Some(holder) = info.and_then(|info| info.holder) else {
            // The lock has just been force-released, or a different majority answered the renewal.
            self.renew(inner).await?;
            let no_holder = "the lock was renewed, but the store reports no holder";
            return Err(failed(StoreError::transient(no_holder)));
        };
        let mut has_token = self.token == holder.token;
        if !has_token {
            let in_voter = inner.send(store.composition().has_voter_with(&claim.key, self.token));
            has_token = in_voter.await.map_err(failed)?;
        }
        if !has_token && self.in_two_stores && !inner.has_two_stores {
            return Err(
                self.held_in("two stores, and this client lacks the one that issued its token")
            );
        }
        let holds = match has_token.then_some(holder) {
            Some(holder) if holder.owner == claim.owner => Some(holder.holds),
            // An owner that also has a shared hold may be stored as a group.
            Some(holder) if holder.owner == OwnerId::GROUP => {
                let group = inner.send(store.inspect_group(&claim.key)).await;
                let members = group.map_err(failed)?.members;
                let own = members.iter().find(|member| member.owner == claim.owner);
                own.map(|member| member.holds)
            }
            _ => None,
        };
        let grant = Grant {
            token: self.token,
            ttl,
            holds: holds.ok_or_else(|| self.gone(true))?,
            founder: None,
        };
        Ok((grant, revocation))
    }

    fn held_in(&self, stores: &str) -> Error {
        let key = self.key();
        let what = format!(
            "lock {key} is held in {stores}; attach it with the settings of the process that detached it"
        );
        Error::InvalidConfig { what }
    }
}
