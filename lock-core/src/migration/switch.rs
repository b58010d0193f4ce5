//! Switching the fencing tokens from the old store to the new one.

use std::{sync::Arc, time::Duration};

use super::{
    Both,
    marker::{Switch, SwitchMarker, Tokens},
    probe,
    record::Record,
};
use crate::{
    Asker, Attempt, Claim, Holder, LockKey, Renewal, StoreError, StoreErrorKind, TokenSource,
    host::sleep,
};

/// One second in clock-based tokens.
const SECOND: u64 = 1_000_000;
/// How far the boundary lies ahead of the old store's clock. It covers servers of one store whose clocks differ.
const MARGIN: u64 = SECOND;
/// How far the new store's clock may be behind. Grants are delayed until it has caught up.
const MAX_LAG: u64 = 2 * SECOND;
/// The margin in a proposed offset, which covers the time until the switch.
const WEEK: u64 = 7 * 24 * 60 * 60 * SECOND;

/// How often and how long the switch waits for both stores to pass the boundary.
const POLLS: u32 = 100;
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How many times the switch checks for shared locks that still have an earlier token.
const GROUP_POLLS: u32 = 20;
/// How many such locks an error message names.
const MAX_NAMED: usize = 10;

/// The reason why [`Both::switch_tokens`] did not complete.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum SwitchError {
    /// The move has no [name](Both::with_move), so grants already have the new store's tokens.
    #[error("the move has no name: set `move` in every process first")]
    Unnamed,
    /// A process still uses only the old store. Nothing was changed.
    #[error(
        "lock {key} is held only in the old store, by {}: every process must use both stores first",
        holder.asker
    )]
    HeldOnlyInOldStore {
        /// The lock's key.
        key: LockKey,
        /// The holder in the old store.
        holder: Box<Holder>,
    },
    /// A process that uses only the old store waits for a lock. Nothing was changed.
    #[error(
        "lock {key} is awaited only in the old store, by {asker}: every process must use both stores first"
    )]
    #[non_exhaustive]
    AwaitedOnlyInOldStore {
        /// The lock's key.
        key: LockKey,
        /// The waiting process.
        asker: Arc<Asker>,
    },
    /// A process briefly used a lock in the old store, and was never seen in the new one. Nothing was
    /// changed.
    #[error(
        "lock {key} was used in the old store by {asker}, which was not seen in the new store: check \
         that this process uses both stores, and try again"
    )]
    #[non_exhaustive]
    Unverified {
        /// The lock's key.
        key: LockKey,
        /// The process.
        asker: Arc<Asker>,
    },
    /// The new store lacks a limit override of the old one. Nothing was changed.
    #[error(
        "lock {key} has the limit {limit} only in the old store: set or clear it with the settings of the move"
    )]
    #[non_exhaustive]
    LimitOnlyInOldStore {
        /// The lock's key.
        key: LockKey,
        /// The override in the old store.
        limit: u32,
    },
    /// The switch is recorded, but a process without the old store would join these locks with another
    /// token than their holders have. They are shared, or their owner has several holds in the store.
    #[error(
        "the switch is recorded, but locks that are shared or held more than once still have tokens from before \
         it: {}; let all their holders release them, and try again",
        name_locks(locks)
    )]
    #[non_exhaustive]
    SharedAcrossSwitch {
        /// The locks, each with one of its holders.
        locks: Vec<(LockKey, Arc<Asker>)>,
    },
    /// The switch was recorded with a smaller [offset](crate::TokenOffset) than this process has.
    #[error(
        "`token_offset` is {configured}, but the switch was recorded with {recorded}: every process must \
         use the same value"
    )]
    #[non_exhaustive]
    OffsetDiffers {
        /// The offset of this process.
        configured: u64,
        /// The offset in the new store.
        recorded: u64,
    },
    /// The new store's tokens are too small. Nothing was changed.
    #[error(
        "the new store's tokens ({new}) are behind the old store's ({old}): raise its `token_offset` by \
         {raise_offset_by} in every process first"
    )]
    TokensBehind {
        /// A current token of the new store.
        new: u64,
        /// A current token of the old store.
        old: u64,
        /// An increase of the new store's [offset](crate::TokenOffset) that leaves a week for the
        /// switch.
        raise_offset_by: u64,
    },
    /// A store failed. The switch may have been recorded, and repeating the call completes it.
    #[error(transparent)]
    Store(#[from] StoreError),
}

