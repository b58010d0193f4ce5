//! The verbs of the contract for a file.

use std::{
    collections::{HashMap, HashSet},
    num::NonZeroU32,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use async_trait::async_trait;
use futures_util::future::join_all;
use lock_core::{
    Attempt, Busy, Capabilities, Claim, DistributedLock, Durability, FencingToken, Finding, Grant,
    GroupInfo, LockInfo, LockKey, LockPage, Membership, Mode, OwnerId, Page, Release, Renewal,
    SharedAttempt, SharedRenewal, Sharing, StoreError, TokenSource, Ttl,
    backend::{KeyBatcher, RowEngine, may_be_member, permits},
};
use metrics::counter;
use sqlx::{
    Sqlite, query,
    query::Query,
    sqlite::{SqliteArguments, SqliteRow},
};

use crate::{
    SqliteLockBuilder,
    builder::Settings,
    connection::{Connection, File},
    disk,
    error::foreign_value,
    health::{self, version},
    ops::{shared::GroupRows, statements::*},
    record::{self, Foreign, get},
    schema,
    wait::{
        claims::HandleId,
        waiters::{Waiters, waiters_of},
    },
};

/// A store that keeps locks in one SQLite file, for the processes of one machine.
///
/// Its futures must run on a tokio runtime with the timer enabled. Within a process, all handles to
/// one file know each other's waiters, even across runtimes.
///
/// It uses one connection for writing and one for reading, regardless of the number of locks and
/// waiters.
#[derive(Debug)]
pub struct SqliteLock {
    pub(crate) settings: Settings,
    pub(crate) writer: Connection,
    pub(crate) reader: Connection,
    pub(crate) waiters: Arc<Waiters>,
    pub(crate) groups: RowEngine<GroupRows>,
    /// Set when the file has the tables for shared locks.
    pub(crate) can_share: AtomicBool,
    /// Adds these tables once for concurrent requests.
    migration: KeyBatcher<(), (), ()>,
    handle: HandleId,
    file: File,
    capabilities: Capabilities,
    closed: AtomicBool,
}

impl Drop for SqliteLock {
    fn drop(&mut self) {
        self.waiters.forget(self.handle);
    }
}

/// How many releases there are on average between two parts of the sweep, and how many locks a part has.
const SWEEP_EVERY: u128 = 256;
const SWEEP_PART_LEN: i64 = 1024;
/// A waiter that has been silent for this long is dead.
const FORGET_WAITER_MS: i64 = 60_000;
/// How often an attempt is repeated if the lock was busy, but is free when the reason is read.
const ATTEMPTS: u32 = 4;

impl SqliteLock {
    /// Opens the store at `url`; see [`SqliteLockBuilder::from_url`] for its format.
    ///
    /// # Errors
    ///
    /// Same as [`SqliteLockBuilder::from_url`] and [`SqliteLockBuilder::open`].
    pub async fn connect(url: &str) -> Result<Self, StoreError> {
        SqliteLockBuilder::from_url(url)?.open().await
    }

    /// Opens the file at `path`, creating it if it is missing.
    ///
    /// # Errors
    ///
    /// Same as [`SqliteLockBuilder::open`].
    pub async fn open(path: impl Into<PathBuf>) -> Result<Self, StoreError> {
        Self::builder(path).open().await
    }

    /// Returns a builder for the file at `path`.
    pub fn builder(path: impl Into<PathBuf>) -> SqliteLockBuilder {
        SqliteLockBuilder::new(path)
    }

    /// Returns the absolute path of the file.
    pub fn path(&self) -> &Path {
        &self.file.path
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.closed.load(Ordering::Acquire)
    }

    pub(crate) fn claim_window(&self) -> i64 {
        self.settings.claim_window.as_millis() as i64
    }

    pub(crate) fn foreign(&self, why: Foreign) -> StoreError {
        foreign_value(&self.file.path, &why.0)
    }

    pub(crate) fn json(&self, list: &impl serde::Serialize) -> Result<String, StoreError> {
        serde_json::to_string(list)
            .map_err(|why| StoreError::permanent("cannot write JSON").with_source(why))
    }

    pub(crate) fn ttl(&self, claim: &Claim) -> Ttl {
        claim.ttl.max(self.capabilities.min_ttl)
    }

    async fn acquire(&self, claim: &Claim) -> Result<Option<Grant>, StoreError> {
        let ttl = self.ttl(claim);
        let answer = self
            .writer
            .row(with_asker(ACQUIRE, claim, ttl.as_millis() as i64))
            .await?;
        let Some(row) = answer else {
            return Ok(None);
        };
        self.waiters.left(claim);
        Ok(Some(Grant {
            token: record::token(&row).map_err(|why| self.foreign(why))?,
            ttl,
            holds: get(&row, "holds").map_err(|why| self.foreign(why))?,
        }))
    }

    /// Called after the grant. If it fails, the claim is skipped later, like that of a dead waiter.
    pub(crate) async fn leave_queue(&self, claim: &Claim) {
        let statement = query(LEAVE_QUEUE)
            .bind(claim.key.as_str().to_owned())
            .bind(claim.hold.to_string());
        if let Err(error) = self.writer.rows(statement).await {
            tracing::warn!(%error, key = %claim.key, "a granted request is still in the queue");
        }
    }

    /// Adds a claim to the queue. Returns why an exclusive claim has to wait; `None` if it need not, or could not
    /// queue.
    pub(crate) async fn enqueue(
        &self,
        claim: &Claim,
        mode: Mode,
    ) -> Result<Option<Busy>, StoreError> {
        let window = self.claim_window();
        let statement = match permits(mode) {
            Some((permits, limit)) => with_asker(ENQUEUE_SHARED, claim, window)
                .bind(permits.get())
                .bind(limit.get()),
            None => with_asker(ENQUEUE, claim, window),
        };
        self.waiters.joining(self.handle, claim, mode);
        let rows = self.writer.rows(statement).await?;
        let (queued, busy) = match rows.as_slice() {
            [queued, busy] => (queued, Some(busy)),
            [queued] if !mode.is_exclusive() => (queued, None),
            _ => return Ok(None),
        };
        let seq = get(queued, "seq").map_err(|why| self.foreign(why))?;
        self.waiters.joined(self.handle, claim, seq);
        busy.map_or(Ok(None), |row| self.busy(row, claim))
    }

    fn busy(&self, row: &SqliteRow, claim: &Claim) -> Result<Option<Busy>, StoreError> {
        record::busy(row, claim.owner, &claim.hold.to_string()).map_err(|why| self.foreign(why))
    }

    async fn why_busy(&self, claim: &Claim) -> Result<Option<Busy>, StoreError> {
        let statement = query(WHY_BUSY)
            .bind(claim.key.as_str().to_owned())
            .bind(None::<String>)
            .bind(claim.hold.to_string());
        let row = self.reader.row(statement).await?;
        row.map_or(Ok(None), |row| self.busy(&row, claim))
    }

    async fn can_share(&self) -> Result<(), StoreError> {
        if self.is_closed() {
            return Err(StoreError::closed());
        }
        if self.can_share.load(Ordering::Acquire) {
            return Ok(());
        }
        let file = self.file.clone();
        let add = move |requests: Vec<()>| {
            let file = file.clone();
            async move {
                file.within_limit(schema::add_sharing(&file)).await?;
                Ok(requests)
            }
        };
        self.migration.send((), (), add).await?;
        self.can_share.store(true, Ordering::Release);
        Ok(())
    }

    /// Deletes locks that have long been unused, a part of the file at a time.
    ///
    /// Each step is safe by itself, and may fail.
    async fn sweep(&self) -> Result<(), StoreError> {
        let row = self
            .writer
            .row(query(SWEEP_PART).bind(SWEEP_PART_LEN))
            .await?;
        let Some(row) = row else {
            return Ok(());
        };
        let last: Option<String> = get(&row, "last").map_err(|why| self.foreign(why))?;
        let idle = self.settings.forget_after.as_millis() as i64;
        let step = |statement| {
            let statement = query(statement).bind(last.clone()).bind(idle);
            self.writer.rows(statement)
        };
        step(SWEEP_TOKEN).await?;
        let deleted = step(SWEEP_LOCKS).await?.len() as u64;
        counter!("distlock_swept_rows_total", "store" => "sqlite").increment(deleted);
        self.writer.rows(query(SWEEP_ON).bind(last)).await?;
        let dead = query(SWEEP_WAITERS).bind(FORGET_WAITER_MS);
        self.writer.rows(dead).await?;
        Ok(())
    }

    /// Renews claims of different keys.
    async fn renew_distinct(&self, claims: &[&Claim]) -> Result<Vec<Renewal>, StoreError> {
        let asked: Vec<_> = claims
            .iter()
            .map(|claim| (&claim.key, claim.owner, claim.hold, self.ttl(claim)))
            .collect();
        let asked = self.json(&asked)?;
        let rows = self.writer.rows(query(RENEW).bind(asked.clone())).await?;
        let renewed = rows
            .iter()
            .map(|row| Ok((get::<String>(row, "key")?, record::revocation(row)?)));
        let renewed: Result<HashMap<_, _>, _> = renewed.collect();
        let mut renewed = renewed.map_err(|why| self.foreign(why))?;
        let taken_over = if renewed.len() == claims.len() {
            HashSet::new()
        } else {
            let rows = self.reader.rows(query(TAKEN_OVER).bind(asked)).await?;
            let keys = rows.iter().map(|row| get::<String>(row, "key"));
            let keys: Result<_, _> = keys.collect();
            keys.map_err(|why| self.foreign(why))?
        };
        let mut answers = Vec::with_capacity(claims.len());
        for claim in claims {
            let taken_over = taken_over.contains(claim.key.as_str());
            answers.push(match renewed.remove(claim.key.as_str()) {
                Some(revocation) => Renewal::Renewed {
                    ttl: self.ttl(claim),
                    revocation,
                },
                None if self.is_in_group(claim).await? => {
                    match self.renew_member(claim, Mode::Exclusive).await? {
                        SharedRenewal::Renewed(Membership {
                            ttl, revocation, ..
                        }) => Renewal::Renewed { ttl, revocation },
                        _ => Renewal::Gone { taken_over },
                    }
                }
                None => Renewal::Gone { taken_over },
            });
        }
        Ok(answers)
    }
}

pub(crate) async fn open(path: PathBuf, settings: Settings) -> Result<SqliteLock, StoreError> {
    let file = File::new(path, settings.busy_timeout);
    let mut connection = file.within_limit(schema::open(&file)).await?;
    let version = schema::sqlite_version(&mut connection).await;
    let version = version.map_err(|why| file.error(why))?;
    let mut capabilities = Capabilities::new("sqlite", TokenSource::ServerClock, Durability::Disk);
    capabilities.sharing = Sharing::Full;
    capabilities.in_order = true;
    capabilities.warnings.extend(disk::warning(&file.path));
    if let Some(warning) = version::warning(&version) {
        tracing::warn!(file = %file.path.display(), "{warning}");
        capabilities.warnings.push(warning);
    }
    let writer = Connection::open(file.clone(), connection).await?;
    let waiters = waiters_of(&file.path, settings.claim_window);
    Ok(SqliteLock {
        capabilities,
        settings,
        groups: RowEngine::new(GroupRows {
            writer: writer.clone(),
            waiters: waiters.clone(),
        }),
        writer,
        reader: Connection::unopened(file.clone()),
        waiters,
        can_share: AtomicBool::new(false),
        migration: KeyBatcher::default(),
        handle: HandleId::new(),
        file,
        closed: AtomicBool::new(false),
    })
}

/// A token as an integer of SQLite; -1, which no grant has, if it is too large.
fn token_number(token: FencingToken) -> i64 {
    i64::try_from(token.as_u64()).unwrap_or(-1)
}

fn with_asker(
    statement: &'static str,
    claim: &Claim,
    millis: i64,
) -> Query<'static, Sqlite, SqliteArguments> {
    query(statement)
        .bind(claim.key.as_str().to_owned())
        .bind(claim.owner.to_string())
        .bind(claim.hold.to_string())
        .bind(millis)
        .bind(claim.asker.label().map(str::to_owned))
        .bind(claim.asker.host().to_owned())
        .bind(claim.asker.pid())
}

