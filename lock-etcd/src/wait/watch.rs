//! Wakes waiters: one watch for each lock, all on one stream.
//!
//! A watch starts at the current revision, since the server serves past ones only ten times a second. So
//! the keys are read once, after the watch is confirmed. From then on the order of the queue follows from
//! the events, and a release wakes only the waiter that is next.

use std::{collections::HashMap, sync::Arc, time::Duration};

use etcd_client::{
    Error, Event, GetOptions, ResponseHeader, WatchClient, WatchOptions, WatchStream,
};
use futures_util::stream::{FuturesUnordered, StreamExt};
use lock_core::{Claim, OwnerId, StoreError};
use parking_lot::Mutex;
use tokio::{
    sync::{
        Notify,
        mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel},
        watch,
    },
    time::{Instant, MissedTickBehavior, interval, sleep, timeout},
};

use crate::{
    connection::{Connection, backoff, cluster_id},
    error::Failure,
    ops::statements::{View, get},
    record::{Entry, Names},
    wait::mirror::Queue,
};

/// How long a lock stays watched after its last waiter.
const LINGER: Duration = Duration::from_secs(2);
/// How often the server is asked for a progress notification while there are waiters.
const HEARTBEAT: Duration = Duration::from_secs(1);
/// How many consecutive progress notifications may be missing. One is normal: since 3.4.31 and 3.5.13, a server ignores
/// the request while a watch of the stream is behind (`progressIfSync` in etcd's `watchable_store.go`).
const MAX_MISSING: u32 = 2;

/// The locks that have waiters in this handle, or had some lately.
#[derive(Debug)]
pub(crate) struct Wakeup {
    connection: Arc<Connection>,
    names: Names,
    state: Arc<Mutex<State>>,
}

#[derive(Debug, Default)]
struct State {
    /// Keyed by the lock's key prefix.
    locks: HashMap<String, WatchedLock>,
    /// The lock of each watch.
    by_watch_id: HashMap<i64, String>,
    /// The most recently assigned watch ID.
    last: i64,
    /// Sends new watches to the task that has the stream.
    watches: Option<UnboundedSender<Watch>>,
    /// Tells that task to reopen the stream.
    missed_events: Arc<Notify>,
}

/// A watch ID and the key prefix of its lock.
type Watch = (i64, String);

#[derive(Debug)]
struct WatchedLock {
    watch_id: i64,
    /// Its receivers are notified only when the keys are read anew. Events notify through `owners`.
    queue: watch::Sender<Queue>,
    /// Wakes the waiters of one owner.
    owners: HashMap<OwnerId, Arc<Notify>>,
    /// When the lock last had a waiter.
    used: Instant,
}

impl Wakeup {
    pub(crate) fn new(connection: Arc<Connection>, names: Names) -> Self {
        Self {
            connection,
            names,
            state: Arc::default(),
        }
    }

    /// Returns the first key of a lock, if the lock is watched.
    pub(crate) fn first(&self, lock: &str) -> Option<Entry> {
        let state = self.state.lock();
        let queue = state.locks.get(lock)?.queue.borrow();
        queue.first().cloned()
    }

    /// Returns the current state of `own`, if the watch proves that it is the first key.
    ///
    /// A grant without a read assumes that no key ahead was missed, which [`Queue::is_complete_for`] checks, and that the lease
    /// is alive, which `confirm_hold` checks. The grant began when the key became the first, so a forced release that the watch
    /// has not reported yet comes after it.
    pub(crate) fn proven_first(&self, lock: &str, own: &Entry) -> Option<Entry> {
        let state = self.state.lock();
        let queue = &state.locks.get(lock)?.queue;
        let first = queue.borrow().first().cloned();
        let first = first.filter(|first| first.created == own.created)?;
        let is_complete = queue.borrow().is_complete_for(own)?;
        if !is_complete {
            // Otherwise the waiter would be woken again and again.
            queue.send_replace(Queue::default());
            state.missed_events.notify_one();
        }
        is_complete.then_some(first)
    }

    /// Returns the watch's view of a lock, if the watch has seen `own`.
    pub(crate) fn view_of(&self, lock: &str, own: &Entry) -> Option<View> {
        let state = self.state.lock();
        let queue = state.locks.get(lock)?.queue.borrow();
        queue.view_of(own)
    }

