//! The claims of this process, and when they end.
//!
//! A session lives as long as its process. So this process itself ends a lease that is not renewed, and the queued
//! claim of a waiter that does not try again. Each node has a timer for that, until the node is known to be gone.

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

/// The claims of a store, by the paths of their nodes without the sequence numbers.
#[derive(Debug, Default)]
pub(crate) struct Claims(Mutex<BTreeMap<String, Entry>>);

#[derive(Debug)]
enum Entry {
    /// A node is being created. The channel closes with the [`Request`].
    Requested(watch::Receiver<()>),
    Exists(Box<ClaimNode>),
}

/// The right to create the node of a claim. Other operations on the claim wait until it is dropped.
pub(crate) struct Request {
    claims: Arc<Claims>,
    id: String,
    pending: watch::Sender<()>,
}

impl Drop for Request {
    fn drop(&mut self) {
        let mut all = self.claims.0.lock();
        if let Some(Entry::Requested(own)) = all.get(&self.id)
            && own.same_channel(&self.pending.subscribe())
        {
            all.remove(&self.id);
        }
    }
}

/// A claim's own node.
#[derive(Clone, Debug)]
pub(crate) struct ClaimNode {
    pub(crate) session: Client,
    _slot: Arc<Slot>,
    pub(crate) path: String,
    pub(crate) data: Data,
    /// The version of the data that this process has written; a later one has a release request.
    pub(crate) version: i32,
    /// The transaction that created the node.
    pub(crate) created: i64,
    pub(crate) is_held: bool,
    /// The version of the lock's own data, if only this claim has the lock; it changes when another one enters.
    pub(crate) version_if_alone: Option<i32>,
    /// Its last refusal, if it stays in the queue while another owner has the lock.
    pub(crate) busy: Option<Busy>,
    /// Notified when this process has seen that the claim may enter.
    pub(crate) turn: Arc<Notify>,
    /// Whether the claim may have another node, from which it moves.
    pub(crate) may_have_two_nodes: bool,
    /// What must happen before another attempt is worthwhile.
    pub(crate) wait_for: Option<WaitFor>,
    /// Whether the node that it waited for is gone, so that it probably has the lock.
    pub(crate) expects_turn: bool,
    /// The versions of the lock when that was decided.
    pub(crate) seen: Versions,
    /// When this process created or found it.
    pub(crate) since: Instant,
    ends: Instant,
    /// Notified when `ends` is earlier than before.
    shortened: Arc<Notify>,
    /// How many calls wait for its turn.
    waiting: u32,
    timer: Option<AbortHandle>,
}

/// The version of a lock's own data, and of the list of its nodes.
pub(crate) type Versions = (i32, i32);

/// What a waiter waits for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum WaitFor {
    /// This node, which is ahead, is deleted.
    Gone(String),
    /// The claim of this node gets the lock or ends.
    Changed(String),
    /// The members of the lock change.
    Lock,
}

impl ClaimNode {
    /// The path without the mode and the sequence number.
    pub(crate) fn id(&self) -> &str {
        id_of(&self.path)
    }

    /// The name of its node.
    pub(crate) fn name(&self) -> &str {
        self.path.rsplit('/').next().unwrap_or_default()
    }

    pub(crate) fn new(slot: Arc<Slot>, path: String, data: Data, stat: &Stat) -> Self {
        Self {
            session: slot.session.clone(),
            _slot: slot,
            path,
            data,
            version: stat.version,
            created: stat.czxid,
            is_held: false,
            version_if_alone: None,
            busy: None,
            turn: Arc::default(),
            may_have_two_nodes: false,
            wait_for: None,
            expects_turn: false,
            seen: Versions::default(),
            since: Instant::now(),
            ends: Instant::now() + CLAIM_WINDOW,
            shortened: Arc::default(),
            waiting: 0,
            timer: None,
        }
    }

