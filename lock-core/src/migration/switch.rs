//! Switching the fencing tokens from the old store to the new one.

use std::time::Duration;

use super::{
    Both,
    mark::{Mark, Tokens},
    probe,
};
use crate::{
    Claim, Holder, LockKey, Mode, Page, Renewal, SharedAttempt, StoreError, TokenSource,
    host::sleep, store::dispatch,
};

/// A second, in the tokens of a store that takes them from its clock.
const SECOND: u64 = 1_000_000;
/// How far the boundary lies ahead of the old store's clock. It covers servers of one store whose clocks differ.
const MARGIN: u64 = SECOND;
/// How far the new store's clock may be behind. Grants are delayed until it has caught up.
const MAX_LAG: u64 = 2 * SECOND;
/// What a proposed offset adds for the time between the proposal and the switch.
const WEEK: u64 = 7 * 24 * 60 * 60 * SECOND;

/// How often and how long the switch waits for both stores to pass the boundary.
const POLLS: u32 = 100;
const POLL_INTERVAL: Duration = Duration::from_millis(100);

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

impl Both {
    /// Switches the fencing tokens of all processes from the old store's to the new store's.
    ///
    /// Call this when every process uses both stores. Once it has succeeded, processes can drop the old
    /// store, and tokens keep increasing. It takes a few seconds, locks that are held keep their
    /// tokens, and repeating it is harmless. The switch cannot be undone. See [`Both`] for an example.
    ///
    /// # Errors
    ///
    /// Same as [`check_switch`](Self::check_switch).
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the switch may have been recorded, and grants may be delayed for up to
    /// 10 s. Repeat the call.
    pub async fn switch_tokens(&self) -> Result<(), SwitchError> {
        let mark = self.mark.as_ref().ok_or(SwitchError::Unnamed)?;
        let boundary = match self.tokens().await? {
            Tokens::Switched { boundary } => boundary,
            _ => {
                self.check_switch().await?;
                self.record_switch(mark).await?
            }
        };
        for _ in 0..POLLS {
            if probe::token(&self.old).await? > boundary
                && probe::token(&self.new).await? > boundary
            {
                return Ok(());
            }
            sleep(POLL_INTERVAL).await;
        }
        let message = format!(
            "the switch is recorded, but the tokens of both stores have not passed {boundary} yet; check \
             their clocks and `token_offset`, and try again"
        );
        Err(StoreError::transient(message).into())
    }

    /// Checks whether [`switch_tokens`](Self::switch_tokens) would be safe now, without switching.
    ///
    /// It briefly acquires a random key in each store. It cannot detect a process that uses only the
    /// old store but holds no lock at the moment.
    ///
    /// # Errors
    ///
    /// Returns a [`SwitchError`] that names the obstacle.
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe.
    pub async fn check_switch(&self) -> Result<(), SwitchError> {
        self.mark.as_ref().ok_or(SwitchError::Unnamed)?;
        if !self.is_switched().await? {
            self.next_boundary().await?;
        }
        let mut page = Page::default();
        loop {
            let listed = self
                .old
                .named(self.old.store.list("", page.clone()))
                .await?;
            for lock in listed.locks {
                self.check_held_in_both(lock.key).await?;
            }
            page.cursor = listed.next;
            if page.cursor.is_none() {
                return Ok(());
            }
        }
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
            Tokens::New | Tokens::Switched { .. }
        ))
    }

    async fn check_held_in_both(&self, key: LockKey) -> Result<(), SwitchError> {
        let (old, new) = (&self.old, &self.new);
        let holder =
            async || Ok::<_, StoreError>(old.inspect(&key).await?.and_then(|lock| lock.holder));
        let Some(before) = holder().await? else {
            return Ok(());
        };
        let mut owners = old.named(dispatch::holders(&*old.store, &key)).await?;
        let in_new = new.named(dispatch::holders(&*new.store, &key)).await?;
        owners.retain(|owner| !in_new.contains(owner));
        if owners.is_empty() {
            return Ok(());
        }
        // A client of both stores acquires the old one last and releases it first. So an owner that held the
        // old store before and after the new one was read does not use the new one.
        let still_in_old = old.named(dispatch::holders(&*old.store, &key)).await?;
        let is_still_held = owners.iter().any(|owner| still_in_old.contains(owner));
        match holder().await? {
            Some(holder) if is_still_held && holder.token == before.token => {
                let holder = Box::new(holder);
                Err(SwitchError::HeldOnlyInOldStore { key, holder })
            }
            _ => Ok(()),
        }
    }

    /// Returns a boundary above all tokens that the old store has issued, if the new store will pass it.
    async fn next_boundary(&self) -> Result<u64, SwitchError> {
        let [old_has_clock, new_has_clock] = [&self.old, &self.new]
            .map(|side| side.store.capabilities().tokens == TokenSource::ServerClock);
        let old = probe::token(&self.old).await?;
        let new = probe::token(&self.new).await?;
        let boundary = old.saturating_add(if old_has_clock { MARGIN } else { 0 });
        if new > boundary || (new_has_clock && old.saturating_sub(new) <= MAX_LAG) {
            return Ok(boundary);
        }
        Err(SwitchError::TokensBehind {
            new,
            old,
            raise_offset_by: old.saturating_sub(new).saturating_add(WEEK),
        })
    }

    /// Writes the mark while holding its lock, and returns the boundary.
    async fn record_switch(&self, mark: &Mark) -> Result<u64, SwitchError> {
        let claim = probe::claim(&self.new, mark.key.clone());
        if let SharedAttempt::Busy(_) = self.new.acquire(&claim, Mode::Exclusive).await? {
            return Err(StoreError::transient("another process is switching the tokens").into());
        }
        // After an error the lease is left to expire, because the commit may still be in flight.
        let boundary = self.write_mark(mark, &claim).await?;
        self.new.release(&claim, Mode::Exclusive).await?;
        Ok(boundary)
    }

    async fn write_mark(&self, mark: &Mark, claim: &Claim) -> Result<u64, SwitchError> {
        if let Tokens::Switched { boundary } = self.tokens().await? {
            return Ok(boundary);
        }
        let new = &self.new;
        let boundary = self.next_boundary().await?;
        let commit = mark.prepare(new, boundary).await?;
        if let Renewal::Gone { .. } = new.named(new.store.renew(claim)).await? {
            return Err(
                StoreError::transient("the switch took too long, and was not recorded").into(),
            );
        }
        new.named(new.store.set_limit(&mark.key, Some(commit)))
            .await?;
        Ok(boundary)
    }
}
