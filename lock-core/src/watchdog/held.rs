//! The state of a held lock, shared by its guards and the watchdog.

use std::{
    ops::Range,
    sync::{
        Arc, OnceLock, Weak,
        atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering},
    },
    time::Duration,
};

use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::{
    Claim, Clock, FencingToken, Grant, LostReason, Mode, Moment, OwnerId, Renewal, StoreError, Ttl,
    host::{self, contain},
    metrics::HoldMetrics,
    watchdog::{lease::Lease, set_deadline::LOSSES},
};

/// How early a tokio timer can fire, relative to the client's clock.
const ROUNDING: Duration = Duration::from_millis(1);

#[derive(Debug)]
pub(crate) struct Held {
    /// The lock's ID in the watchdog.
    pub(crate) id: u64,
    /// The request as it was granted. A downgrade changes only the mode in `grant_info`.
    pub(crate) claim: Claim,
    grant_info: Mutex<GrantInfo>,
    /// Other holds of the same owner at the time of the grant.
    pub(crate) others: u32,
    /// The watchdog renews this lease even after the client has closed, as long as work has a guard.
    pub(crate) lease: Lease,
    /// The loss that the guards report: the end of the lease or of the client, whichever came first.
    loss: OnceLock<LostReason>,
    /// The number of guards in this process, including reentrant and owned ones.
    pub(crate) guards: AtomicU32,
    /// How many calls of `run` are supervising work under this lock.
    pub(crate) runs: AtomicU32,
    /// Whether the client's close has canceled such work.
    pub(crate) was_canceled: AtomicBool,
    /// Whether a shutdown must leave the release to the last guard, because any task or thread may work under it.
    pub(crate) awaits_guards: AtomicBool,
    /// Whether the last guard or a shutdown has taken responsibility for the release.
    release_taken: AtomicBool,
    /// Notified when the lease is about to end or has ended, when the holder is asked to release, and when the last
    /// guard is gone.
    pub(crate) changed: Notify,
    /// When `max_hold` elapses and the lock is lost.
    pub(crate) max_hold_end: Moment,
    /// When `min_hold` elapses. The lock is not released earlier.
    pub(crate) min_hold_end: Moment,
    /// The longest allowed hold. `expiring` returns a third of it before the local deadline, or a third
    /// of the TTL if that is shorter.
    max_hold: Duration,
    pub(crate) manual: bool,
    renew_every: Option<Duration>,
    /// Whether the owner can reacquire the lock in this process.
    pub(crate) reentrant: bool,
    /// Whether an abandoned attempt may still be applied, even after the release.
    pub(crate) attempt_in_flight: bool,
    /// The TTL that the next renewal requests, in milliseconds.
    next_ttl: AtomicU64,
    /// The TTL that the store last granted, in milliseconds.
    granted_ttl: AtomicU64,
    rare: OnceLock<Box<RareState>>,
    pub(crate) holding: HoldMetrics,
}

/// Acts on the loss of a lock, on whichever thread notices it. A shutdown is not reported.
pub(crate) trait LossListener: Send + Sync {
    fn lost(&self);
}

/// The state that few locks ever have, and that the others need no memory for.
#[derive(Debug, Default)]
struct RareState {
    /// The reason of a release request.
    release_request: OnceLock<Arc<str>>,
    /// The error of the last automatic renewal, unless one has succeeded since.
    renewal_error: Mutex<Option<StoreError>>,
    loss_listener: OnceLock<Weak<dyn LossListener>>,
}

/// How a lock is held, and its ticket. All members of a group have the same ticket.
#[derive(Clone, Copy, Debug)]
pub(crate) struct GrantInfo {
    pub(crate) mode: Mode,
    pub(crate) token: FencingToken,
    /// The owner that was granted the token.
    pub(crate) founder: OwnerId,
}

impl GrantInfo {
    /// Takes the ticket of a renewal, unless it is older: the reply to an earlier renewal can arrive after that to a
    /// later one, and a voter of a majority may still have an earlier group.
    pub(crate) fn update_ticket(&mut self, grant: &Grant) {
        if let Some(founder) = grant.founder
            && grant.token >= self.token
        {
            (self.token, self.founder) = (grant.token, founder);
        }
    }
}

/// When a request was sent, and the TTL that was granted to it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LeaseStart {
    pub(crate) sent: Moment,
    pub(crate) ttl: Ttl,
}

impl LeaseStart {
    /// The local deadline, which is before the end of the lease in the store: counted from before
    /// the request was sent, minus 1 % of the TTL for clocks of different speed, and 2 ms for the
    /// store's rounding (the margin of the Redlock description).
    pub(crate) fn deadline(self) -> Moment {
        let ttl = self.ttl.as_duration();
        self.sent + ttl.saturating_sub(ttl / 100 + Duration::from_millis(2))
    }
}

