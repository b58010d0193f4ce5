//! The session pool: assigns new nodes to sessions, and closes idle sessions.
//!
//! ZooKeeper expires sessions, not individual nodes. A session is a few seconds longer than the TTL of its locks, and a live
//! process expires each of its unrenewed locks itself. A session reconnects with its original password. If that is rejected,
//! pending requests fail with a transient error. With a `credentials` callback, the next renewal then moves each lock to a new
//! session with the same token.

use std::{
    sync::{Arc, Weak},
    time::{Duration, Instant},
};

use futures_util::future::{OptionFuture, try_join_all};
use lock_core::{
    StoreError,
    backend::{
        KeyBatcher,
        connection::{SUSPECT_AFTER, is_renewal},
    },
};
use parking_lot::Mutex;
use tokio::{
    runtime::Handle,
    sync::{Notify, Semaphore},
    time::sleep,
};
use zookeeper_client::{Acls, Client, SessionState, StateWatcher};

use crate::{
    builder::ZooKeeperLockBuilder,
    connection::{
        ensemble::{Ensemble, Limits, UncheckedMembers},
        heartbeat::Heartbeat,
        watches::{MAX_WATCH_BYTES, Watches},
    },
    error::{retry_on_disconnect, store_error},
};

/// The server ends a session in one transaction with the paths of all its nodes (`CloseSessionTxn`). If that exceeds
/// `jute.maxbuffer`, just under 1 MB by default, members cannot read it from the leader or from their own logs
/// (ZOOKEEPER-4306).
const MAX_PATH_BYTES: usize = 512 * 1024;

/// How many nodes a session creates at once. A request cannot be canceled, and a session executes its requests in order.
/// Callers that give up faster than the server answers would otherwise build a backlog in which every later request
/// times out, including renewals.
const MAX_CREATIONS: usize = 32;

/// The default TTL of a client. The first session fits it, so that most processes need no second one.
pub(crate) const DEFAULT_TTL: Duration = Duration::from_secs(30);

/// Up to this many sessions fit their leases exactly. Each needs a connection, of which a server allows 60 per address
/// by default (`maxClientCnxns`), so further leases get sessions that are up to twice as long.
const EXACT_SESSIONS: usize = 3;

/// How long a session without nodes stays open, unless it is the last one.
pub(super) const IDLE_TIMEOUT: Duration = Duration::from_secs(5);

/// The sessions of a store.
#[derive(Debug)]
pub(crate) struct Sessions {
    pub(crate) ensemble: Ensemble,
    pub(crate) limits: Limits,
    /// The followers report their sessions to the leader twice a tick, so it may end one up to that much earlier than
    /// its last contact allows (`Learner.ping` and `LearnerHandler` in the server's source).
    tick: Duration,
    /// The longest lease that a session outlives.
    pub(crate) longest: Duration,
    open: Arc<Mutex<Vec<Session>>>,
    opening: KeyBatcher<Duration, (), ()>,
    /// Batches `sync` requests by session ID.
    syncs: Arc<KeyBatcher<i64, (), ()>>,
    pub(super) watches: Watches,
    /// Notified when the connection of any session has closed, or the driver has given it up.
    pub(crate) connection_broken: Arc<Notify>,
}

#[derive(Debug)]
struct Session {
    client: Client,
    creations: Arc<Semaphore>,
    watch_bytes: Arc<Semaphore>,
    /// The requested session timeout. A member may have granted more.
    length: Duration,
    usage: Arc<Mutex<Usage>>,
    /// Whether the session was opened for reads, and has never had a node.
    is_spare: bool,
    heartbeat: Heartbeat,
}

#[derive(Debug)]
struct Usage {
    path_bytes: usize,
    changed: Instant,
}

/// Room for one node in a session. Keep it for as long as the node may exist.
#[derive(Debug)]
pub(crate) struct Slot {
    pub(crate) session: Client,
    /// A permit for each of the [`MAX_CREATIONS`] of the session.
    pub(crate) creations: Arc<Semaphore>,
    /// A permit for each of the [`MAX_WATCH_BYTES`] of the session.
    pub(super) watch_bytes: Arc<Semaphore>,
    usage: Arc<Mutex<Usage>>,
    path_bytes: usize,
}

impl Drop for Slot {
    fn drop(&mut self) {
        let mut usage = self.usage.lock();
        usage.path_bytes -= self.path_bytes;
        usage.changed = Instant::now();
    }
}

