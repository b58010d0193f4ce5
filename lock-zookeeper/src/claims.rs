//! Tracks and expires the lock requests of this process.
//!
//! A session lives as long as its process, so the process itself must expire unrenewed leases and waiters that stop
//! retrying. Each node has an expiry timer until it is known to be deleted.

use std::{
    collections::BTreeMap,
    sync::{Arc, Weak},
    time::{Duration, Instant},
};

use lock_core::{Busy, backend::CLAIM_WINDOW};
use parking_lot::Mutex;
use tokio::{
    runtime::Handle,
    sync::{Notify, watch},
    task::AbortHandle,
    time::{sleep, timeout},
};
use zookeeper_client::{Client, Error, Stat};

use crate::{
    connection::session::Slot,
    ops::snapshot,
    record::{Data, id_of},
};

/// The lock requests of a store, keyed by node path without the mode and sequence number.
#[derive(Debug, Default)]
pub(crate) struct Claims(Mutex<BTreeMap<String, Entry>>);

#[derive(Debug)]
enum Entry {
    /// A node is being created in this slot. The channel closes with the [`CreationGuard`].
    Requested(watch::Receiver<()>, Arc<Slot>),
    Exists(Box<ClaimNode>),
}

/// Reserves the creation of a request's node. Other operations on the request wait until this is dropped.
pub(crate) struct CreationGuard {
    claims: Arc<Claims>,
    id: String,
    pending: watch::Sender<()>,
}

impl CreationGuard {
    fn is_current(&self, all: &BTreeMap<String, Entry>) -> bool {
        let is_own = |own: &watch::Receiver<()>| own.same_channel(&self.pending.subscribe());
        matches!(all.get(&self.id), Some(Entry::Requested(own, _)) if is_own(own))
    }
}

impl Drop for CreationGuard {
    fn drop(&mut self) {
        let mut all = self.claims.0.lock();
        if self.is_current(&all) {
            all.remove(&self.id);
        }
    }
}

/// The local state of a lock request's node.
#[derive(Clone, Debug)]
pub(crate) struct ClaimNode {
    pub(crate) session: Client,
    pub(crate) slot: Arc<Slot>,
    pub(crate) path: String,
    pub(crate) data: Data,
    /// The data version that this process last wrote. A later version may contain a release request.
    pub(crate) version: i32,
    /// The node's `czxid`.
    pub(crate) created: i64,
    pub(crate) is_held: bool,
    /// The lock node's data version, if this request is the only holder. The version changes when another request
    /// joins.
    pub(crate) version_if_sole_holder: Option<i32>,
    /// The last busy result, if the request has queued.
    pub(crate) busy: Option<Busy>,
    /// Notified when this process sees that the request can be granted.
    pub(crate) turn: Arc<Notify>,
    /// Whether `turn` was notified since the last refusal, whose position is then outdated.
    pub(crate) is_notified: bool,
    /// Whether the hold is moving between sessions, so that its old node may still exist.
    pub(crate) may_have_two_nodes: bool,
    /// What must happen before another attempt is worthwhile.
    pub(crate) wait_for: Option<WaitFor>,
    /// Whether the watched predecessor was deleted, so that this request probably holds the lock.
    pub(crate) expects_turn: bool,
    /// The lock node's versions when `wait_for` was set.
    pub(crate) seen: Versions,
    /// When this process created or found the node.
    pub(crate) since: Instant,
    expires_at: Instant,
    /// Notified when `expires_at` moves earlier.
    shortened: Arc<Notify>,
    /// The number of `wait` calls in progress.
    waiting: u32,
    timer: Option<AbortHandle>,
}

/// A lock node's data version and child version (`cversion`).
pub(crate) type Versions = (i32, i32);

/// What a waiter waits for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum WaitFor {
    /// The deletion of this predecessor node.
    Gone(String),
    /// A write to this node, which signals a grant, or its deletion.
    Changed(String),
    /// Any change to the lock node's data or children.
    Lock,
}