    /// Starts watching a lock if necessary, and returns the request's view of it.
    pub(crate) async fn read_view(&self, lock: &str, claim: &Claim) -> Result<View, StoreError> {
        let read = async {
            loop {
                let mut queue = self.watch(lock);
                if let Ok(queue) = queue.wait_for(Queue::is_read).await {
                    return queue.view(claim);
                }
                sleep(backoff(1)).await;
            }
        };
        let cluster = self.connection.cluster();
        let read = timeout(cluster.operation_timeout(), read).await;
        read.map_err(|_| cluster.no_answer())
    }

    /// Waits until the request with the key `own` should be retried.
    pub(crate) async fn wait(&self, lock: &str, own: &Entry) {
        let mut queue = self.watch(lock);
        let turn = self.state.lock().locks.get_mut(lock).map(|watched| {
            let turn = watched.owners.entry(own.value.owner).or_default();
            turn.clone()
        });
        // If the listener has ended, for example with its runtime, trying again starts another one.
        let Some(turn) = turn else { return };
        loop {
            let notified = turn.notified();
            if queue.borrow_and_update().should_try(own) {
                return;
            }
            tokio::select! {
                () = notified => {}
                changed = queue.changed() => if changed.is_err() { return },
            }
        }
    }

    fn watch(&self, lock: &str) -> watch::Receiver<Queue> {
        let mut state = self.state.lock();
        if let Some(watched) = state.locks.get(lock) {
            return watched.queue.subscribe();
        }
        state.last += 1;
        let watch = (state.last, lock.to_owned());
        let (queue, receiver) = watch::channel(Queue::default());
        let watched = WatchedLock {
            watch_id: state.last,
            queue,
            owners: HashMap::new(),
            used: Instant::now(),
        };
        state.by_watch_id.insert(watched.watch_id, lock.to_owned());
        state.locks.insert(lock.to_owned(), watched);
        let sent = match &state.watches {
            Some(watches) => watches.send(watch).is_ok(),
            None => false,
        };
        if !sent {
            // The new listener begins with all watches in `state`.
            let (sender, watches) = unbounded_channel();
            state.watches = Some(sender);
            let listener = Listener {
                names: self.names.clone(),
                state: self.state.clone(),
                watches,
            };
            // A runtime that is shutting down drops the listener at once, which locks the state.
            drop(state);
            tokio::spawn(listener.listen(self.connection.clone()));
        }
        receiver
    }

    pub(crate) fn close(&self) {
        self.state.lock().watches = None;
    }
}

impl State {
    /// The lock of a watch.
    fn find(&self, watch_id: i64) -> Option<(&String, &WatchedLock)> {
        self.locks.get_key_value(self.by_watch_id.get(&watch_id)?)
    }

    /// Forgets the locks without recent waiters, and returns their watch IDs.
    fn take_idle(&mut self) -> Vec<i64> {
        let idle = self.locks.extract_if(|_, watched| {
            watched.owners.retain(|_, turn| Arc::strong_count(turn) > 1);
            if watched.queue.receiver_count() > 0 {
                watched.used = Instant::now();
            }
            watched.used.elapsed() >= LINGER
        });
        let idle: Vec<_> = idle.map(|(_, watched)| watched.watch_id).collect();
        for watch_id in &idle {
            self.by_watch_id.remove(watch_id);
        }
        idle
    }
}

impl WatchedLock {
    /// Applies events, and wakes only the waiters that they may concern.
    fn apply(&self, names: &Names, events: &[Event]) {
        self.queue.send_if_modified(|queue| {
            let affected = queue.apply(names, events).into_iter();
            for turn in affected.filter_map(|owner| self.owners.get(&owner)) {
                turn.notify_waiters();
            }
            false
        });
    }
}

/// The task that owns the watch stream. If its runtime shuts down, all waits return, and the next wait starts a new
/// listener.
struct Listener {
    names: Names,
    state: Arc<Mutex<State>>,
    watches: UnboundedReceiver<Watch>,
}

impl Drop for Listener {
    fn drop(&mut self) {
        *self.state.lock() = State::default();
    }
}

