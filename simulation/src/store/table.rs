//! The server side of a SQL store: versioned rows, and waiters that expire without heartbeats.

use std::{collections::BTreeMap, sync::Arc};

use lock_core::{
    Claim, Clock, FencingToken, HoldId, LockKey, Ttl,
    backend::{
        CLAIM_WINDOW, Change, Group, LockState, Membership, Outcome, Queued, RequestId, millis,
        moment, permits,
    },
};
use parking_lot::Mutex;
use tokio::sync::Notify;

pub(super) struct Table {
    clock: Arc<dyn Clock>,
    rows: Mutex<BTreeMap<LockKey, Row>>,
}

#[derive(Default)]
struct Row {
    /// Chosen at random by each writer, so that a failover does not repeat it.
    version: u128,
    last_token: u64,
    group: Option<Group>,
    waiters: Vec<(Queued, Arc<Notify>)>,
}

/// Returns the versions before and after a write that needs no load. A duplicate of that request writes a different
/// version, as on MySQL (`Batch::repeat`), so a row never returns to a version that a late swap expects.
fn advance(old: u128, step: u128) -> (u128, u128) {
    (old, old.wrapping_add(step))
}

impl Table {
    pub(super) fn new(clock: Arc<dyn Clock>) -> Self {
        let rows = Mutex::default();
        Self { clock, rows }
    }

    /// Returns a lock and the version of its row.
    pub(super) fn load(&self, key: &LockKey) -> (LockState, u128) {
        self.with_row(key, |row| (self.state_of(row), row.version))
    }

    /// Replaces the holders if the row has version `old`. Returns whether it has version `new` afterward.
    pub(super) fn swap(
        &self,
        key: &LockKey,
        (old, new): (u128, u128),
        group: &Option<Group>,
        entered: &[HoldId],
    ) -> bool {
        self.with_row(key, |row| {
            if row.version == old {
                (row.version, row.group) = (new, group.clone());
                let token = group.as_ref().map_or(0, |group| group.token.as_u64());
                row.last_token = row.last_token.max(token);
                row.waiters.retain(|(it, _)| !entered.contains(&it.hold));
                self.notify_next(row);
            }
            row.version == new
        })
    }

    /// Applies `change` if the lock has no waiters and no other hold.
    pub(super) fn change_at_once(
        &self,
        key: &LockKey,
        change: &Change,
        step: u128,
    ) -> Option<Outcome> {
        let (mut state, old) = self.load(key);
        let members = state.group.iter().flat_map(|group| &group.members);
        let holds = members.map(|member| member.holds.len()).sum::<usize>();
        let expected = usize::from(!matches!(change, Change::Enter(..)));
        if holds != expected || !state.waiters().is_empty() {
            return None;
        }
        let outcome = state.change(change);
        let is_done = matches!(outcome, Outcome::Member(_) | Outcome::Left(_));
        (is_done && self.swap(key, advance(old, step), &state.group, &[])).then_some(outcome)
    }

    /// Renews a hold that has exactly this mode, whatever else holds or awaits the lock.
    pub(super) fn extend(&self, claim: &Claim, ttl: Ttl, step: u128) -> Option<Membership> {
        let (mut state, old) = self.load(&claim.key);
        let mut members = state.group.as_ref()?.members.iter();
        members
            .find(|it| it.owner == claim.owner && it.holds.contains(&(claim.hold, claim.mode)))?;
        state.change(&Change::Renew(claim.clone(), ttl));
        self.swap(&claim.key, advance(old, step), &state.group, &[]);
        state.group?.confirm(claim, ttl, state.now)
    }

    /// Adds a waiter, or keeps it alive if it is already queued.
    pub(super) fn enqueue(&self, claim: &Claim) {
        let waiter = Queued {
            seq: 0,
            owner: claim.owner,
            hold: claim.hold,
            permits: permits(claim.mode),
            asker: claim.asker.clone(),
            since: millis(self.clock.now()),
            alive_until: 0,
            position: None,
        };
        self.insert(&claim.key, &waiter);
    }

    /// Like [`Table::enqueue`], for an entry that the client built.
    pub(super) fn insert(&self, key: &LockKey, waiter: &Queued) {
        let alive_until = millis(self.clock.now() + CLAIM_WINDOW);
        self.with_row(key, |row| {
            if row.waiters.iter().all(|(it, _)| it.hold != waiter.hold) {
                let waiter = Queued {
                    alive_until,
                    ..waiter.clone()
                };
                row.waiters.push((waiter, Arc::default()));
            }
        });
        self.keep_alive(key, waiter.hold);
    }

    /// Postpones a waiter's expiry. Returns whether it is in the queue.
    pub(super) fn keep_alive(&self, key: &LockKey, hold: HoldId) -> bool {
        self.with_row(key, |row| {
            let Some((waiter, _)) = row.waiters.iter_mut().find(|(it, _)| it.hold == hold) else {
                return false;
            };
            waiter.alive_until = millis(self.clock.now() + CLAIM_WINDOW);
            self.notify_next(row);
            true
        })
    }

    /// Returns all live waiters, including any that hold the lock.
    pub(super) fn waiters(&self, key: &LockKey) -> Vec<RequestId> {
        let id = |(it, _): &(Queued, _)| (it.owner, it.hold);
        self.with_row(key, |row| row.waiters.iter().map(id).collect())
    }

    /// Removes a waiter. Returns whether it was in the queue.
    pub(super) fn dequeue(&self, key: &LockKey, hold: HoldId) -> bool {
        self.with_row(key, |row| {
            let before = row.waiters.len();
            row.waiters.retain(|(it, _)| it.hold != hold);
            self.notify_next(row);
            row.waiters.len() < before
        })
    }

    /// Returns the `Notify` that signals a waiter's turn.
    pub(super) fn turn(&self, claim: &Claim) -> Option<Arc<Notify>> {
        self.with_row(&claim.key, |row| {
            let waiter = row.waiters.iter().find(|(it, _)| it.hold == claim.hold);
            waiter.map(|(_, turn)| turn.clone())
        })
    }

    fn with_row<T>(&self, key: &LockKey, job: impl FnOnce(&mut Row) -> T) -> T {
        let mut rows = self.rows.lock();
        let row = rows.entry(key.clone()).or_default();
        let now = millis(self.clock.now());
        row.waiters.retain(|(waiter, _)| waiter.alive_until > now);
        job(row)
    }

    fn state_of(&self, row: &Row) -> LockState {
        let now = self.clock.now();
        let token = (row.last_token + 1).max(now.as_nanos() / 1000);
        let token = FencingToken::new(token).expect("the token is at least 1");
        let waiters: Vec<_> = row.waiters.iter().map(|(it, _)| it.clone()).collect();
        let (group, length) = (row.group.clone(), waiters.len() as u32);
        LockState::new(moment(millis(now)), token, group, waiters, length, None)
    }

    fn notify_next(&self, row: &Row) {
        if row.waiters.is_empty() {
            return;
        }
        for next in self.state_of(row).next() {
            let is_next = |(waiter, _): &&(Queued, _)| waiter.hold == next.hold;
            row.waiters
                .iter()
                .find(is_next)
                .inspect(|it| it.1.notify_one());
        }
    }
}