fn name_locks(locks: &[(LockKey, Arc<Asker>)]) -> String {
    let named = locks.iter().take(MAX_NAMED);
    let named = named.map(|(key, asker)| format!("lock {key}, held by {asker}"));
    let more = (locks.len() > MAX_NAMED).then(|| format!("{} more", locks.len() - MAX_NAMED));
    Vec::from_iter(named.chain(more)).join("; ")
}

impl Both {
    /// Switches the fencing tokens of all processes from the old store's to the new store's.
    ///
    /// Call this when every process uses both stores. Once it has succeeded, processes can drop the old
    /// store, and tokens keep increasing. It takes a few seconds, and locks that are held keep their
    /// tokens. It also records the new store's [offset](crate::TokenOffset) there. The switch cannot be
    /// undone, and repeating the call repeats its checks. See [`Both`] for an example.
    ///
    /// # Errors
    ///
    /// Same as [`check_switch`](Self::check_switch).
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the switch may have been recorded, and no lock may be granted for up to
    /// 10 s. Repeat the call.
    pub async fn switch_tokens(&self) -> Result<(), SwitchError> {
        let marker = self.marker.as_ref().ok_or(SwitchError::Unnamed)?;
        if self.check_start().await?.is_none() {
            self.record_switch(marker).await?;
        }
        let Tokens::Switched(switch) = self.tokens().await? else {
            return Err(StoreError::transient(
                "the new store has lost the switch record; try again",
            )
            .into());
        };
        let seal = self.pass_boundary(switch).await?;
        if switch.seal.is_none() {
            let new = &self.new;
            new.named(marker.seal.write(&*new.store, seal)).await?;
        }
        self.check_groups(switch).await
    }

    /// Runs the checks of [`switch_tokens`](Self::switch_tokens), without switching.
    ///
    /// After the switch, it checks that processes can drop the old store. It briefly acquires a random
    /// key in each store. It cannot detect a process that uses only the old store but neither holds nor
    /// awaits a lock at the moment, or the limit override of a lock that is not in use.
    ///
    /// # Errors
    ///
    /// Returns a [`SwitchError`] that names the obstacle.
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe.
    pub async fn check_switch(&self) -> Result<(), SwitchError> {
        self.marker.as_ref().ok_or(SwitchError::Unnamed)?;
        let Some(switch) = self.check_start().await? else {
            return Ok(());
        };
        self.pass_boundary(switch).await?;
        self.check_groups(switch).await
    }

    /// Returns whether new grants have the new store's tokens, or will within seconds.
    ///
    /// # Errors
    ///
    /// Returns the new store's error.
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe.
    pub async fn is_switched(&self) -> Result<bool, StoreError> {
        Ok(matches!(
            self.tokens().await?,
            Tokens::New | Tokens::Switched(_)
        ))
    }

    /// Runs the checks that precede any change, and returns the switch if it is already recorded.
    async fn check_start(&self) -> Result<Option<Switch>, SwitchError> {
        let switch = match self.tokens().await? {
            Tokens::Switched(switch) => self.check_offset().await.map(|()| Some(switch))?,
            _ => {
                self.check_old_tokens().await?;
                self.next_boundary().await.map(|_| None)?
            }
        };
        self.check_processes().await?;
        self.check_limits().await?;
        Ok(switch)
    }

    /// Checks that the old store's tokens increase across keys. Otherwise a new key's token cannot serve as the
    /// boundary.
    async fn check_old_tokens(&self) -> Result<(), StoreError> {
        let first = probe::token(&self.old).await?;
        for _ in 0..POLLS {
            if probe::token(&self.old).await? > first {
                return Ok(());
            }
            sleep(POLL_INTERVAL).await;
        }
        Err(self.old.name_error(StoreError::new(
            StoreErrorKind::NotSupported,
            "its tokens do not increase across keys, so a move cannot continue them; nothing was changed",
        )))
    }

    async fn check_offset(&self) -> Result<(), SwitchError> {
        let configured = self.new.store.capabilities().token_offset;
        match self.recorded_offset().await? {
            Some(recorded) if recorded < configured => Err(SwitchError::OffsetDiffers {
                configured,
                recorded,
            }),
            _ => Ok(()),
        }
    }

