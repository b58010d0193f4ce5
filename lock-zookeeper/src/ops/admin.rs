//! Inspecting and managing locks, for operators.

use std::time::Duration;

use futures_util::future::{join, join_all};
use lock_core::{
    FencingToken, Holder, LockInfo, LockKey, LockPage, OwnerId, Page, Result, StoreError, Waiter,
    backend::shared_asker,
};
use zookeeper_client::{Client, Error, Stat};

use crate::{
    error::store_error,
    handle::StoreState,
    ops::{
        foreign,
        snapshot::{Queue, read},
    },
    record::{self, Data, Node, lock_path, to_bytes},
};

impl StoreState {
    /// Describes a lock. Fails if the lock appears free but another library is using it.
    pub(crate) async fn inspect(&self, key: &LockKey) -> Result<Option<LockInfo>, StoreError> {
        let session = self.sessions.synced().await?;
        let info = self.describe(&session, key).await?;
        if info.is_none() {
            let lock = lock_path(&self.root, key);
            let queue = read(&session, &lock).await.map_err(store_error)?;
            foreign::check(&session, &lock, &queue).await?;
        }
        Ok(info)
    }

    async fn describe(
        &self,
        session: &Client,
        key: &LockKey,
    ) -> Result<Option<LockInfo>, StoreError> {
        let lock = lock_path(&self.root, key);
        loop {
            let queue = read(session, &lock).await.map_err(store_error)?;
            if queue.owner().is_none() {
                return Ok(None);
            }
            let waiters = queue.waiters().iter().map(|node| async {
                let found = read_data(session, &format!("{lock}/{}", node.name)).await?;
                Ok(found.map(|(data, stat)| self.waiter(node, &data, &stat)))
            });
            let (holder, waiters) =
                join(self.holder(session, &lock, &queue), join_all(waiters)).await;
            let Some(holder) = holder? else {
                continue; // The holder has just released.
            };
            let waiters = waiters.into_iter();
            let waiters = waiters.collect::<Result<Vec<_>, StoreError>>()?;
            return Ok(Some(LockInfo {
                key: key.clone(),
                holder: Some(holder),
                waiters: waiters.into_iter().flatten().collect(),
            }));
        }
    }

    pub(crate) async fn list(&self, prefix: &str, page: Page) -> Result<LockPage, StoreError> {
        let session = self.sessions.synced().await?;
        let names = match session.list_children(&self.root).await {
            Err(Error::NoNode) => Vec::new(),
            names => names.map_err(store_error)?,
        };
        let after = page.cursor.unwrap_or_default();
        let keys = names.iter().filter_map(|name| record::lock_of(name));
        let mut keys: Vec<_> = keys
            .filter(|key| key.as_str().starts_with(prefix) && key.as_str() > after.as_str())
            .collect();
        keys.sort();
        let limit = page.limit.max(1);
        let next = keys.get(limit).and(keys.get(limit - 1));
        let next = next.map(|key| key.as_str().to_owned());
        keys.truncate(limit);
        let locks = join_all(keys.iter().map(|key| self.describe(&session, key))).await;
        let locks = locks.into_iter().collect::<Result<Vec<_>, _>>()?;
        Ok(LockPage {
            locks: locks.into_iter().flatten().collect(),
            next,
        })
    }

    pub(crate) async fn force_release(
        &self,
        key: &LockKey,
        token: Option<FencingToken>,
    ) -> Result<bool, StoreError> {
        let session = self.sessions.synced().await?;
        let lock = lock_path(&self.root, key);
        loop {
            let queue = read(&session, &lock).await.map_err(store_error)?;
            let holder = self.holder(&session, &lock, &queue).await?;
            let Some(holder) = holder else {
                if queue.owner().is_some() {
                    continue; // The holder has just released, and a waiter may hold the lock now.
                }
                return Ok(false);
            };
            if token.is_some_and(|token| token != holder.token) {
                return Ok(false);
            }
            let mut transaction = session.new_multi_writer();
            // Without this check, a hold that joins or moves concurrently would keep the grant.
            let unchanged = transaction.add_check_version(&lock, queue.version);
            unchanged.map_err(store_error)?;
            for node in queue.holders() {
                let path = format!("{lock}/{}", node.name);
                transaction.add_delete(&path, None).map_err(store_error)?;
            }
            match transaction.commit().await.map_err(Error::from) {
                Ok(_) => return Ok(true),
                Err(Error::NoNode | Error::BadVersion | Error::RuntimeInconsistent) => {}
                Err(error) => return Err(store_error(error)),
            }
        }
    }

    pub(crate) async fn request_release(
        &self,
        key: &LockKey,
        token: Option<FencingToken>,
        reason: &str,
    ) -> Result<bool, StoreError> {
        let session = self.sessions.synced().await?;
        let lock = lock_path(&self.root, key);
        let queue = read(&session, &lock).await.map_err(store_error)?;
        let holder = self.holder(&session, &lock, &queue).await?;
        if holder.is_none_or(|holder| token.is_some_and(|token| token != holder.token)) {
            return Ok(false);
        }
        let mut asked = false;
        for node in queue.holders() {
            let path = format!("{lock}/{}", node.name);
            while let Some((mut own, stat)) = read_data(&session, &path).await? {
                if own.revocation.is_none() {
                    own.revocation = Some(reason.into());
                    let written = session.set_data(&path, &to_bytes(&own), Some(stat.version));
                    match written.await {
                        // The node was renewed or deleted concurrently.
                        Err(Error::BadVersion | Error::NoNode) => continue,
                        written => drop(written.map_err(store_error)?),
                    }
                }
                asked = true;
                break;
            }
        }
        Ok(asked)
    }

