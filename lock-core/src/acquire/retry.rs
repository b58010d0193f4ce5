//! A state machine without I/O that decides when an acquisition retries, waits or gives up, and sets all deadlines.

use std::time::Duration;

use crate::{
    Busy, Moment, Wait,
    admission::Refusal,
    timing::{CLAIM_WINDOW, backoff, jitter},
};

/// How long past its deadline a call waits for a request in flight, or for its cancellation. With a healthy store, the
/// call thus accepts a grant in flight, or has left the queue when it returns.
const GRACE: Duration = Duration::from_millis(100);

/// Waits below this do not cut off the first attempt. Otherwise they could never acquire a free lock on a slow link.
const SHORT_WAIT: Duration = Duration::from_secs(1);

/// The range of the pause after a failed attempt.
const MIN_BACKOFF: Duration = Duration::from_millis(40);
const MAX_BACKOFF: Duration = Duration::from_millis(1500);

/// The first pause before a request starts over with a new hold. The stores are healthy, but disagree.
const MIN_RESTART_PAUSE: Duration = Duration::from_millis(2);

/// The time limits of a call. All locks of a set share them.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Deadlines {
    pub(crate) started: Moment,
    pub(crate) wait: Wait,
    pub(crate) operation_timeout: Duration,
    /// Whether a call that does not wait still retries transient errors until [`wait_end`](Self::wait_end).
    pub(crate) outlasts_errors: bool,
}

impl Deadlines {
    /// Returns when the call stops waiting. [`Wait::No`] has one operation timeout for all its attempts.
    pub(crate) fn wait_end(self) -> Moment {
        match self.wait {
            Wait::No => self.started + self.operation_timeout,
            Wait::AtMost(limit) => self.started + limit,
            Wait::Forever => Moment::NEVER,
        }
    }

    /// Whether the call can afford to wait behind a batch.
    pub(super) fn has_long_wait(self) -> bool {
        !self.is_short() && self.wait_end() > self.started + 3 * SHORT_WAIT
    }

    /// Whether the call is owed one full attempt at each lock, even after its wait has elapsed.
    pub(super) fn is_short(self) -> bool {
        match self.wait {
            Wait::No => true,
            Wait::AtMost(wait) => wait < SHORT_WAIT,
            Wait::Forever => false,
        }
    }

    /// When a call that is held back at `now` must know whether its owner holds the lock. That leaves it half of its
    /// remaining wait for the attempt. A short wait has no such limit, since it is owed an attempt at its end.
    pub(super) fn lookup_by(self, now: Moment) -> Moment {
        if self.is_short() {
            return Moment::NEVER;
        }
        now + self.wait_end().since(now) / 2
    }

    /// Returns the deadline of the full attempt that a short wait is owed at a lock that it starts acquiring at `begin`.
    pub(super) fn owed_until(self, begin: Moment) -> Option<Moment> {
        self.is_short().then(|| self.first_attempt_end(begin))
    }

    /// Returns the deadline of the first attempt at a lock that the call starts acquiring at `begin`.
    fn first_attempt_end(self, begin: Moment) -> Moment {
        match self.wait {
            Wait::No => begin + self.operation_timeout,
            _ if self.is_short() => self.wait_end().max(begin) + self.operation_timeout,
            _ => self.wait_end() + GRACE,
        }
    }

    /// How long the first attempt at a lock may take if it is sent at `now`.
    pub(crate) fn first_limit(self, now: Moment) -> Duration {
        self.first_attempt_end(now)
            .since(now)
            .min(self.operation_timeout)
    }

    /// How long any other request may take if it is sent at `now`.
    pub(crate) fn limit(self, now: Moment) -> Duration {
        let end = match self.wait {
            Wait::No => self.wait_end(),
            _ => self.wait_end() + GRACE,
        };
        end.since(now).min(self.operation_timeout)
    }

    /// Returns the refusal to report if no reply arrives in time for a lock that the call starts acquiring at `begin`.
    /// If earlier locks have used up most of the wait, that is not a store failure.
    pub(super) fn presumed_refusal(self, begin: Moment) -> Option<Refusal> {
        let is_late = !self.is_short() && self.wait_end().since(begin) < SHORT_WAIT / 2;
        is_late.then(Refusal::busy_without_details)
    }
}

/// An input to the state machine.
#[derive(Debug)]
pub(super) enum Event {
    /// The call has been admitted, or starts over.
    Started,
    /// A handover has granted less than the full lease.
    ShortLease,
    Refused(Refusal),
    /// The store has sent a notification.
    Notified,
    /// The fallback timer has fired without a notification.
    TimerFired,
    /// A pause has ended, or this client is releasing the lock.
    Due,
    /// The wait has elapsed, or the client is draining or closed. While tokio's time is paused, the clock shows neither.
    Ended,
}

