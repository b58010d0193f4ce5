//! The claims of this process, and when they end.
//!
//! A session lives as long as its process. So this process itself ends a lease that is not renewed, and the queued
//! claim of a waiter that does not try again.

use std::{
    collections::BTreeMap,
    sync::{Arc, Weak},
    time::{Duration, Instant},
};

use lock_core::{Busy, backend::CLAIM_WINDOW};
use parking_lot::Mutex;
use tokio::{
    runtime::Handle,
    sync::Notify,
    task::AbortHandle,
    time::{sleep, timeout},
};
use zookeeper_client::{Client, Error, Stat};

use crate::{connection::session::Slot, ops::snapshot, record::Data};

/// The claims of a store, by the paths of their nodes without the sequence numbers.
#[derive(Debug, Default)]
pub(crate) struct Claims(Mutex<BTreeMap<String, Entry>>);

#[derive(Debug)]
enum Entry {
    /// A node was requested through this session; it is unknown whether it exists.
    Requested(Arc<Slot>),
    Exists(Box<ClaimNode>),
}

/// A claim's own node.
#[derive(Clone, Debug)]
pub(crate) struct ClaimNode {
    pub(crate) session: Client,
    pub(crate) slot: Arc<Slot>,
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
    /// Whether the claim may have another node, because the node was requested twice.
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
    /// The name of its node.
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
    /// Records that a node is about to be requested through a session. Returns whether one was requested before.
    pub(crate) fn request(&self, id: &str, slot: &Arc<Slot>) -> bool {
        let requested = Entry::Requested(slot.clone());
        self.0.lock().insert(id.to_owned(), requested).is_some()
    }

    /// The slot for which a claim's node was requested, if its session is alive.
    pub(crate) fn slot(&self, id: &str) -> Option<Arc<Slot>> {
        let slot = match self.0.lock().get(id)? {
            Entry::Requested(slot) => slot.clone(),
            Entry::Exists(claim_node) => claim_node.slot.clone(),
        };
        (!slot.session.state().is_terminated()).then_some(slot)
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
    pub(crate) fn put(self: &Arc<Self>, id: &str, claim_node: ClaimNode, runtime: &Handle) {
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
    pub(crate) fn replace(&self, id: &str, old: ClaimNode, runtime: &Handle) {
        self.request(id, &old.slot);
        runtime.spawn(async move {
            sleep(old.ends.saturating_duration_since(Instant::now())).await;
            old.delete().await;
        });
    }

    /// Records that a claim has its lock, and for how long; `false` when its time was over meanwhile.
    pub(crate) fn hold(&self, id: &str, data: Data, version: i32) -> bool {
        self.update(id, |claim_node| {
            claim_node.is_held = true;
            claim_node.data = data;
            claim_node.version = version;
        })
    }

    /// Records the release request that was written to a claim's node.
    pub(crate) fn set_release_request(&self, id: &str, revocation: Option<Arc<str>>, version: i32) {
        if let Some(Entry::Exists(claim_node)) = self.0.lock().get_mut(id) {
            claim_node.data.revocation = revocation;
            claim_node.version = version;
        }
    }

    /// Changes a claim, and restarts its time: the TTL of a lease, or the time in which a waiter must try again.
    /// `false` when it was over.
    pub(crate) fn update(&self, id: &str, change: impl FnOnce(&mut ClaimNode)) -> bool {
        match self.0.lock().get_mut(id) {
            Some(Entry::Exists(claim_node)) => {
                change(claim_node);
                let time = if claim_node.is_held {
                    Duration::from_millis(claim_node.data.ttl)
                } else {
                    CLAIM_WINDOW
                };
                let before = std::mem::replace(&mut claim_node.ends, Instant::now() + time);
                if claim_node.ends < before {
                    claim_node.shortened.notify_one();
                }
                true
            }
            _ => false,
        }
    }

    pub(crate) fn remove(&self, id: &str) -> Option<ClaimNode> {
        match self.0.lock().remove(id)? {
            Entry::Exists(ref claim_node) => Some(ClaimNode::clone(claim_node)),
            Entry::Requested(_) => None,
        }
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
        let Some(claim_node) = claims.get(&id) else {
            return;
        };
        if claim_node.is_held || is_its_turn {
            let Some(over) = claims.end(&id) else {
                continue;
            };
            drop(claims);
            return over.delete().await;
        }
        drop(claims);
        let (lock, name) = claim_node.path.rsplit_once('/').unwrap_or_default();
        let queue = snapshot::read(&claim_node.session, lock).await;
        is_its_turn = queue.is_ok_and(|queue| queue.is_turn_of(name));
        drop(timeout(CLAIM_WINDOW, shortened.notified()).await);
    }
}
