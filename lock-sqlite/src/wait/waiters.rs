//! Tracks this process's waiters for one file: which may retry, and which one polls the file as the leader.
//!
//! The queue order is stored in the file. This module only keeps local state, behind one mutex.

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
    /// Like `check`, but can wait for the next regular poll.
    check_later: bool,
    /// The time of the next poll, as long as file events work.
    check_at: Option<Instant>,
    /// The `seq` of the last notification that matched no local waiter. The waiter may still be registering.
    unknown_turn: Option<i64>,
    /// When the next heartbeat of the waiters is due.
    heartbeat_due: Option<Instant>,
    watch: Option<FileWatch>,
    /// Whether the next write to the file causes an event.
    awaits_write: bool,
    /// Whether the last write caused an event.
    has_events: bool,
}

/// A change to the file by any process, including this one.
#[derive(Debug, PartialEq, Eq)]
#[cfg_attr(not(target_os = "linux"), allow(dead_code, reason = "no events"))]
pub(crate) enum FileEvent {
    /// A WAL write whose commit will soon be visible.
    Write,
    /// The waiter with this `seq` is next.
    Turn(i64),
}

/// The waiter that polls the file on behalf of all local waiters.
#[derive(Debug)]
struct Leader {
    waiter: u64,
    turn: Arc<Notify>,
    active_at: Instant,
}

/// What a waiter has to do now.
pub(crate) enum Role {
    /// Stop waiting and retry the lock request.
    Done,
    /// Check the file, for all waiters.
    Lead,
    /// Sleep until notified or until the leader times out, so that all followers wake together.
    Follow(Duration),
}

/// How long a leader may be inactive before it is replaced. The application may have stopped polling its future.
pub(crate) const LEADER_TIMEOUT: Duration = Duration::from_millis(400);

/// The minimum time for which a watch outlives the last waiter.
const LINGER: Duration = Duration::from_secs(2);

/// How long a commit takes to become visible after its first write, in nearly every case.
const COMMIT_VISIBILITY_DELAY: Duration = Duration::from_millis(1);

impl Waiters {
    fn new(path: PathBuf, claim_window: Duration) -> Self {
        Self {
            path,
            claim_window,
            state: Mutex::default(),
        }
    }

    /// Registers a request before it is queued, because an insert that reports an error may still take effect.
    pub(crate) fn register(&self, handle: HandleId, claim: &Claim) {
        let mut state = self.state.lock();
        let due = Instant::now() + self.heartbeat_interval();
        state.heartbeat_due = Some(state.heartbeat_due.map_or(due, |other| other.min(due)));
        state.claims.insert(handle, claim);
    }

    /// Records that the request was queued as `seq`.
    pub(crate) fn mark_queued(&self, handle: HandleId, claim: &Claim, seq: i64) {
        let mut state = self.state.lock();
        let was_notified = state
            .unknown_turn
            .take_if(|notified| *notified == seq)
            .is_some();
        if let Some(queued) = state.claims.set_seq(claim, seq) {
            queued.handle = handle;
            queued.notified_at = was_notified.then(Instant::now);
        }
    }

    /// Whether this request is new and must queue behind other local waiters.
    pub(crate) fn has_waiters_ahead(&self, claim: &Claim) -> bool {
        let mut state = self.state.lock();
        state.claims.has_key(&claim.key) && state.claims.get_mut(claim).is_none()
    }

