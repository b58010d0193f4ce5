//! The server's clock, to interpret the timestamps of nodes. Only the end of a `min_hold` depends on it.

use std::sync::LazyLock;
use std::{
    sync::atomic::{AtomicI64, Ordering},
    time::{Duration, SystemTime},
};

use lock_core::{Clock, Moment, SystemClock};

/// How many milliseconds the server's clock is ahead of this machine's; zero until this process has written a node.
#[derive(Debug, Default)]
pub(crate) struct ServerClock(AtomicI64);

impl ServerClock {
    /// Updates the offset from the timestamp of a write that was sent at local time `sent` and has just completed.
    pub(crate) fn observe(&self, sent: i64, timestamp: i64) {
        // The server read its clock between `sent` and now, which bounds the offset. Clamp the estimate to those
        // bounds.
        let (min, max) = (timestamp - now(), timestamp - sent);
        let offset = self.0.load(Ordering::Relaxed).min(max).max(min);
        self.0.store(offset, Ordering::Relaxed);
    }

    /// The time since a timestamp.
    pub(crate) fn since(&self, timestamp: i64) -> Duration {
        let millis = now() + self.0.load(Ordering::Relaxed) - timestamp;
        Duration::from_millis(millis.try_into().unwrap_or(0))
    }
}

/// This machine's time, in milliseconds since 1970. Setting the clock later does not change it.
pub(crate) fn now() -> i64 {
    static START: LazyLock<(SystemTime, Moment)> =
        LazyLock::new(|| (SystemTime::now(), SystemClock.now()));
    let (time, moment) = *START;
    let start = time
        .duration_since(SystemTime::UNIX_EPOCH)
        .unwrap_or_default();
    (start + SystemClock.now().since(moment)).as_millis() as i64
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn since_corrects_for_clock_offset() {
        const HOUR: i64 = 3_600_000;
        let clock = ServerClock::default();
        for offset in [-HOUR, HOUR, 0] {
            let sent = now();
            clock.observe(sent, sent + offset);
            let age = clock.since(sent + offset - 5000).as_millis() as i64;
            assert!((5000..=5000 + now() - sent).contains(&age), "{age}");
        }
    }
}
