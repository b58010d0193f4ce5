//! Fencing tokens.

use std::{fmt, num::NonZeroU64, str::FromStr};

use serde::{Deserialize, Serialize};

/// A number that increases with every grant of a key. Reacquiring and renewing keep it.
///
/// A resource that tracks the largest token it has seen and rejects smaller ones is safe from a
/// holder that keeps writing after its lease expires. A token is never zero, so a resource can use
/// zero to mean "none yet". The idea is Gray and Cheriton's, and the name is Kleppmann's ("How to
/// do distributed locking", 2016).
///
/// # Examples
///
/// ```
/// # use lock_core as distlock;
/// use distlock::FencingToken;
///
/// let token: FencingToken = "41".parse().unwrap();
/// assert!(FencingToken::new(42).unwrap() > token);
/// assert_eq!(FencingToken::new(0), None);
/// ```
#[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(transparent)]
pub struct FencingToken(NonZeroU64);

impl FencingToken {
    /// Creates a token from a number, or returns `None` if it is zero.
    pub const fn new(number: u64) -> Option<Self> {
        match NonZeroU64::new(number) {
            Some(number) => Some(Self(number)),
            None => None,
        }
    }

    /// Returns the token as a number.
    pub const fn as_u64(self) -> u64 {
        self.0.get()
    }
}

impl fmt::Display for FencingToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.0, f)
    }
}

impl fmt::Debug for FencingToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.0, f)
    }
}

impl FromStr for FencingToken {
    type Err = std::num::ParseIntError;
    fn from_str(text: &str) -> Result<Self, Self::Err> {
        text.parse().map(Self)
    }
}

impl From<FencingToken> for u64 {
    fn from(token: FencingToken) -> Self {
        token.as_u64()
    }
}
