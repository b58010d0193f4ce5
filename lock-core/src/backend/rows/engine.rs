//! Locks in a store that keeps each lock in a row: load it, decide here, and compare-and-swap.

use std::{
    fmt,
    num::NonZeroU32,
    sync::{Arc, Weak},
    time::Duration,
};

use async_trait::async_trait;

use super::{Capacity, Change, Group, LockState, Outcome, Queue, QueueUpdate};
use crate::{
    Claim, FencingToken, HoldId, LockKey, Mode, OwnerId, Release, Renewal, StoreError, Ttl,
    backend::{KeyBatcher, jitter},
    host::{Instant, sleep},
};

/// How many waiters at the front of a queue are loaded for a change.
pub const FRONT: usize = 64;

/// How many conflicts are followed by a backoff. Later retries are immediate, to take precedence over new changes.
const TRIES_WITH_BACKOFF: u32 = 3;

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
    /// The holders at the time of the load.
    pub before: Option<&'a Group>,
    pub state: &'a LockState,
    /// The requests that were granted, which leave the queue.
    pub entered: Vec<HoldId>,
    /// Empty unless the store has a [`Rows::queue`].
    pub queue: QueueUpdate,
}

impl<'a> Update<'a> {
    /// Creates the update for `changes` and their `outcomes`.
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
                matches!(outcome, Outcome::Member(_)).then_some(acquire_request(change)?.hold)
            });
        Self {
            before,
            state,
            entered: entered.collect(),
            queue: QueueUpdate::default(),
        }
    }
}

/// The reply to a request that may have been resent.
#[derive(Clone, Debug)]
pub struct Sent<T> {
    pub reply: T,
    /// Whether an earlier copy of the request may have been applied.
    pub is_repeated: bool,
}