/// The parameters of [`Held::new`], besides the lock request.
#[derive(Debug)]
pub(crate) struct HoldOptions {
    pub(crate) grant_info: GrantInfo,
    pub(crate) others: u32,
    /// The TTL that renewals request.
    pub(crate) ttl: Ttl,
    pub(crate) max_hold: Option<Duration>,
    /// A deadline for the hold, in addition to `max_hold`.
    pub(crate) not_after: Moment,
    pub(crate) min_hold_end: Moment,
    pub(crate) manual: bool,
    pub(crate) renew_every: Option<Duration>,
    pub(crate) reentrant: bool,
    pub(crate) attempt_in_flight: bool,
    pub(crate) holding: HoldMetrics,
}

impl Held {
    pub(crate) fn new(id: u64, claim: Claim, granted: LeaseStart, options: HoldOptions) -> Self {
        let max_hold_end = options
            .max_hold
            .map_or(Moment::NEVER, |max| granted.sent + max)
            .min(options.not_after);
        Self {
            id,
            grant_info: Mutex::new(options.grant_info),
            others: options.others,
            lease: Lease::until(granted.deadline().min(max_hold_end)),
            loss: OnceLock::new(),
            guards: AtomicU32::new(1),
            runs: AtomicU32::new(0),
            was_canceled: AtomicBool::new(false),
            awaits_guards: AtomicBool::new(false),
            release_taken: AtomicBool::new(false),
            changed: Notify::new(),
            max_hold_end,
            min_hold_end: options.min_hold_end,
            max_hold: max_hold_end.since(granted.sent),
            manual: options.manual,
            renew_every: options.renew_every,
            reentrant: options.reentrant,
            attempt_in_flight: options.attempt_in_flight,
            next_ttl: AtomicU64::new(options.ttl.as_millis()),
            granted_ttl: AtomicU64::new(granted.ttl.as_millis()),
            rare: OnceLock::new(),
            holding: options.holding,
            claim,
        }
    }

    fn rare(&self) -> &RareState {
        self.rare.get_or_init(Box::default)
    }

    /// Sets the listener, unless there is one.
    pub(crate) fn set_loss_listener(&self, listener: Weak<dyn LossListener>) {
        self.rare().loss_listener.get_or_init(|| listener);
    }

    fn loss_listener(&self) -> Option<Arc<dyn LossListener>> {
        self.rare.get()?.loss_listener.get()?.upgrade()
    }

    pub(crate) fn release_request(&self) -> Option<&str> {
        self.rare.get()?.release_request.get().map(AsRef::as_ref)
    }

    pub(crate) fn renewal_error(&self) -> Option<StoreError> {
        self.rare.get()?.renewal_error.lock().clone()
    }

    pub(super) fn clear_renewal_error(&self) {
        if let Some(rare) = self.rare.get() {
            *rare.renewal_error.lock() = None;
        }
    }

    /// Returns the lock request in the current mode.
    pub(crate) fn claim_to_release(&self) -> Claim {
        self.claim.with_mode(self.mode())
    }

    /// Returns the lock request with the current mode, and the TTL for the next renewal.
    pub(crate) fn claim(&self) -> Claim {
        let mut claim = self.claim_to_release();
        if let Ok(ttl) = Ttl::from_millis(self.next_ttl.load(Ordering::Relaxed)) {
            claim.ttl = ttl;
        }
        claim
    }

    /// Returns the lock request for a renewal that only checks the hold: it asks for no more time than is left.
    pub(crate) fn claim_to_check(&self, now: Moment) -> Claim {
        let mut claim = self.claim();
        let left = self.lease.valid_for(now).as_millis().max(1) as u64;
        claim.ttl = Ttl::from_millis(left).map_or(claim.ttl, |left| left.min(claim.ttl));
        claim
    }

    /// Returns the lock request for the watchdog, which never extends a manual lease.
    pub(super) fn claim_to_renew(&self, now: Moment) -> Claim {
        if self.manual {
            self.claim_to_check(now)
        } else {
            self.claim()
        }
    }

    pub(crate) fn grant_info(&self) -> GrantInfo {
        *self.grant_info.lock()
    }

    pub(crate) fn mode(&self) -> Mode {
        self.grant_info().mode
    }

    pub(crate) fn token(&self) -> FencingToken {
        self.grant_info().token
    }

    /// Sets the weaker mode that later renewals request.
    pub(crate) fn downgrade(&self, mode: Mode) {
        self.grant_info.lock().mode = mode;
    }

