//! The guard of a lock.

use std::{
    fmt,
    future::Future,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use crate::{
    Error, FencingToken, Handoff, LockKey, LostReason, Mode, Moment, OwnerId, Release, Result,
    RunError, StoreError, Wait,
    client::Inner,
    held::Held,
    run::{Guards, supervise},
    ttl,
    watchdog::Withdrawal,
};

/// A lock that is held, for as long as the guard lives and the lock is not lost.
///
/// Dropping the guard releases the lock in the background;
/// [`release`](LockGuard::release) does it at once and returns the result. A guard may be moved to and
/// dropped on any thread, inside or outside a runtime.
///
/// Dropping the last clone of a client, or a guard that outlives it, blocks for up to 1 s until all
/// releases are sent, so that a program may return from `main` right after. Where nothing is dropped
/// (`std::process::exit`, an abort, a client in a `static`), the lock stays held until its lease ends:
/// call [`release`](LockGuard::release) or [`LockClient::shutdown`](crate::LockClient::shutdown) before.
///
/// A leaked guard (`mem::forget`) is renewed until its `max_hold` is over, or without one as long as
/// the process lives. In a forked child the copy of a guard does nothing.
#[must_use = "dropping the guard releases the lock"]
pub struct LockGuard {
    inner: Arc<Inner>,
    held: Arc<Held>,
    /// How long its acquisition could wait; an upgrade may wait as long.
    pub(crate) wait: Wait,
    /// The mode after a downgrade.
    pub(crate) shared: Mode,
    waited: Duration,
    attempts: u32,
    /// Whether `min_hold` applies: not in a set that is still incomplete.
    pub(crate) keeps_min_hold: bool,
    /// Whether it has given up its hold.
    left: bool,
}

impl LockGuard {
    pub(crate) fn new(
        inner: Arc<Inner>,
        held: Arc<Held>,
        wait: Wait,
        waited: Duration,
        attempts: u32,
    ) -> Self {
        Self {
            inner,
            shared: Mode::READ,
            held,
            wait,
            waited,
            attempts,
            keeps_min_hold: true,
            left: false,
        }
    }

    pub(crate) fn inner(&self) -> &Arc<Inner> {
        &self.inner
    }

    pub(crate) fn held(&self) -> &Arc<Held> {
        &self.held
    }

    /// The fencing token of this grant: send it to the resource with every write.
    pub fn token(&self) -> FencingToken {
        self.held.token()
    }

    /// The lock.
    pub fn key(&self) -> &LockKey {
        &self.held.claim.key
    }

    /// Who owns it.
    pub fn owner(&self) -> OwnerId {
        self.held.claim.owner
    }

    /// How often the owner has entered: its guards in this process, and the holds it had in other
    /// processes when this one entered.
    pub fn holds(&self) -> u32 {
        let here = self.held.guards.load(Ordering::Relaxed);
        here.saturating_add(self.held.others)
    }

    /// The length of the lease that the store granted last: as long as requested, or longer.
    pub fn ttl(&self) -> Duration {
        self.held.ttl()
    }

    /// How long the acquisition took, from its first request to the grant.
    pub fn waited(&self) -> Duration {
        self.waited
    }

    /// How many requests the acquisition took; 0 for a re-entry, which takes none.
    pub fn attempts(&self) -> u32 {
        self.attempts
    }

    /// Whether the lock is certainly still held, by the local clock; sends no request.
    ///
    /// Once it is `false`, it stays `false`.
    pub fn is_held(&self) -> bool {
        self.lost_reason().is_none()
    }

    /// How long the lock is certainly held if it is not renewed; zero once it is lost.
    pub fn valid_for(&self) -> Duration {
        if self.is_held() {
            self.held.lease.valid_for(self.inner.clock.now())
        } else {
            Duration::ZERO
        }
    }

    pub(crate) fn lost_reason(&self) -> Option<LostReason> {
        self.lost_by(self.inner.clock.now())
    }

    fn lost_by(&self, now: Moment) -> Option<LostReason> {
        if self.inner.is_forked() {
            return Some(LostReason::Closed);
        }
        self.held.check_lost(now)
    }

    pub(crate) fn lost_error(&self, reason: LostReason) -> Error {
        let key = self.key().clone();
        Error::Lost { key, reason }
    }

    /// Returns when the lock is lost, with the reason; at the local deadline at the latest,
    /// whatever the network does, and so before anybody else can be granted the lock.
    ///
    /// # Cancel safety
    ///
    /// May be dropped at any time.
    pub async fn lost(&self) -> LostReason {
        match self.lost_reason() {
            Some(reason) => reason,
            None => self.held.lost(&*self.inner.clock).await,
        }
    }

    /// Returns when the lock is about to be lost: a third of the ttl before the local deadline or
    /// the end of `max_hold`, or at once when it is lost already.
    ///
    /// With automatic renewal that means that renewals have failed for a third of the ttl. If one
    /// succeeds afterwards, the next call waits for the next warning.
    ///
    /// # Cancel safety
    ///
    /// May be dropped at any time.
    pub async fn expiring(&self) {
        loop {
            let changed = self.held.changed.notified();
            if !self.is_held() || self.held.expiring_at() <= self.inner.clock.now() {
                return;
            }
            changed.await;
        }
    }

    /// Returns the reason when somebody has asked to release the lock, with
    /// [`request_release`](crate::LockClient::request_release). The lock stays held and is renewed:
    /// the holder decides whether to finish early.
    ///
    /// The request arrives with a renewal, so a third of the ttl later at most, or with the next
    /// [`renew`](Self::renew) if renewal is manual. Without a request this never returns, even if the
    /// lock is [lost](Self::lost).
    ///
    /// ```
    /// # use std::{sync::Arc, time::Duration};
    /// # use lock_core::{LockClient, MemoryLock};
    /// # tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
    /// # let locks = LockClient::builder(Arc::new(MemoryLock::new())).ttl(Duration::from_secs(1)).build()?;
    /// let guard = locks.acquire("reindex").await?;
    /// locks.request_release("reindex", "a new version is rolled out").await?;
    /// let why = guard.release_request().await;
    /// assert_eq!(why, "a new version is rolled out");
    /// guard.release().await?;
    /// # Ok::<(), lock_core::Error>(()) })?;
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    ///
    /// # Cancel safety
    ///
    /// May be dropped at any time.
    pub async fn release_request(&self) -> &str {
        loop {
            let changed = self.held.changed.notified();
            if let Some(reason) = self.release_requested() {
                return reason;
            }
            changed.await;
        }
    }

    /// The former name of [`release_request`](Self::release_request).
    #[deprecated(note = "use `release_request`")]
    pub async fn revocation(&self) -> &str {
        self.release_request().await
    }

    /// The reason of a [release request](Self::release_request), if one has arrived; sends no request.
    pub fn release_requested(&self) -> Option<&str> {
        self.held.release_request.get().map(AsRef::as_ref)
    }

    /// Renews the lease for `ttl`, now; later automatic renewals ask for the same.
    ///
    /// A lease is never shortened. A failed renewal leaves the lease as it was.
    ///
    /// # Errors
    ///
    /// * [`Error::InvalidConfig`] for an impossible ttl.
    /// * [`Error::Lost`] when the lock is lost.
    /// * [`Error::Store`] when the store failed; the lock is held until its deadline.
    ///
    /// It returns at that deadline at the latest.
    ///
    /// # Cancel safety
    ///
    /// When dropped, the lease may be extended at the store, but not the local deadline.
    pub async fn renew(&self, ttl: Duration) -> Result<()> {
        let ttl = ttl::checked(ttl)?;
        self.inner.check_ttl(ttl)?;
        if let Some(reason) = self.lost_reason() {
            return Err(self.lost_error(reason));
        }
        let failure = self.inner.renew(&self.held, ttl).await.err();
        match (self.lost_reason(), failure) {
            (Some(reason), _) => Err(self.lost_error(reason)),
            (None, Some(why)) => Err(Error::store("renew", self.key(), why)),
            (None, None) => Ok(()),
        }
    }

    /// Makes sure that the lock is held for at least `min`, and renews it if necessary.
    ///
    /// # Errors
    ///
    /// As [`LockGuard::renew`]; [`Error::InvalidConfig`] when `max_hold` leaves less time.
    ///
    /// # Cancel safety
    ///
    /// As [`LockGuard::renew`].
    pub async fn ensure(&self, min: Duration) -> Result<()> {
        if self.valid_for() >= min && self.is_held() {
            return Ok(());
        }
        let with_margin = min.saturating_add(min / 50 + Duration::from_millis(10));
        let asked = self.held.claim().ttl.as_duration();
        self.renew(with_margin.max(self.ttl()).max(asked)).await?;
        if self.valid_for() >= min {
            return Ok(());
        }
        let left = self.held.max_hold_end.since(self.inner.clock.now());
        if left < min {
            return Err(Error::InvalidConfig {
                what: format!("max_hold leaves {left:?}, less than the {min:?} requested"),
            });
        }
        Err(Error::store(
            "renew",
            self.key(),
            StoreError::transient(format!("the answer came too late to leave {min:?}")),
        ))
    }

    /// Does `work`, and stops it when the lock is lost.
    ///
    /// The work is never polled after a loss, but a step that blocks its thread cannot be stopped. Its
    /// `tracing` events are in the span `work`, which has the key, the owner and the token.
    ///
    /// # Errors
    ///
    /// [`RunError::Lost`], with the result of the work if it had finished anyway.
    ///
    /// # Cancel safety
    ///
    /// When dropped, so is the work.
    pub async fn run<T>(&self, work: impl Future<Output = T>) -> Result<T, RunError<T>> {
        supervise(self.as_slice(), work).await
    }

    /// Releases the lock and returns the result. If the owner has entered more than once, this ends
    /// only one hold.
    ///
    /// If its [`min_hold`](crate::Acquire::min_hold) is not over, this returns at once, and the lock is
    /// released later.
    ///
    /// No renewal starts after this call, and one in flight does not delay it.
    ///
    /// # Errors
    ///
    /// * [`Error::Lost`] when the lock was lost before it was released.
    /// * [`Error::Store`] when the store did not confirm it: the client goes on trying in the
    ///   background until the lease would have ended.
    ///
    /// # Cancel safety
    ///
    /// When dropped, the lock is released in the background.
    pub async fn release(mut self) -> Result<()> {
        let now = self.inner.clock.now();
        let lost = self.lost_by(now);
        let leaving = self.leave(now);
        if let Some(reason) = lost {
            return Err(self.lost_error(reason)); // `leaving` releases what the store may still have
        }
        let Some(leaving) = leaving else {
            return Ok(()); // another guard of the same owner keeps the lock
        };
        if leaving.min_hold_end.is_some() {
            return Ok(());
        }
        let now = || self.inner.clock.now();
        match leaving.release().await {
            Ok(Release::Released { .. }) => Ok(()),
            Ok(_) => Err(self.lost_error(self.held.gone(false, now()))),
            Err(why) => Err(match self.held.check_lost(now()) {
                Some(reason) => self.lost_error(reason),
                None => Error::store("release", self.key(), why),
            }),
        }
    }

    /// Gives the lock to another process: this one stops renewing, and does not release.
    ///
    /// The other process calls [`LockClient::attach`](crate::LockClient::attach) before the lease ends.
    ///
    /// # Errors
    ///
    /// [`Error::Lost`] when it is lost; [`Error::InvalidConfig`] when the owner has entered more
    /// than once here, since its other guards would stay behind.
    pub fn detach(mut self) -> Result<Handoff> {
        if let Some(reason) = self.lost_reason() {
            return Err(self.lost_error(reason));
        }
        let holds = self.held.guards.load(Ordering::Relaxed);
        if holds > 1 {
            return Err(Error::InvalidConfig {
                what: format!("the owner has {holds} guards here; only a single one can move"),
            });
        }
        if let Some(mut leaving) = self.leave(self.inner.clock.now()) {
            leaving.sends = false;
        }
        Ok(Handoff {
            claim: self.held.claim(),
            token: self.token(),
            mode: self.held.mode(),
            downgrade_to: Some(self.shared).filter(|mode| *mode != Mode::READ),
        })
    }

    /// Gives up this guard's hold, once; `Some` if it was the owner's last guard here.
    fn leave(&mut self, now: Moment) -> Option<Leaving> {
        if self.left || self.inner.is_forked() {
            return None;
        }
        self.left = true;
        if !self.inner.reentry.leave(&self.held) {
            return None;
        }
        self.inner.watchdog.forget(self.held.id);
        self.held.holding.ended(now);
        Some(Leaving {
            sends: self.held.take_release(),
            min_hold_end: Some(self.held.min_hold_end)
                .filter(|until| self.keeps_min_hold && *until > now),
            inner: self.inner.clone(),
            held: self.held.clone(),
        })
    }
}

impl Drop for LockGuard {
    fn drop(&mut self) {
        if !self.left {
            self.leave(self.inner.clock.now());
        }
    }
}

impl fmt::Debug for LockGuard {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LockGuard")
            .field("key", self.key())
            .field("owner", &self.owner())
            .field("token", &self.token())
            .field("valid_for", &self.valid_for())
            .finish_non_exhaustive()
    }
}