impl<T> Sent<T> {
    /// The reply to a request that was sent once, or that writes nothing.
    pub fn once(reply: T) -> Self {
        Self {
            reply,
            is_repeated: false,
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

/// The result of [`Rows::try_at_once`].
#[derive(Clone, Debug)]
pub enum Tried {
    Done(Outcome),
    /// The request changed nothing.
    Missed,
    /// The request found nothing to change, but an earlier copy may have been applied.
    Unknown,
}

/// How a store reads and writes the row of a lock.
///
/// A write that is resent must wait for a commit of its own. Its first copy may be visible before it is durable.
#[async_trait]
pub trait Rows: fmt::Debug + Send + Sync + 'static {
    /// Identifies the loaded state of a row, for the compare-and-swap.
    type Version: Send;

    /// Whether a load can miss recent writes, as on a cluster. Then only a write proves that a hold is gone, since it
    /// fails if the row has changed. It also keeps a delayed renewal from reviving the hold.
    const MAY_READ_STALE: bool = false;

    /// Tries the only change of a batch in a single request, without a load.
    async fn try_at_once(&self, _key: &LockKey, _change: &Change) -> Result<Tried, StoreError> {
        Ok(Tried::Missed)
    }

    /// Extends the lease of a shared hold in one request, which no concurrent change of other members can make fail.
    /// Returns `None` if it has neither renewed the hold in exactly this mode nor proven that it is gone; the engine
    /// then loads the lock and decides.
    ///
    /// Such renewals must not make [`Rows::store_if_unchanged`] fail either, or they would starve all other changes of
    /// a large group. That write keeps the longer lease of each member.
    async fn extend(&self, _claim: &Claim, _ttl: Ttl) -> Result<Option<Outcome>, StoreError> {
        Ok(None)
    }

    /// Loads a lock; with `focus`, only a part of a long queue.
    async fn load(
        &self,
        key: &LockKey,
        focus: Option<Focus>,
    ) -> Result<(LockState, Self::Version), StoreError>;

    /// Loads a lock as it is before `changes`. A store may save a round trip by writing their expected result in the
    /// same request.
    async fn load_for(
        &self,
        key: &LockKey,
        changes: &[Change],
    ) -> Result<Sent<(LockState, Self::Version)>, StoreError> {
        let loaded = self.load(key, Some(Focus::of(changes))).await?;
        Ok(Sent::once(loaded))
    }

    /// Writes the holders unless a conflicting change was made since the load, and notifies the waiters that are next.
    async fn store_if_unchanged(
        &self,
        key: &LockKey,
        version: Self::Version,
        update: Update<'_>,
    ) -> Result<Sent<Written>, StoreError>;

    /// Returns the loaded queue if the engine manages it, or `None` if the store adds and removes waiters itself.
    fn queue(_version: &mut Self::Version) -> Option<&mut Queue> {
        None
    }

    /// The limits for a store with a [`Rows::queue`], once a batch has been losing conflicts for this long.
    fn capacity(_contended_for: Duration) -> Capacity {
        Capacity::UNLIMITED
    }

    /// Completes a batch that leaves the row as it is, by writing [`Update::queue`]. That must be safe to repeat.
    async fn store_queue(
        &self,
        _key: &LockKey,
        _version: Self::Version,
        _update: Update<'_>,
    ) -> Result<Written, StoreError> {
        Ok(Written::Done)
    }

    /// How long a change is retried while others change the row.
    fn timeout(&self) -> Duration;
}

/// Applies changes to the locks of a store, in one batch per lock.
#[derive(Debug)]
pub struct RowEngine<R> {
    rows: Arc<R>,
    batches: KeyBatcher<LockKey, (Change, Caller), Outcome>,
}

/// Alive while the caller of a change awaits its outcome.
type Caller = Weak<()>;

impl<R: Rows> RowEngine<R> {
    pub fn new(rows: R) -> Self {
        Self {
            rows: Arc::new(rows),
            batches: KeyBatcher::default(),
        }
    }

    pub fn rows(&self) -> &Arc<R> {
        &self.rows
    }

    /// Applies a change as part of the lock's next batch.
    pub async fn change(&self, key: &LockKey, change: Change) -> Result<Outcome, StoreError> {
        let (rows, lock) = (self.rows.clone(), key.clone());
        let serve = move |requests: Vec<(Change, Caller)>| {
            let (rows, key) = (rows.clone(), lock.clone());
            let (changes, callers): (Vec<_>, Vec<_>) = requests.into_iter().unzip();
            async move { apply(&*rows, &key, &changes, &callers).await }
        };
        let caller = Arc::new(());
        let request = (change, Arc::downgrade(&caller));
        self.batches.send(key.clone(), request, serve).await
    }

    /// Extends the lease of one hold, and downgrades it if the request's mode is smaller.
    pub async fn renew(&self, claim: &Claim, ttl: Ttl) -> Result<Renewal, StoreError> {
        let extended = match claim.mode {
            Mode::Shared { .. } => self.rows.extend(claim, ttl).await?,
            Mode::Exclusive => None,
        };
        let outcome = match extended {
            Some(outcome) => outcome,
            None => {
                self.change(&claim.key, Change::Renew(claim.clone(), ttl))
                    .await?
            }
        };
        Ok(match outcome {
            Outcome::Member(membership) => membership.renewed(claim),
            outcome => Renewal::Gone {
                taken_over: outcome == Outcome::Gone { taken_over: true },
            },
        })
    }

    /// See [`DistributedLock::shorten`](crate::DistributedLock::shorten).
    pub async fn shorten(&self, claim: &Claim) -> Result<(), StoreError> {
        let change = Change::Shorten(claim.clone());
        self.change(&claim.key, change).await.map(drop)
    }

    /// Releases one hold, or removes its request from a [`Rows::queue`].
    pub async fn leave(&self, claim: &Claim) -> Result<Release, StoreError> {
        let leave = Change::Leave(claim.clone());
        Ok(match self.change(&claim.key, leave).await? {
            Outcome::Left(holds) => Release::Released { holds },
            Outcome::Withdrawn => Release::Withdrawn,
            _ => Release::NotHeld,
        })
    }

    /// Releases all holds of an owner. Returns whether it had any.
    pub async fn remove(&self, key: &LockKey, owner: OwnerId) -> Result<bool, StoreError> {
        Ok(self.change(key, Change::Remove(owner)).await? != Outcome::NotHeld)
    }

    /// Asks the current members of a grant to release it. Returns whether that grant still exists.
    pub async fn request_release(
        &self,
        key: &LockKey,
        token: impl Into<Option<FencingToken>>,
        reason: &str,
    ) -> Result<bool, StoreError> {
        let request = Change::RequestRelease(token.into(), reason.into());
        Ok(self.change(key, request).await? == Outcome::Done)
    }

    /// Releases all holds of a grant. Returns whether that grant still existed.
    pub async fn force_release(
        &self,
        key: &LockKey,
        token: Option<FencingToken>,
    ) -> Result<bool, StoreError> {
        Ok(self.change(key, Change::ForceRelease(token)).await? != Outcome::NotHeld)
    }

    /// Sets the limit of a store that keeps it in the row.
    pub async fn set_limit(
        &self,
        key: &LockKey,
        limit: Option<NonZeroU32>,
    ) -> Result<(), StoreError> {
        self.change(key, Change::SetLimit(limit)).await.map(drop)
    }
}

impl Focus {
    /// Selects the waiters needed to decide these changes.
    pub fn of(changes: &[Change]) -> Self {
        Self::on(changes.iter().filter_map(acquire_request))
    }

    /// Selects the waiters needed to decide these lock requests.
    #[expect(
        clippy::disallowed_methods,
        reason = "it only selects waiters to notify"
    )]
    pub fn on<'a>(claims: impl Iterator<Item = &'a Claim> + Clone) -> Self {
        let reentrant = claims.clone().filter(|claim| !claim.is_only_hold());
        Self {
            holds: claims.map(|claim| claim.hold).collect(),
            owners: reentrant.map(|claim| claim.owner).collect(),
        }
    }
}

fn acquire_request(change: &Change) -> Option<&Claim> {
    match change {
        Change::Enter(claim, ..) => Some(claim),
        _ => None,
    }
}

/// Whether a change applies to the current holder instead of a specific hold.
fn is_override(change: &Change) -> bool {
    matches!(
        change,
        Change::Remove(_) | Change::RequestRelease(..) | Change::ForceRelease(_)
    )
}