#[async_trait]
impl DistributedLock for SqliteLock {
    fn capabilities(&self) -> Capabilities {
        self.capabilities.clone()
    }

    async fn try_acquire(&self, claim: &Claim) -> Result<Attempt, StoreError> {
        let mut busy = None;
        for _ in 0..ATTEMPTS {
            let queues_first = claim.queue && self.waiters.are_ahead(claim);
            if !queues_first && let Some(grant) = self.acquire(claim).await? {
                return Ok(Attempt::Granted(grant));
            }
            busy = if claim.queue {
                self.enqueue(claim, Mode::Exclusive).await?
            } else {
                self.why_busy(claim).await?
            };
            if busy.is_some() {
                break;
            }
        }
        let busy = busy.unwrap_or_default();
        let holder = busy.holder.as_ref();
        if holder.is_none_or(|holder| holder.owner != OwnerId::GROUP) || !may_be_member(claim) {
            return Ok(Attempt::Busy(busy));
        }
        Ok(SharedAttempt::from(self.enter(claim, Mode::Exclusive).await?).into())
    }

    async fn renew(&self, claim: &Claim) -> Result<Renewal, StoreError> {
        Ok(self.renew_distinct(&[claim]).await?.remove(0))
    }

    async fn try_acquire_shared(
        &self,
        claim: &Claim,
        mode: Mode,
    ) -> Result<SharedAttempt, StoreError> {
        self.can_share().await?;
        Ok(self.enter(claim, mode).await?.into())
    }

