//! What a waiter remembers between its attempts, in case the server forgets it.

use std::time::{Duration, Instant};

use lock_core::{Busy, Ttl};
use redis::Cmd;

use crate::connection::server::Server;

const DEFAULT_TTL: Duration = Duration::from_secs(30);

/// A waiter's place in the queue, and the holder that it has seen last.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct Place {
    /// When the waiter joined the queue, in Unix µs by the server's clock. This decides its position.
    queued_since: u64,
    token: u64,
    /// An estimate of the holder's TTL, which the server does not keep.
    lease: Duration,
    /// When the holder's lease was due to end, by the server's clock.
    lease_end: u64,
    seen_at: Instant,
}

impl Place {
    /// Takes the place `before` an attempt, and the refusal that the server gave at its time `now`.
    pub(crate) fn after(before: Option<Self>, busy: &Busy, now: u64, ttl: Ttl) -> Self {
        let token = busy.holder.as_ref().map(|holder| holder.token.as_u64());
        let token = token.or(before.map(|it| it.token)).unwrap_or(1);
        let earlier = before.filter(|it| it.token == token).map(|it| it.lease);
        // A holder renews after a third of its TTL. One that is late probably has the waiter's TTL, unless that is unusually long.
        let at_least = earlier.unwrap_or(ttl.as_duration().min(DEFAULT_TTL));
        Self {
            queued_since: before.map_or(now, |it| it.queued_since),
            token,
            lease: at_least.max(busy.remaining * 3 / 2),
            lease_end: now.saturating_add(busy.remaining.as_micros() as u64),
            seen_at: Instant::now(),
        }
    }

    /// Adds the arguments 5 and 6 of acquire.lua.
    pub(crate) fn add_to(self, command: &mut Cmd, server: &Server) {
        command.arg(self.queued_since);
        // A Redlock server that may have lost data has no vote for the longest TTL.
        if server.voter().is_some() {
            return;
        }
        // The waiter retries when the lease is due to end, so it has missed no renewal later than that.
        let until = if server.has_changed_since(self.seen_at) {
            self.lease_end.saturating_add(self.lease.as_micros() as u64)
        } else {
            0
        };
        command.arg(format!("{} {} {until}", self.token, self.lease.as_millis()));
    }
}
