//! A store like the SQL ones, on the real row engine and both batchers of lock-core.

use std::{collections::VecDeque, future::pending, sync::Arc, time::Duration};

use async_trait::async_trait;
use futures_util::future::join_all;
use lock_core::{
    Attempt, DistributedLock, Renewal,
    backend::{
        Batcher, CLAIM_WINDOW, Change, Focus, Group, LockState, Membership, Outcome, Queue,
        QueueUpdate, QueuedRequest, RowEngine, Rows, Sent, Transport, Tried, Update, Written,
    },
    *,
};

use super::{
    Operation,
    connection::{Connection, OPERATION_TIMEOUT, Statement},
    memory::name,
    server::Data,
    table::Table,
};
use crate::{Process, Server, check, sleep};

/// If `QUEUES` is set, the row engine also manages the queue.
#[derive(Debug)]
pub(super) struct RowStore<const QUEUES: bool> {
    engine: RowEngine<Session<QUEUES>>,
    queue: Arc<Batcher<Session<QUEUES>>>,
}

#[derive(Debug)]
struct Session<const QUEUES: bool>(Arc<Connection>);

struct LoadedRow {
    version: u128,
    queue: Queue,
    /// The grants that an operator force-releases in this batch, to be reported to the checks.
    forced: Vec<FencingToken>,
    /// The callers that request the lock in this batch. The same batch may force-release them.
    acquiring: Vec<Arc<Asker>>,
}

struct Load(LockKey);

impl Statement for Load {
    type Output = (LockState, LoadedRow);

    fn operation(&self) -> Operation {
        Operation::Load
    }

    fn execute(&self, Data { table, .. }: &Data) -> Self::Output {
        let (state, version) = table.load(&self.0);
        let queue = Queue {
            live: table.waiters(&self.0),
            own: Vec::new(),
            next_seq: 0,
            lease: CLAIM_WINDOW,
            refresh_at: CLAIM_WINDOW * 3 / 4,
        };
        (
            state,
            LoadedRow {
                version,
                queue,
                forced: Vec::new(),
                acquiring: Vec::new(),
            },
        )
    }

    fn describe(&self, (_, LoadedRow { version, .. }): &Self::Output) -> String {
        format!("load {} = version {:04x}", self.0, *version as u16)
    }
}

/// A single-statement change of a lock with one hold, and the random increment of the row version.
struct DirectChange(Claim, Change, u128);

impl Statement for DirectChange {
    type Output = Option<Outcome>;

    fn operation(&self) -> Operation {
        Operation::Swap
    }

    fn execute(&self, Data { table, .. }: &Data) -> Self::Output {
        table.change_at_once(&self.0.key, &self.1, self.2)
    }

    fn executed(&self, _: &Server, _: Process, _: &Self::Output) {
        check::leases_changed(&self.0.key);
    }

    fn describe(&self, outcome: &Self::Output) -> String {
        format!("change {} at once = {outcome:?}", name(&self.0))
    }
}

/// The renewal of a shared hold, and the random increment of the row version.
struct Extend(Claim, Ttl, u128);

impl Statement for Extend {
    type Output = Option<Membership>;

    fn operation(&self) -> Operation {
        Operation::Swap
    }

    fn execute(&self, Data { table, .. }: &Data) -> Self::Output {
        table.extend(&self.0, self.1, self.2)
    }

    fn describe(&self, membership: &Self::Output) -> String {
        format!("extend {} = {}", name(&self.0), membership.is_some())
    }
}

/// A queue update that leaves the lock's row unchanged.
struct StoreQueue(LockKey, QueueUpdate);

impl Statement for StoreQueue {
    type Output = ();

    fn operation(&self) -> Operation {
        Operation::Queue
    }

    fn execute(&self, Data { table, .. }: &Data) {
        store_queue(table, &self.0, &self.1, true);
    }

    fn describe(&self, (): &()) -> String {
        let Self(
            key,
            QueueUpdate {
                leaving, joining, ..
            },
        ) = self;
        let joining: Vec<_> = joining.iter().filter_map(|it| it.asker.label()).collect();
        format!("queue of {key}: {} leave, {joining:?} join", leaving.len())
    }
}

