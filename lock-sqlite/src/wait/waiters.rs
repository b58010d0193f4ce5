//! The waiters of this process for one file: which of them may try again, and which one checks the file for all.
//!
//! The order of the queue is in the file. This is a plain structure behind one lock.

use std::{
    collections::HashSet,
    io,
    path::{Path, PathBuf},
    process,
    sync::{Arc, Once, Weak},
    thread,
    time::{Duration, Instant},
};

use lock_core::{Claim, Finding, LockKey, Mode, OwnerId, backend::LockState};
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::wait::{
    claims::{Claims, HandleId, QueuedClaim},
    inotify::{self, FileWatch},
};

#[derive(Debug)]
pub(crate) struct Waiters {
    path: PathBuf,
    claim_window: Duration,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    claims: Claims,
    last_waiter: u64,
    leader: Option<Leader>,
    /// Whether the leader must check the file, even if its version is unchanged.
    check: bool,
    /// The same, but the next regular check is soon enough.
    check_later: bool,
    /// No check is needed before, as long as there are events.
    check_at: Option<Instant>,
    /// The last notification for a claim that this process does not have, or not yet.
    unknown_turn: Option<i64>,
    /// When the next heartbeat of the waiters is due.
    heartbeat_due: Option<Instant>,
    watch: Option<FileWatch>,
    /// Whether the next write to the file causes an event.
    awaits_write: bool,
    /// Whether the last write caused one.
    has_events: bool,
}

/// What a process has done with the file, maybe this one.
#[derive(Debug, PartialEq, Eq)]
#[cfg_attr(not(target_os = "linux"), allow(dead_code, reason = "no events"))]
pub(crate) enum FileEvent {
    /// A write, whose commit is visible soon.
    Write,
    /// It is the turn of the waiter with this number.
    Turn(i64),
}

/// The waiter that checks the file for all.
#[derive(Debug)]
struct Leader {
    waiter: u64,
    turn: Arc<Notify>,
    seen: Instant,
}

/// What a waiter has to do now.
pub(crate) enum Role {
    /// Its claim may be tried again.
    Done,
    /// Check the file, for all waiters.
    Lead,
    /// Sleep until notified, or until the leader may be replaced; then ask again. So all followers wake together.
    Follow(Duration),
}

/// How long a leader may be silent before another one takes over: the application may not poll its future.
pub(crate) const TAKE_OVER: Duration = Duration::from_millis(400);

/// How long a watch stays after the last waiter, at least.
const LINGER: Duration = Duration::from_secs(2);

/// How long a commit takes to become visible after its first write, in nearly every case.
const VISIBLE: Duration = Duration::from_millis(1);

impl Waiters {
    fn new(path: PathBuf, claim_window: Duration) -> Self {
        Self {
            path,
            claim_window,
            state: Mutex::default(),
        }
    }

    /// The claim is about to join the queue of the file. Even if that fails, it may be there.
    pub(crate) fn joining(&self, handle: HandleId, claim: &Claim, mode: Mode) {
        let mut state = self.state.lock();
        let due = Instant::now() + self.heartbeat_interval();
        state.heartbeat_due = Some(state.heartbeat_due.map_or(due, |other| other.min(due)));
        state.claims.insert(handle, claim, mode);
    }

    /// The claim is in the queue of the file, at `seq`.
    pub(crate) fn joined(&self, handle: HandleId, claim: &Claim, seq: i64) {
        let mut state = self.state.lock();
        let was_notified = state
            .unknown_turn
            .take_if(|called| *called == seq)
            .is_some();
        if let Some(queued) = state.claims.set_seq(claim, seq) {
            queued.handle = handle;
            queued.notified_at = was_notified.then(Instant::now);
        }
    }

    /// Whether other claims of this process wait for the lock, but not this one: it has to queue first.
    pub(crate) fn are_ahead(&self, claim: &Claim) -> bool {
        let mut state = self.state.lock();
        state.claims.has_key(&claim.key) && state.claims.get_mut(claim).is_none()
    }

    /// The claim is no longer in the queue. Returns whether it was.
    pub(crate) fn left(&self, claim: &Claim) -> bool {
        let left = self.state.lock().claims.remove(claim);
        left.inspect(|queued| queued.turn.notify_one()).is_some()
    }

    /// Notifies the waiter with the number `seq`, in any process.
    pub(crate) fn notify_next(&self, seq: i64) {
        if !self.notify(seq) {
            self.state.lock().unknown_turn = Some(seq);
            inotify::notify(&self.path, seq);
        }
    }