impl Listener {
    /// Keeps a stream open while there are waiters.
    async fn listen(mut self, connection: Arc<Connection>) {
        let mut failures = 0_u32;
        loop {
            let began = Instant::now();
            let Err(error) = self.watch(&connection).await else {
                return;
            };
            self.state.lock().take_idle();
            if connection.is_closed() || self.state.lock().locks.is_empty() {
                return;
            }
            let was_long = began.elapsed() > HEARTBEAT * (MAX_MISSING + 2);
            failures = if was_long { 1 } else { failures + 1 };
            tracing::debug!(error = %error.error, failures, "the stream of watches broke");
            self.reset();
            sleep(backoff(failures)).await;
        }
    }

    /// Forgets the keys of all locks, since events may have been missed. Returns the locks to watch.
    fn reset(&mut self) -> Vec<Watch> {
        let state = self.state.lock();
        while self.watches.try_recv().is_ok() {}
        let watches = state.locks.iter().map(|(lock, watched)| {
            watched.queue.send_replace(Queue::default());
            (watched.watch_id, lock.clone())
        });
        watches.collect()
    }

    /// Serves one stream until it fails; `Ok` when there are no waiters any more.
    async fn watch(&mut self, connection: &Connection) -> Result<(), Failure> {
        // A stream must begin with a watch, so this one is for a key that never exists.
        let none = self.names.locks("");
        let opened = connection.call(|link| open(link.client.watch_client(), none.clone()));
        let (mut sender, mut responses) = opened.await?.0.split();
        let options = |watch_id| WatchOptions::new().with_prefix().with_watch_id(watch_id);
        for (watch_id, lock) in self.reset() {
            sender.watch(lock, Some(options(watch_id))).await?;
        }
        let mut reads = FuturesUnordered::new();
        let mut heartbeat = interval(HEARTBEAT);
        heartbeat.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut missing = 0;
        let missed_events = self.state.lock().missed_events.clone();
        loop {
            tokio::select! {
                response = responses.message() => {
                    missing = 0;
                    let response = response?.ok_or_else(Failure::silent)?;
                    let state = self.state.lock();
                    let watched = state.find(response.watch_id());
                    // The reply to a refused watch has no watch ID.
                    if response.canceled() && (response.created() || watched.is_some()) {
                        return Err(Error::WatchError(response.cancel_reason().to_owned()).into());
                    }
                    match watched {
                        Some((lock, _)) if response.created() => {
                            let lock = lock.clone();
                            let start = response.header().map_or(0, ResponseHeader::revision);
                            reads.push(async move {
                                let all = GetOptions::new().with_prefix();
                                (get(connection, &lock, all).await, lock, start)
                            });
                        }
                        Some((_, watched)) => watched.apply(&self.names, response.events()),
                        None => {} // a progress notification, or an event of a canceled watch
                    }
                }
                () = missed_events.notified() => return Err(missed_events_error()),
                Some((read, lock, start)) = reads.next() => {
                    let read = read?;
                    // A stale read (etcd's issue 20418) would leave a gap before the first event.
                    if read.header().map_or(0, ResponseHeader::revision) < start {
                        return Err(missed_events_error());
                    }
                    if let Some(watched) = self.state.lock().locks.get(&lock) {
                        watched.queue.send_modify(|queue| queue.read(&self.names, &read));
                    }
                }
                watch = self.watches.recv() => match watch {
                    Some((watch_id, lock)) => sender.watch(lock, Some(options(watch_id))).await?,
                    None => return Ok(()),
                },
                _ = heartbeat.tick() => {
                    if missing >= MAX_MISSING {
                        return Err(Failure::silent());
                    }
                    let idle = self.state.lock().take_idle();
                    for idle in idle {
                        sender.cancel(idle).await?;
                    }
                    if self.state.lock().locks.is_empty() {
                        return Ok(());
                    }
                    sender.request_progress().await?;
                    missing += 1;
                }
            }
        }
    }
}

fn missed_events_error() -> Failure {
    StoreError::transient("a watch has missed events").into()
}

/// Opens a stream with an initial watch, and also returns the cluster ID. The watch verifies the stream's auth token,
/// which the server checks only when a watch begins (etcd's `server/etcdserver/api/v3rpc/watch.go`).
async fn open(mut client: WatchClient, key: String) -> Result<(WatchStream, u64), Error> {
    let mut stream = client.watch(key, None).await?;
    match stream.message().await? {
        Some(first) if !first.canceled() => Ok((stream, cluster_id(first.header()))),
        refused => {
            let error = refused.map(|first| first.cancel_reason().to_owned());
            Err(Error::WatchError(error.unwrap_or_default()))
        }
    }
}
