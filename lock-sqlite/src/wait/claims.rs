//! This process's queued lock requests for one file, indexed so that no operation scans a queue.

use std::{
    collections::{BTreeMap, HashMap},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Instant,
};

use lock_core::{Claim, HoldId, LockKey, Mode, OwnerId};
use tokio::sync::Notify;

/// Identifies a store handle within this process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct HandleId(u64);

impl HandleId {
    pub(crate) fn new() -> Self {
        static HANDLES: AtomicU64 = AtomicU64::new(0);
        Self(HANDLES.fetch_add(1, Ordering::Relaxed))
    }
}

/// A lock request in the file's queue.
#[derive(Debug)]
pub(crate) struct QueuedClaim {
    /// The `seq` of the waiter's row, or 0 until the insert is confirmed.
    pub(crate) seq: i64,
    pub(crate) handle: HandleId,
    pub(crate) mode: Mode,
    pub(crate) turn: Arc<Notify>,
    /// When the waiter was notified to retry.
    pub(crate) notified_at: Option<Instant>,
    pub(crate) is_waiting: bool,
    /// When a heartbeat last confirmed that the request is queued.
    pub(crate) confirmed_at: Option<Instant>,
}

impl QueuedClaim {
    pub(crate) fn notify(&mut self) {
        if self.notified_at.is_none() {
            self.notified_at = Some(Instant::now());
            self.turn.notify_one();
        }
    }
}

/// Includes the owner, so that another owner's request with the same hold ID stays separate.
type Id = (OwnerId, HoldId);

#[derive(Debug, Default)]
pub(crate) struct Claims {
    locks: HashMap<LockKey, LockClaims>,
    by_seq: HashMap<i64, (LockKey, Id)>,
}

#[derive(Debug, Default)]
struct LockClaims {
    claims: BTreeMap<Id, QueuedClaim>,
    /// The number of requests in a shared mode.
    shared: usize,
}

impl Claims {
    /// Registers a request that is about to be queued, unless it is already registered.
    pub(crate) fn insert(&mut self, handle: HandleId, claim: &Claim) {
        let LockClaims { claims, shared } = self.locks.entry(claim.key.clone()).or_default();
        claims.entry((claim.owner, claim.hold)).or_insert_with(|| {
            *shared += usize::from(!claim.mode.is_exclusive());
            QueuedClaim {
                seq: 0,
                handle,
                mode: claim.mode,
                turn: Arc::default(),
                notified_at: Some(Instant::now()),
                is_waiting: false,
                confirmed_at: None,
            }
        });
    }

    pub(crate) fn set_seq(&mut self, claim: &Claim, seq: i64) -> Option<&mut QueuedClaim> {
        let id = (claim.owner, claim.hold);
        let queued = self.locks.get_mut(&claim.key)?.claims.get_mut(&id)?;
        self.by_seq.remove(&queued.seq);
        self.by_seq.insert(seq, (claim.key.clone(), id));
        queued.seq = seq;
        Some(queued)
    }

    pub(crate) fn remove(&mut self, claim: &Claim) -> Option<QueuedClaim> {
        let lock = self.locks.get_mut(&claim.key)?;
        let queued = lock.claims.remove(&(claim.owner, claim.hold))?;
        lock.shared -= usize::from(!queued.mode.is_exclusive());
        if lock.claims.is_empty() {
            self.locks.remove(&claim.key);
        }
        self.by_seq.remove(&queued.seq);
        Some(queued)
    }

    pub(crate) fn retain(&mut self, keep: impl Fn(&QueuedClaim) -> bool) {
        self.locks.retain(|_, LockClaims { claims, shared }| {
            for (_, queued) in claims.extract_if(.., |_, queued| !keep(queued)) {
                *shared -= usize::from(!queued.mode.is_exclusive());
                self.by_seq.remove(&queued.seq);
            }
            !claims.is_empty()
        });
    }

    pub(crate) fn get_mut(&mut self, claim: &Claim) -> Option<&mut QueuedClaim> {
        let lock = self.locks.get_mut(&claim.key)?;
        lock.claims.get_mut(&(claim.owner, claim.hold))
    }

    pub(crate) fn with_seq(&mut self, seq: i64) -> Option<&mut QueuedClaim> {
        let (key, id) = self.by_seq.get(&seq)?;
        self.locks.get_mut(key)?.claims.get_mut(id)
    }

    pub(crate) fn of_key(&mut self, key: &LockKey) -> impl Iterator<Item = &mut QueuedClaim> {
        let lock = self.locks.get_mut(key).into_iter();
        lock.flat_map(|lock| lock.claims.values_mut())
    }

    pub(crate) fn of_owner(
        &mut self,
        key: &LockKey,
        owner: OwnerId,
    ) -> impl Iterator<Item = &mut QueuedClaim> {
        let holds = (owner, HoldId::from_u128(0))..=(owner, HoldId::from_u128(u128::MAX));
        let lock = self.locks.get_mut(key);
        let claims = lock.map(|lock| lock.claims.range_mut(holds));
        claims.into_iter().flatten().map(|(_, queued)| queued)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &QueuedClaim> {
        self.locks.values().flat_map(|lock| lock.claims.values())
    }

    pub(crate) fn has_key(&self, key: &LockKey) -> bool {
        self.locks.contains_key(key)
    }

    pub(crate) fn has_shared(&self, key: &LockKey) -> bool {
        self.locks.get(key).is_some_and(|lock| lock.shared > 0)
    }

    /// The locks with a waiter that has not been notified.
    pub(crate) fn awaited_keys(&self) -> Vec<LockKey> {
        let waits = |lock: &LockClaims| lock.claims.values().any(|it| it.notified_at.is_none());
        let locks = self.locks.iter().filter(|(_, lock)| waits(lock));
        locks.map(|(key, _)| key.clone()).collect()
    }
}