/// As in MySQL, waiters join even after a conflict.
fn store_queue(table: &Table, key: &LockKey, update: &QueueUpdate, may_leave: bool) {
    for (_, hold) in update.leaving.iter().filter(|_| may_leave) {
        table.dequeue(key, *hold);
    }
    for waiter in &update.joining {
        table.insert(key, waiter);
    }
}

struct Swap {
    key: LockKey,
    versions: (u128, u128),
    group: Option<Group>,
    entered: Vec<HoldId>,
    queue: QueueUpdate,
    /// The holders that this write force-releases.
    forced: Vec<Arc<Asker>>,
}

impl Statement for Swap {
    type Output = bool;

    fn operation(&self) -> Operation {
        Operation::Swap
    }

    fn execute(&self, Data { table, .. }: &Data) -> bool {
        let is_written = table.swap(&self.key, self.versions, &self.group, &self.entered);
        store_queue(table, &self.key, &self.queue, is_written);
        is_written
    }

    fn executed(&self, _: &Server, process: Process, is_written: &bool) {
        if !*is_written {
            check::conflicted(process);
        }
        check::leases_changed(&self.key);
        if *is_written && !self.forced.is_empty() {
            check::force_released(&self.key, &self.forced);
        }
    }

    fn describe(&self, is_written: &bool) -> String {
        let members = self.group.iter().flat_map(|group| &group.members);
        let holders: Vec<_> = members.filter_map(|it| it.asker.label()).collect();
        let (key, old, new) = (&self.key, self.versions.0 as u16, self.versions.1 as u16);
        format!("swap {key} from {old:04x} to {new:04x}, holders {holders:?} = {is_written}")
    }
}

#[derive(Clone)]
enum QueueChange {
    Join(Claim),
    Heartbeat(Claim),
    Leave(Claim),
}

impl Statement for Vec<QueueChange> {
    /// Whether each waiter was in the queue.
    type Output = Vec<bool>;

    fn operation(&self) -> Operation {
        Operation::Queue
    }

    fn execute(&self, Data { table, .. }: &Data) -> Vec<bool> {
        let execute = |change: &QueueChange| match change {
            QueueChange::Join(claim) => {
                table.enqueue(claim);
                true
            }
            QueueChange::Heartbeat(claim) => table.keep_alive(&claim.key, claim.hold),
            QueueChange::Leave(claim) => table.dequeue(&claim.key, claim.hold),
        };
        self.iter().map(execute).collect()
    }

    fn describe(&self, results: &Vec<bool>) -> String {
        let one = |(change, result): (&QueueChange, _)| match change {
            QueueChange::Join(claim) => format!("join {}", name(claim)),
            QueueChange::Heartbeat(claim) => format!("heartbeat {} = {result}", name(claim)),
            QueueChange::Leave(claim) => format!("leave {} = {result}", name(claim)),
        };
        Vec::from_iter(self.iter().zip(results).map(one)).join("; ")
    }
}

#[async_trait]
impl<const QUEUES: bool> Rows for Session<QUEUES> {
    type Version = LoadedRow;

    const MAY_READ_STALE: bool = QUEUES;

    async fn try_at_once(&self, _: &LockKey, change: &Change) -> Result<Tried, StoreError> {
        let claim = match change {
            Change::Enter(claim, ..) | Change::Renew(claim, ..) | Change::Leave(claim)
                if QUEUES =>
            {
                claim
            }
            _ => return Ok(Tried::Missed),
        };
        let statement = DirectChange(claim.clone(), change.clone(), HoldId::random().as_u128());
        let reply = self.0.send(statement).await?;
        Ok(match reply.value {
            Some(outcome) => Tried::Done(outcome),
            None if reply.is_repeated => Tried::Unknown,
            None => Tried::Missed,
        })
    }

    async fn extend(&self, claim: &Claim, ttl: Ttl) -> Result<Option<Outcome>, StoreError> {
        let extend = Extend(claim.clone(), ttl, HoldId::random().as_u128());
        Ok(self.0.send(extend).await?.value.map(Outcome::Member))
    }

    async fn load(
        &self,
        key: &LockKey,
        _: Option<Focus>,
    ) -> Result<(LockState, Self::Version), StoreError> {
        Ok(self.0.send(Load(key.clone())).await?.value)
    }

