//! Tracks this process's leases, and pools idle ones.
//!
//! Granting and revoking are etcd's slow requests, so leases are reused. The exception is a lease that a
//! request in flight may still attach to a key.
//!
//! The copies of a memory snapshot must not share an idle lease, because each would revoke the others' locks with it. So
//! the pool is forgotten whenever this process may be such a copy.

use std::{
    collections::HashMap,
    process,
    time::{Duration, SystemTime},
};

use lock_core::{Clock, HoldId, Moment, SystemClock};
use parking_lot::{Mutex, MutexGuard};

/// The length of a lease at the server, for a TTL in whole seconds.
///
/// TTLs of 10 s or more get one extra second, so that a lease renewed within the last second can back a new grant
/// without another keep-alive. Shorter leases get a keep-alive at each grant, concurrently with the transaction.
pub(crate) fn length_for(seconds: u64) -> u64 {
    if seconds < 10 { seconds } else { seconds + 1 }
}

/// The TTL for which a lease of this length is used; the inverse of [`length_for`].
pub(crate) fn ttl_of(length: u64) -> u64 {
    if length < 11 { length } else { length - 1 }
}

/// A lease that this process has created.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Lease {
    pub(crate) id: i64,
    /// The length that the server granted, in seconds.
    pub(crate) seconds: u64,
    /// When the last successful grant or keep-alive was sent.
    pub(crate) renewed: Moment,
    /// A lower bound on the Raft term of the member that answered that request.
    pub(crate) term: u64,
    /// The number of puts with this lease that are in flight or whose reply was lost.
    pub(crate) unanswered: u32,
    /// Whether the server refuses to create a key with this lease.
    is_retired: bool,
    /// The request for whose new key the lease was last taken.
    taken_for: Option<HoldId>,
}

impl Lease {
    pub(crate) fn new(id: i64, seconds: u64, renewed: Moment, term: u64) -> Self {
        Self {
            id,
            seconds,
            renewed,
            term,
            unanswered: 0,
            is_retired: false,
            taken_for: None,
        }
    }

    pub(crate) fn end(&self) -> Moment {
        self.renewed + Duration::from_secs(self.seconds)
    }

    pub(crate) fn ttl(&self) -> Duration {
        Duration::from_secs(ttl_of(self.seconds))
    }

    /// How much of its TTL is left, as far as this process knows.
    pub(crate) fn remaining(&self, now: Moment) -> Duration {
        self.end().since(now).min(self.ttl())
    }

    /// Whether a put in flight may still create a key with this lease.
    fn may_get_key(&self) -> bool {
        self.unanswered > 0 && !self.is_retired
    }

    /// When a waiter's or a pooled lease needs its next keep-alive. No lock depends on such a lease, so this is later
    /// than for a holder, but leaves time to try other members.
    fn due(&self) -> Moment {
        const MARGIN: Duration = Duration::from_millis(1500);
        let length = Duration::from_secs(self.seconds);
        let late = length.saturating_sub(MARGIN.max(length * 3 / 10));
        self.renewed + late.max(length / 3)
    }
}

/// The leases of all handles of a store.
#[derive(Debug)]
pub(crate) struct Leases {
    state: Mutex<State>,
    max_idle: usize,
}

#[derive(Debug, Default)]
struct State {
    used: HashMap<i64, Lease>,
    /// Idle leases and when they became idle, most recent last.
    unused: Vec<(Lease, Moment)>,
    /// Leases to revoke.
    to_revoke: Vec<i64>,
    closed: bool,
    last_visit: Option<Visit>,
}

/// When a process looked at the pool. The task that keeps the leases alive does so several times a second.
#[derive(Clone, Copy, Debug)]
struct Visit {
    process: u32,
    /// The monotonic clock of a restored machine continues from its snapshot.
    time: SystemTime,
}

impl Visit {
    fn now() -> Self {
        let (process, time) = (process::id(), SystemTime::now());
        Self { process, time }
    }

    /// Whether this is the same process as at `last`, and has not been suspended since.
    fn follows(self, last: Self) -> bool {
        const MAX_GAP: Duration = Duration::from_secs(2);
        let gap = self.time.duration_since(last.time);
        self.process == last.process && gap.is_ok_and(|gap| gap < MAX_GAP)
    }
}