impl Sessions {
    /// Discovers the ensemble's limits. Sessions are opened lazily, and must not hold locks until the returned members
    /// are checked.
    pub(crate) async fn open(
        options: ZooKeeperLockBuilder,
    ) -> Result<(Self, UncheckedMembers), StoreError> {
        let ensemble = Ensemble::new(options)?;
        let (limits, members) = ensemble.limits().await?;
        let (tick, open) = (tick(limits), Arc::default());
        ensemble.runtime().spawn(close_idle(Arc::downgrade(&open)));
        let sessions = Self {
            ensemble,
            limits,
            tick,
            longest: limits.longest - tick,
            open,
            opening: KeyBatcher::default(),
            syncs: Arc::default(),
            watches: Watches::default(),
            connection_broken: Arc::default(),
        };
        Ok((sessions, members))
    }

    pub(crate) fn operation_timeout(&self) -> Duration {
        self.ensemble.options.settings.operation_timeout
    }

    /// The ACL of new nodes: for the user, or for everybody if there is no login.
    pub(crate) fn acls(&self) -> Acls<'static> {
        if self.has_user() {
            Acls::creator_all()
        } else {
            Acls::anyone_all()
        }
    }

    pub(crate) fn has_user(&self) -> bool {
        self.ensemble.options.login.is_some()
    }

    /// See [`Ensemble::runtime`].
    pub(crate) fn runtime(&self) -> &Handle {
        self.ensemble.runtime()
    }

    /// Reserves room for a node in a session that outlives a lease. `path` is without the sequence number.
    ///
    /// # Errors
    ///
    /// Fails if no member is reachable.
    pub(crate) async fn reserve(
        self: &Arc<Self>,
        lease: Duration,
        path: &str,
    ) -> Result<Arc<Slot>, StoreError> {
        // With the sequence number and the length prefix.
        let path_bytes = path.len() + 11 + 4;
        loop {
            match self.try_reserve(self.length_for(lease), path_bytes) {
                Ok(slot) => return Ok(Arc::new(slot)),
                Err(length) => self.add(length, Some(path_bytes)).await?,
            }
        }
    }

    /// Reserves room in an open session, or returns the length of the session to open.
    fn try_reserve(&self, needed: Duration, path_bytes: usize) -> Result<Slot, Duration> {
        let mut open = self.open.lock();
        open.retain(Session::is_alive);
        let in_use = open.iter().filter(|session| !session.is_spare).count();
        let (length, tolerated) = if in_use < EXACT_SESSIONS {
            (needed, needed)
        } else {
            (self.round_up(needed), 2 * needed)
        };
        let fitting = open.iter_mut().filter(|session| {
            (needed..=tolerated).contains(&session.length) && session.has_room(path_bytes)
        });
        let best = fitting.min_by_key(|it| (!it.is_responsive(), it.length));
        let session = best.ok_or(length)?;
        session.is_spare = false;
        session.usage.lock().path_bytes += path_bytes;
        Ok(Slot {
            session: session.client.clone(),
            creations: session.creations.clone(),
            watch_bytes: session.watch_bytes.clone(),
            usage: session.usage.clone(),
            path_bytes,
        })
    }

    /// Returns the shortest session timeout that outlasts a lease.
    pub(super) fn length_for(&self, lease: Duration) -> Duration {
        let ticks = (lease + self.tick).as_nanos();
        let ticks = ticks.div_ceil(self.tick.as_nanos().max(1));
        let length = self.tick * u32::try_from(ticks).unwrap_or(u32::MAX);
        length.clamp(self.limits.shortest, self.limits.longest)
    }

    /// Rounds up to the maximum session timeout divided by a power of two.
    fn round_up(&self, needed: Duration) -> Duration {
        let mut length = self.limits.longest;
        while length / 2 >= needed {
            length /= 2;
        }
        // The protocol counts milliseconds.
        Duration::from_millis(length.as_millis() as u64).max(needed)
    }

    /// Opens a session for a node with `path_bytes`, or for reads, unless a concurrent call has opened one.
    async fn add(
        self: &Arc<Self>,
        length: Duration,
        path_bytes: Option<usize>,
    ) -> Result<(), StoreError> {
        let sessions = self.clone();
        let open = move |calls: Vec<()>| {
            let sessions = sessions.clone();
            async move {
                let fits = |session: &&Session| {
                    let has_room = session.has_room(path_bytes.unwrap_or(0));
                    session.is_alive() && session.length == length && has_room
                };
                let silent = {
                    let open = sessions.open.lock();
                    let mut fitting = open.iter().filter(fits);
                    if fitting.clone().any(|it| !it.heartbeat.is_late()) {
                        return Ok(calls);
                    }
                    fitting.next().map(|it| it.heartbeat.clone().ended())
                };
                let client = tokio::select! {
                    biased;
                    Some(()) = OptionFuture::from(silent) => return Ok(calls),
                    client = sessions.ensemble.connect(length) => client?,
                };
                let session = Session::new(client, length, path_bytes.is_none(), &sessions);
                let mut open = sessions.open.lock();
                open.retain(|session| !session.is_spare);
                open.push(session);
                Ok(calls)
            }
        };
        // In a task, so that the attempt outlives a caller with a short timeout.
        let sessions = self.clone();
        let opened = tokio::spawn(async move { sessions.opening.send(length, (), open).await });
        let ended = || StoreError::transient("the connection task stopped unexpectedly");
        opened.await.unwrap_or_else(|_| Err(ended()))
    }

    /// Opens a session beside each silent one, unless that answers first. Calls then need not wait for the driver, which
    /// gives a silent connection the time that a slow one needs.
    pub(crate) async fn bypass_silent(self: &Arc<Self>) -> Result<(), StoreError> {
        let lengths = {
            let open = self.open.lock();
            Vec::from_iter(open.iter().filter(|it| it.is_silent()).map(|it| it.length))
        };
        let opened = lengths.into_iter().map(|length| self.add(length, Some(0)));
        match try_join_all(opened).await {
            Err(error) if error.is_transient() => Err(error),
            // The open sessions may still be logged in.
            _ => Ok(()),
        }
    }

    /// Returns the session to use instead of `session`, if that is unresponsive and another one of its length is not.
    pub(crate) fn bypass_of(&self, session: &Client) -> Option<Client> {
        let length = self.length_if(session, |it| !it.is_responsive())?;
        let open = self.open.lock();
        let other = open
            .iter()
            .find(|it| it.length == length && it.is_responsive());
        other.map(|it| it.client.clone())
    }

    /// Returns when `session` is slow or dead, and [another one](Self::bypass_of) works.
    pub(crate) async fn bypassed(self: &Arc<Self>, session: &Client) {
        self.bypassed_if(session, |it| it.heartbeat.is_late()).await;
    }

    /// Returns when `session` cannot reconnect although another one works. Its driver picks members at random, and loses a
    /// whole [timeout](Ensemble::connection_timeout) to each attempt on one that hangs.
    ///
    /// A call of the application has less time than the driver gives a silent connection, so it leaves that too.
    pub(crate) async fn stranded(self: &Arc<Self>, session: &Client) {
        if !is_renewal() {
            return self.bypassed(session).await;
        }
        let is_stuck = |it: &Session| it.heartbeat.is_late() && !it.is_connected();
        loop {
            self.bypassed_if(session, is_stuck).await;
            // After an election or a restart, the session usually needs only a moment longer.
            sleep(SUSPECT_AFTER).await;
            if self.length_if(session, is_stuck).is_some() && self.bypass_of(session).is_some() {
                return;
            }
        }
    }

    async fn bypassed_if(self: &Arc<Self>, session: &Client, is_stuck: fn(&Session) -> bool) {
        loop {
            sleep(SUSPECT_AFTER / 4).await;
            let Some(length) = self.length_if(session, is_stuck) else {
                continue;
            };
            if self.bypass_of(session).is_none() && !self.ensemble.refuses_connections().await {
                self.add(length, Some(0)).await.ok();
            }
            if self.bypass_of(session).is_some() {
                return;
            }
        }
    }

    /// Returns the length of `session`, if it meets the condition.
    fn length_if(&self, session: &Client, condition: fn(&Session) -> bool) -> Option<Duration> {
        let open = self.open.lock();
        let is_it = |it: &&Session| it.client.session_id() == session.session_id();
        open.iter()
            .find(is_it)
            .filter(|it| condition(it))
            .map(|it| it.length)
    }

    /// Whether a session outlasts a lease, or already has the maximum timeout.
    pub(crate) fn outlasts(&self, session: &Client, lease: Duration) -> bool {
        session.session_timeout() >= lease.min(self.longest) + self.tick
    }

    /// Returns any session, for requests that no lease depends on.
    pub(crate) async fn any(self: &Arc<Self>) -> Result<Client, StoreError> {
        loop {
            if let Some(session) = self.best_open() {
                return Ok(session);
            }
            self.add(self.length_for(DEFAULT_TTL), None).await?;
        }
    }

    /// An open session, preferably one that is connected.
    pub(crate) fn best_open(&self) -> Option<Client> {
        let open = self.open.lock();
        let alive = open.iter().filter(|session| session.is_alive());
        let best = alive.min_by_key(|it| (!it.is_connected(), it.is_silent()));
        best.map(|session| session.client.clone())
    }

    /// Returns an error once no session is connected and every member refuses connections.
    ///
    /// zookeeper-client does not report that: it keeps requests queued until it has reconnected or the session expires.
    pub(crate) async fn outage(&self) -> StoreError {
        loop {
            sleep(self.ensemble.hedge_delay()).await;
            let state = self.best_open().map(|session| session.state());
            if state != Some(SessionState::SyncConnected)
                && self.ensemble.refuses_connections().await
            {
                let members = self.ensemble.options.members.join(",");
                return StoreError::transient(format!(
                    "ZooKeeper refuses connections at {members}"
                ));
            }
        }
    }

    /// Returns any session after a `sync`, so that reads see the latest state even on a lagging member. That also
    /// replaces a dead connection before a request that cannot be repeated.
    pub(crate) async fn synced(self: &Arc<Self>) -> Result<Client, StoreError> {
        retry_on_disconnect(|| async {
            let session = self.any().await?;
            self.sync(&session).await?;
            Ok(session)
        })
        .await
    }

    /// Lets the member of a session catch up with the leader. Concurrent calls share the next request that starts.
    pub(crate) async fn sync(&self, session: &Client) -> Result<(), StoreError> {
        let (syncs, session) = (self.syncs.clone(), session.clone());
        let id = session.session_id().0;
        let sync = move |calls: Vec<()>| {
            let session = session.clone();
            async move { session.sync("/").await.map(|()| calls).map_err(store_error) }
        };
        // Spawn on the session runtime, so that a caller with a blocked runtime does not delay the others.
        let synced = async move { syncs.send(id, (), sync).await };
        let synced = self.runtime().spawn(synced).await;
        synced.unwrap_or_else(|_| Err(StoreError::closed()))
    }
}