    async fn load_for(
        &self,
        key: &LockKey,
        changes: &[Change],
    ) -> Result<Sent<(LockState, LoadedRow)>, StoreError> {
        let (state, mut loaded) = self.load(key, None).await?;
        for change in changes {
            match change {
                Change::ForceRelease(token) => loaded.forced.extend(*token),
                Change::Enter(claim, ..) => loaded.acquiring.push(claim.asker.clone()),
                _ => {}
            }
        }
        Ok(Sent::once((state, loaded)))
    }

    fn queue(loaded: &mut LoadedRow) -> Option<&mut Queue> {
        QUEUES.then_some(&mut loaded.queue)
    }

    async fn store_queue(
        &self,
        key: &LockKey,
        _: Self::Version,
        Update { queue, .. }: Update<'_>,
    ) -> Result<Written, StoreError> {
        if !queue.leaving.is_empty() || !queue.joining.is_empty() {
            self.0.send(StoreQueue(key.clone(), queue)).await?;
        }
        Ok(Written::Done)
    }

    async fn store_if_unchanged(
        &self,
        key: &LockKey,
        loaded: Self::Version,
        update: Update<'_>,
    ) -> Result<Sent<Written>, StoreError> {
        let ended = |token| {
            let has_token = |group: Option<&Group>| group.is_some_and(|it| it.token == token);
            has_token(update.before) && !has_token(update.state.group.as_ref())
        };
        let mut forced = Vec::new();
        if loaded.forced.iter().copied().any(ended) {
            let members = update.before.iter().flat_map(|group| &group.members);
            forced.extend(members.map(|member| member.asker.clone()));
            forced.extend(loaded.acquiring);
        }
        let swap = Swap {
            key: key.clone(),
            versions: (loaded.version, HoldId::random().as_u128()),
            group: update.state.group.clone(),
            entered: if QUEUES { Vec::new() } else { update.entered },
            queue: update.queue,
            forced,
        };
        let reply = self.0.send(swap).await?;
        let written = if reply.value {
            Written::Done
        } else {
            Written::Changed
        };
        Ok(Sent {
            reply: written,
            is_repeated: reply.is_repeated,
        })
    }

    fn timeout(&self) -> Duration {
        OPERATION_TIMEOUT
    }
}

impl<const QUEUES: bool> Transport for Session<QUEUES> {
    type Request = QueueChange;
    type Answer = bool;
    type Error = StoreError;

    const BATCH_FROM: usize = 2;

    fn may_queue(&self, _: &QueueChange, _: &VecDeque<QueuedRequest<Self>>) -> bool {
        true
    }

    fn may_wait(change: &QueueChange) -> bool {
        matches!(change, QueueChange::Heartbeat(_))
    }

    fn take_batch(
        &self,
        queue: &mut VecDeque<QueuedRequest<Self>>,
        _: usize,
    ) -> Vec<QueuedRequest<Self>> {
        queue.drain(..).collect()
    }

    async fn send_batch(&self, batch: Vec<QueuedRequest<Self>>) {
        let changes = Vec::from_iter(batch.iter().map(|it| it.request.clone()));
        let reply = self.0.send(changes).await;
        for (index, request) in batch.into_iter().enumerate() {
            request.answer(
                reply
                    .as_ref()
                    .map(|it| it.value[index])
                    .map_err(Clone::clone),
            );
        }
    }

    fn mark_repeated(_: &mut bool) {}

    fn operation_timeout(&self) -> Duration {
        OPERATION_TIMEOUT
    }

    fn no_answer(&self) -> StoreError {
        StoreError::transient("the request timed out")
    }
}

impl<const QUEUES: bool> RowStore<QUEUES> {
    pub(super) fn new(connection: Connection) -> Self {
        let connection = Arc::new(connection);
        Self {
            engine: RowEngine::new(Session(connection.clone())),
            queue: Arc::new(Batcher::new(Session(connection))),
        }
    }

    fn connection(&self) -> &Connection {
        &self.queue.0
    }

    async fn change_queue(&self, change: QueueChange) -> Result<bool, StoreError> {
        let alone = async || Ok(self.connection().send(vec![change.clone()]).await?.value[0]);
        self.queue.send(&change, alone).await
    }

