//! Schedules the watchdog's renewals and withdrawals: a state machine without I/O, clocks or tasks.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    mem,
    sync::Arc,
    time::Duration,
};

use crate::{
    Claim, LockKey, LostReason, Moment, Release, StoreError, StoreErrorKind, host,
    timing::{MAX_OUTAGE, backoff},
    watchdog::{
        held::{Held, LeaseStart},
        late_copies::LateCopies,
        recheck::Recheck,
        releasing::UnconfirmedReleases,
    },
};

/// The locks to renew, and the lock requests to cancel.
#[derive(Debug, Default)]
pub(crate) struct RenewalScheduler {
    /// The locks granted since the last round. Most are released before the next one, so nothing is
    /// planned for them yet.
    new: BTreeMap<u64, (Arc<Held>, LeaseStart)>,
    watched: BTreeMap<u64, WatchedLock>,
    due: BTreeSet<(Moment, u64)>,
    /// The locks whose lease has ended, but which still have a guard.
    ended: BTreeMap<u64, Arc<Held>>,
    /// The renewed locks that wait for a check for a [regrant](super::regrant), oldest first.
    unchecked: VecDeque<u64>,
    recheck: Recheck,
    /// Whether any renewal has been answered.
    connected: bool,
    /// Ordered by due time, then by insertion.
    withdrawals: BTreeMap<(Moment, u64), Withdrawal>,
    last_withdrawal: u64,
    /// How many withdrawals are in flight.
    withdrawing: usize,
    pub(super) releasing: UnconfirmedReleases,
    late_copies: LateCopies,
    /// Until when the store may keep a hold or a waiter whose withdrawal has failed permanently.
    abandoned_until: Moment,
    /// Until when the watchdog sleeps.
    asleep_until: Moment,
    closing: bool,
}

#[derive(Debug)]
struct WatchedLock {
    held: Arc<Held>,
    /// The lock's key in `due`: the time of its next event.
    at: Moment,
    /// [`Moment::NEVER`] while a renewal is in flight.
    renew_at: Moment,
    /// When the latest successful request for the lock was sent.
    confirmed_at: Moment,
    is_unchecked: bool,
    has_sent_renewal: bool,
    failures: u32,
    warned: bool,
}

/// A lock request to cancel, or a hold to release, in the background.
#[derive(Debug)]
pub(crate) struct Withdrawal {
    claim: Claim,
    /// Whether this is the release of a dropped guard.
    of_guard: bool,
    /// The release's number in [`UnconfirmedReleases`], while new attempts must wait for it.
    release: Option<u64>,
    /// Whether an attempt that could still be granted may be in flight.
    uncertain: bool,
    at: Moment,
    give_up: Moment,
    tries: u32,
    /// How long the store took to confirm the last try.
    reply_time: Duration,
    /// Whether the store has confirmed at least one try.
    confirmed: bool,
    /// Whether this waits for `min_hold` to elapse. If the client closes first, the lease is left to expire.
    delayed: bool,
    /// When `min_hold` elapses, and how many times the lease must still be shortened to that.
    shortening: Option<(Moment, u8)>,
    /// For a request that may be queued: until when to retry if the store does not answer. A queue entry has no lease,
    /// and would delay the waiters behind it by a claim window.
    queued_until: Option<Moment>,
}

impl Withdrawal {
    /// Creates a withdrawal with no attempt in flight. One release is enough, and is repeated only if it fails.
    pub(crate) fn certain(claim: Claim, now: Moment, give_up: Moment) -> Self {
        Self {
            claim,
            of_guard: false,
            release: None,
            uncertain: false,
            at: now,
            give_up: give_up.max(now + Duration::from_secs(1)),
            tries: 0,
            reply_time: Duration::ZERO,
            confirmed: false,
            delayed: false,
            shortening: None,
            queued_until: None,
        }
    }

    /// Marks this as a dropped guard's release.
    pub(crate) fn of_guard(self) -> Self {
        Self {
            of_guard: true,
            ..self
        }
    }

