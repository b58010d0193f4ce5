//! When to renew locks that the store may have lost, because a connection has closed or the server has changed.
//!
//! The first round is immediate. Later ones are a random time apart, so that a fleet's clients spread over that time
//! while their server is down. Each client's locks share these rounds, and therefore their requests.

use std::time::Duration;

use crate::{Moment, host::random_fraction};

/// The longest time between two rounds, and so roughly how long a holder works on once its server is back.
const MAX_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Debug, Default)]
pub(super) struct Recheck {
    /// When the store last reported such an event.
    event: Moment,
    /// The time of the latest round, which may still be to come.
    round: Option<Moment>,
}

impl Recheck {
    /// Records an event, and returns when to renew all locks.
    pub(super) fn begin(&mut self, now: Moment) -> Moment {
        self.event = now;
        self.next(now)
    }

    /// Whether there was an event after a lock's last successful request, which was `sent` then.
    pub(super) fn is_needed(&self, sent: Moment) -> bool {
        sent < self.event
    }

    /// Returns the time of the next round, and plans one if necessary.
    pub(super) fn next(&mut self, now: Moment) -> Moment {
        *self.round.insert(match self.round {
            None => now,
            Some(planned) if planned > now => planned,
            Some(last) => now.max(last + MAX_INTERVAL.mul_f64(0.6 + 0.4 * random_fraction())),
        })
    }

    /// Returns the time of the latest round.
    pub(super) fn latest(&self) -> Moment {
        self.round.unwrap_or(self.event)
    }
}
