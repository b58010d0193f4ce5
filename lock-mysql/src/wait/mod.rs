//! Tracks which of a handle's waiters have been notified, and when to poll each lock. The queue order is stored in the
//! database.

mod cached_queue;
mod poller;

use std::{
    collections::{HashMap, HashSet},
    mem,
    sync::Arc,
    time::{Duration, Instant},
};

use lock_core::{
    FencingToken, LockKey,
    backend::{CLAIM_WINDOW, LockState},
};
use parking_lot::Mutex;
use tokio::{sync::Notify, task::JoinHandle};

use self::cached_queue::CachedQueue;
use crate::{connection::Connection, record::Id};

/// The interval between heartbeats. A waiter survives two missed heartbeats.
pub(crate) const HEARTBEAT: Duration = Duration::from_millis(600);
/// The shortest pause between two reads of a lock.
const MIN_PAUSE: Duration = Duration::from_millis(1);
/// Roughly the minimum time to serve one exclusive waiter: a poll, a read and two commits.
const MIN_TURN: Duration = Duration::from_millis(3);
/// The age of an exclusive hold after which polls use a cheaper query. It exceeds the maximum poll interval, so no new
/// holder goes unnoticed.
const SETTLED_AFTER: Duration = Duration::from_secs(2);

#[derive(Debug)]
pub(crate) struct Waiters {
    connection: Arc<Connection>,
    state: Mutex<State>,
    /// Wakes the poller when the schedule changes.
    rescheduled: Notify,
}

#[derive(Debug, Default)]
struct State {
    locks: HashMap<LockKey, AwaitedLock>,
    /// The polling task, which runs while there are waiters.
    poller: Option<JoinHandle<()>>,
}

/// A lock with at least one local waiter.
#[derive(Debug)]
struct AwaitedLock {
    waiters: HashMap<Id, Waiter>,
    queue: CachedQueue,
    /// When the read of the whole queue began.
    queue_read_at: Instant,
    due: Instant,
    /// The maximum delay between polls, which depends on the first local waiter's position.
    max_pause: Duration,
    /// The token and the number of members at the last read.
    holders: Option<(FencingToken, usize)>,
    changed_at: Instant,
    /// How long the local waiters last took to move up by one position.
    pace: Duration,
    /// Whether the last read found an exclusive holder older than [`SETTLED_AFTER`].
    is_settled: bool,
    /// How many waiters of other handles were ahead of all local ones at the last read.
    ahead: usize,
}

#[derive(Debug)]
struct Waiter {
    turn: Arc<Notify>,
    /// When the waiter's last attempt started reading the lock. Older reads must not notify it.
    refused_at: Instant,
    notified_at: Option<Instant>,
}

impl Drop for Waiter {
    fn drop(&mut self) {
        self.turn.notify_one();
    }
}

impl Waiters {
    pub(crate) fn new(connection: Arc<Connection>) -> Self {
        Self {
            connection,
            state: Mutex::default(),
            rescheduled: Notify::new(),
        }
    }

    /// Waits until the request is notified or removed, after which the caller should retry.
    pub(crate) async fn wait_for_turn(&self, key: &LockKey, id: Id) {
        let pending = || {
            let state = self.state.lock();
            let waiter = state.locks.get(key)?.waiters.get(&id)?;
            waiter.notified_at.is_none().then(|| waiter.turn.clone())
        };
        while let Some(turn) = pending() {
            turn.notified().await;
        }
    }

    pub(crate) fn has_key(&self, key: &LockKey) -> bool {
        self.state.lock().locks.contains_key(key)
    }

    /// Whether releasing this hold would pass the lock to another handle's waiter, according to the last read.
    pub(crate) fn is_next_elsewhere(&self, key: &LockKey, id: Id) -> bool {
        self.state.lock().locks.get(key).is_some_and(|lock| {
            let is_alone = lock.holders.is_some_and(|(_, members)| members == 1);
            is_alone && lock.ahead > 0 && !lock.waiters.contains_key(&id)
        })
    }

