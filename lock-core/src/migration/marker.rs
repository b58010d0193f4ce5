//! The record of a token switch in the new store, and the rule that follows from it.
//!
//! The marker stores a *boundary*, a token of the old store. A grant whose token in the old store is at most the
//! boundary uses that token. Every later grant uses its token in the new store, which must be above the
//! boundary. So all processes agree on the token of a grant, however long it is held.
//!
//! The process that writes the boundary holds the lock on its key, and no grant is completed in the meantime.
//!
//! Once both stores have passed the boundary, the marker also gets a *seal*, a token of the new store. A grant whose
//! token in the new store is above the seal uses that token, even if the old store has started to count again.

use std::{sync::OnceLock, time::Duration};

use super::{Both, record::Record};
use crate::{DistributedLock, Error, FencingToken, Result, StoreError, host::sleep};

const MAX_NAME_LEN: usize = 64;

/// How often and how long a grant waits for a switch in progress.
const POLLS: u32 = 50;
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Which store's tokens the grants have.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Tokens {
    /// The move has no name, so the new store's tokens always apply.
    New,
    Old,
    /// The boundary is being written. Grants that are already complete keep the old store's tokens.
    Switching,
    Switched(Switch),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Switch {
    pub(super) boundary: u64,
    /// The part of the new store's recorded offset that this process was not opened with.
    missing_offset: u64,
    pub(super) seal: Option<u64>,
}

impl Tokens {
    /// Whether a grant that has these tokens in the two stores uses that of the old one.
    pub(super) fn are_old(self, new: FencingToken, old: FencingToken) -> bool {
        match self {
            Self::New => false,
            Self::Old | Self::Switching => true,
            Self::Switched(Switch { boundary, seal, .. }) => {
                let new = self.with_offset(new).as_u64();
                old.as_u64() <= boundary && seal.is_none_or(|seal| new <= seal)
            }
        }
    }

    /// Whether the grant's token in the new store applies, but an earlier grant may have exceeded it.
    pub(super) fn would_decrease(self, new: FencingToken, old: FencingToken) -> bool {
        let is_behind = |switch: Switch| self.with_offset(new).as_u64() <= switch.boundary;
        matches!(self, Self::Switched(switch) if is_behind(switch)) && !self.are_old(new, old)
    }

    /// Returns the token of a grant that has these tokens in the two stores.
    ///
    /// If the group in the new store is older than the switch, that is the boundary, which no earlier grant exceeds.
    /// This needs the seal: until then, another such group can follow, and the two would share a token.
    pub(super) fn of_grant(self, new: FencingToken, old: FencingToken) -> FencingToken {
        match self {
            _ if self.are_old(new, old) => old,
            Self::Switched(Switch { boundary, .. })
                if self.is_sealed() && self.would_decrease(new, old) =>
            {
                FencingToken::new(boundary).unwrap_or(old)
            }
            _ => self.with_offset(new),
        }
    }

    /// Adds to a token of the new store the part of the recorded offset that this process lacks.
    pub(super) fn with_offset(self, new: FencingToken) -> FencingToken {
        let Self::Switched(switch) = self else {
            return new;
        };
        FencingToken::new(new.as_u64().saturating_add(switch.missing_offset)).unwrap_or(new)
    }

    /// Returns a grant's token as the new store has it, or `None` if the old store has issued it.
    pub(super) fn in_new_store(self, token: FencingToken) -> Option<FencingToken> {
        match self {
            Self::New => Some(token),
            Self::Switched(switch) if token.as_u64() > switch.boundary => {
                FencingToken::new(token.as_u64().saturating_sub(switch.missing_offset))
            }
            _ => None,
        }
    }

    pub(super) fn is_sealed(self) -> bool {
        matches!(self, Self::Switched(Switch { seal: Some(_), .. }))
    }
}

#[derive(Debug)]
pub(super) struct SwitchMarker {
    pub(super) name: String,
    pub(super) boundary: Record,
    pub(super) seal: Record,
    /// The records that this process has already read.
    known_switch: OnceLock<Switch>,
    known_seal: OnceLock<u64>,
}

impl SwitchMarker {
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
            boundary: Record::new(name),
            seal: Record::new(&format!("{name}/seal")),
            known_switch: OnceLock::new(),
            known_seal: OnceLock::new(),
        })
    }

    async fn read(&self, new: &dyn DistributedLock) -> Result<Tokens, StoreError> {
        let switch = match self.known_switch.get() {
            Some(switch) => *switch,
            None => {
                let marker = new.inspect_group(&self.boundary.key).await?;
                let boundary = match marker.limit {
                    Some(high) => self.boundary.read_rest(new, high).await?,
                    None => None,
                };
                let boundary = match boundary {
                    Some(boundary) => boundary,
                    None if marker.members.is_empty() => return Ok(Tokens::Old),
                    None => return Ok(Tokens::Switching),
                };
                let offset = Record::offset().read(new).await?.unwrap_or(0);
                *self.known_switch.get_or_init(|| Switch {
                    boundary,
                    missing_offset: offset.saturating_sub(new.capabilities().token_offset),
                    seal: None,
                })
            }
        };
        if self.known_seal.get().is_none()
            && let Some(seal) = self.seal.read(new).await?
        {
            self.known_seal.get_or_init(|| seal);
        }
        let seal = self.known_seal.get().copied();
        Ok(Tokens::Switched(Switch { seal, ..switch }))
    }
}

impl Both {
    /// Returns which tokens apply. Until the seal has been seen, this takes a request.
    pub(super) async fn tokens(&self) -> Result<Tokens, StoreError> {
        let Some(marker) = &self.marker else {
            return Ok(Tokens::New);
        };
        let tokens = self.new.named(marker.read(&*self.new.store)).await?;
        if let Tokens::Switched(_) = tokens {
            self.metrics.switched();
        }
        Ok(tokens)
    }

    /// Waits for the end of a switch in progress, and returns which tokens apply then.
    pub(super) async fn wait_for_switch(&self) -> Result<Tokens, StoreError> {
        for _ in 0..POLLS {
            sleep(POLL_INTERVAL).await;
            match self.tokens().await? {
                Tokens::Switching => {}
                tokens => return Ok(tokens),
            }
        }
        Err(StoreError::transient(
            "the fencing tokens are being switched to the new store",
        ))
    }
}