/// A lock whose last guard in this process is gone. When this is dropped, the watchdog sends the
/// release if that is still to do.
struct Leaving {
    inner: Arc<Inner>,
    held: Arc<Held>,
    /// Whether a release still has to be sent.
    sends: bool,
    /// When to send it, if not now.
    min_hold_end: Option<Moment>,
}

impl Leaving {
    /// Releases the lock. A renewal in flight does no harm: it never re-creates a hold.
    async fn release(mut self) -> Result<Release, StoreError> {
        if !self.sends {
            return Ok(Release::NotHeld);
        }
        let (inner, held) = (&self.inner, &self.held);
        let answer = inner.release(held).await;
        self.sends = answer.as_ref().is_err_and(StoreError::is_transient);
        tracing::debug!(key = %held.claim.key, token = %held.token(), owner = %held.claim.owner, ?answer, "lock released");
        answer
    }
}

impl Drop for Leaving {
    fn drop(&mut self) {
        let (inner, held) = (&self.inner, &self.held);
        if !held.attempt_in_flight && !self.sends {
            return;
        }
        let now = inner.clock.now();
        let claim = held.claim.clone();
        let withdrawal = if held.attempt_in_flight {
            Withdrawal::uncertain(claim, now, inner.options.operation_timeout)
        } else {
            let end = now + held.lease.valid_for(now);
            Withdrawal::of_guard(claim, now, end)
        };
        let withdrawal = withdrawal.in_mode(held.mode());
        inner.watchdog.withdraw(match self.min_hold_end {
            Some(until) => withdrawal.not_before(until),
            None => withdrawal,
        });
    }
}