    /// Creates a withdrawal for an attempt that may be in flight, and be granted later. The release is repeated until
    /// such a grant would have expired.
    pub(crate) fn uncertain(claim: Claim, now: Moment, operation_timeout: Duration) -> Self {
        Self {
            give_up: now + claim.ttl.as_duration() + operation_timeout,
            claim,
            of_guard: false,
            release: None,
            uncertain: true,
            at: now,
            tries: 0,
            reply_time: Duration::ZERO,
            confirmed: false,
            delayed: false,
            shortening: None,
            queued_until: None,
        }
    }

    /// Delays this withdrawal until `at`.
    pub(crate) fn not_before(self, at: Moment) -> Self {
        Self {
            at,
            give_up: self.give_up.max(at + Duration::from_secs(1)),
            delayed: true,
            ..self
        }
    }

    /// Makes a delayed withdrawal first shorten the lease to its own time, so many `times`.
    pub(crate) fn after_shortening(self, times: u8, now: Moment) -> Self {
        if times == 0 {
            return self;
        }
        Self {
            shortening: Some((self.at, times)),
            at: now,
            ..self
        }
    }

    /// Returns the time to which the lease must be shortened, if that is the next step.
    pub(crate) fn shortens_to(&self) -> Option<Moment> {
        self.shortening.map(|(end, _)| end)
    }

    /// Marks this as the withdrawal of a request that may be in the queue.
    pub(crate) fn of_waiter(self) -> Self {
        Self {
            queued_until: Some(self.at + MAX_OUTAGE),
            ..self
        }
    }

    pub(crate) fn claim(&self) -> &Claim {
        &self.claim
    }

    /// Whether this is the release of a guard that was dropped, before any repetition.
    pub(crate) fn is_first_for_guard(&self) -> bool {
        self.of_guard && self.tries == 0
    }

    pub(crate) fn is_of_waiter(&self) -> bool {
        self.queued_until.is_some()
    }

    /// Returns when retries stop.
    fn end(&self) -> Moment {
        match self.queued_until {
            Some(until) if !self.confirmed => until.max(self.give_up),
            _ => self.give_up,
        }
    }

    /// Stops retries within two seconds.
    fn shorten_deadline(&mut self, now: Moment) {
        self.give_up = self.give_up.min(now + Duration::from_secs(2));
        self.queued_until = None;
    }

    /// The pause after the last try: 50, 200, 450 ms, …, at most 30 s.
    fn pause(&self) -> Duration {
        let tries = u64::from(self.tries.min(25));
        Duration::from_millis(50 * tries * tries).min(Duration::from_secs(30))
    }
}

/// One round of work.
#[derive(Debug, Default)]
pub(crate) struct Round {
    /// Whether a lock has been held for so long that it will probably need renewals.
    pub(crate) needs_connection: bool,
    pub(crate) renew: Vec<Arc<Held>>,
    /// The locks whose guards must be warned.
    pub(crate) expiring: Vec<Arc<Held>>,
    /// The locks whose loss must be reported.
    pub(crate) expired: Vec<(Arc<Held>, LostReason)>,
    pub(crate) withdraw: Vec<Withdrawal>,
    /// When the next round is due at the latest.
    pub(crate) next: Moment,
    /// The client is gone and nothing is left to do.
    pub(crate) finished: bool,
}

/// tokio's timers stop while the machine is suspended; waking up every second notices that.
const MAX_SLEEP: Duration = Duration::from_secs(1);

/// A withdrawal is repeated after this many times the store's reply time, at the earliest.
const REPLY_TIMES_PER_REPEAT: u32 = 8;

impl RenewalScheduler {
    /// Adds a lock; `true` if the watchdog must be woken for it.
    pub(crate) fn watch(&mut self, held: Arc<Held>, granted: LeaseStart) -> bool {
        let mut at = held.expiring_at();
        if !held.manual {
            at = at.min(granted.sent + held.renewal_due(granted.ttl.as_duration()).start);
        }
        if !self.connected && self.watched() == 0 && !held.manual {
            at = at.min(connect_at(&held, granted.sent));
        }
        if self.recheck.is_needed(granted.sent) {
            at = granted.sent;
        }
        if held.others > 0 {
            for withdrawal in self.late_copies.due_for(&held.claim, granted.sent) {
                self.plan_withdrawal(withdrawal);
                at = granted.sent;
            }
        }
        self.new.insert(held.id, (held, granted));
        at < self.asleep_until
    }

