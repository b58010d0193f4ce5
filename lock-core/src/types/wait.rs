//! How long to wait for a lock.

use std::time::Duration;

/// How long an acquisition waits for a busy lock.
///
/// A [`Duration`] converts to [`Wait::AtMost`], or to [`Wait::No`] if it is zero.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Wait {
    /// Make one attempt, without joining the queue.
    No,
    /// Wait in the queue for at most this long. Zero is the same as [`Wait::No`].
    AtMost(Duration),
    /// Wait in the queue until the lock is granted.
    Forever,
}

impl From<Duration> for Wait {
    fn from(limit: Duration) -> Self {
        if limit.is_zero() {
            Self::No
        } else {
            Self::AtMost(limit)
        }
    }
}
