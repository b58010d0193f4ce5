//! Patterns in the latency that tell a queue at the store from a slow link.

use std::time::Duration;

use crate::Moment;

/// Rises below this are noise.
const MIN_RISE: Duration = Duration::from_millis(50);

/// How long a plateau must last.
const MIN_PLATEAU: Duration = Duration::from_millis(200);

/// The time in which a slower link has to be recognized, so that no call with a wait of a second fails.
pub(super) const TRIAL: Duration = Duration::from_millis(750);

/// The latest run of rising latencies. A growing queue causes many rises, and a slower link one for each direction.
#[derive(Debug, Default)]
pub(super) struct Gradient {
    pub(super) rises: u32,
    /// The latency of the last rise, and its time.
    last: (Duration, Moment),
}

impl Gradient {
    pub(super) fn observe(&mut self, latency: Duration, now: Moment) {
        let (last, at) = self.last;
        let is_over = latency < last * 3 / 4 || now > at + 3 * last.max(MIN_RISE);
        if is_over || latency > last * 9 / 8 {
            self.rises = (self.rises + 1) * u32::from(!is_over && latency >= MIN_RISE);
            self.last = (latency, now);
        }
    }
}

/// The latency and the end of the latest round trips, as long as none is fast.
#[derive(Debug, Default)]
pub(super) struct SlowTrips(Vec<(Duration, Moment)>);

impl SlowTrips {
    pub(super) fn observe(&mut self, latency: Duration, fast: Duration, now: Moment) {
        if latency <= fast {
            self.0.clear();
        } else if self.0.last().is_none_or(|last| now >= last.1 + latency / 2) {
            self.0.drain(..self.0.len().saturating_sub(15));
            self.0.push((latency, now));
        }
    }

    /// Returns the latency that keeps recurring, as a link's does, whereas a queue rises and drains. That takes more evidence
    /// after the [`TRIAL`], and still more if a queue `has_drained`.
    pub(super) fn plateau(&self, has_drained: bool) -> Option<Duration> {
        let (&(_, begin), &(last, end)) = self.0.first().zip(self.0.last())?;
        let trips = || self.0.iter().map(|(latency, _)| *latency);
        let within = |share| {
            trips()
                .filter(|it| it.abs_diff(last) <= last / share)
                .count()
        };
        let recurs = match (has_drained, end > begin + TRIAL) {
            (false, false) => within(8) >= 3 || within(64) >= 2 && self.0.len() >= 3,
            (false, true) => within(32) >= 3 && within(32) > self.0.len() / 2,
            (true, _) => within(32) > 8,
        };
        // A request can wait for two batches, or be halfway there when the link slows down.
        let fits = trips().all(|it| (last * 3 / 7..last * 10 / 3).contains(&it));
        (recurs && fits && end >= begin + MIN_PLATEAU).then_some(last)
    }

    /// Returns the lowest latency of the last four round trips, unless that is still falling.
    pub(super) fn lowest(&self) -> Option<Duration> {
        let mut lows = self.0.rchunks_exact(4).flat_map(|it| it.iter().min());
        let (&(recent, _), &(earlier, _)) = lows.next().zip(lows.next())?;
        (recent > earlier * 3 / 4).then_some(recent)
    }
}