    /// Describes a lock's holder. Returns `None` if the lock is free or the holders' nodes were just deleted.
    pub(crate) async fn holder(
        &self,
        session: &Client,
        lock: &str,
        queue: &Queue,
    ) -> Result<Option<Holder>, StoreError> {
        self.holder_from(session, lock, queue, usize::MAX).await
    }

    /// Like [`holder`](Self::holder), but reads only the first `count` holders. If there are more, reports a full TTL
    /// as remaining.
    pub(crate) async fn holder_from(
        &self,
        session: &Client,
        lock: &str,
        queue: &Queue,
        count: usize,
    ) -> Result<Option<Holder>, StoreError> {
        let nodes = read_holders(session, lock, queue, count).await?;
        self.describe_holder(queue, &nodes)
    }

    /// Deletes the `nodes` that have [expired](Data::expires). Returns whether there were any.
    pub(crate) async fn delete_expired(
        &self,
        session: &Client,
        lock: &str,
        queue: &Queue,
        nodes: &[Option<(Data, Stat)>],
    ) -> Result<bool, StoreError> {
        let mut has_expired = false;
        for (node, read) in queue.holders().iter().zip(nodes) {
            if let Some((data, stat)) = read
                && data.expires
                && self.remaining(data, stat).is_zero()
            {
                let path = format!("{lock}/{}", node.name);
                match session.delete(&path, Some(stat.version)).await {
                    Ok(()) | Err(Error::NoNode | Error::BadVersion) => has_expired = true,
                    Err(error) => return Err(store_error(error)),
                }
            }
        }
        Ok(has_expired)
    }

    /// Describes the holder from the first `nodes` of [`read_holders`].
    pub(crate) fn describe_holder(
        &self,
        queue: &Queue,
        nodes: &[Option<(Data, Stat)>],
    ) -> Result<Option<Holder>, StoreError> {
        let count = nodes.len();
        let left = |(data, stat): &(Data, Stat)| {
            if queue.holders().len() > count {
                return Duration::from_millis(data.ttl);
            }
            self.remaining(data, stat)
        };
        let remaining = nodes.iter().flatten().map(left).max();
        let (Some(owner), Some((first, stat))) = (queue.owner(), nodes.iter().flatten().next())
        else {
            return Ok(None);
        };
        let (owner, asker, holds) = if queue.is_shared() {
            (OwnerId::GROUP, shared_asker(&first.asker), 1)
        } else {
            (owner, first.asker.clone(), queue.holds(owner))
        };
        Ok(Some(Holder {
            owner,
            asker,
            token: token(queue.token.unwrap_or(stat.czxid))?,
            holds,
            held_for: self.age(first, stat),
            remaining: remaining.unwrap_or_default(),
            revocation: nodes
                .iter()
                .flatten()
                .find_map(|(data, _)| data.revocation.clone()),
        }))
    }

    /// Returns an upper bound on a node's remaining lease.
    pub(crate) fn remaining(&self, data: &Data, stat: &Stat) -> Duration {
        let ttl = Duration::from_millis(data.ttl);
        match ttl.saturating_sub(self.clock.since(stat.mtime)) {
            // A waiter whose turn has just come, or a dead process: the node lasts as long as its session, whose last
            // contact is unknown.
            Duration::ZERO if !data.expires => ttl,
            left => left,
        }
    }

    /// How long a node has held its lock.
    pub(crate) fn age(&self, data: &Data, stat: &Stat) -> Duration {
        let waited = Duration::from_millis(data.waited.unwrap_or(0));
        self.clock.since(stat.ctime).saturating_sub(waited)
    }

    fn waiter(&self, node: &Node, data: &Data, stat: &Stat) -> Waiter {
        Waiter {
            owner: node.owner,
            asker: data.asker.clone(),
            waiting_for: self.clock.since(stat.ctime),
        }
    }
}

/// Reads the nodes of the first `count` holders.
pub(crate) async fn read_holders(
    session: &Client,
    lock: &str,
    queue: &Queue,
    count: usize,
) -> Result<Vec<Option<(Data, Stat)>>, StoreError> {
    let nodes = queue.holders().iter().take(count);
    let nodes =
        nodes.map(|node| async move { read_data(session, &format!("{lock}/{}", node.name)).await });
    join_all(nodes).await.into_iter().collect()
}

/// Reads the data of a request's node; `None` when it is gone.
pub(crate) async fn read_data(
    session: &Client,
    path: &str,
) -> Result<Option<(Data, Stat)>, StoreError> {
    match session.get_data(path).await {
        Ok((data, stat)) => match serde_json::from_slice(&data) {
            Ok(data) => Ok(Some((data, stat))),
            Err(_) => Err(foreign::error(path)),
        },
        Err(Error::NoNode) => Ok(None),
        Err(error) => Err(store_error(error)),
    }
}

pub(crate) fn token(zxid: i64) -> Result<FencingToken, StoreError> {
    let token = u64::try_from(zxid).ok().and_then(FencingToken::new);
    token.ok_or_else(|| StoreError::permanent("ZooKeeper returned an invalid zxid for the lock"))
}