impl Session {
    fn new(client: Client, length: Duration, is_spare: bool, sessions: &Sessions) -> Self {
        let timeout = sessions.ensemble.connection_timeout(length);
        let heartbeat = Heartbeat::start(&client, timeout, sessions.runtime());
        let reports = report_breaks(client.state_watcher(), sessions.connection_broken.clone());
        sessions.runtime().spawn(reports);
        let usage = Usage {
            path_bytes: 0,
            changed: Instant::now(),
        };
        Self {
            client,
            creations: Arc::new(Semaphore::new(MAX_CREATIONS)),
            watch_bytes: Arc::new(Semaphore::new(MAX_WATCH_BYTES)),
            length,
            usage: Arc::new(Mutex::new(usage)),
            is_spare,
            heartbeat,
        }
    }

    fn is_alive(&self) -> bool {
        !self.client.state().is_terminated()
    }

    fn is_connected(&self) -> bool {
        self.client.state() == SessionState::SyncConnected
    }

    /// Whether the connection is slow or dead, and the driver has not given it up.
    fn is_silent(&self) -> bool {
        self.is_connected() && self.heartbeat.is_late()
    }

    fn is_responsive(&self) -> bool {
        self.is_connected() && !self.heartbeat.is_late()
    }

    fn has_room(&self, path_bytes: usize) -> bool {
        let used = self.usage.lock().path_bytes;
        used == 0 || used + path_bytes <= MAX_PATH_BYTES
    }