impl ClaimNode {
    /// The path without the mode and the sequence number.
    pub(crate) fn id(&self) -> &str {
        id_of(&self.path)
    }

    /// The last component of the path.
    pub(crate) fn name(&self) -> &str {
        self.path.rsplit('/').next().unwrap_or_default()
    }

    pub(crate) fn new(slot: Arc<Slot>, path: String, data: Data, stat: &Stat) -> Self {
        Self {
            session: slot.session.clone(),
            slot,
            path,
            data,
            version: stat.version,
            created: stat.czxid,
            is_held: false,
            version_if_sole_holder: None,
            busy: None,
            turn: Arc::default(),
            is_notified: false,
            may_have_two_nodes: false,
            wait_for: None,
            expects_turn: false,
            seen: Versions::default(),
            since: Instant::now(),
            expires_at: Instant::now() + CLAIM_WINDOW,
            shortened: Arc::default(),
            waiting: 0,
            timer: None,
        }
    }

    /// Resets the expiry to the TTL for a holder, or to the claim window for a waiter.
    fn reset_expiry(&mut self) {
        let time = if self.is_held {
            Duration::from_millis(self.data.ttl)
        } else {
            CLAIM_WINDOW
        };
        let before = std::mem::replace(&mut self.expires_at, Instant::now() + time);
        if self.expires_at < before {
            self.shortened.notify_one();
        }
    }

    /// Deletes the node, retrying until it is gone or the session has ended.
    async fn delete(&self) {
        let delete = || self.session.delete(&self.path, None);
        while delete().await.is_err_and(can_be_retried) {
            sleep(RETRY_PAUSE).await;
        }
    }
}

impl Drop for Entry {
    fn drop(&mut self) {
        if let Self::Exists(claim_node) = self
            && let Some(timer) = claim_node.timer.take()
        {
            timer.abort();
        }
    }
}

impl Claims {
    /// Reserves the creation of a request's node. Returns `None` if the node exists or is being created.
    pub(crate) fn begin_creation(
        self: &Arc<Self>,
        id: &str,
        slot: &Arc<Slot>,
    ) -> Option<CreationGuard> {
        let mut all = self.0.lock();
        match all.get(id) {
            Some(Entry::Exists(node)) if node.session.state().is_terminated() => {}
            Some(_) => return None,
            None => {}
        }
        let (pending, requested) = watch::channel(());
        all.insert(id.to_owned(), Entry::Requested(requested, slot.clone()));
        Some(CreationGuard {
            claims: self.clone(),
            id: id.to_owned(),
            pending,
        })
    }

    /// Stops waiting for a creation whose session `is_bypassed`, so that another one can begin.
    pub(crate) fn abandon_creation(&self, id: &str, is_bypassed: impl Fn(&Client) -> bool) {
        let mut all = self.0.lock();
        if matches!(all.get(id), Some(Entry::Requested(_, slot)) if is_bypassed(&slot.session)) {
            all.remove(id);
        }
    }

    /// Like [`get`](Self::get), but first waits for any creation in flight.
    pub(crate) async fn settled(&self, id: &str) -> Option<ClaimNode> {
        let requested = match self.0.lock().get(id) {
            Some(Entry::Requested(requested, _)) => Some(requested.clone()),
            _ => None,
        };
        if let Some(mut requested) = requested {
            requested.changed().await.ok();
        }
        self.get(id)
    }

    /// Returns a request's node, if its session is alive.
    pub(crate) fn get(&self, id: &str) -> Option<ClaimNode> {
        match self.0.lock().get(id) {
            Some(Entry::Exists(claim_node)) if !claim_node.session.state().is_terminated() => {
                Some(ClaimNode::clone(claim_node))
            }
            _ => None,
        }
    }