    async fn load(&self, key: &LockKey) -> Result<LockState, StoreError> {
        Ok(self.engine.rows().load(key, None).await?.0)
    }
}

fn not_supported<T>() -> Result<T, StoreError> {
    let message = "the simulated table does not support this operation";
    Err(StoreError::new(StoreErrorKind::NotSupported, message))
}

#[async_trait]
impl<const QUEUES: bool> DistributedLock for RowStore<QUEUES> {
    async fn try_acquire(&self, claim: &Claim) -> Result<Attempt, StoreError> {
        let enter = Change::Enter(claim.clone(), claim.ttl);
        let (mut busy, has_queued) = match self.engine.change(&claim.key, enter).await? {
            Outcome::Member(membership) => return Ok(membership.granted(claim)),
            Outcome::Busy { busy, has_queued } => (busy, has_queued),
            other => unreachable!("unexpected reply to an acquire request: {other:?}"),
        };
        if claim.queue && !QUEUES {
            self.change_queue(QueueChange::Join(claim.clone())).await?;
            busy.queued += u32::from(!has_queued);
            busy.position = busy.position.or(Some(busy.queued));
        }
        check::refused(claim);
        Ok(Attempt::Busy(busy))
    }

    async fn renew(&self, claim: &Claim) -> Result<Renewal, StoreError> {
        self.engine.renew(claim, claim.ttl).await
    }

    async fn renew_all(&self, claims: &[Claim]) -> Vec<Result<Renewal, StoreError>> {
        join_all(Vec::from_iter(claims.iter().map(|claim| self.renew(claim)))).await
    }

    async fn release(&self, claim: &Claim) -> Result<Release, StoreError> {
        let release = self.engine.leave(claim).await?;
        if release == Release::NotHeld
            && !QUEUES
            && self.change_queue(QueueChange::Leave(claim.clone())).await?
        {
            return Ok(Release::Withdrawn);
        }
        Ok(release)
    }

    fn capabilities(&self) -> Capabilities {
        let mut capabilities =
            Capabilities::new("rows", TokenSource::ServerClock, Durability::Disk);
        capabilities.sharing = Sharing::Full;
        capabilities
    }

    async fn wait(&self, claim: &Claim, _: &Busy) {
        let turn = self.connection().server.data().table.turn(claim);
        let notified = async {
            match turn {
                Some(turn) => turn.notified().await,
                None => pending().await,
            }
        };
        let evicted = async {
            loop {
                sleep(CLAIM_WINDOW / 4).await;
                if let Ok(false) = self
                    .change_queue(QueueChange::Heartbeat(claim.clone()))
                    .await
                {
                    return;
                }
            }
        };
        tokio::select! {
            biased;
            () = self.connection().notification(notified) => {}
            () = evicted => {}
        }
    }

    async fn inspect(&self, key: &LockKey) -> Result<Option<LockInfo>, StoreError> {
        Ok(self.load(key).await?.lock_info(key))
    }

    async fn inspect_group(&self, key: &LockKey) -> Result<GroupInfo, StoreError> {
        Ok(self.load(key).await?.info())
    }

    async fn list(&self, _: &str, _: Page) -> Result<LockPage, StoreError> {
        not_supported()
    }

    async fn force_release(
        &self,
        key: &LockKey,
        token: Option<FencingToken>,
    ) -> Result<bool, StoreError> {
        self.engine.force_release(key, token).await
    }

    async fn request_release(
        &self,
        key: &LockKey,
        token: Option<FencingToken>,
        reason: &str,
    ) -> Result<bool, StoreError> {
        if QUEUES {
            return self.engine.request_release(key, token, reason).await;
        }
        match self.load(key).await?.group {
            Some(group) => self.engine.request_release(key, group.token, reason).await,
            None => Ok(false),
        }
    }

    async fn dedicated(&self) -> Result<Arc<dyn DistributedLock>, StoreError> {
        check::opened_handle(&self.connection().server);
        Ok(self.connection().server.connect())
    }

    async fn server_changed(&self) {
        self.connection().server_changed().await;
    }

    async fn close(&self) -> Result<(), StoreError> {
        self.connection().close();
        Ok(())
    }
}