    /// Restarts its time: the TTL of a lease, or the time in which a waiter must try again.
    fn restart(&mut self) {
        let time = if self.is_held {
            Duration::from_millis(self.data.ttl)
        } else {
            CLAIM_WINDOW
        };
        let before = std::mem::replace(&mut self.ends, Instant::now() + time);
        if self.ends < before {
            self.shortened.notify_one();
        }
    }

    /// Deletes its node, and tries again until that is done.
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
    /// Reserves the creation of a claim's node. `None` if the claim has one, or one is being created.
    pub(crate) fn request(self: &Arc<Self>, id: &str) -> Option<Request> {
        let mut all = self.0.lock();
        match all.get(id) {
            Some(Entry::Exists(node)) if node.session.state().is_terminated() => {}
            Some(_) => return None,
            None => {}
        }
        let (pending, requested) = watch::channel(());
        all.insert(id.to_owned(), Entry::Requested(requested));
        Some(Request {
            claims: self.clone(),
            id: id.to_owned(),
            pending,
        })
    }

    /// As [`get`](Self::get), once a creation in flight has ended.
    pub(crate) async fn settled(&self, id: &str) -> Option<ClaimNode> {
        let requested = match self.0.lock().get(id) {
            Some(Entry::Requested(requested)) => Some(requested.clone()),
            _ => None,
        };
        if let Some(mut requested) = requested {
            requested.changed().await.ok();
        }
        self.get(id)
    }

    /// The claim's node, if its session is alive.
    pub(crate) fn get(&self, id: &str) -> Option<ClaimNode> {
        match self.0.lock().get(id) {
            Some(Entry::Exists(claim_node)) if !claim_node.session.state().is_terminated() => {
                Some(ClaimNode::clone(claim_node))
            }
            _ => None,
        }
    }

    /// Whether this process has claims on a lock besides `id`.
    pub(crate) fn has_others(&self, lock: &str, id: &str) -> bool {
        let (all, prefix) = (self.0.lock(), format!("{lock}/"));
        let ids = all.range(prefix.clone()..).map(|(other, _)| other);
        ids.take_while(|other| other.starts_with(&prefix))
            .any(|other| other != id)
    }

    /// Notifies a claim that it may enter, if it is waiting in this process.
    pub(crate) fn notify(&self, id: &str) {
        if let Some(Entry::Exists(claim_node)) = self.0.lock().get(id) {
            claim_node.turn.notify_waiters();
        }
    }

    /// Records a node that exists, and deletes it when its time is over.
    pub(crate) fn put(self: &Arc<Self>, claim_node: ClaimNode, runtime: &Handle) {
        let id = &claim_node.id().to_owned();
        let mut all = self.0.lock();
        // The timer needs the lock that is held here, so it finds the claim.
        let timer = end_in_time(
            Arc::downgrade(self),
            id.to_owned(),
            claim_node.shortened.clone(),
        );
        all.insert(id.to_owned(), Entry::Exists(Box::new(claim_node)));
        if let Some(Entry::Exists(claim_node)) = all.get_mut(id) {
            claim_node.timer = Some(runtime.spawn(timer).abort_handle());
        }
    }

    /// Makes room for a node in a longer session. The old one stays until its own lease ends, at the latest.
    pub(crate) fn replace(&self, old: &ClaimNode, runtime: &Handle) {
        let Some(old) = self.remove(old) else { return };
        runtime.spawn(async move {
            sleep(old.ends.saturating_duration_since(Instant::now())).await;
            old.delete().await;
        });
    }

    /// Records that a claim has its lock by this node, and for how long; `false` when the node has ended or was
    /// replaced meanwhile.
    pub(crate) fn hold(&self, node: &ClaimNode, data: Data, version: i32) -> bool {
        let mut all = self.0.lock();
        let Some(own) = current(&mut all, node) else {
            return false;
        };
        own.is_held = true;
        own.data = data;
        own.version = version;
        own.restart();
        true
    }