    fn is_idle(&self) -> bool {
        let usage = self.usage.lock();
        usage.path_bytes == 0 && usage.changed.elapsed() >= IDLE_TIMEOUT
    }
}

/// Notifies `broken` whenever a session loses its connection, until the session has ended.
async fn report_breaks(mut state: StateWatcher, broken: Arc<Notify>) {
    // `Closed` follows from dropping the session.
    while disconnected(&mut state).await != SessionState::Closed {
        broken.notify_waiters();
        while state.state() == SessionState::Disconnected {
            state.changed().await;
        }
        if state.state().is_terminated() {
            return;
        }
    }
}

/// Waits until a session has lost its connection, and returns its state by then. The driver may have reconnected already.
pub(super) async fn disconnected(state: &mut StateWatcher) -> SessionState {
    match state.state() {
        SessionState::SyncConnected => state.changed().await,
        other => other,
    }
}

/// Estimates `tickTime`, which the server does not report. Sessions last 2 to 20 ticks unless `minSessionTimeout` or
/// `maxSessionTimeout` is set (the administrator's guide). Either may be, so the longest session never lowers the
/// estimate below the server's built-in tick.
fn tick(limits: Limits) -> Duration {
    const BUILT_IN: Duration = Duration::from_secs(3);
    let tick = (limits.shortest / 2).min((limits.longest / 20).max(BUILT_IN));
    Duration::from_millis(tick.as_millis() as u64)
}

/// Closes the connections of idle sessions, which then expire. One session stays open for the next request.
async fn close_idle(open: Weak<Mutex<Vec<Session>>>) {
    loop {
        sleep(IDLE_TIMEOUT / 5).await;
        let Some(open) = open.upgrade() else { return };
        let mut open = open.lock();
        open.retain(Session::is_alive);
        open.sort_by_cached_key(|session| session.usage.lock().changed);
        let mut left = open.len();
        open.retain(|session| {
            let closes = left > 1 && session.is_idle();
            left -= usize::from(closes);
            !closes
        });
    }
}
