//! Shared locks in a store that keeps each lock in a row: load it, decide here, and compare-and-swap.

use std::{fmt, sync::Arc, time::Duration};

use async_trait::async_trait;

use super::{Change, Group, KeyBatcher, LockState, Outcome, jitter};
use crate::{
    Claim, FencingToken, HoldId, LockKey, Mode, OwnerId, Release, SharedRenewal, StoreError, Ttl,
    host::{Instant, sleep},
};

/// How many waiters at the front of a queue are loaded for a change.
pub const FRONT: usize = 64;

/// How many conflicts a change loses before it takes precedence over new ones.
const PAUSED_TRIES: u32 = 3;

/// The waiters that must be loaded besides the [`FRONT`] of the queue.
#[derive(Clone, Debug, Default)]
pub struct Focus {
    /// The waiters with these holds.
    pub holds: Vec<HoldId>,
    /// All waiters of these owners.
    pub owners: Vec<OwnerId>,
}

/// The new state of a lock.
#[derive(Debug)]
pub struct Update<'a> {
    /// The holders when it was loaded.
    pub before: Option<&'a Group>,
    pub state: &'a LockState,
    /// The claims that have entered, and leave the queue.
    pub entered: Vec<HoldId>,
}

impl<'a> Update<'a> {
    /// The update after `changes` had these `outcomes`.
    pub fn new(
        before: Option<&'a Group>,
        state: &'a LockState,
        changes: &[Change],
        outcomes: &[Outcome],
    ) -> Self {
        let entered = changes
            .iter()
            .zip(outcomes)
            .filter_map(|(change, outcome)| {
                matches!(outcome, Outcome::Member(_)).then_some(entering(change)?.hold)
            });
        Self {
            before,
            state,
            entered: entered.collect(),
        }
    }
}

/// The result of a compare-and-swap.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Written {
    Done,
    /// The row has changed, or is locked.
    Changed,
    /// A transaction relies on the lock, so no new grant is possible.
    Pinned,
}

/// How a store reads and writes the row of a lock.
#[async_trait]
pub trait Rows: fmt::Debug + Send + Sync + 'static {
    /// What identifies the row as it was loaded.
    type Version: Send;

    /// Loads a lock; with `focus`, only a part of a long queue.
    async fn load(
        &self,
        key: &LockKey,
        focus: Option<Focus>,
    ) -> Result<(LockState, Self::Version), StoreError>;

    /// Loads a lock as it is before `changes`. A store may save a round trip by writing their expected result in the
    /// same request. So it also returns whether an earlier copy of the request may have been applied.
    ///
    /// With `is_starving`, the changes have lost several conflicts, and it is safe to resend them.
    async fn load_for(
        &self,
        key: &LockKey,
        changes: &[Change],
        _is_starving: bool,
    ) -> Result<(LockState, Self::Version, bool), StoreError> {
        let (state, version) = self.load(key, Some(Focus::of(changes))).await?;
        Ok((state, version, false))
    }

    /// Writes the holders if the row is unchanged, and notifies the waiters that may enter. Also returns whether
    /// an earlier copy of the request may have been applied.
    async fn store_if_unchanged(
        &self,
        key: &LockKey,
        version: Self::Version,
        update: Update<'_>,
    ) -> Result<(Written, bool), StoreError>;

    /// How long a change is retried while others change the row.
    fn timeout(&self) -> Duration;
}

/// Applies changes to the locks of a store, in one batch per lock.
#[derive(Debug)]
pub struct RowEngine<R> {
    rows: Arc<R>,
    batches: KeyBatcher<LockKey, Change, Outcome>,
}

impl<R: Rows> RowEngine<R> {
    pub fn new(rows: R) -> Self {
        Self {
            rows: Arc::new(rows),
            batches: KeyBatcher::default(),
        }
    }

    pub fn rows(&self) -> &R {
        &self.rows
    }

    /// Makes a change, if it can be made.
    pub async fn change(&self, key: &LockKey, change: Change) -> Result<Outcome, StoreError> {
        let (rows, lock) = (self.rows.clone(), key.clone());
        let serve = move |changes: Vec<Change>| {
            let (rows, key) = (rows.clone(), lock.clone());
            async move { apply(&*rows, &key, &changes).await }
        };
        self.batches.send(key.clone(), change, serve).await
    }

    /// Extends the lease of one hold, and downgrades it if `mode` is smaller.
    pub async fn renew(
        &self,
        claim: &Claim,
        mode: Mode,
        ttl: Ttl,
    ) -> Result<SharedRenewal, StoreError> {
        let renew = Change::Renew(claim.clone(), mode, ttl);
        Ok(match self.change(&claim.key, renew).await? {
            Outcome::Member(membership) => SharedRenewal::Renewed(membership),
            outcome => SharedRenewal::Gone {
                taken_over: outcome == Outcome::Gone { taken_over: true },
            },
        })
    }