    /// Notifies the waiter with the number `seq`, if it is in this process. Returns whether it is.
    pub(crate) fn notify(&self, seq: i64) -> bool {
        let mut state = self.state.lock();
        state
            .claims
            .with_seq(seq)
            .map(QueuedClaim::notify)
            .is_some()
    }

    /// The owner holds the lock in this mode, so its claims that ask for no more may enter.
    pub(crate) fn notify_owner(&self, key: &LockKey, owner: OwnerId, mode: Mode) {
        let mut state = self.state.lock();
        let claims = state.claims.of_owner(key, owner);
        claims
            .filter(|queued| mode.covers(queued.mode))
            .for_each(QueuedClaim::notify);
    }

    /// Notifies the waiters of this process that may enter a lock in this state.
    pub(crate) fn notify_turns(&self, key: &LockKey, lock: &LockState) {
        for queued in lock.next() {
            self.notify(queued.seq);
        }
        for member in lock.group.iter().flat_map(|group| &group.members) {
            self.notify_owner(key, member.owner, member.mode());
        }
    }

    /// Whether this process has a waiter for the lock.
    pub(crate) fn has_key(&self, key: &LockKey) -> bool {
        self.state.lock().claims.has_key(key)
    }

    /// Notifies all waiters for the lock: the file has no row for it.
    pub(crate) fn notify_all(&self, key: &LockKey) {
        let mut state = self.state.lock();
        state.claims.of_key(key).for_each(QueuedClaim::notify);
    }

    fn on_event(&self, event: FileEvent) {
        let mut state = self.state.lock();
        match event {
            FileEvent::Turn(seq) => match state.claims.with_seq(seq) {
                Some(queued) => queued.notify(),
                None => state.unknown_turn = Some(seq),
            },
            FileEvent::Write => {
                state.awaits_write = false;
                state.has_events = true;
                state.check_at = Some(Instant::now() + VISIBLE);
                if let Some(leader) = &state.leader {
                    leader.turn.notify_one();
                }
            }
        }
    }

    /// Called after a check, which has found a change or not. Returns whether the next change will cause an event,
    /// so that no check is needed before.
    pub(crate) fn reports_next_change(self: &Arc<Self>, changed: bool) -> bool {
        let mut state = self.state.lock();
        if state.check || state.check_later {
            return false;
        }
        if state.awaits_write {
            // A change without an event: some file systems have none.
            state.has_events &= !changed;
            return state.has_events;
        }
        // Not after a change: while others write all the time, there would be too many events.
        if !changed {
            if state.watch.is_none() {
                match self.start_watch() {
                    Ok(watch) => state.watch = Some(watch),
                    Err(error) => log_polling(&error),
                }
            }
            state.awaits_write = state.watch.as_ref().is_some_and(FileWatch::await_write);
        }
        // The file may have changed since the check.
        false
    }

    /// Starts a watch that ends when no waiter has needed it for a while: a user may have only 128 inotify instances by
    /// default, for all programs.
    fn start_watch(self: &Arc<Self>) -> io::Result<FileWatch> {
        let waiters = Arc::downgrade(self);
        let on_event = move |event| waiters.upgrade().map(|all| all.on_event(event)).is_some();
        let watch = FileWatch::start(&self.path, on_event)?;
        let waiters = Arc::downgrade(self);
        // Not a task, since the runtime of the last waiter may never run again.
        let timer = thread::Builder::new().name("distlock-linger".into());
        timer.spawn(move || end_idle_watch(&waiters))?;
        Ok(watch)
    }

    /// Whether a waiter of this process wants to share the lock.
    pub(crate) fn wants_to_share(&self, key: &LockKey) -> bool {
        self.state.lock().claims.has_shared(key)
    }

    /// Makes the leader check the file.
    pub(crate) fn request_check(&self) {
        self.state.lock().request_check();
    }

    /// The handle is closed: its waiters get no more heartbeats.
    pub(crate) fn forget(&self, handle: HandleId) {
        self.state.lock().claims.retain(|queued| {
            if queued.handle == handle {
                queued.turn.notify_one();
            }
            queued.handle != handle
        });
    }

    /// A check begins; returns whether one was requested.
    pub(crate) fn start_check(&self, interval: Duration) -> bool {
        let mut state = self.state.lock();
        state.check_at = Some(Instant::now() + interval);
        std::mem::take(&mut state.check) | std::mem::take(&mut state.check_later)
    }

