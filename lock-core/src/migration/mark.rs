//! The record of a token switch in the new store, and the rule that follows from it.
//!
//! The mark stores a *boundary*, a token of the old store. A grant whose token in the old store is at most the
//! boundary uses that token. Every later grant uses its token in the new store, which must be above the
//! boundary. So all processes agree on the token of a grant, however long it is held.
//!
//! The boundary is kept in two limit overrides, the only values that a store keeps without a lease. Whoever
//! writes them holds the lock on the first key, and no grant is completed in the meantime.

use std::{num::NonZeroU32, sync::OnceLock, time::Duration};

use super::{Both, side::Side};
use crate::{Error, FencingToken, LockKey, Result, StoreError, host::sleep};

const MAX_NAME_LEN: usize = 64;

/// The bits of the boundary in each override. One is added, because a limit cannot be zero.
const BITS: u32 = 30;

/// How often and how long a grant waits for a switch in progress.
const POLLS: u32 = 50;
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Which store's tokens the grants have.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Tokens {
    /// The move has no name.
    New,
    Old,
    /// The boundary is being written. Grants that are already complete keep the old store's tokens.
    Switching,
    Switched {
        boundary: u64,
    },
}

impl Tokens {
    /// Whether a grant that has `old` as its token in the old store uses that one.
    pub(super) fn are_old(self, old: FencingToken) -> bool {
        match self {
            Self::New => false,
            Self::Old | Self::Switching => true,
            Self::Switched { boundary } => old.as_u64() <= boundary,
        }
    }

    /// Whether a grant would get a token that an earlier grant may have exceeded.
    pub(super) fn would_decrease(self, new: FencingToken, old: FencingToken) -> bool {
        matches!(self, Self::Switched { boundary } if old.as_u64() > boundary && new.as_u64() <= boundary)
    }
}

#[derive(Debug)]
pub(super) struct Mark {
    pub(super) name: String,
    /// Has the high bits of the boundary. Writing them commits the switch.
    pub(super) key: LockKey,
    low_key: LockKey,
    boundary: OnceLock<u64>,
}

impl Mark {
    pub(super) fn new(name: &str) -> Result<Self> {
        let is_allowed = |c: char| c.is_ascii_alphanumeric() || "._-".contains(c);
        if !(1..=MAX_NAME_LEN).contains(&name.len()) || !name.chars().all(is_allowed) {
            let what = format!(
                "the name of a move must be 1 to {MAX_NAME_LEN} ASCII letters, digits, `.`, `_` or `-`"
            );
            return Err(Error::InvalidConfig { what });
        }
        Ok(Self {
            name: name.to_owned(),
            key: LockKey::new(format!("distlock/moved/{name}"))?,
            low_key: LockKey::new(format!("distlock/moved/{name}/low"))?,
            boundary: OnceLock::new(),
        })
    }

    async fn read(&self, new: &Side) -> Result<Tokens, StoreError> {
        if let Some(&boundary) = self.boundary.get() {
            return Ok(Tokens::Switched { boundary });
        }
        let mark = new.named(new.store.inspect_group(&self.key)).await?;
        let Some(high) = mark.limit else {
            return Ok(if mark.members.is_empty() {
                Tokens::Old
            } else {
                Tokens::Switching
            });
        };
        let Some(low) = new
            .named(new.store.inspect_group(&self.low_key))
            .await?
            .limit
        else {
            let message = format!(
                "the record of the switch is damaged: {} has no limit",
                self.low_key
            );
            return Err(new.name_error(StoreError::permanent(message)));
        };
        let boundary = u64::from(high.get() - 1) << BITS | u64::from(low.get() - 1);
        let boundary = *self.boundary.get_or_init(|| boundary);
        Ok(Tokens::Switched { boundary })
    }

    /// Writes the low bits of the boundary, and returns the limit of [`Self::key`] that commits it.
    pub(super) async fn prepare(
        &self,
        new: &Side,
        boundary: u64,
    ) -> Result<NonZeroU32, StoreError> {
        if boundary >> (2 * BITS) != 0 {
            return Err(StoreError::permanent(
                "the old store's tokens are too large to switch",
            ));
        }
        let [high, low] = [boundary >> BITS, boundary % (1 << BITS)]
            .map(|bits| NonZeroU32::MIN.saturating_add(bits as u32));
        new.named(new.store.set_limit(&self.low_key, Some(low)))
            .await?;
        Ok(high)
    }
}

impl Both {
    /// Returns which tokens apply. Until the switch has been seen, this takes a request.
    pub(super) async fn tokens(&self) -> Result<Tokens, StoreError> {
        let Some(mark) = &self.mark else {
            return Ok(Tokens::New);
        };
        let tokens = mark.read(&self.new).await?;
        if let Tokens::Switched { .. } = tokens {
            self.metrics.switched();
        }
        Ok(tokens)
    }

    /// Like [`Self::tokens`], but waits for a switch in progress.
    pub(super) async fn settled_tokens(&self) -> Result<Tokens, StoreError> {
        for _ in 0..POLLS {
            match self.tokens().await? {
                Tokens::Switching => sleep(POLL_INTERVAL).await,
                tokens => return Ok(tokens),
            }
        }
        Err(StoreError::transient(
            "the fencing tokens are being switched to the new store",
        ))
    }
}