    /// Schedules the first renewal and expiry warning of each new lock.
    fn plan_new(&mut self) {
        for (id, (held, granted)) in mem::take(&mut self.new) {
            let mut watched = WatchedLock {
                at: Moment::NEVER,
                renew_at: Moment::NEVER,
                confirmed_at: granted.sent,
                is_unchecked: false,
                has_sent_renewal: false,
                failures: 0,
                warned: false,
                held,
            };
            watched.plan_renewal(granted, &self.recheck);
            watched.index(id, &mut self.due);
            self.watched.insert(id, watched);
        }
    }

    /// Removes a lock whose last guard is gone. Returns whether a renewal of it is in flight.
    pub(crate) fn forget(&mut self, id: u64) -> bool {
        let is_renewing = |it: &WatchedLock| it.renew_at == Moment::NEVER && !it.held.manual;
        let is_renewing = self.watched.get(&id).is_some_and(is_renewing);
        if self.unwatch(id).is_none() {
            self.ended.remove(&id);
        }
        is_renewing
    }

    /// Stops renewing a lock that still has a guard.
    pub(crate) fn stop_renewing(&mut self, id: u64) {
        if let Some(held) = self.unwatch(id) {
            self.ended.insert(id, held);
        }
    }

    fn unwatch(&mut self, id: u64) -> Option<Arc<Held>> {
        if let Some((held, _)) = self.new.remove(&id) {
            return Some(held);
        }
        let watched = self.watched.remove(&id)?;
        self.due.remove(&(watched.at, id));
        Some(watched.held)
    }

    /// Plans the next renewal of a lock that has been renewed.
    pub(crate) fn renewed(&mut self, id: u64, granted: LeaseStart) {
        self.plan_new();
        if let Some(watched) = self.watched.get_mut(&id) {
            (watched.warned, watched.failures) = (false, 0);
            if watched.may_be_regranted() && !mem::replace(&mut watched.is_unchecked, true) {
                self.unchecked.push_back(id);
            }
            watched.confirmed_at = watched.confirmed_at.max(granted.sent);
            watched.plan_renewal(granted, &self.recheck);
            watched.index(id, &mut self.due);
        }
    }

    /// Returns the next lock to check for a regrant.
    pub(crate) fn next_unchecked(&mut self) -> Option<Arc<Held>> {
        loop {
            if let Some(watched) = self.watched.get_mut(&self.unchecked.pop_front()?) {
                watched.is_unchecked = false;
                return Some(watched.held.clone());
            }
        }
    }

    /// Makes the renewals due again whose replies the watchdog no longer awaits.
    pub(crate) fn repeat_renewals_in_flight(&mut self) {
        for (id, watched) in &mut self.watched {
            if !watched.held.manual && watched.renew_at == Moment::NEVER {
                watched.renew_at = Moment::default();
                watched.index(*id, &mut self.due);
            }
        }
    }

    /// Makes all renewals due, because the store may have lost some locks. Returns how many locks there are.
    pub(crate) fn renew_all(&mut self, now: Moment) -> usize {
        self.plan_new();
        let at = self.recheck.begin(now);
        for (id, watched) in &mut self.watched {
            watched.renew_at = watched.renew_at.min(at);
            watched.index(*id, &mut self.due);
        }
        self.watched.len()
    }

    /// Makes the automatic renewal of one lock due at `at`.
    pub(crate) fn renew_at(&mut self, id: u64, at: Moment) {
        self.plan_new();
        if let Some(watched) = self.watched.get_mut(&id).filter(|it| !it.held.manual) {
            watched.renew_at = at;
            watched.index(id, &mut self.due);
        }
    }

    pub(crate) fn locks(&self) -> impl Iterator<Item = &Arc<Held>> {
        let new = self.new.values().map(|(held, _)| held);
        new.chain(self.watched.values().map(|watched| &watched.held))
    }

    /// All locks that have a guard, including the lost ones.
    pub(crate) fn guarded(&self) -> impl Iterator<Item = &Arc<Held>> {
        self.locks().chain(self.ended.values())
    }

    pub(crate) fn is_watched(&self, id: u64) -> bool {
        self.watched.contains_key(&id) || self.new.contains_key(&id)
    }

