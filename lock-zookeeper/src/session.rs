//! Sessions: one for each length of lease in use, shared by all locks with it.

use std::{
    collections::BTreeMap,
    sync::Arc,
    thread,
    time::{Duration, Instant},
};

use lock_core::{
    StoreError,
    backend::{KeyBatcher, timeout},
};
use parking_lot::Mutex;
use tokio::{
    runtime::{Builder, Handle},
    sync::oneshot,
};
use zookeeper_client::{Acls, Client, Connector, Error, SaslOptions, SessionInfo};

use crate::{config::ZooKeeperLockBuilder, error::store_error};

/// The lengths that are requested to learn the shortest and the longest possible session. A shorter one would end
/// whenever a busy machine stands still for a moment.
const SHORT: Duration = Duration::from_secs(4);
const LONG: Duration = Duration::from_secs(24 * 60 * 60);

/// The sessions of a store.
#[derive(Debug)]
pub(crate) struct Sessions {
    ensemble: ZooKeeperLockBuilder,
    thread: Thread,
    /// The followers report their sessions to the leader twice a tick, so it may end one up to that much earlier than
    /// its last contact allows (`Learner.ping` and `LearnerHandler` in the server's source). The shortest session has
    /// two ticks.
    tick: Duration,
    /// The longest lease that a session outlives.
    pub(crate) longest: Duration,
    /// By their length.
    open: Mutex<BTreeMap<Duration, Client>>,
    opening: KeyBatcher<Duration, (), Client>,
}

impl Sessions {
    /// Connects, and asks for the shortest session.
    pub(crate) async fn open(ensemble: ZooKeeperLockBuilder) -> Result<Self, StoreError> {
        let mut sessions = Self {
            ensemble,
            thread: Thread::start()?,
            tick: Duration::ZERO,
            longest: Duration::ZERO,
            open: Mutex::default(),
            opening: KeyBatcher::default(),
        };
        let (shortest, longest) = tokio::join!(sessions.connect(SHORT), sessions.connect(LONG));
        let shortest = shortest?;
        let length = shortest.session_timeout();
        sessions.tick = length / 2;
        sessions.longest = longest?.session_timeout() - sessions.tick;
        sessions.open.get_mut().insert(length, shortest);
        sessions.check_members().await?;
        Ok(sessions)
    }

    /// Fails if the members are of different ensembles: each would grant the same locks. Only the members of its own
    /// ensemble know a session. One that is late to answer is not checked.
    async fn check_members(&self) -> Result<(), StoreError> {
        const SOON: Duration = Duration::from_millis(300);
        let addresses = self.ensemble.addresses();
        let members = &self.ensemble.members;
        let mut known: Option<(SessionInfo, Instant, &String)> = None;
        for (member, address) in members.iter().zip(addresses.split(',')) {
            if members.len() == 1 {
                break;
            }
            let mut connector = self.connector(SHORT);
            if let Some((session, ..)) = &known {
                connector = connector.with_session(session.clone());
            }
            let (address, begin) = (address.to_owned(), Instant::now());
            let connecting = async move { connector.connect(&address).await };
            let connected = timeout(SOON, self.thread.runtime.spawn(connecting)).await;
            match (connected, &known) {
                (Ok(Ok(Ok(session))), _) => known = Some((session.into_session(), begin, member)),
                // Unless this machine stood still for so long that it has ended.
                (Ok(Ok(Err(Error::SessionExpired))), Some((_, seen, other)))
                    if seen.elapsed() < SHORT / 2 =>
                {
                    return Err(StoreError::permanent(format!(
                        "{other} and {member} belong to different ensembles of ZooKeeper, so each would grant the \
                         same locks; name the members of one"
                    )));
                }
                _ => {}
            }
        }
        Ok(())
    }

    pub(crate) fn operation_timeout(&self) -> Duration {
        self.ensemble.operation_timeout
    }

