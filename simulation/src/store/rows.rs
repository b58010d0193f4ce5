//! A store like the SQL ones, on the real row engine and both batchers of lock-core.

use std::{collections::VecDeque, future::pending, sync::Arc, time::Duration};

use async_trait::async_trait;
use futures_util::future::join_all;
use lock_core::{
    backend::{
        Batcher, CLAIM_WINDOW, Change, Focus, Group, LockState, Outcome, QueuedRequest, RowEngine,
        Rows, Transport, Update, Written,
    },
    *,
};

use super::{
    Operation,
    connection::{Connection, OPERATION_TIMEOUT, Statement},
    memory::name,
    server::Data,
};
use crate::{check, sleep};

#[derive(Debug)]
pub(super) struct RowStore {
    engine: RowEngine<Session>,
    queue: Arc<Batcher<Session>>,
}

#[derive(Debug)]
struct Session(Arc<Connection>);

struct Load(LockKey);

impl Statement for Load {
    type Output = (LockState, u128);

    fn operation(&self) -> Operation {
        Operation::Load
    }

    fn execute(&self, data: &Data) -> Self::Output {
        data.table.load(&self.0)
    }

    fn describe(&self, (_, version): &Self::Output) -> String {
        format!("load {} = version {:04x}", self.0, *version as u16)
    }
}

struct Swap {
    key: LockKey,
    versions: (u128, u128),
    group: Option<Group>,
    entered: Vec<HoldId>,
}

impl Statement for Swap {
    type Output = bool;

    fn operation(&self) -> Operation {
        Operation::Swap
    }

    fn execute(&self, Data { table, .. }: &Data) -> bool {
        table.swap(&self.key, self.versions, &self.group, &self.entered)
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
    Join(Claim, Mode),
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
            QueueChange::Join(claim, mode) => {
                table.enqueue(claim, *mode);
                true
            }
            QueueChange::Heartbeat(claim) => table.keep_alive(claim),
            QueueChange::Leave(claim) => table.dequeue(claim),
        };
        self.iter().map(execute).collect()
    }

    fn describe(&self, results: &Vec<bool>) -> String {
        let one = |(change, result): (&QueueChange, _)| match change {
            QueueChange::Join(claim, _) => format!("join {}", name(claim)),
            QueueChange::Heartbeat(claim) => format!("heartbeat {} = {result}", name(claim)),
            QueueChange::Leave(claim) => format!("leave {} = {result}", name(claim)),
        };
        Vec::from_iter(self.iter().zip(results).map(one)).join("; ")
    }
}

#[async_trait]
impl Rows for Session {
    type Version = u128;

    async fn load(&self, key: &LockKey, _: Option<Focus>) -> Result<(LockState, u128), StoreError> {
        Ok(self.0.send(Load(key.clone())).await?.value)
    }

    async fn store_if_unchanged(
        &self,
        key: &LockKey,
        version: u128,
        update: Update<'_>,
    ) -> Result<(Written, bool), StoreError> {
        let swap = Swap {
            key: key.clone(),
            versions: (version, HoldId::random().as_u128()),
            group: update.state.group.clone(),
            entered: update.entered,
        };
        let reply = self.0.send(swap).await?;
        let written = if reply.value {
            Written::Done
        } else {
            Written::Changed
        };
        Ok((written, reply.is_repeated))
    }

    fn timeout(&self) -> Duration {
        OPERATION_TIMEOUT
    }
}

impl Transport for Session {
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
        StoreError::transient("the server does not answer")
    }
}

impl RowStore {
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
    let message = "the simulated table has no such operation";
    Err(StoreError::new(StoreErrorKind::NotSupported, message))
}

#[async_trait]
impl DistributedLock for RowStore {
    fn capabilities(&self) -> Capabilities {
        let mut capabilities =
            Capabilities::new("rows", TokenSource::ServerClock, Durability::Disk);
        capabilities.sharing = Sharing::Full;
        capabilities
    }

    async fn try_acquire(&self, claim: &Claim) -> Result<Attempt, StoreError> {
        let attempt = self.try_acquire_shared(claim, Mode::Exclusive).await?;
        Ok(attempt.into())
    }

    async fn try_acquire_shared(
        &self,
        claim: &Claim,
        mode: Mode,
    ) -> Result<SharedAttempt, StoreError> {
        let enter = Change::Enter(claim.clone(), mode, claim.ttl);
        let (mut busy, has_queued) = match self.engine.change(&claim.key, enter).await? {
            Outcome::Member(membership) => return Ok(SharedAttempt::Admitted(membership)),
            Outcome::Busy { busy, has_queued } => (busy, has_queued),
            other => unreachable!("{other:?} is no result of an attempt"),
        };
        if claim.queue {
            self.change_queue(QueueChange::Join(claim.clone(), mode))
                .await?;
            busy.queued += u32::from(!has_queued);
            busy.position = busy.position.or(Some(busy.queued));
        }
        check::refused(claim);
        Ok(SharedAttempt::Busy(busy))
    }

    async fn renew(&self, claim: &Claim) -> Result<Renewal, StoreError> {
        let renewal = self.engine.renew(claim, Mode::Exclusive, claim.ttl);
        Ok(renewal.await?.into())
    }

    async fn renew_all(&self, claims: &[Claim]) -> Vec<Result<Renewal, StoreError>> {
        join_all(claims.iter().map(|claim| self.renew(claim))).await
    }

    async fn renew_shared(
        &self,
        claims: &[(Claim, Mode)],
    ) -> Vec<Result<SharedRenewal, StoreError>> {
        let renewals = claims.iter();
        join_all(renewals.map(|(claim, mode)| self.engine.renew(claim, *mode, claim.ttl))).await
    }

    async fn release(&self, claim: &Claim) -> Result<Release, StoreError> {
        let release = self.engine.leave(claim).await?;
        if release == Release::NotHeld
            && self.change_queue(QueueChange::Leave(claim.clone())).await?
        {
            return Ok(Release::Withdrawn);
        }
        Ok(release)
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
        _: &LockKey,
        _: Option<FencingToken>,
    ) -> Result<bool, StoreError> {
        not_supported()
    }

    async fn request_release(
        &self,
        key: &LockKey,
        _: Option<FencingToken>,
        reason: &str,
    ) -> Result<bool, StoreError> {
        match self.load(key).await?.group {
            Some(group) => self.engine.request_release(key, group.token, reason).await,
            None => Ok(false),
        }
    }

    async fn dedicated(&self) -> Result<Arc<dyn DistributedLock>, StoreError> {
        Ok(self.connection().server.connect())
    }

    async fn server_changed(&self) {
        self.connection().server.failed_over().await;
    }

    async fn close(&self) -> Result<(), StoreError> {
        self.connection().close();
        Ok(())
    }
}