    /// Whether a lock is watched, and no request that was sent after `time` has renewed it.
    pub(crate) fn needs_renewal(&self, id: u64, time: Moment) -> bool {
        let watched = self.watched.get(&id);
        watched.is_some_and(|it| it.confirmed_at <= time)
    }

    pub(crate) fn watched(&self) -> usize {
        self.watched.len() + self.new.len()
    }

    pub(crate) fn withdraw(&mut self, mut withdrawal: Withdrawal) {
        if withdrawal.of_guard && !withdrawal.delayed {
            let number = self
                .releasing
                .add(&withdrawal.claim.key, withdrawal.claim.mode);
            withdrawal.release = Some(number);
        }
        self.plan_withdrawal(withdrawal);
    }

    /// Takes back a withdrawal whose reply the watchdog no longer awaits.
    pub(crate) fn repeat_withdrawal(&mut self, withdrawal: Withdrawal) {
        self.withdrawing -= 1;
        self.plan_withdrawal(withdrawal);
    }

    fn plan_withdrawal(&mut self, withdrawal: Withdrawal) {
        self.last_withdrawal += 1;
        let key = (withdrawal.at, self.last_withdrawal);
        self.withdrawals.insert(key, withdrawal);
    }

    /// Ends the backoff of a lock's failed releases.
    pub(crate) fn release_again(&mut self, lock: &LockKey, now: Moment) {
        self.releasing.clear_failures(lock);
        let own = self.withdrawals.iter();
        let own = own.filter(|(_, it)| it.release.is_some() && it.claim.key == *lock);
        for key in Vec::from_iter(own.map(|(key, _)| *key)) {
            if let Some(withdrawal) = self.withdrawals.remove(&key) {
                self.plan_withdrawal(Withdrawal {
                    at: now,
                    // Otherwise many callers would soon stretch the backoff beyond the lease, which ends the retries.
                    tries: withdrawal.tries.min(1),
                    ..withdrawal
                });
            }
        }
    }

    /// Records that the store may keep a hold or waiter of this client until `end`.
    pub(crate) fn abandon(&mut self, end: Moment) {
        self.abandoned_until = self.abandoned_until.max(end);
    }

    pub(crate) fn has_abandoned(&self, now: Moment) -> bool {
        now < self.abandoned_until
    }

    /// Starts shutting down after the client is dropped. Withdrawals are repeated for at most two more seconds.
    pub(crate) fn close(&mut self, now: Moment) {
        self.closing = true;
        self.withdrawals
            .retain(|_, w| !w.delayed || w.at <= now || w.shortening.is_some());
        for withdrawal in self.withdrawals.values_mut() {
            withdrawal.shorten_deadline(now);
        }
    }

    /// Whether the store has confirmed every withdrawal that is not delayed; some may still be
    /// repeated for safety.
    pub(crate) fn has_withdrawn(&self) -> bool {
        self.withdrawing == 0
            && self
                .withdrawals
                .values()
                .all(|w| w.confirmed || w.delayed && w.tries == 0 && w.shortening.is_none())
    }

    /// Returns the work that is due at `now`.
    pub(crate) fn round(&mut self, now: Moment) -> Round {
        self.plan_new();
        let mut round = Round::default();
        self.take_due(now, &mut round);
        if !round.renew.is_empty() {
            self.take_early(now, &mut round.renew);
        }
        let later = self.withdrawals.split_off(&(now, u64::MAX));
        let due = mem::replace(&mut self.withdrawals, later);
        round.withdraw = due.into_values().collect();
        self.withdrawing += round.withdraw.len();
        let connect_at = self.plan_connection(now, &mut round);

        let next_withdrawal = self.withdrawals.keys().next().map(|(at, _)| *at);
        round.next = self
            .due
            .first()
            .map(|(at, _)| (*at).min(now + MAX_SLEEP))
            .into_iter()
            .chain(next_withdrawal)
            .chain(connect_at)
            .min()
            .unwrap_or(Moment::NEVER);
        self.asleep_until = round.next;
        round.finished = self.closing
            && self.due.is_empty()
            && self.withdrawals.is_empty()
            && self.withdrawing == 0;
        round
    }

