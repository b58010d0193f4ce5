//! The locks of one Redlock server. Redis differs from `MemoryLock` in three ways that affect a majority.
//!
//! * Each key has its own last token.
//! * A free lock is granted to its first waiter for a claim window, instead of being reserved (`hand_over` in
//!   lock-redis's `lua/lib/queue.lua`).
//! * A server that has lost its data makes no grant of its own for a while, and reports an error for the others'
//!   grants, but records them (`Node::try_acquire_above`). Except for restored votes, its new grants get no token from
//!   before its start (`ProposedToken`).

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use lock_core::{
    Attempt, Claim, Clock, DistributedLock, FencingToken, LockKey, MemoryLock, Mode, OwnerId,
    Ticket, Ttl, backend::CLAIM_WINDOW,
};
use parking_lot::Mutex;

use super::server::immediately;
use crate::now;

pub(super) struct Voter {
    clock: Arc<dyn Clock>,
    keys: Mutex<BTreeMap<LockKey, KeyState>>,
    /// The largest token that the server may have lost in a restart.
    forgotten: Mutex<Option<FencingToken>>,
}

struct KeyState {
    lock: Arc<MemoryLock>,
    /// The requests that have ever queued.
    requests: BTreeMap<OwnerId, Vec<Claim>>,
    changed_at: Duration,
}

impl Voter {
    pub(super) fn new(clock: Arc<dyn Clock>) -> Self {
        Self {
            clock,
            keys: Mutex::default(),
            forgotten: Mutex::default(),
        }
    }

    /// Records that the server has just lost its data. Redis reports its uptime in whole seconds.
    pub(super) fn restarted(&self) {
        let second = self.clock.now().as_nanos() / 1_000_000_000;
        *self.forgotten.lock() = FencingToken::new((second + 1) * 1_000_000 - 1);
    }

    /// Keeps new grants of this key above all tokens that the server may have forgotten.
    pub(super) fn skip_forgotten_tokens(&self, key: &LockKey) {
        let Some(token) = *self.forgotten.lock() else {
            return;
        };
        // Replacing a token with itself only raises the last token.
        let (lock, key, owner) = (self.lock(key), key.clone(), OwnerId::GROUP);
        immediately(
            lock.composition()
                .replace_ticket(token, &Ticket { key, token, owner }),
        );
    }

    /// Returns the separate store for `key`.
    pub(super) fn lock(&self, key: &LockKey) -> Arc<MemoryLock> {
        self.with_key(key, |state| state.lock.clone())
    }

    /// Applies a request that can change who holds the lock.
    pub(super) fn change<T>(&self, key: &LockKey, request: impl FnOnce(&MemoryLock) -> T) -> T {
        self.with_key(key, |state| {
            state.changed_at = now();
            state.hand_over(key);
            let reply = request(&state.lock);
            state.hand_over(key);
            reply
        })
    }

    pub(super) fn changed_at(&self, key: &LockKey) -> Duration {
        self.with_key(key, |state| state.changed_at)
    }

    pub(super) fn remember_waiter(&self, claim: &Claim) {
        self.with_key(&claim.key, |state| {
            let requests = state.requests.entry(claim.owner).or_default();
            if requests.iter().all(|it| it.hold != claim.hold) {
                requests.push(claim.clone());
            }
        });
    }

    fn with_key<T>(&self, key: &LockKey, job: impl FnOnce(&mut KeyState) -> T) -> T {
        let mut keys = self.keys.lock();
        job(keys.entry(key.clone()).or_insert_with(|| KeyState {
            lock: Arc::new(MemoryLock::with_clock(self.clock.clone())),
            requests: BTreeMap::new(),
            changed_at: now(),
        }))
    }
}

impl KeyState {
    fn hand_over(&self, key: &LockKey) {
        let Some(free) = immediately(self.lock.inspect(key)).filter(|it| it.holder.is_none())
        else {
            return;
        };
        // Of the owner's requests, the lock admits only the one that is first in the queue.
        for request in &self.requests[&free.waiters[0].owner] {
            let claim = Claim {
                // Redis reserves the lock exclusively, whatever the waiter has requested.
                mode: Mode::Exclusive,
                ttl: Ttl::new(CLAIM_WINDOW).expect("a valid TTL"),
                queue: false,
                ..request.clone()
            };
            if let Attempt::Granted(_) = immediately(self.lock.try_acquire(&claim)) {
                return;
            }
        }
    }
}