    /// How long the leader need not check the file. The leaders of a busy lock change quickly, and while there are
    /// events, not every one has to check.
    pub(crate) fn pause(&self) -> Option<Duration> {
        let state = self.state.lock();
        let at = state
            .check_at
            .filter(|_| state.has_events && !state.check)?;
        at.checked_duration_since(Instant::now())
    }

    /// The locks that this process waits for.
    pub(crate) fn keys(&self) -> Vec<LockKey> {
        self.state.lock().claims.awaited_keys()
    }

    /// The claims whose heartbeat is due. Forgets those that were notified and have not tried again.
    pub(crate) fn heartbeat_if_due(&self, now: Instant) -> Option<Vec<i64>> {
        let mut state = self.state.lock();
        if state.heartbeat_due.is_none_or(|due| due > now) {
            return None;
        }
        let late = |notified_at| now.saturating_duration_since(notified_at) > self.claim_window;
        let is_alive = |it: &QueuedClaim| it.is_waiting || !it.notified_at.is_some_and(late);
        state.claims.retain(is_alive);
        state.heartbeat_due = Some(now + self.heartbeat_interval());
        let waiting = state.claims.iter();
        let waiting = waiting.filter(|queued| queued.notified_at.is_none());
        Some(waiting.map(|queued| queued.seq).collect())
    }

    /// A heartbeat was sent for `asked`: those that are not among `there` are no longer in the queue.
    pub(crate) fn heartbeat_sent(&self, asked: &[i64], there: &[i64]) {
        let there: HashSet<_> = there.iter().collect();
        let mut state = self.state.lock();
        let now = Instant::now();
        for seq in asked {
            match state.claims.with_seq(*seq) {
                Some(queued) if there.contains(seq) => queued.confirmed_at = Some(now),
                Some(queued) => {
                    queued.notified_at = Some(now);
                    queued.turn.notify_one();
                }
                None => {}
            }
        }
    }

    /// Whether heartbeats keep a claim in the queue, and it has not been notified.
    pub(crate) fn is_idle(&self, claim: &Claim) -> bool {
        let is_recent = |at: Instant| at.elapsed() < self.claim_window / 2;
        let mut state = self.state.lock();
        let queued = state.claims.get_mut(claim);
        queued.is_some_and(|it| it.notified_at.is_none() && it.confirmed_at.is_some_and(is_recent))
    }

    /// Starts to wait for the turn of a claim; `None` if it is not in the queue.
    pub(crate) fn start_waiting<'a>(
        self: &'a Arc<Self>,
        claim: &'a Claim,
    ) -> Option<ActiveWaiter<'a>> {
        let mut state = self.state.lock();
        state.last_waiter += 1;
        let id = state.last_waiter;
        let queued = state.claims.get_mut(claim)?;
        queued.is_waiting = true;
        let turn = queued.turn.clone();
        // The leader may not check this lock yet, and the lock may have been released before.
        if state.has_events {
            state.check_later = true;
        } else {
            state.request_check();
        }
        Some(ActiveWaiter {
            waiters: self,
            claim,
            id,
            turn,
        })
    }

    pub(crate) fn heartbeat_interval(&self) -> Duration {
        self.claim_window.mul_f64(0.3)
    }
}

/// Ends the watch once nothing has waited during a whole [`LINGER`].
fn end_idle_watch(waiters: &Weak<Waiters>) {
    let mut last_waiter = None;
    while let Some(waiters) = waiters.upgrade() {
        let mut state = waiters.state.lock();
        let is_unchanged = last_waiter.replace(state.last_waiter) == Some(state.last_waiter);
        if is_unchanged && !state.claims.iter().any(|queued| queued.is_waiting) {
            state.watch = None;
            (state.awaits_write, state.has_events) = (false, false);
            return;
        }
        drop(state);
        drop(waiters);
        thread::sleep(LINGER);
    }
}

/// Logs once per process that a watch could not be started, on a system that has them.
fn log_polling(error: &io::Error) {
    static LOGGED: Once = Once::new();
    if let Some(finding) = inotify_failure(error) {
        LOGGED.call_once(|| tracing::warn!("{finding}"));
    }
}