    /// Unregisters a request, and returns whether it was registered.
    pub(crate) fn unregister(&self, claim: &Claim) -> bool {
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

    /// Notifies the requests of `owner` that can acquire reentrantly, given that it holds the lock in `mode`.
    pub(crate) fn notify_owner(&self, key: &LockKey, owner: OwnerId, mode: Mode) {
        let mut state = self.state.lock();
        let claims = state.claims.of_owner(key, owner);
        claims
            .filter(|queued| mode.covers(queued.mode))
            .for_each(QueuedClaim::notify);
    }

    /// Notifies the local waiters that can acquire `lock`.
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

    /// Notifies all local waiters for a lock whose row is missing.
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
                state.check_at = Some(Instant::now() + COMMIT_VISIBILITY_DELAY);
                if let Some(leader) = &state.leader {
                    leader.turn.notify_one();
                }
            }
        }
    }

    /// Returns whether the next change will cause an event, so that polling can pause. `changed` is the result of the
    /// poll that just finished.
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
        // Watch only a quiet file, because constant writes would cause too many events.
        if !changed {
            if state.watch.is_none() {
                match self.start_watch() {
                    Ok(watch) => state.watch = Some(watch),
                    Err(error) => log_polling(&error),
                }
            }
            state.awaits_write = state
                .watch
                .as_ref()
                .is_some_and(FileWatch::watch_next_write);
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
    pub(crate) fn has_shared_waiter(&self, key: &LockKey) -> bool {
        self.state.lock().claims.has_shared(key)
    }

    /// Makes the leader check the file.
    pub(crate) fn request_check(&self) {
        self.state.lock().request_check();
    }

    /// Wakes and unregisters the waiters of a closed handle, which stops their heartbeats.
    pub(crate) fn forget(&self, handle: HandleId) {
        self.state.lock().claims.retain(|queued| {
            if queued.handle == handle {
                queued.turn.notify_one();
            }
            queued.handle != handle
        });
    }

    /// Records the start of a poll, and returns whether one was requested.
    pub(crate) fn start_check(&self, interval: Duration) -> bool {
        let mut state = self.state.lock();
        state.check_at = Some(Instant::now() + interval);
        std::mem::take(&mut state.check) | std::mem::take(&mut state.check_later)
    }

    /// Returns how long the leader can postpone its poll. A contended lock changes leaders quickly, and while file
    /// events work, not every new leader has to poll.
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

    /// Returns the waiters that are due a heartbeat. Unregisters those that were notified but did not retry in time.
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

    /// Records the result of a heartbeat. Waiters in `sent` but not in `confirmed` have lost their rows and are woken.
    pub(crate) fn heartbeat_sent(&self, sent: &[i64], confirmed: &[i64]) {
        let confirmed: HashSet<_> = confirmed.iter().collect();
        let mut state = self.state.lock();
        let now = Instant::now();
        for seq in sent {
            match state.claims.with_seq(*seq) {
                Some(queued) if confirmed.contains(seq) => queued.confirmed_at = Some(now),
                Some(queued) => {
                    queued.notified_at = Some(now);
                    queued.turn.notify_one();
                }
                None => {}
            }
        }
    }

    /// Whether a recent heartbeat confirmed that the request is queued, and it has not been notified.
    pub(crate) fn is_idle(&self, claim: &Claim) -> bool {
        let is_recent = |at: Instant| at.elapsed() < self.claim_window / 2;
        let mut state = self.state.lock();
        let queued = state.claims.get_mut(claim);
        queued.is_some_and(|it| it.notified_at.is_none() && it.confirmed_at.is_some_and(is_recent))
    }

    /// Marks a request as waiting. Returns `None` if it is not registered.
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
        // The lock may already have been released, before the leader started polling it.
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

/// Stops the watch once there has been no waiter for [`LINGER`].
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

/// Logs once per process that a watch could not be started, on a system with inotify.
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

/// A guard that marks a request as waiting until it is dropped.
pub(crate) struct ActiveWaiter<'a> {
    waiters: &'a Waiters,
    claim: &'a Claim,
    id: u64,
    pub(crate) turn: Arc<Notify>,
}

impl ActiveWaiter<'_> {
    /// Returns this waiter's role. A leader must call this again within [`LEADER_TIMEOUT`].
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
            Some(leader) if leader.waiter == self.id => leader.active_at = now,
            Some(leader) if now.saturating_duration_since(leader.active_at) < LEADER_TIMEOUT => {
                return Role::Follow(leader.active_at + LEADER_TIMEOUT - now);
            }
            vacant => {
                *vacant = Some(Leader {
                    waiter: self.id,
                    turn: self.turn.clone(),
                    active_at: now,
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

/// Returns the waiters that this process's handles to `path` share.
pub(crate) fn waiters_of(path: &Path, claim_window: Duration) -> Arc<Waiters> {
    /// Keyed by process ID, because a forked child has a copy of its parent's waiters, but no leader.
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

    /// Some file systems accept a watch but report no events.
    #[test]
    fn reports_next_change_only_if_last_change_caused_an_event() {
        let directory = tempfile::tempdir().expect("create a temporary directory");
        let file = directory.path().join("a.db");
        let waiters = Arc::new(Waiters::new(file.clone(), Duration::from_secs(1)));
        let reports_next_change =
            |changes: [bool; 3]| changes.map(|changed| waiters.reports_next_change(changed));
        assert_eq!(
            reports_next_change([false; 3]),
            [false; 3],
            "there is no file"
        );
        for name in ["a.db", "a.db-wal"] {
            std::fs::write(directory.path().join(name), "").expect("create a file");
        }
        assert_eq!(
            reports_next_change([false; 3]),
            [false; 3],
            "no event has arrived"
        );
        waiters.on_event(FileEvent::Write);
        assert_eq!(
            reports_next_change([true, false, false]),
            [false, false, true]
        );
        assert_eq!(
            reports_next_change([true, false, false]),
            [false; 3],
            "a change caused no event"
        );
        waiters.on_event(FileEvent::Write);
        assert_eq!(reports_next_change([false; 3]), [false, true, true]);
        waiters.request_check();
        assert_eq!(
            reports_next_change([false; 3]),
            [false; 3],
            "a check was requested"
        );
    }
}