/// What an acquisition does next.
#[derive(Debug, PartialEq)]
pub(super) enum Action {
    /// Sends an attempt, and waits this long for the reply.
    Attempt(Duration),
    Wait(WaitTarget),
    /// Fails with the last refusal, after spending at most this long on canceling the request.
    GiveUp(Duration),
}

/// What an acquisition waits for. All of these are interrupted when the wait elapses or the client closes.
#[derive(Debug, PartialEq)]
pub(super) enum WaitTarget {
    /// Its turn in the store's queue.
    Turn(Box<Busy>),
    Elapsed(Duration),
}

/// The state of an acquisition of one lock.
#[derive(Debug)]
pub(super) struct Retry {
    deadlines: Deadlines,
    /// The deadline of the full attempt that the call is owed, if any.
    owed_until: Option<Moment>,
    /// When the call began to acquire this lock.
    pub(super) begin: Moment,
    pub(super) last_refusal: Option<Refusal>,
    /// Consecutive transient failures.
    failures: u32,
    /// Since when the attempts have run into a stale hold of the owner.
    stale_since: Option<Moment>,
    /// Consecutive notifications without a grant.
    idle_notifications: u32,
}

impl Retry {
    pub(super) fn new(mut deadlines: Deadlines, begin: Moment, owed_until: Option<Moment>) -> Self {
        if deadlines.wait == Wait::No {
            deadlines.started = begin;
        }
        Self {
            deadlines,
            owed_until,
            begin,
            last_refusal: None,
            failures: 0,
            stale_since: None,
            idle_notifications: 0,
        }
    }

    pub(super) fn wait_end(&self) -> Moment {
        self.deadlines.wait_end()
    }

    pub(super) fn step(&mut self, event: Event, now: Moment) -> Action {
        match event {
            Event::Started | Event::ShortLease => self.attempt(now),
            Event::Refused(refusal) => self.refused(refusal, now),
            Event::Notified => self.notified(now),
            Event::TimerFired => {
                self.idle_notifications = 0;
                self.retry(now)
            }
            Event::Due => self.retry(now),
            Event::Ended => self.give_up(now),
        }
    }

    fn limit(&self, now: Moment) -> Duration {
        match self.owed_until {
            Some(end) => end.since(now).min(self.deadlines.operation_timeout),
            None => self.deadlines.limit(now),
        }
    }

    fn attempt(&self, now: Moment) -> Action {
        match self.limit(now) {
            Duration::ZERO => self.give_up(now),
            limit => Action::Attempt(limit),
        }
    }

    fn retry(&self, now: Moment) -> Action {
        if now < self.wait_end() {
            self.attempt(now)
        } else {
            self.give_up(now)
        }
    }

    fn give_up(&self, now: Moment) -> Action {
        Action::GiveUp(self.deadlines.limit(now))
    }

    /// Whether the last attempt failed because the wait elapsed, which does not indicate a store failure.
    pub(super) fn was_cut_off(&self, now: Moment) -> bool {
        self.owed_until.is_none() && self.deadlines.wait != Wait::No && self.limit(now).is_zero()
    }

    fn refused(&mut self, refusal: Refusal, now: Moment) -> Action {
        if refusal.is_failure() && self.was_cut_off(now) {
            return self.give_up(now);
        }
        self.owed_until = None;
        self.failures = match refusal {
            Refusal::Busy(_) => 0,
            Refusal::Failure(_) => self.failures + 1,
        };
        let expiry = self.time_for_stale_hold(&refusal, now);
        let delay = |first| backoff(self.failures, first, MAX_BACKOFF);
        let pause = |first| Action::Wait(WaitTarget::Elapsed(delay(first)));
        let action = match &refusal {
            Refusal::Failure(error) if error.requires_new_hold() => {
                Action::Wait(WaitTarget::Elapsed(expiry + delay(MIN_RESTART_PAUSE)))
            }
            // An idle connection may have died unnoticed, and is replaced only after a request on it has failed.
            Refusal::Failure(_) if self.deadlines.wait == Wait::No && self.failures == 1 => {
                self.retry(now)
            }
            Refusal::Failure(_) if self.deadlines.outlasts_errors => pause(MIN_BACKOFF),
            _ if self.deadlines.wait == Wait::No => self.give_up(now),
            Refusal::Failure(_) => pause(MIN_BACKOFF),
            Refusal::Busy(busy) => Action::Wait(WaitTarget::Turn(Box::new(busy.clone()))),
        };
        let is_more_informative = match (&refusal, &self.last_refusal) {
            (Refusal::Failure(error), Some(_)) if error.requires_new_hold() => false,
            (Refusal::Failure(error), Some(Refusal::Failure(earlier))) => error.replaces(earlier),
            _ => true,
        };
        if is_more_informative {
            self.last_refusal = Some(refusal);
        }
        action
    }