impl State {
    /// Marks a lease as in use, with one put in flight.
    fn attach(&mut self, mut lease: Lease) -> Lease {
        (lease.unanswered, lease.taken_for) = (1, None);
        self.used.insert(lease.id, lease);
        lease
    }
}

impl Leases {
    pub(crate) fn new(max_idle: usize) -> Self {
        Self {
            state: Mutex::default(),
            max_idle,
        }
    }

    /// Locks the state in order to use or revoke idle leases. Those that another copy may have are left to expire.
    fn visit(&self) -> MutexGuard<'_, State> {
        let mut state = self.state.lock();
        let now = Visit::now();
        if state
            .last_visit
            .replace(now)
            .is_some_and(|last| !now.follows(last))
        {
            state.unused.clear();
        }
        state
    }

    /// Takes an unused lease of this length, for a request that attaches it to a key.
    pub(crate) fn take(&self, seconds: u64) -> Option<Lease> {
        let now = SystemClock.now();
        let mut state = self.visit();
        let fits = |(lease, _): &(Lease, _)| lease.seconds == seconds && lease.end() > now;
        let index = state.unused.iter().rposition(fits)?;
        let (lease, _) = state.unused.remove(index);
        Some(state.attach(lease))
    }

    /// Adds a new lease, for a request that attaches it to a key.
    pub(crate) fn add(&self, lease: Lease) -> Lease {
        self.state.lock().attach(lease)
    }

    /// Returns a lease that is in use, and counts one more put in flight.
    pub(crate) fn reuse(&self, id: i64) -> Option<Lease> {
        let mut state = self.state.lock();
        let lease = state.used.get_mut(&id)?;
        lease.unanswered += 1;
        Some(*lease)
    }

    /// Records that a lease has been taken for the new key of a request.
    pub(crate) fn assign(&self, id: i64, hold: HoldId) {
        if let Some(lease) = self.state.lock().used.get_mut(&id) {
            lease.taken_for = Some(hold);
        }
    }

    /// Marks the lease of a request's deleted key for revocation, unless it has returned to the pool since it was assigned.
    pub(crate) fn revoke_if_assigned(&self, id: i64, hold: HoldId) {
        let mut state = self.state.lock();
        if state
            .used
            .get(&id)
            .is_some_and(|it| it.taken_for == Some(hold))
        {
            state.used.remove(&id);
            state.to_revoke.push(id);
        }
    }

    pub(crate) fn find(&self, id: i64) -> Option<Lease> {
        self.state.lock().used.get(&id).copied()
    }

    /// Records the reply to a put with this lease.
    pub(crate) fn answered(&self, id: i64) {
        if let Some(lease) = self.state.lock().used.get_mut(&id) {
            lease.unanswered = lease.unanswered.saturating_sub(1);
        }
    }

    /// Records the result of a keep-alive. `now` is the renewed lease, or `None` if it no longer exists.
    pub(crate) fn renewed(&self, id: i64, now: Option<Lease>) {
        let mut state = self.state.lock();
        let State { used, unused, .. } = &mut *state;
        let Some(now) = now else {
            used.remove(&id);
            return unused.retain(|(lease, _)| lease.id != id);
        };
        let unused = unused.iter_mut().map(|(lease, _)| lease);
        let mut all = used.get_mut(&id).into_iter().chain(unused);
        if let Some(lease) = all.find(|lease| lease.id == id && now.renewed >= lease.renewed) {
            *lease = Lease {
                unanswered: lease.unanswered,
                is_retired: lease.is_retired,
                taken_for: lease.taken_for,
                ..now
            };
        }
    }

    /// Marks a lease without keys for revocation, unless it belongs to another process or a put with it may be in flight.
    pub(crate) fn revoke_later(&self, id: i64) {
        let mut state = self.state.lock();
        let lease = state.used.remove(&id).filter(|it| !it.may_get_key());
        state.to_revoke.extend(lease.map(|lease| lease.id));
    }

    /// Returns whether the lease of a request is retired, or `None` if it need not be.
    ///
    /// The caller retires it if necessary. That counts as a put without a reply, so the lease never returns to the pool.
    pub(crate) fn begin_retirement(&self, id: i64, hold: HoldId) -> Option<bool> {
        let mut state = self.state.lock();
        let lease = state.used.get_mut(&id)?;
        (lease.unanswered > 0 && lease.taken_for == Some(hold)).then(|| {
            lease.unanswered += 1;
            lease.is_retired
        })
    }

    /// Records that the server has retired a lease.
    pub(crate) fn retired(&self, id: i64) {
        if let Some(lease) = self.state.lock().used.get_mut(&id) {
            lease.is_retired = true;
        }
    }

    /// Marks leases for revocation that no key has ever had.
    pub(crate) fn discard(&self, ids: Vec<i64>) {
        self.state.lock().to_revoke.extend(ids);
    }

    /// Returns a lease without keys to the pool, or marks it for revocation if it is retired or the pool is full or closed. It
    /// is left to expire if a put may still create a key with it.
    pub(crate) fn put_back(&self, id: i64) {
        let mut state = self.visit();
        let has_room = !state.closed && state.unused.len() < self.max_idle;
        match state.used.remove(&id) {
            Some(lease) if lease.may_get_key() => {}
            Some(lease) if has_room && !lease.is_retired => {
                state.unused.push((lease, SystemClock.now()))
            }
            _ => state.to_revoke.push(id),
        }
    }

    /// The leases that need a keep-alive now, among the unused ones and those of waiters.
    pub(crate) fn due(&self, now: Moment, queued: &[i64]) -> Vec<i64> {
        const MAX_UNUSED: Duration = Duration::from_secs(60);
        let mut state = self.visit();
        let State {
            used,
            unused,
            to_revoke,
            ..
        } = &mut *state;
        // Forget expired leases of requests that this process never released. The delay lets a late renewal see that
        // its lease has expired.
        let cutoff = now - Duration::from_secs(10);
        used.retain(|_, lease| lease.end() > cutoff);
        let old = unused.extract_if(.., |(_, since)| now.since(*since) >= MAX_UNUSED);
        to_revoke.extend(old.map(|(lease, _)| lease.id));
        let queued = queued.iter().filter_map(|id| used.get(id));
        let all = queued.chain(unused.iter().map(|(lease, _)| lease));
        let due = all.filter(|lease| lease.due() <= now);
        due.map(|lease| lease.id).collect()
    }

    /// Marks all unused leases for revocation. When one of them has ended early, the others may have
    /// ended as well.
    pub(crate) fn revoke_unused_later(&self) {
        let mut state = self.visit();
        let unused = std::mem::take(&mut state.unused);
        state
            .to_revoke
            .extend(unused.iter().map(|(lease, _)| lease.id));
    }

    /// Marks all unused leases for revocation, and disables pooling.
    pub(crate) fn close(&self) {
        self.state.lock().closed = true;
        self.revoke_unused_later();
    }

    pub(crate) fn take_pending_revokes(&self) -> Vec<i64> {
        std::mem::take(&mut self.visit().to_revoke)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn revoke_if_assigned_spares_a_reused_lease() {
        let (leases, hold) = (Leases::new(1), HoldId::from_u128(1));
        leases.add(Lease::new(1, 31, SystemClock.now(), 1));
        leases.assign(1, hold);
        leases.answered(1);
        leases.put_back(1);
        assert!(leases.take(31).is_some());
        leases.revoke_if_assigned(1, hold);
        assert!(leases.take_pending_revokes().is_empty());
    }

    #[test]
    fn copy_of_a_snapshot_neither_uses_nor_revokes_idle_leases() {
        let restores: [fn(&mut Visit); 2] = [
            |before| before.process += 1,
            |before| before.time -= Duration::from_secs(3),
        ];
        for restore in restores {
            let leases = Leases::new(2);
            for id in [1, 2] {
                leases.add(Lease::new(id, 31, SystemClock.now(), 1));
                leases.answered(id);
                leases.put_back(id);
            }
            assert_eq!(leases.state.lock().unused.len(), 2);
            leases.state.lock().last_visit.as_mut().map(restore);
            assert_eq!(leases.take(31), None);
            leases.close();
            assert!(leases.take_pending_revokes().is_empty());
        }
    }
}