    /// Ends one hold in a group.
    pub async fn leave(&self, claim: &Claim) -> Result<Release, StoreError> {
        let leave = Change::Leave(claim.clone());
        Ok(match self.change(&claim.key, leave).await? {
            Outcome::Left(holds) => Release::Released { holds },
            _ => Release::NotHeld,
        })
    }

    /// Ends all holds of an owner. Returns whether it had any.
    pub async fn remove(&self, key: &LockKey, owner: OwnerId) -> Result<bool, StoreError> {
        Ok(self.change(key, Change::Remove(owner)).await? != Outcome::NotHeld)
    }

    /// Asks the current members of a grant to release it. Returns whether that grant still exists.
    pub async fn request_release(
        &self,
        key: &LockKey,
        token: FencingToken,
        reason: &str,
    ) -> Result<bool, StoreError> {
        let request = Change::RequestRelease(token, reason.into());
        Ok(self.change(key, request).await? == Outcome::Requested)
    }
}

impl Focus {
    /// The waiters that matter for these changes.
    pub fn of(changes: &[Change]) -> Self {
        Self::on(changes.iter().filter_map(entering))
    }

    /// The waiters that matter for attempts of these claims.
    pub fn on<'a>(claims: impl Iterator<Item = &'a Claim> + Clone) -> Self {
        let reentrant = claims.clone().filter(|claim| !claim.is_only_hold());
        Self {
            holds: claims.map(|claim| claim.hold).collect(),
            owners: reentrant.map(|claim| claim.owner).collect(),
        }
    }
}

fn entering(change: &Change) -> Option<&Claim> {
    match change {
        Change::Enter(claim, ..) => Some(claim),
        _ => None,
    }
}

/// Whether a change applies to the current holder instead of a specific hold.
fn is_override(change: &Change) -> bool {
    matches!(change, Change::Remove(_) | Change::RequestRelease(..))
}

/// The error for a request that was resent, and whose second copy found nothing to change.
pub fn outcome_unknown() -> StoreError {
    StoreError::transient("the connection broke during the request, which may have been applied")
}

/// Applies changes to a lock, and retries while others change it at the same time.
async fn apply<R: Rows>(
    rows: &R,
    key: &LockKey,
    changes: &[Change],
) -> Result<Vec<Outcome>, StoreError> {
    let begin = Instant::now();
    let mut may_be_applied = false;
    for tries in 1.. {
        let is_starving = tries > PAUSED_TRIES && !changes.iter().any(is_override);
        let (mut state, version, repeated) = rows.load_for(key, changes, is_starving).await?;
        may_be_applied |= repeated;
        let before = state.group.clone();
        let outcomes: Vec<_> = changes.iter().map(|change| state.change(change)).collect();
        if state.group == before {
            if may_be_applied && outcomes.contains(&Outcome::NotHeld) {
                return Err(outcome_unknown());
            }
            return Ok(outcomes);
        }
        let update = Update::new(before.as_ref(), &state, changes, &outcomes);
        let (written, repeated) = rows.store_if_unchanged(key, version, update).await?;
        may_be_applied |= repeated;
        match written {
            Written::Done => return Ok(outcomes),
            // Another try could reach an owner that has joined since the first copy was applied.
            _ if repeated && changes.iter().any(is_override) => return Err(outcome_unknown()),
            // No new grant is possible, but other changes are, so each is tried by itself.
            Written::Pinned if changes.len() > 1 => {
                let mut outcomes = Vec::new();
                for change in changes.chunks(1) {
                    outcomes.extend(Box::pin(apply(rows, key, change)).await?);
                }
                return Ok(outcomes);
            }
            Written::Pinned => {
                state.group = before;
                return Ok(changes.iter().map(|change| state.refusal(change)).collect());
            }
            Written::Changed if begin.elapsed() > rows.timeout() => break,
            Written::Changed => {
                if let Some(pause) = conflict_pause(tries) {
                    sleep(pause).await;
                }
            }
        }
    }
    let message = "other sessions keep locking or changing the row of the lock";
    Err(StoreError::transient(message))
}

/// The pause after a conflict. A change that has lost several times retries at once, so that it does not fall
/// behind new ones. If even that keeps failing, a transaction has probably locked the row.
pub fn conflict_pause(tries: u32) -> Option<Duration> {
    match tries {
        ..=PAUSED_TRIES => Some(jitter(Duration::from_millis(2) * tries)),
        _ if tries <= 20 => None,
        _ => Some(jitter(Duration::from_millis(20))),
    }
}