    async fn renew_shared(
        &self,
        claims: &[(Claim, Mode)],
    ) -> Vec<Result<SharedRenewal, StoreError>> {
        if let Err(why) = self.can_share().await {
            return vec![Err(why); claims.len()];
        }
        // Concurrent renewals of one lock share a read and a write.
        let renewals = claims.iter();
        join_all(renewals.map(|(claim, mode)| self.renew_member(claim, *mode))).await
    }

    async fn release_shared(&self, claim: &Claim) -> Result<Release, StoreError> {
        self.can_share().await?;
        match self.groups.leave(claim).await? {
            Release::NotHeld => self.release(claim).await,
            left => Ok(left),
        }
    }

    async fn inspect_group(&self, key: &LockKey) -> Result<GroupInfo, StoreError> {
        self.group(key).await
    }

    async fn remove_member(&self, key: &LockKey, owner: OwnerId) -> Result<bool, StoreError> {
        self.can_share().await?;
        self.groups.remove(key, owner).await
    }

    async fn set_limit(&self, key: &LockKey, limit: Option<NonZeroU32>) -> Result<(), StoreError> {
        self.can_share().await?;
        self.limit(key, limit).await
    }

    async fn release(&self, claim: &Claim) -> Result<Release, StoreError> {
        let key = || claim.key.as_str().to_owned();
        let queued = self.waiters.left(claim);
        let statement = query(RELEASE)
            .bind(key())
            .bind(claim.owner.to_string())
            .bind(claim.hold.to_string());
        let mut answer = Release::NotHeld;
        if let Some(row) = self.writer.row(statement).await? {
            let holds = get(&row, "holds").map_err(|why| self.foreign(why))?;
            let next: Option<i64> = get(&row, "next").map_err(|why| self.foreign(why))?;
            if let (0, Some(next)) = (holds, next) {
                self.waiters.notify_next(next);
            }
            answer = Release::Released { holds };
        }
        if queued || answer == Release::NotHeld {
            let statement = query(WITHDRAW)
                .bind(key())
                .bind(claim.hold.to_string())
                .bind(claim.owner.to_string());
            let withdrawn = self.writer.row(statement).await?.is_some();
            if withdrawn && answer == Release::NotHeld {
                self.waiters.request_check();
                answer = Release::Withdrawn;
            }
        }
        if answer == Release::NotHeld && self.is_in_group(claim).await? {
            answer = self.groups.leave(claim).await?;
        }
        if claim.hold.as_u128().is_multiple_of(SWEEP_EVERY)
            && let Err(error) = self.sweep().await
        {
            tracing::debug!(%error, "cannot delete idle locks now");
        }
        Ok(answer)
    }