    /// Takes the ticket from the reply to a shared renewal: an upgrade by the same owner changes it.
    pub(crate) fn update_ticket(&self, grant: &Grant) {
        self.grant_info.lock().update_ticket(grant);
    }

    /// The TTL that the store granted last.
    pub(crate) fn ttl(&self) -> Duration {
        Duration::from_millis(self.granted_ttl.load(Ordering::Relaxed))
    }

    /// The TTL that the next renewal requests.
    pub(super) fn next_ttl(&self) -> Duration {
        Duration::from_millis(self.next_ttl.load(Ordering::Relaxed))
    }

    /// When a renewal is due, counted from a grant of `ttl`: at a random time in this range.
    pub(crate) fn renewal_due(&self, ttl: Duration) -> Range<Duration> {
        renewal_due(self.renew_every, ttl)
    }

    /// Sets the TTL that later renewals request.
    pub(crate) fn set_ttl(&self, ttl: Ttl) {
        self.next_ttl.store(ttl.as_millis(), Ordering::Relaxed);
    }

    /// Records why a renewal has failed.
    pub(crate) fn renewal_failed(&self, error: &StoreError) {
        let mut last = self.rare().renewal_error.lock();
        if last.as_ref().is_none_or(|last| error.replaces(last)) {
            *last = Some(error.clone());
        }
    }

    /// Applies the reply to a renewal that was sent at `sent`. Returns the new lease, unless the lock is lost.
    pub(crate) fn apply_renewal(
        &self,
        renewal: Renewal,
        sent: Moment,
        now: Moment,
    ) -> Option<LeaseStart> {
        let metrics = self.holding.metrics();
        contain(|| metrics.renewed(Ok(&renewal), now.since(sent)));
        match renewal {
            Renewal::Renewed {
                ttl, revocation, ..
            } => {
                let granted = LeaseStart { sent, ttl };
                let is_in_time = self.renewed(now, granted);
                self.set_release_request(revocation);
                is_in_time.then_some(granted)
            }
            Renewal::Gone { taken_over } => {
                self.gone(taken_over, now);
                None
            }
        }
    }

    /// Records a successful renewal. Returns `false` if the reply arrived after the local deadline.
    pub(crate) fn renewed(&self, now: Moment, granted: LeaseStart) -> bool {
        let in_time = self
            .lease
            .extend(now, granted.deadline().min(self.max_hold_end));
        if in_time {
            self.granted_ttl
                .store(granted.ttl.as_millis(), Ordering::Relaxed);
            self.clear_renewal_error();
        }
        in_time
    }

    /// Keeps the reason of the first release request, and notifies the holder.
    pub(crate) fn set_release_request(&self, reason: Option<Arc<str>>) {
        if let Some(reason) = reason
            && self.rare().release_request.set(reason.clone()).is_ok()
        {
            self.notify();
            let (key, token) = (&self.claim.key, self.token());
            contain(|| tracing::info!(%key, %token, %reason, "asked to release the lock"));
        }
    }

    /// Wakes the tasks that wait for a change.
    pub(crate) fn notify(&self) {
        contain(|| self.changed.notify_waiters());
    }

    /// The loss that the guards report, if there is one.
    pub(crate) fn check_lost(&self, now: Moment) -> Option<LostReason> {
        if let Some(reason) = self.loss.get() {
            return Some(*reason);
        }
        let reason = self.check_lease(now)?;
        Some(self.set_loss(reason))
    }

    /// Makes the guards report a loss, and returns the first one.
    fn set_loss(&self, reason: LostReason) -> LostReason {
        LOSSES.count(|| *self.loss.get_or_init(|| reason))
    }

    /// Reports the lock as lost to its guards, because the client has closed. The lease continues.
    pub(crate) fn signal_closed(&self, now: Moment) {
        if self.check_lost(now).is_none() {
            self.set_loss(LostReason::Closed);
            self.changed.notify_waiters();
        }
    }

    /// Whether the guards report the lock as lost because the client has closed.
    pub(crate) fn is_closed(&self) -> bool {
        self.loss.get() == Some(&LostReason::Closed)
    }

    /// Expires the lease if its deadline has passed, and returns the reason if the lease has ended.
    pub(crate) fn check_lease(&self, now: Moment) -> Option<LostReason> {
        if let Some(reason) = self.expire(now) {
            self.report_loss(reason, now);
        }
        self.lease.state().err()
    }

    /// Ends the lease if its deadline has passed. If that returns a reason, the caller must report the loss.
    pub(super) fn expire(&self, now: Moment) -> Option<LostReason> {
        let reason = self.expiry_reason(now);
        self.lease.expire(now, reason).then_some(reason)
    }

