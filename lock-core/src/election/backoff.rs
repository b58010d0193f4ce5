//! The pause between two terms of one candidate.

use std::time::Duration;

use crate::timing::backoff;

const MIN_PAUSE: Duration = Duration::from_millis(100);
const MAX_PAUSE: Duration = Duration::from_secs(5);

/// The backoff of [`Acquire::lead`](crate::Acquire::lead), shared with `distlock run --restart`.
#[derive(Debug)]
pub struct TermBackoff {
    ttl: Duration,
    short_terms: u32,
}

impl TermBackoff {
    /// Creates the backoff for a candidate whose lease lasts `ttl`.
    pub fn new(ttl: Duration) -> Self {
        Self {
            ttl,
            short_terms: 0,
        }
    }

    /// Returns the pause after a term of this length.
    ///
    /// It doubles from 100 ms to 5 s, with jitter, and starts over after a term longer than the TTL.
    pub fn after(&mut self, term: Duration) -> Duration {
        if term > self.ttl {
            self.short_terms = 0;
        }
        self.short_terms = self.short_terms.saturating_add(1);
        backoff(self.short_terms, MIN_PAUSE, MAX_PAUSE)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn term_backoff_doubles_and_resets_after_long_term() {
        let ttl = Duration::from_secs(30);
        let mut backoff = TermBackoff::new(ttl);
        for longest in [100, 200, 400, 800, 1600, 3200, 5000, 5000] {
            let longest = Duration::from_millis(longest);
            assert!((longest / 2..=longest).contains(&backoff.after(ttl)));
        }
        assert!(backoff.after(ttl + MIN_PAUSE) <= MIN_PAUSE);
    }
}