    async fn wait(&self, claim: &Claim, _busy: &Busy) {
        self.wait_for_turn(claim).await;
    }

    async fn renew_all(&self, claims: &[Claim]) -> Vec<Result<Renewal, StoreError>> {
        let mut answers: Vec<Option<Result<Renewal, StoreError>>> = Vec::new();
        answers.resize_with(claims.len(), || None);
        let mut left: Vec<usize> = (0..claims.len()).collect();
        while !left.is_empty() {
            let mut keys = HashSet::new();
            let (now, later): (Vec<usize>, Vec<usize>) =
                left.iter().partition(|&&at| keys.insert(&claims[at].key));
            let batch: Vec<&Claim> = now.iter().map(|&at| &claims[at]).collect();
            match self.renew_distinct(&batch).await {
                Ok(renewals) => {
                    for (&at, renewal) in now.iter().zip(renewals) {
                        answers[at] = Some(Ok(renewal));
                    }
                }
                Err(why) => {
                    for &at in &now {
                        answers[at] = Some(Err(why.clone()));
                    }
                }
            }
            left = later;
        }
        answers.into_iter().flatten().collect()
    }

    async fn inspect(&self, key: &LockKey) -> Result<Option<LockInfo>, StoreError> {
        let statement = query(INSPECT).bind(key.as_str().to_owned()).bind(1_i64);
        let rows = self.reader.rows(statement).await?;
        let infos = record::infos(&rows).map_err(|why| self.foreign(why))?;
        Ok(infos.into_iter().next())
    }