    pub(crate) fn contains(&self, key: &LockKey, id: Id) -> bool {
        let state = self.state.lock();
        state
            .locks
            .get(key)
            .is_some_and(|lock| lock.waiters.contains_key(&id))
    }

    /// Unregisters waiters, and returns those that were registered.
    pub(crate) fn remove(&self, key: &LockKey, ids: impl IntoIterator<Item = Id>) -> Vec<Id> {
        let mut state = self.state.lock();
        let Some(lock) = state.locks.get_mut(key) else {
            return Vec::new();
        };
        let known = ids
            .into_iter()
            .filter(|id| lock.waiters.remove(id).is_some())
            .collect();
        if lock.waiters.is_empty() {
            state.locks.remove(key);
        }
        known
    }

    pub(crate) fn clear(&self) {
        self.state.lock().locks.clear();
        self.rescheduled.notify_one();
    }

    /// Records the result of a batch of requests, and notifies the waiters whose turn it is.
    pub(crate) fn update(
        self: &Arc<Self>,
        key: &LockKey,
        waiting: &[Id],
        left: &[Id],
        lock: &LockState,
        read_at: Instant,
    ) {
        self.remove(key, left.iter().copied());
        let mut state = self.state.lock();
        if self.connection.is_closed() || waiting.is_empty() && !state.locks.contains_key(key) {
            return;
        }
        let awaited = state.locks.entry(key.clone());
        let awaited = awaited.or_insert_with(|| AwaitedLock::new(lock, read_at));
        for id in waiting {
            let waiter = awaited.waiters.entry(*id).or_insert_with(|| Waiter {
                turn: Arc::default(),
                refused_at: read_at,
                notified_at: None,
            });
            (waiter.refused_at, waiter.notified_at) = (read_at, None);
        }
        (awaited.queue, awaited.queue_read_at) = (CachedQueue(lock.waiters().to_vec()), read_at);
        awaited.observe(lock, read_at, self.poll_interval());
        // A poller also ends with its runtime.
        if state.poller.as_ref().is_none_or(JoinHandle::is_finished) {
            state.poller = Some(tokio::spawn(poller::run(self.clone())));
        }
        self.rescheduled.notify_one();
    }

    /// Schedules an immediate poll if the lock has local waiters.
    pub(crate) fn poll_now(&self, key: &LockKey) {
        if let Some(awaited) = self.state.lock().locks.get_mut(key) {
            awaited.due = Instant::now();
            self.rescheduled.notify_one();
        }
    }

    fn poll_interval(&self) -> Duration {
        self.connection.connector.options.settings.poll_interval
    }
}

impl AwaitedLock {
    fn new(lock: &LockState, read_at: Instant) -> Self {
        let held_for = lock.group.as_ref().map(|group| lock.now.since(group.since));
        Self {
            waiters: HashMap::new(),
            queue: CachedQueue::default(),
            queue_read_at: read_at,
            due: read_at,
            max_pause: Duration::ZERO,
            holders: holders(lock),
            changed_at: held_for
                .and_then(|it| read_at.checked_sub(it))
                .unwrap_or(read_at),
            pace: Duration::ZERO,
            is_settled: false,
            ahead: 0,
        }
    }