/// The error for a request that changed nothing, but of which an earlier copy may have been applied.
pub fn outcome_unknown() -> StoreError {
    StoreError::transient("the outcome of the request is unknown; it may have been applied")
}

/// Applies changes to a lock.
async fn apply<R: Rows>(
    rows: &R,
    key: &LockKey,
    changes: &[Change],
    callers: &[Caller],
) -> Result<Vec<Outcome>, StoreError> {
    let tried = match changes {
        [change] => rows.try_at_once(key, change).await?,
        _ => Tried::Missed,
    };
    match tried {
        Tried::Done(outcome) => Ok(vec![outcome]),
        Tried::Missed => load_and_store(rows, key, changes, callers, false).await,
        Tried::Unknown => match load_and_store(rows, key, changes, callers, true).await? {
            // The earlier copy may have released a hold whose request a late write has put into the queue again.
            outcomes if outcomes == [Outcome::Withdrawn] => Err(outcome_unknown()),
            outcomes => Ok(outcomes),
        },
    }
}

/// Runs the load, decide and compare-and-swap loop until it meets no conflict or times out.
async fn load_and_store<R: Rows>(
    rows: &R,
    key: &LockKey,
    changes: &[Change],
    callers: &[Caller],
    mut may_be_applied: bool,
) -> Result<Vec<Outcome>, StoreError> {
    let begin = Instant::now();
    for tries in 1.. {
        let capacity = R::capacity(begin.elapsed());
        let loaded = rows.load_for(key, changes).await?;
        may_be_applied |= loaded.is_repeated;
        let (mut state, mut version) = loaded.reply;
        let (before, limit) = (state.group.clone(), state.limit);
        // Taken before the decision, which removes an admitted waiter from the queue.
        let refusal = (changes.len() == 1).then(|| state.refusal(&changes[0]));
        let queue = R::queue(&mut version);
        let (outcomes, queue) = decide(&mut state, queue, capacity, changes, callers);
        if may_be_applied && outcomes.contains(&Outcome::NotHeld) {
            return Err(outcome_unknown());
        }
        let update = Update {
            queue,
            ..Update::new(before.as_ref(), &state, changes, &outcomes)
        };
        let is_changed = state.group != before || state.limit != limit;
        let mut decisions = changes.iter().zip(&outcomes);
        let written = if is_changed || decisions.any(|it| needs_commit::<R>(&state, it)) {
            rows.store_if_unchanged(key, version, update).await?
        } else {
            Sent::once(rows.store_queue(key, version, update).await?)
        };
        may_be_applied |= written.is_repeated;
        match written.reply {
            Written::Done => return Ok(outcomes),
            // Another try could reach an owner that has joined since the first copy was applied.
            _ if written.is_repeated && changes.iter().any(is_override) => {
                return Err(outcome_unknown());
            }
            // No new grant is possible, but other changes are, so each is tried by itself.
            Written::Pinned if changes.len() > 1 => {
                let mut outcomes = Vec::new();
                for (change, caller) in changes.chunks(1).zip(callers.chunks(1)) {
                    let single = load_and_store(rows, key, change, caller, may_be_applied);
                    outcomes.extend(Box::pin(single).await?);
                }
                return Ok(outcomes);
            }
            Written::Pinned => return Ok(Vec::from_iter(refusal)),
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

fn decide(
    state: &mut LockState,
    mut queue: Option<&mut Queue>,
    capacity: Capacity,
    changes: &[Change],
    callers: &[Caller],
) -> (Vec<Outcome>, QueueUpdate) {
    let mut update = QueueUpdate::default();
    let requests = changes.iter().zip(callers);
    let outcomes = requests.map(|(change, caller)| match &mut queue {
        // Another handle may have canceled this request before the load, and nothing would undo it.
        _ if acquire_request(change).is_some() && caller.strong_count() == 0 => Outcome::Withdrawn,
        Some(queue) => queue.change(state, change, capacity, &mut update),
        None => state.change(change),
    });
    (outcomes.collect(), update)
}

/// Whether an outcome must be confirmed by a write, even if the row is unchanged.
fn needs_commit<R: Rows>(state: &LockState, (change, outcome): (&Change, &Outcome)) -> bool {
    match outcome {
        Outcome::Busy { .. } | Outcome::Withdrawn => false,
        Outcome::NotHeld if is_override(change) => false,
        // The lease may stem from an earlier request whose commit still waits for a replica.
        Outcome::Member(_) if state.group.is_some() => true,
        _ => R::MAY_READ_STALE,
    }
}

/// The pause after a conflict. A change that has lost several times retries at once, so that it does not fall
/// behind new ones. If even that keeps failing, a transaction has probably locked the row.
fn conflict_pause(tries: u32) -> Option<Duration> {
    match tries {
        ..=TRIES_WITH_BACKOFF => Some(jitter(Duration::from_millis(2) * tries)),
        _ if tries <= 20 => None,
        _ => Some(jitter(Duration::from_millis(20))),
    }
}
