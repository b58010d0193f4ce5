//! The time limits that the client and the stores share, and the pauses between retries.

use std::time::Duration;

use crate::host::random_fraction;

/// How long the first waiter has to claim a lock that became free, before the next one may.
pub const CLAIM_WINDOW: Duration = Duration::from_secs(2);

/// The longest outage after which the client still removes canceled waiters from the store's queue, and checks a held
/// lock for the effect of an abandoned attempt.
pub(crate) const MAX_OUTAGE: Duration = Duration::from_secs(600);

/// How long a request may be unanswered before its connection is pinged, and a ping or a renewal before a
/// replacement is opened.
pub const SUSPECT_AFTER: Duration = Duration::from_secs(1);

/// Returns the pause after consecutive `failures`. It doubles from `first` up to `max`, with jitter so that clients
/// that failed together do not retry together.
pub fn backoff(failures: u32, first: Duration, max: Duration) -> Duration {
    let doubled = first.saturating_mul(2_u32.saturating_pow(failures.saturating_sub(1)));
    doubled.min(max).mul_f64(0.5 + random_fraction() / 2.0)
}

/// A random time between a tenth of `max` and `max`.
pub fn jitter(max: Duration) -> Duration {
    max.mul_f64(0.1 + 0.9 * random_fraction())
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    #[test]
    fn backoff_doubles_up_to_max() {
        for (failures, longest) in [
            (0, 10),
            (1, 10),
            (2, 20),
            (4, 80),
            (7, 500),
            (u32::MAX, 500),
        ] {
            let pauses: Vec<_> = (0..100)
                .map(|_| backoff(failures, 10 * MS, 500 * MS))
                .collect();
            let longest = longest * MS;
            assert!(
                pauses
                    .iter()
                    .all(|pause| (longest / 2..=longest).contains(pause))
            );
            assert!(pauses.iter().any(|pause| *pause != pauses[0]));
        }
    }
}