    /// Notifies the waiters whose turn it is, and schedules the next read.
    ///
    /// A fast-moving queue is polled often: the delay is an eighth of the time since the queue last moved, multiplied
    /// by the first local waiter's position. A waiter further back sleeps for half its expected wait. The delay exceeds
    /// `poll_interval` only if the exclusive waiters ahead cannot be served in that time.
    fn observe(&mut self, lock: &LockState, read_at: Instant, poll_interval: Duration) {
        for queued in lock.next() {
            if let Some(waiter) = self.waiters.get_mut(&(queued.owner, queued.hold)) {
                waiter.notify(read_at);
            }
        }
        self.is_settled = lock.group.as_ref().is_some_and(|group| {
            let is_exclusive = group.modes().all(|mode| mode.is_exclusive());
            is_exclusive && lock.now.since(group.since) >= SETTLED_AFTER
        });
        let mut queue = lock.waiters().iter();
        let ahead = queue.position(|it| self.waiters.contains_key(&(it.owner, it.hold)));
        let ahead = ahead.unwrap_or(0);
        let moved = mem::replace(&mut self.ahead, ahead).saturating_sub(ahead);
        // Canceled waiters count as movement too. Otherwise each waiter would time out at the front before it noticed
        // its turn.
        if mem::replace(&mut self.holders, holders(lock)) != self.holders || moved > 0 {
            let since = mem::replace(&mut self.changed_at, read_at);
            let pace = read_at
                .saturating_duration_since(since)
                .checked_div(moved as u32);
            self.pace = pace.unwrap_or_default();
        }
        let writers = lock.waiters()[..ahead]
            .iter()
            .filter(|it| it.permits.is_none());
        self.max_pause = poll_interval.max((MIN_TURN * writers.count() as u32).min(HEARTBEAT));
        let step = (self.changed_at.elapsed() / 8).max(MIN_PAUSE);
        let expected = self.pace.saturating_mul(ahead.saturating_sub(1) as u32);
        let pause = step
            .saturating_mul(ahead as u32 + 1)
            .max(expected / 2)
            .min(self.max_pause);
        self.due = Instant::now() + pause.min(lock.next_change().unwrap_or(pause));
    }

    /// The waiters that the next poll reads.
    fn sample(&self) -> Vec<Id> {
        self.queue.sample(|id| {
            self.waiters
                .get(&id)
                .is_some_and(|it| it.notified_at.is_none())
        })
    }

    /// Applies the result of a poll that read only the waiters in `sample`.
    fn apply_poll(
        &mut self,
        sample: &[Id],
        read: LockState,
        read_at: Instant,
        poll_interval: Duration,
    ) {
        if read_at < self.queue_read_at {
            return;
        }
        self.queue.update(sample, read.waiters());
        // If only the local waiter remains of the sample, the unsampled waiters may have left too.
        let may_be_next = read.waiters().len() == 1 && sample.len() > 1;
        let lock = LockState::new(
            read.now,
            read.next_token,
            read.group,
            self.queue.0.clone(),
            0,
            read.limit,
        );
        self.notify_missing(&lock, read_at);
        self.observe(&lock, read_at, poll_interval);
        if may_be_next && self.ahead > 0 {
            self.due = Instant::now();
        }
    }

    /// Notifies the waiters that are no longer in the queue, so that they join it again.
    fn notify_missing(&mut self, lock: &LockState, read_at: Instant) {
        let queue: HashSet<_> = lock.waiters().iter().map(|it| it.hold).collect();
        let missing = self
            .waiters
            .iter_mut()
            .filter(|((_, hold), _)| !queue.contains(hold));
        missing.for_each(|(_, waiter)| waiter.notify(read_at));
    }

    /// Forgets the waiters that have missed their turn. Returns those that still need heartbeats.
    fn expire(&mut self) -> Vec<Id> {
        self.waiters
            .retain(|_, it| it.notified_at.is_none_or(|at| at.elapsed() < CLAIM_WINDOW));
        let waiting = self
            .waiters
            .iter()
            .filter(|(_, it)| it.notified_at.is_none());
        waiting.map(|(id, _)| *id).collect()
    }
}

impl Waiter {
    fn notify(&mut self, read_at: Instant) {
        if self.notified_at.is_none() && self.refused_at <= read_at {
            self.notified_at = Some(Instant::now());
            self.turn.notify_one();
        }
    }
}

fn holders(lock: &LockState) -> Option<(FencingToken, usize)> {
    lock.group
        .as_ref()
        .map(|group| (group.token, group.members.len()))
}