    /// The rights on new nodes: for the user, or for everybody if there is no login.
    pub(crate) fn acls(&self) -> Acls<'static> {
        match self.has_user() {
            true => Acls::creator_all(),
            false => Acls::anyone_all(),
        }
    }

    pub(crate) fn has_user(&self) -> bool {
        self.ensemble.login.is_some()
    }

    /// The runtime for timers that must run even if the application blocks its own.
    pub(crate) fn runtime(&self) -> &Handle {
        &self.thread.runtime
    }

    /// A session that outlives a lease.
    ///
    /// # Errors
    ///
    /// When no member can be reached.
    pub(crate) async fn for_lease(self: &Arc<Self>, lease: Duration) -> Result<Client, StoreError> {
        let ticks = (lease + self.tick)
            .as_nanos()
            .div_ceil(self.tick.as_nanos().max(1));
        let length = self.tick * u32::try_from(ticks.max(2)).unwrap_or(u32::MAX);
        let length = length.min(self.longest + self.tick);
        if let Some(session) = self.alive(length) {
            return Ok(session);
        }
        let sessions = self.clone();
        let open = move |calls: Vec<()>| {
            let sessions = sessions.clone();
            async move {
                let session = match sessions.alive(length) {
                    Some(session) => session,
                    None => sessions.connect(length).await?,
                };
                sessions.open.lock().insert(length, session.clone());
                Ok(vec![session; calls.len()])
            }
        };
        self.opening.send(length, (), open).await
    }

    fn alive(&self, length: Duration) -> Option<Client> {
        let session = self.open.lock().get(&length).cloned();
        session.filter(|session| !session.state().is_terminated())
    }

    /// Whether a session outlives a lease, or is the longest that there is.
    pub(crate) fn outlasts(&self, session: &Client, lease: Duration) -> bool {
        session.session_timeout() >= lease.min(self.longest) + self.tick
    }

    /// Any session, for requests that no lease depends on.
    pub(crate) async fn any(self: &Arc<Self>) -> Result<Client, StoreError> {
        self.for_lease(Duration::ZERO).await
    }

    /// Any session, to read the latest state: its member may be behind the others, and catches up first (`sync`).
    pub(crate) async fn latest(self: &Arc<Self>) -> Result<Client, StoreError> {
        let session = self.any().await?;
        session.sync("/").await.map_err(store_error)?;
        Ok(session)
    }

    async fn connect(&self, length: Duration) -> Result<Client, StoreError> {
        /// The client of ZooKeeper allows a login two fifths of the session; a refused connection takes no time.
        const SLOW: Duration = Duration::from_secs(1);
        /// The client sends its first SASL request without waiting for the session (`start_once` in its source). A
        /// server with Netty sometimes answers that one first, which ends the connection.
        const SASL_RETRIES: u32 = 10;
        let is_sasl = self.ensemble.login.as_ref().is_some_and(|it| it.is_sasl);
        let mut retries = if is_sasl { SASL_RETRIES } else { 0 };
        let addresses = self.ensemble.addresses();
        let (begin, limit) = (Instant::now(), self.operation_timeout());
        loop {
            let (connector, addresses) = (self.connector(length), addresses.clone());
            let connecting = async move { connector.connect(&addresses).await };
            let connecting = self.thread.runtime.spawn(connecting);
            let tried = Instant::now();
            match timeout(limit.saturating_sub(begin.elapsed()), connecting).await {
                Ok(Ok(Ok(session))) => return Ok(session),
                Ok(Ok(Err(Error::NoHosts))) => {
                    let is_slow = tried.elapsed() >= SLOW;
                    let why = self.unreachable().await;
                    // A busy member needs another try.
                    if !why.is_transient() || (!is_slow && retries == 0) {
                        return Err(why);
                    }
                    retries = retries.saturating_sub(1);
                }
                Ok(Ok(Err(why))) => return Err(store_error(why)),
                _ => {
                    return Err(StoreError::transient(format!(
                        "ZooKeeper at {} did not answer within {:.0?}",
                        self.ensemble.members.join(","),
                        begin.elapsed()
                    )));
                }
            }
        }
    }

    fn connector(&self, length: Duration) -> Connector {
        let mut connector = Client::connector()
            .with_session_timeout(length)
            // Otherwise the client leaves a silent member only after two fifths of the session.
            .with_connection_timeout(self.operation_timeout())
            .with_fail_eagerly();
        if length != LONG {
            // When this process ends, its locks stay held until their leases end.
            connector = connector.with_detached();
        }
        #[cfg(feature = "tls")]
        if let Some(tls) = &self.ensemble.tls {
            connector = connector.with_tls(tls.options.clone());
        }
        match &self.ensemble.login {
            Some(login) if login.is_sasl => {
                let (user, password) = (login.user.clone(), login.password.clone());
                connector.with_sasl(SaslOptions::digest_md5(user, password))
            }
            Some(login) => {
                let login = format!("{}:{}", login.user, login.password);
                connector.with_auth("digest", login.as_bytes())
            }
            None => connector,
        }
    }

    /// Why no member can be reached.
    async fn unreachable(&self) -> StoreError {
        #[cfg(feature = "tls")]
        if let Some(tls) = &self.ensemble.tls {
            for member in &self.ensemble.members {
                let refusal = timeout(self.operation_timeout(), tls.refusal(member));
                if let Ok(Some(why)) = refusal.await {
                    return why;
                }
            }
        }
        let members = self.ensemble.members.join(",");
        StoreError::transient(format!("ZooKeeper cannot be reached at {members}"))
    }
}

/// A thread with a runtime of its own. It ends when this is dropped.
#[derive(Debug)]
struct Thread {
    runtime: Handle,
    _end: oneshot::Sender<()>,
}

impl Thread {
    fn start() -> Result<Self, StoreError> {
        let failed = |why| StoreError::transient("no thread for the sessions").with_source(why);
        let runtime = Builder::new_current_thread().enable_all().build();
        let runtime = runtime.map_err(failed)?;
        let handle = runtime.handle().clone();
        let (end, ended) = oneshot::channel();
        thread::Builder::new()
            .name("distlock-zookeeper".to_owned())
            .spawn(move || runtime.block_on(ended).unwrap_or_default())
            .map_err(failed)?;
        Ok(Self {
            runtime: handle,
            _end: end,
        })
    }
}