    /// Waits until the lock is lost. The watchdog signals that, but this also sets a timer in case it is stalled.
    pub(crate) async fn lost(&self, clock: &dyn Clock) -> LostReason {
        // Outside a runtime there are no timers.
        let mut has_timer = host::has_runtime();
        loop {
            let changed = self.changed.notified();
            if let Some(reason) = self.check_lost(clock.now()) {
                return reason;
            }
            let Some(deadline) = self.lease.state().ok().filter(|_| has_timer) else {
                changed.await;
                continue;
            };
            tokio::select! {
                biased;
                () = changed => {}
                // While tokio's time is paused, every sleep ends early: another one would spin.
                () = clock.sleep_until(deadline + ROUNDING) => has_timer = clock.now() >= deadline,
            }
        }
    }

    /// Why a lease that has ended by `now` was not renewed.
    pub(crate) fn expiry_reason(&self, now: Moment) -> LostReason {
        if now >= self.max_hold_end {
            LostReason::MaxHold
        } else if self.renewal_error().is_some() {
            LostReason::Unreachable
        } else {
            LostReason::Expired
        }
    }

    /// Records that the store no longer has this hold, and returns the reason for the loss.
    ///
    /// Before the local deadline, the lease cannot have expired in the store, so the lock was force-released.
    pub(crate) fn gone(&self, taken_over: bool, now: Moment) -> LostReason {
        let ended = if taken_over {
            LostReason::TakenOver
        } else {
            LostReason::ForceReleased
        };
        self.check_lease(now).unwrap_or_else(|| {
            self.lose(ended, now);
            self.lease.state().err().unwrap_or(ended)
        })
    }

    /// Ends the lease, unless the lock was lost before.
    pub(crate) fn lose(&self, reason: LostReason, now: Moment) {
        if self.lease.lose(reason) {
            self.report_loss(reason, now);
        }
    }

    /// Notifies the guards before it logs, since a subscriber can block.
    pub(super) fn report_loss(&self, reason: LostReason, now: Moment) {
        self.set_loss(reason);
        contain(|| self.holding.lost(reason, now));
        if reason != LostReason::Closed
            && let Some(listener) = self.loss_listener()
        {
            contain(|| listener.lost());
        }
        self.notify();
        let (key, token, owner) = (&self.claim.key, self.token(), self.claim.owner);
        let error = self.renewal_error();
        contain(|| {
            if reason == LostReason::Closed {
                tracing::debug!(%key, %token, "released by the client's shutdown");
            } else if self.holding.is_loss_ignored() {
                tracing::debug!(%key, %token, %reason, "position in a pool's queue lost");
            } else {
                let renewal_error = error.map(tracing::field::display);
                tracing::warn!(%key, %token, %owner, %reason, renewal_error, "lock lost");
            }
        });
    }

    /// When `expiring` returns if the lock is not renewed; never once it is lost.
    pub(crate) fn expiring_at(&self) -> Moment {
        match self.lease.state() {
            Ok(deadline) => deadline - self.ttl().min(self.max_hold) / 3,
            Err(_) => Moment::NEVER,
        }
    }

    /// Whether the store has reported that it no longer has this hold.
    pub(crate) fn is_gone(&self) -> bool {
        matches!(
            self.lease.state(),
            Err(LostReason::TakenOver | LostReason::ForceReleased)
        )
    }

    /// Whether the caller must send the release: the store may still have this hold, and no other caller does.
    pub(crate) fn take_release(&self) -> bool {
        !self.is_gone() && !self.release_taken.swap(true, Ordering::SeqCst)
    }

    pub(crate) fn has_guards(&self) -> bool {
        self.guards.load(Ordering::SeqCst) > 0
    }

    /// Returns when the last guard is gone.
    pub(crate) async fn guards_gone(&self) {
        loop {
            let changed = self.changed.notified();
            if !self.has_guards() {
                return;
            }
            changed.await;
        }
    }

    /// Whether work is in `run`, which a loss cancels.
    pub(crate) fn is_running(&self) -> bool {
        self.runs.load(Ordering::SeqCst) > 0
    }
}

fn renewal_due(every: Option<Duration>, ttl: Duration) -> Range<Duration> {
    match every {
        Some(every) if every < ttl => every - every / 10..every,
        _ => ttl * 3 / 10..ttl * 11 / 30,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn renewal_due_uses_renew_every_or_third_of_ttl() {
        let seconds = Duration::from_secs;
        assert_eq!(renewal_due(None, seconds(30)), seconds(9)..seconds(11));
        let set = renewal_due(Some(seconds(20)), seconds(30));
        assert_eq!(set, seconds(18)..seconds(20));
        // An interval as long as the lease would be too late.
        let short = renewal_due(Some(seconds(20)), seconds(20));
        assert!(short.end < seconds(10));
    }
}
