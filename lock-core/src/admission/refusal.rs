//! Why an attempt was not granted.

use crate::{Busy, StoreError};

/// The outcome of an attempt that did not get the lock, but may be repeated.
#[derive(Clone, Debug)]
pub(crate) enum Refusal {
    /// Another owner holds the lock, or a waiter is ahead.
    Busy(Busy),
    /// The store had a transient failure, so the state of the lock is unknown.
    Failure(StoreError),
}

impl Refusal {
    /// A busy lock whose holder and queue are unknown.
    pub(crate) fn busy_without_details() -> Self {
        Self::Busy(Busy::default())
    }

    pub(crate) fn as_busy(&self) -> Option<&Busy> {
        match self {
            Self::Busy(busy) => Some(busy),
            Self::Failure(_) => None,
        }
    }

    pub(crate) fn into_busy(self) -> Option<Busy> {
        match self {
            Self::Busy(busy) => Some(busy),
            Self::Failure(_) => None,
        }
    }

    pub(crate) fn is_failure(&self) -> bool {
        matches!(self, Self::Failure(_))
    }
}