    /// Whether this process has requests for a lock besides `id`.
    pub(crate) fn has_others(&self, lock: &str, id: &str) -> bool {
        let (all, prefix) = (self.0.lock(), format!("{lock}/"));
        let ids = all.range(prefix.clone()..).map(|(other, _)| other);
        ids.take_while(|other| other.starts_with(&prefix))
            .any(|other| other != id)
    }

    /// Wakes a request, if it is waiting in this process.
    pub(crate) fn notify(&self, id: &str) {
        if let Some(Entry::Exists(claim_node)) = self.0.lock().get_mut(id) {
            claim_node.is_notified = true;
            claim_node.turn.notify_waiters();
        }
    }

    /// Records an existing node, and starts its expiry timer. If its creation was abandoned, deletes the node instead
    /// and returns `false`.
    pub(crate) fn put(
        self: &Arc<Self>,
        claim_node: ClaimNode,
        creation: &CreationGuard,
        runtime: &Handle,
    ) -> bool {
        let id = &claim_node.id().to_owned();
        let mut all = self.0.lock();
        if !creation.is_current(&all) {
            runtime.spawn(async move { claim_node.delete().await });
            return false;
        }
        // The timer task blocks on the mutex held here, so it cannot miss the new entry.
        let timer = delete_on_expiry(
            Arc::downgrade(self),
            id.to_owned(),
            claim_node.shortened.clone(),
        );
        all.insert(id.to_owned(), Entry::Exists(Box::new(claim_node)));
        if let Some(Entry::Exists(claim_node)) = all.get_mut(id) {
            claim_node.timer = Some(runtime.spawn(timer).abort_handle());
        }
        true
    }

    /// Stops tracking `old`, so that a node in another session can replace it. `old` is still deleted when its lease
    /// expires.
    pub(crate) fn replace(&self, old: &ClaimNode, runtime: &Handle) {
        let Some(old) = self.remove(old) else { return };
        runtime.spawn(async move {
            sleep(old.expires_at.saturating_duration_since(Instant::now())).await;
            old.delete().await;
        });
    }

    /// Marks a node as holding its lock, and restarts its lease. Returns `false` if the node has expired or was
    /// replaced.
    pub(crate) fn hold(&self, node: &ClaimNode, data: Data, version: i32) -> bool {
        let mut all = self.0.lock();
        let Some(own) = current(&mut all, node) else {
            return false;
        };
        own.is_held = true;
        own.data = data;
        own.version = version;
        own.reset_expiry();
        true
    }

    /// Records the release request that was written to a request's node.
    pub(crate) fn set_release_request(&self, id: &str, revocation: Option<Arc<str>>, version: i32) {
        if let Some(Entry::Exists(claim_node)) = self.0.lock().get_mut(id) {
            claim_node.data.revocation = revocation;
            claim_node.version = version;
        }
    }

    /// Updates a request and resets its expiry. Returns `false` if the request is no longer tracked.
    pub(crate) fn update(&self, id: &str, change: impl FnOnce(&mut ClaimNode)) -> bool {
        match self.0.lock().get_mut(id) {
            Some(Entry::Exists(claim_node)) => {
                change(claim_node);
                claim_node.reset_expiry();
                true
            }
            _ => false,
        }
    }

    /// Forgets a deleted node. A newer node of the same request is not affected.
    pub(crate) fn forget(&self, node: &ClaimNode) {
        self.remove(node);
    }

    fn remove(&self, node: &ClaimNode) -> Option<ClaimNode> {
        let mut all = self.0.lock();
        let removed = current(&mut all, node)?.clone();
        all.remove(node.id());
        Some(removed)
    }

    /// Keeps the queue position of a waiter until the result is dropped.
    pub(crate) fn keep_position<'a>(&'a self, id: &'a str) -> PositionGuard<'a> {
        self.update(id, |claim_node| claim_node.waiting += 1);
        PositionGuard { claims: self, id }
    }

