//! Waiting for a turn: one waiter of the process, the leader, checks the file for all of them.
//!
//! A release notifies the next waiter, in another process through the kernel. The check is for everything else: leases
//! that end, releases by version 0.1, systems without events. It reads the file's version, which needs no table; only
//! after a change it reads whose turn it is, and notifies that waiter alone. While the file changes, it is checked
//! every few milliseconds, and less often behind a long hold; otherwise
//! the kernel reports the next write. All this runs in the futures that wait; the
//! only thread is that of [`inotify`](crate::wait::inotify).

use std::time::{Duration, Instant};

use lock_core::{Claim, LockKey, Mode, OwnerId, StoreError};
use sqlx::{query, sqlite::SqliteRow};

use crate::{
    SqliteLock,
    record::{Foreign, get},
    statements::{FILE_VERSION, STAY_ALIVE, WHOSE_TURN},
    wait::waiters::{Role, TAKE_OVER},
};

/// What the leader knows of the file.
#[derive(Default)]
struct Seen {
    version: Option<i64>,
    /// When the end of a lease, or of a silent waiter, may change whose turn it is.
    next_change: Option<Instant>,
    /// The owners in the last read and since when they are the same, if all locks are exclusive.
    owners: Option<(Vec<Option<String>>, Instant)>,
}

impl SqliteLock {
    pub(crate) async fn wait_for_turn(&self, claim: &Claim) {
        let Some(waiter) = self.waiters.start_waiting(claim) else {
            return;
        };
        let mut seen = Seen::default();
        while !self.is_closed() {
            let pause = match waiter.role() {
                Role::Done => return,
                Role::Follow(pause) => pause,
                Role::Lead => match self.waiters.pause() {
                    Some(pause) => pause,
                    None => self.check_for_all(&mut seen).await,
                },
            };
            let _ = tokio::time::timeout(pause, waiter.turn.notified()).await;
        }
    }

    /// Returns how long to pause. If the file cannot be read now, it is checked later: the callers have their own
    /// timers.
    async fn check_for_all(&self, seen: &mut Seen) -> Duration {
        let began = Instant::now();
        let checked = match self.send_heartbeat().await {
            Ok(()) => self.check(seen).await,
            Err(cause) => Err(cause),
        };
        let changed = match checked {
            Ok(changed) => changed,
            Err(error) => {
                tracing::debug!(%error, "cannot check the lock file for waiters");
                *seen = Seen::default();
                return TAKE_OVER / 4;
            }
        };
        let mut pause = self.settings.poll_interval;
        // The heartbeats of many processes change the file all the time, and each would check it after every one.
        if let Some((_, since)) = seen.owners.as_ref().filter(|_| changed) {
            pause = pause.max((since.elapsed() / 8).min(TAKE_OVER / 4));
        }
        if self.waiters.reports_next_change(changed) {
            pause = pause.max(self.waiters.heartbeat_interval().min(TAKE_OVER / 2));
        }
        let pause = match seen.next_change {
            Some(at) => pause.min(at.saturating_duration_since(Instant::now())),
            None => pause,
        };
        // Checks take at most a fifth of the time, however many locks there are.
        pause.max((began.elapsed() * 4).min(TAKE_OVER / 4))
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
                query(STAY_ALIVE)
                    .bind(self.json(&claims)?)
                    .bind(self.claim_window()),
            )
            .await?;
        let there = rows.iter().map(|row| get(row, "seq"));
        let there: Vec<i64> = there
            .collect::<Result<_, _>>()
            .map_err(|w| self.foreign(w))?;
        self.waiters.heartbeat_sent(&claims, &there);
        Ok(())
    }

    /// Returns whether the file has changed since the last check.
    async fn check(&self, seen: &mut Seen) -> Result<bool, StoreError> {
        let version = self.reader.row(query(FILE_VERSION)).await?;
        let version = match &version {
            Some(row) => Some(get(row, "data_version").map_err(|error| self.foreign(error))?),
            None => None,
        };
        let is_first = seen.version.is_none();
        let changed = version != seen.version && !is_first;
        let due = seen.next_change.is_some_and(|at| at <= Instant::now());
        if !self.waiters.start_check(self.settings.poll_interval) && !is_first && !changed && !due {
            return Ok(changed);
        }
        seen.version = version;
        seen.next_change = None;
        let keys = self.waiters.keys();
        if keys.is_empty() {
            return Ok(changed);
        }
        let (read_at, mut owners, mut is_shared) = (Instant::now(), Vec::new(), false);
        for row in self
            .reader
            .rows(query(WHOSE_TURN).bind(self.json(&keys)?))
            .await?
        {
            let shared = self.shared(&row).map_err(|error| self.foreign(error))?;
            is_shared |= shared.is_some();
            owners.push(get(&row, "owner").map_err(|error| self.foreign(error))?);
            let change = match shared {
                Some(key) => self.notify_next(&key).await?,
                None => self
                    .notify_waiter(&row)
                    .map_err(|error| self.foreign(error))?,
            };
            if let Some(change) = change {
                let at = read_at + change;
                seen.next_change = Some(seen.next_change.map_or(at, |other| other.min(at)));
            }
        }
        let unchanged = seen.owners.take().filter(|(known, _)| *known == owners);
        seen.owners = (!is_shared).then(|| unchanged.unwrap_or((owners, read_at)));
        Ok(changed)
    }

    /// The lock of a row, if it has a group or a waiter here wants to share it.
    fn shared(&self, row: &SqliteRow) -> Result<Option<LockKey>, Foreign> {
        let key: String = get(row, "key")?;
        let owner: Option<String> = get(row, "owner")?;
        let is_group = owner.is_some_and(|owner| owner == OwnerId::GROUP.to_string());
        let key: Option<LockKey> = key.parse().ok();
        Ok(key.filter(|key| is_group || self.waiters.wants_to_share(key)))
    }

    /// Notifies the waiter whose turn it is for the lock of a row, or returns how long until that may change.
    fn notify_waiter(&self, row: &SqliteRow) -> Result<Option<Duration>, Foreign> {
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