    async fn recorded_offset(&self) -> Result<Option<u64>, StoreError> {
        let (new, record) = (&self.new, Record::offset());
        new.named(record.read(&*new.store)).await
    }

    /// Waits until both stores have passed the boundary, and returns a later token of the new store.
    async fn pass_boundary(&self, switch: Switch) -> Result<u64, StoreError> {
        let Switch { boundary, seal, .. } = switch;
        for _ in 0..POLLS {
            // After the seal, the old store's tokens no longer matter.
            if seal.is_some() || probe::token(&self.old).await?.as_u64() > boundary {
                let new = Tokens::Switched(switch).with_offset(probe::token(&self.new).await?);
                if new.as_u64() > boundary {
                    return Ok(new.as_u64());
                }
            }
            sleep(POLL_INTERVAL).await;
        }
        Err(StoreError::transient(format!(
            "the switch is recorded, but the tokens of both stores have not passed {boundary} yet; check \
             their clocks and `token_offset`, and try again"
        )))
    }

    async fn check_groups(&self, switch: Switch) -> Result<(), SwitchError> {
        let mut locks = Vec::new();
        for _ in 0..GROUP_POLLS {
            locks = self.groups_up_to(switch.boundary).await?;
            if locks.is_empty() {
                return Ok(());
            }
            sleep(POLL_INTERVAL).await;
        }
        Err(SwitchError::SharedAcrossSwitch { locks })
    }

    /// Returns a boundary above all tokens that the old store has issued, if the new store will pass it.
    async fn next_boundary(&self) -> Result<u64, SwitchError> {
        let [old_has_clock, new_has_clock] = [&self.old, &self.new]
            .map(|side| side.store.capabilities().tokens == TokenSource::ServerClock);
        let old = probe::token(&self.old).await?.as_u64();
        let new = probe::token(&self.new).await?.as_u64();
        let margin = MARGIN + self.old.store.capabilities().clock_error.as_micros() as u64;
        let boundary = old.saturating_add(if old_has_clock { margin } else { 0 });
        if new > boundary || (new_has_clock && old.saturating_sub(new) <= MAX_LAG) {
            return Ok(boundary);
        }
        // The setting takes effect only above what an earlier move has recorded.
        let store = self.new.store.capabilities();
        let recorded = store.token_offset - store.configured_offset;
        Err(SwitchError::TokensBehind {
            new,
            old,
            raise_offset_by: old.saturating_sub(new).saturating_add(recorded + WEEK),
        })
    }

    /// Writes the offset and the boundary while holding the boundary's lock.
    async fn record_switch(&self, marker: &SwitchMarker) -> Result<(), SwitchError> {
        let claim = probe::claim(&self.new, marker.boundary.key.clone());
        if let Attempt::Busy(_) = self.new.acquire(&claim).await? {
            return Err(StoreError::transient("another process is switching the tokens").into());
        }
        // After an error the lease is left to expire, because the commit may still be in flight.
        self.write_marker(marker, &claim).await?;
        self.new.release(&claim).await?;
        Ok(())
    }

    async fn write_marker(&self, marker: &SwitchMarker, claim: &Claim) -> Result<(), SwitchError> {
        if let Tokens::Switched(_) = self.tokens().await? {
            return Ok(());
        }
        let (new, store) = (&self.new, &*self.new.store);
        let boundary = self.next_boundary().await?;
        let offset = store.capabilities().token_offset;
        if self.recorded_offset().await? < Some(offset) {
            new.named(Record::offset().write(store, offset)).await?;
        }
        let commit = new.named(marker.boundary.prepare(store, boundary)).await?;
        // A later failover that loses the offset also loses the prepared half of the boundary.
        if self.recorded_offset().await? < Some(offset) {
            return Err(StoreError::transient(
                "the new store has lost the offset record; try again",
            )
            .into());
        }
        if let Renewal::Gone { .. } = new.named(store.renew(claim)).await? {
            return Err(
                StoreError::transient("the switch took too long, and was not recorded").into(),
            );
        }
        Ok(new
            .named(store.set_limit(&marker.boundary.key, Some(commit)))
            .await?)
    }
}