    /// Records the release request that was written to a claim's node.
    pub(crate) fn set_release_request(&self, id: &str, revocation: Option<Arc<str>>, version: i32) {
        if let Some(Entry::Exists(claim_node)) = self.0.lock().get_mut(id) {
            claim_node.data.revocation = revocation;
            claim_node.version = version;
        }
    }

    /// Changes a claim, and restarts its time. `false` when it was over.
    pub(crate) fn update(&self, id: &str, change: impl FnOnce(&mut ClaimNode)) -> bool {
        match self.0.lock().get_mut(id) {
            Some(Entry::Exists(claim_node)) => {
                change(claim_node);
                claim_node.restart();
                true
            }
            _ => false,
        }
    }

    /// Forgets a node that is gone. If the claim has another one by now, that keeps its timer.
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
    pub(crate) fn keep_position<'a>(&'a self, id: &'a str) -> KeptPosition<'a> {
        self.update(id, |claim_node| claim_node.waiting += 1);
        KeptPosition { claims: self, id }
    }

    /// How long a claim still has; `None` when it was removed.
    fn left(&self, id: &str) -> Option<Duration> {
        left(&self.0.lock(), id)
    }

    /// Removes a claim whose time is over. Its node is deleted after this, so that a renewal at the same moment fails.
    fn end(&self, id: &str) -> Option<ClaimNode> {
        let mut all = self.0.lock();
        if !left(&all, id)?.is_zero() {
            return None;
        }
        let Entry::Exists(claim_node) = all.get_mut(id)? else {
            return None;
        };
        // This runs in its timer, which must not be aborted.
        claim_node.timer = None;
        let over = ClaimNode::clone(claim_node);
        all.remove(id);
        Some(over)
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

/// How long a claim still has. The holds of one owner share the longest lease of them.
fn left(all: &BTreeMap<String, Entry>, id: &str) -> Option<Duration> {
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
        Entry::Exists(other) if claim_node.is_held && other.is_held => Some(other.ends),
        _ => None,
    });
    let ends = held.max().unwrap_or(claim_node.ends);
    Some(ends.saturating_duration_since(Instant::now()))
}

/// Keeps the queue position of a waiter while a call waits for its turn.
pub(crate) struct KeptPosition<'a> {
    claims: &'a Claims,
    id: &'a str,
}

impl Drop for KeptPosition<'_> {
    fn drop(&mut self) {
        // The claim may have another node by now, for which no call waits yet.
        let left =
            |claim_node: &mut ClaimNode| claim_node.waiting = claim_node.waiting.saturating_sub(1);
        self.claims.update(self.id, left);
    }
}

/// The pause before another try to delete a node.
const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// Whether a node may still exist after this error, in a session that is alive.
fn can_be_retried(error: Error) -> bool {
    !matches!(
        error,
        Error::NoNode | Error::SessionExpired | Error::ClientClosed | Error::AuthFailed
    )
}

/// Deletes the node of a claim when its time is over. A waiter stays in the queue while the lock is held: its time
/// counts from its turn.
async fn end_in_time(claims: Weak<Claims>, id: String, shortened: Arc<Notify>) {
    let mut is_its_turn = false;
    while let Some(claims) = claims.upgrade() {
        let Some(left) = claims.left(&id) else { return };
        if !left.is_zero() {
            drop(claims);
            drop(timeout(left, shortened.notified()).await);
            is_its_turn = false;
            continue;
        }
        let claim_node = claims.get(&id);
        let waiter = claim_node.filter(|node| !node.is_held && !is_its_turn);
        let Some(claim_node) = waiter else {
            let Some(over) = claims.end(&id) else {
                continue;
            };
            drop(claims);
            return over.delete().await;
        };
        drop(claims);
        let (lock, name) = claim_node.path.rsplit_once('/').unwrap_or_default();
        let queue = snapshot::read(&claim_node.session, lock).await;
        is_its_turn = queue.is_ok_and(|queue| queue.is_turn_of(name));
        drop(timeout(CLAIM_WINDOW, shortened.notified()).await);
    }
}