    /// Adds the expiries, warnings and renewals that are due to `round`.
    fn take_due(&mut self, now: Moment, round: &mut Round) {
        while let Some((at, id)) = self.due.first().copied()
            && at <= now
        {
            self.due.pop_first();
            let Some(watched) = self.watched.get_mut(&id) else {
                continue;
            };
            if let Some(reason) = watched.held.expire(now) {
                round.expired.push((watched.held.clone(), reason));
            }
            if watched.held.lease.state().is_err() {
                self.stop_renewing(id);
                continue;
            }
            if !watched.warned && watched.held.expiring_at() <= now {
                watched.warned = true;
                round.expiring.push(watched.held.clone());
            }
            if watched.renew_at <= now {
                round.renew.push(watched.send());
            }
            watched.index(id, &mut self.due);
        }
    }

    /// Decides by the oldest lock whether renewals need a connection. Returns when to open it, if that is still to come.
    fn plan_connection(&mut self, now: Moment, round: &mut Round) -> Option<Moment> {
        let is_renewable = |(_, it): &(_, &mut WatchedLock)| {
            !it.held.manual && !it.held.lease.valid_for(now).is_zero()
        };
        let (id, oldest) = self.watched.iter_mut().find(is_renewable)?;
        let connect_at = connect_at(&oldest.held, oldest.confirmed_at);
        round.needs_connection = oldest.has_sent_renewal || connect_at <= now;
        if self.connected || oldest.has_sent_renewal {
            return None;
        }
        if connect_at > now {
            return Some(connect_at);
        }
        // An early renewal opens the connection.
        round.renew.push(oldest.send());
        oldest.index(*id, &mut self.due);
        None
    }

    /// Adds renewals that are nearly due to a batch that goes out anyway.
    fn take_early(&mut self, now: Moment, renew: &mut Vec<Arc<Held>>) {
        let soon = (now, 0)..=(now + WatchedLock::MAX_ADVANCE, u64::MAX);
        let early: Vec<u64> = self
            .due
            .range(soon)
            .map(|(_, id)| *id)
            .filter(|id| self.watched.get(id).is_some_and(|w| w.is_nearly_due(now)))
            .collect();
        for id in early {
            if let Some(watched) = self.watched.get_mut(&id) {
                renew.push(watched.send());
                watched.index(id, &mut self.due);
            }
        }
    }

    /// Handles the reply to a renewal: the new lease, or `None` if the lock is lost.
    pub(crate) fn answered(&mut self, id: u64, granted: Option<LeaseStart>) {
        self.connected = true;
        if let Some(granted) = granted {
            self.renewed(id, granted);
        } else if let Some(watched) = self.watched.get_mut(&id) {
            watched.index(id, &mut self.due);
        }
    }

    /// Schedules the retry of a renewal that has failed.
    pub(crate) fn failed(&mut self, id: u64, now: Moment) {
        if let Some(watched) = self.watched.get_mut(&id) {
            watched.failures += 1;
            let left = watched.held.lease.valid_for(now);
            watched.renew_at = now + retry_delay(left, watched.failures);
            if self.recheck.is_needed(watched.confirmed_at) {
                watched.renew_at = watched.renew_at.min(self.recheck.next(now));
            }
            watched.index(id, &mut self.due);
        }
    }

    /// Handles the reply to the shortening of a lease, and schedules another one or the release.
    pub(crate) fn shortened(&mut self, mut withdrawal: Withdrawal, now: Moment, may_retry: bool) {
        self.withdrawing -= 1;
        let Some((end, times)) = withdrawal.shortening.take() else {
            return;
        };
        let times = times - u8::from(!may_retry || self.closing);
        withdrawal.tries += 1;
        withdrawal.at = now + withdrawal.pause();
        if times > 0 && withdrawal.at < end {
            withdrawal.shortening = Some((end, times));
        } else if self.closing {
            return;
        } else {
            (withdrawal.at, withdrawal.tries) = (end, 0);
        }
        self.plan_withdrawal(withdrawal);
    }