    async fn list(&self, prefix: &str, page: Page) -> Result<LockPage, StoreError> {
        let limit = page.limit.clamp(1, 100_000);
        let statement = query(LIST)
            .bind(prefix.to_owned())
            .bind(limit as i64 + 1)
            .bind(page.cursor.unwrap_or_default());
        let rows = self.reader.rows(statement).await?;
        let mut locks = record::infos(&rows).map_err(|why| self.foreign(why))?;
        let mut next = None;
        if locks.len() > limit {
            locks.truncate(limit);
            next = locks.last().map(|last| last.key.as_str().to_owned());
        }
        Ok(LockPage { locks, next })
    }

    async fn force_release(
        &self,
        key: &LockKey,
        token: Option<FencingToken>,
    ) -> Result<bool, StoreError> {
        let statement = query(FORCE_RELEASE)
            .bind(key.as_str().to_owned())
            .bind(token.map(token_number));
        let Some(row) = self.writer.row(statement).await? else {
            return Ok(false);
        };
        let next: Option<i64> = get(&row, "next").map_err(|why| self.foreign(why))?;
        if let Some(next) = next {
            self.waiters.notify_next(next);
        }
        Ok(true)
    }

    async fn request_release(
        &self,
        key: &LockKey,
        token: Option<FencingToken>,
        reason: &str,
    ) -> Result<bool, StoreError> {
        let statement = query(REQUEST_RELEASE)
            .bind(key.as_str().to_owned())
            .bind(token.map(token_number))
            .bind(reason.to_owned());
        let Some(row) = self.writer.row(statement).await? else {
            return Ok(false);
        };
        let owner: String = get(&row, "owner").map_err(|why| self.foreign(why))?;
        if owner
            .parse()
            .is_ok_and(|owner: OwnerId| owner == OwnerId::GROUP)
        {
            // Members that joined after an earlier request do not follow the row's.
            let token = record::token(&row).map_err(|why| self.foreign(why))?;
            self.groups.request_release(key, token, reason).await?;
        }
        Ok(true)
    }

    async fn examine(&self) -> Result<Vec<Finding>, StoreError> {
        if self.is_closed() {
            return Err(StoreError::closed());
        }
        health::findings(&self.file, &self.reader).await
    }

    async fn dedicated(&self) -> Result<Arc<dyn DistributedLock>, StoreError> {
        if self.is_closed() {
            return Err(StoreError::closed());
        }
        Ok(Arc::new(
            open(self.file.path.to_path_buf(), self.settings).await?,
        ))
    }

    async fn close(&self) -> Result<(), StoreError> {
        self.closed.store(true, Ordering::Release);
        self.waiters.forget(self.handle);
        let (writer, reader) = tokio::join!(self.writer.close(), self.reader.close());
        writer.and(reader)
    }
}
