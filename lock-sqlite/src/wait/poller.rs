//! The wait loop. One waiter per process, the leader, polls the file for all of them.
//!
//! A release notifies the next waiter directly, or through the kernel if it is in another process. Polling covers
//! expired leases and systems without file events. The leader reads `data_version`, which
//! touches no table. Only after a change does it look up the next waiter and notify it. While the file keeps changing,
//! the leader polls every few milliseconds, and less often behind a long hold. Otherwise it waits for the kernel to
//! report a write. Polling runs in the waiting futures; only [`inotify`](crate::wait::inotify) needs threads.

use std::time::{Duration, Instant};

use lock_core::{Claim, LockKey, Mode, OwnerId, StoreError};
use sqlx::{query, sqlite::SqliteRow};

use crate::{
    SqliteLock,
    record::{InvalidValue, get},
    statements::{FILE_VERSION, HEARTBEAT, NEXT_WAITERS},
    wait::waiters::{LEADER_TIMEOUT, Role},
};

/// The results of the leader's last poll.
#[derive(Default)]
struct PollState {
    version: Option<i64>,
    /// When the next lease or waiter expires, which may unblock another waiter.
    next_change: Option<Instant>,
    /// The owners at the last read, and when they last changed. `None` if any lock is shared.
    owners: Option<(Vec<Option<String>>, Instant)>,
}

impl SqliteLock {
    pub(crate) async fn wait_for_turn(&self, claim: &Claim) {
        let Some(waiter) = self.waiters.start_waiting(claim) else {
            return;
        };
        let mut state = PollState::default();
        while !self.is_closed() {
            let pause = match waiter.role() {
                Role::Done => return,
                Role::Follow(pause) => pause,
                Role::Lead => match self.waiters.pause() {
                    Some(pause) => pause,
                    None => self.check_for_all(&mut state).await,
                },
            };
            let _ = tokio::time::timeout(pause, waiter.turn.notified()).await;
        }
    }

    /// Polls once and returns the delay until the next poll. Errors are only logged, because callers have their own
    /// timers.
    async fn check_for_all(&self, state: &mut PollState) -> Duration {
        let began = Instant::now();
        let checked = match self.send_heartbeat().await {
            Ok(()) => self.check(state).await,
            Err(cause) => Err(cause),
        };
        let changed = match checked {
            Ok(changed) => changed,
            Err(error) => {
                tracing::debug!(%error, "cannot check the lock file for waiters");
                *state = PollState::default();
                return LEADER_TIMEOUT / 4;
            }
        };
        let mut pause = self.settings.poll_interval;
        // Back off while the owners are unchanged, or every process would poll after every other's heartbeat.
        if let Some((_, since)) = state.owners.as_ref().filter(|_| changed) {
            pause = pause.max((since.elapsed() / 8).min(LEADER_TIMEOUT / 4));
        }
        if self.waiters.reports_next_change(changed) {
            pause = pause.max(self.waiters.heartbeat_interval().min(LEADER_TIMEOUT / 2));
        }
        let pause = match state.next_change {
            Some(at) => pause.min(at.saturating_duration_since(Instant::now())),
            None => pause,
        };
        // Checks take at most a fifth of the time, however many locks there are.
        pause.max((began.elapsed() * 4).min(LEADER_TIMEOUT / 4))
    }

    async fn send_heartbeat(&self) -> Result<(), StoreError> {
        let Some(claims) = self.waiters.heartbeat_if_due(Instant::now()) else {
            return Ok(());
        };
        if claims.is_empty() {
            return Ok(());
        }
        let rows = self
            .writer
            .rows(
                query(HEARTBEAT)
                    .bind(self.json(&claims)?)
                    .bind(self.claim_window()),
            )
            .await?;
        let confirmed = rows.iter().map(|row| get(row, "seq"));
        let confirmed: Vec<i64> = confirmed
            .collect::<Result<_, _>>()
            .map_err(|w| self.invalid_value(w))?;
        self.waiters.heartbeat_sent(&claims, &confirmed);
        Ok(())
    }

    /// Returns whether the file has changed since the last check.
    async fn check(&self, state: &mut PollState) -> Result<bool, StoreError> {
        let version = self.reader.row(query(FILE_VERSION)).await?;
        let version = match &version {
            Some(row) => Some(get(row, "data_version").map_err(|error| self.invalid_value(error))?),
            None => None,
        };
        let is_first = state.version.is_none();
        let changed = version != state.version && !is_first;
        let due = state.next_change.is_some_and(|at| at <= Instant::now());
        if !self.waiters.start_check(self.settings.poll_interval) && !is_first && !changed && !due {
            return Ok(changed);
        }
        state.version = version;
        state.next_change = None;
        let keys = self.waiters.keys();
        if keys.is_empty() {
            return Ok(changed);
        }
        let (read_at, mut owners, mut is_shared) = (Instant::now(), Vec::new(), false);
        for row in self
            .reader
            .rows(query(NEXT_WAITERS).bind(self.json(&keys)?))
            .await?
        {
            let shared = self
                .shared_key(&row)
                .map_err(|error| self.invalid_value(error))?;
            is_shared |= shared.is_some();
            owners.push(get(&row, "owner").map_err(|error| self.invalid_value(error))?);
            let change = match shared {
                Some(key) => self.notify_next(&key).await?,
                None => self
                    .notify_waiter(&row)
                    .map_err(|error| self.invalid_value(error))?,
            };
            if let Some(change) = change {
                let at = read_at + change;
                state.next_change = Some(state.next_change.map_or(at, |other| other.min(at)));
            }
        }
        let unchanged = state.owners.take().filter(|(known, _)| *known == owners);
        state.owners = (!is_shared).then(|| unchanged.unwrap_or((owners, read_at)));
        Ok(changed)
    }

    /// Returns the row's key if a group holds the lock or a local waiter has a shared mode.
    fn shared_key(&self, row: &SqliteRow) -> Result<Option<LockKey>, InvalidValue> {
        let key: String = get(row, "key")?;
        let owner: Option<String> = get(row, "owner")?;
        let is_group = owner.is_some_and(|owner| owner == OwnerId::GROUP.to_string());
        let key: Option<LockKey> = key.parse().ok();
        Ok(key.filter(|key| is_group || self.waiters.has_shared_waiter(key)))
    }

    /// Notifies the next waiter for the row's lock, or returns the time until the blocking lease or waiter expires.
    fn notify_waiter(&self, row: &SqliteRow) -> Result<Option<Duration>, InvalidValue> {
        let key: String = get(row, "key")?;
        let Ok(key) = key.parse() else {
            return Ok(None);
        };
        let now: i64 = get(row, "now")?;
        let in_millis = |at: i64| Duration::from_millis(u64::try_from(at - now).unwrap_or(0) + 1);
        let Some(expires) = get::<Option<i64>>(row, "expires")? else {
            self.waiters.notify_all(&key);
            return Ok(None);
        };
        let owner: Option<String> = get(row, "owner")?;
        if let Some(owner) = owner
            && expires > now
        {
            if let Ok(owner) = owner.parse::<OwnerId>() {
                self.waiters.notify_owner(&key, owner, Mode::Exclusive);
            }
            return Ok(Some(in_millis(expires)));
        }
        let (Some(seq), Some(alive_until)) = (get(row, "seq")?, get(row, "alive_until")?) else {
            return Ok(None);
        };
        if self.waiters.notify(seq) {
            return Ok(None);
        }
        Ok(Some(in_millis(alive_until)))
    }
}