/// A finding for a watch that could not be started; `None` on systems without inotify.
pub(crate) fn inotify_failure(error: &io::Error) -> Option<Finding> {
    (error.kind() != io::ErrorKind::Unsupported).then(|| {
        Finding::warning(
            "notifications",
            format!("inotify is unavailable ({error})"),
            "waiters poll the file instead; raise fs.inotify.max_user_instances and max_user_watches",
        )
    })
}

impl State {
    fn request_check(&mut self) {
        self.check = true;
        if let Some(leader) = &self.leader {
            leader.turn.notify_one();
        }
    }
}

/// A claim whose future waits now.
pub(crate) struct ActiveWaiter<'a> {
    waiters: &'a Waiters,
    claim: &'a Claim,
    id: u64,
    pub(crate) turn: Arc<Notify>,
}

impl ActiveWaiter<'_> {
    /// What to do now. A leader must ask again within [`TAKE_OVER`].
    pub(crate) fn role(&self) -> Role {
        let mut state = self.waiters.state.lock();
        if state
            .claims
            .get_mut(self.claim)
            .is_none_or(|p| p.notified_at.is_some())
        {
            return Role::Done;
        }
        let now = Instant::now();
        match &mut state.leader {
            Some(leader) if leader.waiter == self.id => leader.seen = now,
            Some(leader) if now.saturating_duration_since(leader.seen) < TAKE_OVER => {
                return Role::Follow(leader.seen + TAKE_OVER - now);
            }
            vacant => {
                *vacant = Some(Leader {
                    waiter: self.id,
                    turn: self.turn.clone(),
                    seen: now,
                });
            }
        }
        Role::Lead
    }
}

impl Drop for ActiveWaiter<'_> {
    fn drop(&mut self) {
        let mut state = self.waiters.state.lock();
        if let Some(queued) = state.claims.get_mut(self.claim) {
            queued.is_waiting = false;
        }
        if state.leader.as_ref().is_some_and(|l| l.waiter == self.id) {
            state.leader = None;
            let can_lead = |it: &&QueuedClaim| it.is_waiting && it.notified_at.is_none();
            if let Some(next) = state.claims.iter().find(can_lead) {
                next.turn.notify_one();
            }
        }
    }
}

/// The waiters of all handles of this process for the file at a path.
pub(crate) fn waiters_of(path: &Path, claim_window: Duration) -> Arc<Waiters> {
    /// With the process id: a forked child has a copy of its parent's waiters, but no leader.
    static FILES: Mutex<Vec<(u32, Weak<Waiters>)>> = Mutex::new(Vec::new());
    let path = path.canonicalize().unwrap_or_else(|_| path.to_owned());
    let process = process::id();
    let mut files = FILES.lock();
    files.retain(|(owner, waiters)| *owner == process && waiters.strong_count() > 0);
    let same = files
        .iter()
        .filter_map(|(_, waiters)| waiters.upgrade())
        .find(|waiters| waiters.path == path && waiters.claim_window == claim_window);
    if let Some(waiters) = same {
        return waiters;
    }
    let waiters = Arc::new(Waiters::new(path, claim_window));
    files.push((process, Arc::downgrade(&waiters)));
    waiters
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::*;

    /// A watch may report nothing; then the file is polled.
    #[test]
    fn the_file_is_polled_unless_the_last_change_caused_an_event() {
        let folder = tempfile::tempdir().expect("a folder");
        let file = folder.path().join("a.db");
        let waiters = Arc::new(Waiters::new(file.clone(), Duration::from_secs(1)));
        let reports_next_change =
            |changes: [bool; 3]| changes.map(|changed| waiters.reports_next_change(changed));
        assert_eq!(
            reports_next_change([false; 3]),
            [false; 3],
            "there is no file"
        );
        for name in ["a.db", "a.db-wal"] {
            std::fs::write(folder.path().join(name), "").expect("a file");
        }
        assert_eq!(
            reports_next_change([false; 3]),
            [false; 3],
            "nothing was heard"
        );
        waiters.on_event(FileEvent::Write);
        assert_eq!(
            reports_next_change([true, false, false]),
            [false, false, true]
        );
        assert_eq!(
            reports_next_change([true, false, false]),
            [false; 3],
            "a silent change"
        );
        waiters.on_event(FileEvent::Write);
        assert_eq!(reports_next_change([false; 3]), [false, true, true]);
        waiters.request_check();
        assert_eq!(
            reports_next_change([false; 3]),
            [false; 3],
            "there is something to do"
        );
    }
}