    /// Handles the reply to a withdrawal, and schedules a retry if necessary. Returns the error if it gives up.
    pub(crate) fn withdrawn(
        &mut self,
        mut withdrawal: Withdrawal,
        now: Moment,
        answer: Result<Release, StoreError>,
    ) -> Option<StoreError> {
        self.withdrawing -= 1;
        let done = match &answer {
            Ok(_) => !withdrawal.uncertain,
            Err(error) => !error.is_transient(),
        };
        let key = withdrawal.claim.key.clone();
        withdrawal.tries += 1;
        withdrawal.confirmed |= answer.is_ok();
        // A slow store causes uncertain withdrawals, and their repetitions must not keep it slow.
        // One slow reply may be the end of an outage, when a late grant is most likely.
        let reply_time = answer
            .as_ref()
            .map_or(Duration::ZERO, |_| now.since(withdrawal.at));
        let slowness = mem::replace(&mut withdrawal.reply_time, reply_time).min(reply_time);
        withdrawal.at = now + withdrawal.pause().max(slowness * REPLY_TIMES_PER_REPEAT);
        if self.closing {
            withdrawal.shorten_deadline(now);
        }
        let is_repeated = !done && withdrawal.at <= withdrawal.end();
        if let Some(number) = withdrawal.release {
            match &answer {
                Err(error) if is_repeated => {
                    self.releasing
                        .failed(&key, withdrawal.claim.mode, number, error);
                }
                _ => {
                    self.releasing.remove(&key, withdrawal.claim.mode, number);
                    withdrawal.release = None;
                }
            }
        }
        if is_repeated {
            self.plan_withdrawal(withdrawal);
            return None;
        }
        if withdrawal.uncertain {
            (self.late_copies).add(withdrawal.claim.clone(), now);
        }
        // A store that cannot release such a lock has not granted it either.
        let matters =
            |it: &StoreError| it.kind() != StoreErrorKind::NotSupported || withdrawal.of_guard;
        let error = answer.err().filter(matters)?;
        if !withdrawal.confirmed {
            self.abandon(withdrawal.end());
        }
        Some(error)
    }
}

impl WatchedLock {
    /// How early a renewal may join a batch at most.
    const MAX_ADVANCE: Duration = Duration::from_millis(250);

    /// Schedules the next renewal with jitter, to spread out locks that were acquired together.
    fn plan_renewal(&mut self, granted: LeaseStart, recheck: &Recheck) {
        if !self.held.manual {
            let due = self.held.renewal_due(granted.ttl.as_duration());
            let spread = (due.end - due.start).mul_f64(host::random_fraction());
            self.renew_at = granted.sent + due.start + spread;
        }
        if recheck.is_needed(self.confirmed_at) {
            self.renew_at = self.renew_at.min(recheck.latest());
        }
    }

    /// Marks the renewal as sent. The next one is scheduled when the reply arrives.
    fn send(&mut self) -> Arc<Held> {
        (self.renew_at, self.has_sent_renewal) = (Moment::NEVER, true);
        self.held.clone()
    }

    /// Whether an abandoned attempt may have acquired the lock again since the last successful request.
    fn may_be_regranted(&self) -> bool {
        self.held.attempt_in_flight
            && self.held.mode().is_exclusive()
            && self.confirmed_at < self.held.holding.since + MAX_OUTAGE
    }

    fn is_nearly_due(&self, now: Moment) -> bool {
        let early = (self.held.ttl() / 30).min(Self::MAX_ADVANCE);
        self.renew_at <= now + early
    }

    /// Moves the lock to the time of its next event in `due`.
    fn index(&mut self, id: u64, due: &mut BTreeSet<(Moment, u64)>) {
        due.remove(&(self.at, id));
        let deadline = self.held.lease.state().unwrap_or_default();
        let warning = if self.warned {
            Moment::NEVER
        } else {
            self.held.expiring_at()
        };
        self.at = deadline.min(warning).min(self.renew_at);
        due.insert((self.at, id));
    }
}

/// When to connect for the renewals of a lock. That takes several round trips, which must not delay the first renewal.
/// Most locks are released earlier, unless their TTL is short.
fn connect_at(held: &Held, granted_at: Moment) -> Moment {
    let wait = held.ttl().min(held.next_ttl()) / 10;
    granted_at + wait.saturating_sub(Duration::from_millis(100))
}

/// The pause before a failed renewal is repeated: short at first, then doubling, up to a quarter of
/// what is left of the lease. Without a minimum, the retries would never reach the deadline.
fn retry_delay(left: Duration, failures: u32) -> Duration {
    backoff(failures, left / 16, left / 4).max(Duration::from_millis(1))
}

#[cfg(test)]
mod tests;