    /// Returns how long to leave a stale hold alone so that it expires. It may yet be released, so the call first retries
    /// for as long.
    fn time_for_stale_hold(&mut self, refusal: &Refusal, now: Moment) -> Duration {
        let lease = match refusal {
            Refusal::Failure(error) => error.stale_lease(),
            Refusal::Busy(_) => Duration::ZERO,
        };
        let since = self.stale_since.take().unwrap_or(now);
        if now >= since + lease {
            return lease;
        }
        self.stale_since = Some(since);
        Duration::ZERO
    }

    /// Notifications without a grant are rare; a store that sends many must not cause a tight loop.
    fn notified(&mut self, now: Moment) -> Action {
        self.idle_notifications += 1;
        if self.idle_notifications <= 3 {
            return self.retry(now);
        }
        let longest = Duration::from_millis(1) * self.idle_notifications.min(100);
        Action::Wait(WaitTarget::Elapsed(jitter(longest)))
    }
}

/// Returns the delay that a waiter far back in the queue adds to [`safety_retry`], unless it is its client's first. If
/// all waiters retried every 10 s, requests would grow linearly with the queue, and their cost quadratically.
pub(super) fn extra_delay(busy: &Busy) -> Option<Duration> {
    let beyond = busy.position?.checked_sub(500)?;
    Some((Duration::from_millis(20) * beyond).min(Duration::from_secs(30)))
}

/// How long a waiter sleeps without a notification: until the lease and the claim windows of those
/// ahead have ended, but no longer than 2 s for the first in the queue, 4 s for the second, and 10 s
/// from the fifth on. A lost notification costs no more than that.
///
/// With many `locks`, the pause approaches 10 s, so that a client retries about 100 locks per second.
pub(super) fn safety_retry(busy: &Busy, locks: usize) -> Duration {
    let ahead = busy
        .position
        .map_or(0, |position| position.saturating_sub(1))
        .min(4);
    let until_free = busy.remaining + CLAIM_WINDOW * ahead;
    let spread = Duration::from_millis(10) * locks.min(1000) as u32;
    let pause = until_free.min(spread.max(CLAIM_WINDOW * (ahead + 1)));
    pause + jitter(Duration::from_millis(5) + pause / 5)
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    /// Asserts that many pauses are between `min` and `max`, and not all the same.
    fn assert_between(min: Duration, max: Duration, pause: impl Fn() -> Duration) {
        let pauses: Vec<_> = (0..100).map(|_| pause()).collect();
        assert!(pauses.iter().all(|p| (min..max).contains(p)), "{pauses:?}");
        assert!(pauses.iter().any(|pause| *pause != pauses[0]));
    }

    #[test]
    fn safety_retry_depends_on_position_and_remaining_lease() {
        // The queue position, what is left of the lease, and the pause.
        let cases = [
            (None, 100, 100),
            (Some(1), 100, 100),
            (Some(3), 1000, 5000),
            // The lease is long: the upper limit applies.
            (Some(1), 60_000, 2000),
            (Some(3), 60_000, 6000),
            (Some(10), 60_000, 10_000),
        ];
        for (position, remaining, pause) in cases {
            let busy = Busy {
                position,
                remaining: remaining * MS,
                ..Busy::default()
            };
            let pause = pause * MS;
            let longest = pause + 5 * MS + pause / 5;
            assert_between(pause + MS / 2, longest, || safety_retry(&busy, 1));
        }
    }

    #[test]
    fn safety_retry_grows_with_number_of_locks() {
        // The number of locks, what is left of the lease, and the pause.
        let cases = [
            (200, 60_000, 2000),
            (500, 60_000, 5000),
            (9000, 60_000, 10_000),
            (9000, 100, 100),
        ];
        for (locks, remaining, pause) in cases {
            let busy = Busy {
                position: Some(1),
                remaining: remaining * MS,
                ..Busy::default()
            };
            let pause = pause * MS;
            assert_between(pause, pause + 5 * MS + pause / 5, || {
                safety_retry(&busy, locks)
            });
        }
    }
}