    /// Returns the time until a request expires, or `None` if it was removed.
    fn time_left(&self, id: &str) -> Option<Duration> {
        time_left(&self.0.lock(), id)
    }

    /// Removes a request if it has expired. The caller deletes the node afterward, so that a concurrent renewal fails.
    fn take_expired(&self, id: &str) -> Option<ClaimNode> {
        let mut all = self.0.lock();
        if !time_left(&all, id)?.is_zero() {
            return None;
        }
        let Entry::Exists(claim_node) = all.get_mut(id)? else {
            return None;
        };
        // The caller is the timer task, which must not abort itself.
        claim_node.timer = None;
        let expired = ClaimNode::clone(claim_node);
        all.remove(id);
        Some(expired)
    }
}

/// The entry of which `node` is a copy.
fn current<'a>(
    all: &'a mut BTreeMap<String, Entry>,
    node: &ClaimNode,
) -> Option<&'a mut ClaimNode> {
    match all.get_mut(node.id())? {
        Entry::Exists(own) if own.created == node.created => Some(own),
        _ => None,
    }
}

/// Returns the time until a request expires. All holds of an owner last until the latest of their leases expires.
fn time_left(all: &BTreeMap<String, Entry>, id: &str) -> Option<Duration> {
    let Entry::Exists(claim_node) = all.get(id)? else {
        return None;
    };
    if claim_node.waiting > 0 {
        return Some(CLAIM_WINDOW);
    }
    let owner = id.trim_end_matches('-').rsplit_once('-')?.0;
    let of_owner = all.range(owner.to_owned()..);
    let of_owner = of_owner.take_while(|(id, _)| id.starts_with(owner));
    let held = of_owner.filter_map(|(_, entry)| match entry {
        Entry::Exists(other) if claim_node.is_held && other.is_held => Some(other.expires_at),
        _ => None,
    });
    let expires_at = held.max().unwrap_or(claim_node.expires_at);
    Some(expires_at.saturating_duration_since(Instant::now()))
}

/// Keeps the queue position of a waiter while a call waits for its turn.
pub(crate) struct PositionGuard<'a> {
    claims: &'a Claims,
    id: &'a str,
}

impl Drop for PositionGuard<'_> {
    fn drop(&mut self) {
        // The request may have a new node by now, whose count is zero.
        let left =
            |claim_node: &mut ClaimNode| claim_node.waiting = claim_node.waiting.saturating_sub(1);
        self.claims.update(self.id, left);
    }
}

/// The delay between attempts to delete a node.
const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// Whether a node may still exist after this error, in a session that is alive.
fn can_be_retried(error: Error) -> bool {
    !matches!(
        error,
        Error::NoNode | Error::SessionExpired | Error::ClientClosed | Error::AuthFailed
    )
}

/// Deletes a request's node when it expires. A waiter's claim window starts only at its turn, so it stays queued while
/// the lock is held.
async fn delete_on_expiry(claims: Weak<Claims>, id: String, shortened: Arc<Notify>) {
    let mut is_its_turn = false;
    while let Some(claims) = claims.upgrade() {
        let Some(left) = claims.time_left(&id) else {
            return;
        };
        if !left.is_zero() {
            drop(claims);
            drop(timeout(left, shortened.notified()).await);
            is_its_turn = false;
            continue;
        }
        let claim_node = claims.get(&id);
        let waiter = claim_node.filter(|node| !node.is_held && !is_its_turn);
        let Some(claim_node) = waiter else {
            let Some(expired) = claims.take_expired(&id) else {
                continue;
            };
            drop(claims);
            return expired.delete().await;
        };
        drop(claims);
        let (lock, name) = claim_node.path.rsplit_once('/').unwrap_or_default();
        let queue = snapshot::read(&claim_node.session, lock).await;
        is_its_turn = queue.is_ok_and(|queue| queue.is_turn_of(name));
        drop(timeout(CLAIM_WINDOW, shortened.notified()).await);
    }
}
