//! Connects to a server, and checks its role and identity.

use std::{
    fmt,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant},
};

use futures_util::FutureExt;
use lock_core::{
    StoreError, StoreErrorKind,
    backend::{
        Credentials, Rotation,
        certificates::Certificates,
        connection::{IdleCheck, is_timeout, warn_of_failover},
        instruments, timeout,
    },
};
use redis::{
    AsyncConnectionConfig, Cmd, ConnectionAddr, ConnectionInfo, ErrorKind, Pipeline,
    ProtocolVersion, RedisError, Value, aio::MultiplexedConnection,
};
use tokio::sync::watch;

use crate::{
    connection::{
        acks::Acks,
        dial::{
            self, RefusalReader, address, no_answer, reach, with_host, with_messages,
            without_timeouts,
        },
        sentinel::{Master, Sentinels},
        uptime::{Process, VoteEligibility, Voter},
    },
    record,
};

/// A connection; with Sentinels, also the master to which it leads.
#[derive(Clone, Debug)]
pub(crate) struct Link {
    pub(crate) connection: MultiplexedConnection,
    pub(crate) master: Option<Master>,
    pub(crate) acks: Arc<Acks>,
    pub(crate) idle: IdleCheck,
    pub(crate) end: Arc<ConnectionEnd>,
}

/// Reports the end of a command connection that the client has not chosen.
#[derive(Debug, Default)]
pub(crate) struct ConnectionEnd {
    has_ended: AtomicBool,
    /// Set once the connection is established.
    server: OnceLock<Arc<watch::Sender<LastServer>>>,
}

impl ConnectionEnd {
    /// Completes [`Server::changed`], once for each connection.
    pub(crate) fn report(&self) {
        if !self.has_ended.swap(true, Ordering::AcqRel)
            && let Some(server) = self.server.get()
        {
            server.send_modify(|_| ());
        }
    }

    pub(crate) fn has_ended(&self) -> bool {
        self.has_ended.load(Ordering::Acquire)
    }
}

/// A server's address and connection settings.
#[derive(Clone)]
pub(crate) struct Server {
    info: ConnectionInfo,
    /// With Sentinels, the server is the master that they name.
    sentinels: Option<Sentinels>,
    /// Whether the server is a node of a `redis-cluster://` store.
    is_node: bool,
    /// The voting settings; `None` outside Redlock.
    voter: Option<Voter>,
    credentials: Option<Credentials>,
    certificates: Option<Certificates>,
    rotation: Rotation,
    refusal: Arc<RefusalReader>,
    operation_timeout: Duration,
    /// How many replicas must acknowledge a grant or a renewal.
    acks: u32,
    last: Arc<watch::Sender<LastServer>>,
    /// Whether the server accepts `HELLO 3`, which some proxies do not. The first connection finds out.
    has_resp3: Arc<OnceLock<bool>>,
}

/// The server process that the latest connection reached.
#[derive(Debug, Default)]
pub(crate) struct LastServer {
    /// Its `run_id`, which changes with a restart; `None` if the user may not read it.
    server: Option<String>,
    /// The number of detected or suspected restarts and failovers.
    changes: u64,
    changed_at: Option<Instant>,
    /// When the server can vote; `None` outside Redlock.
    eligibility: Option<VoteEligibility>,
}

impl fmt::Debug for Server {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Omits the connection info, which contains the password.
        f.debug_struct("Server")
            .field("address", &self.to_string())
            .field("database", &self.database())
            .field("operation_timeout", &self.operation_timeout)
            .finish()
    }
}

impl Server {
    pub(crate) fn new(
        info: ConnectionInfo,
        sentinels: Option<Sentinels>,
        credentials: Option<Credentials>,
        certificates: Option<Certificates>,
        operation_timeout: Duration,
        acks: u32,
    ) -> Self {
        Self {
            info,
            sentinels,
            is_node: false,
            voter: None,
            rotation: Rotation::new(credentials.is_some()),
            credentials,
            certificates,
            operation_timeout,
            acks,
            refusal: Arc::default(),
            last: Arc::default(),
            has_resp3: Arc::default(),
        }
    }

    /// Converts this server to a Redlock voter.
    pub(crate) fn into_voter(self, voter: Voter) -> Self {
        Self {
            is_node: false,
            voter: Some(voter),
            ..self
        }
    }

    /// The same server with the user and password of `info`.
    pub(crate) fn with_login_of(mut self, info: &ConnectionInfo) -> Self {
        self.info = self.info.set_redis_settings(info.redis_settings().clone());
        self
    }

    pub(crate) fn voter(&self) -> Option<&Voter> {
        self.voter.as_ref()
    }

    /// Returns when this Redlock server can vote, as determined by the latest connection.
    pub(crate) fn eligibility(&self) -> Option<VoteEligibility> {
        self.last.borrow().eligibility
    }

    /// Updates the vote eligibility, unless the server has changed since [`changes`](Self::changes) returned `changes`.
    pub(crate) fn update_eligibility(
        &self,
        changes: u64,
        update: impl FnOnce(&mut VoteEligibility),
    ) {
        self.last.send_if_modified(|reached| {
            if let Some(eligibility) = reached
                .eligibility
                .as_mut()
                .filter(|_| reached.changes == changes)
            {
                update(eligibility);
            }
            false
        });
    }

    /// The number of detected or suspected restarts and failovers.
    pub(crate) fn changes(&self) -> u64 {
        self.last.borrow().changes
    }

    /// Whether a restart or failover was detected or suspected after `time`.
    pub(crate) fn has_changed_since(&self, time: Instant) -> bool {
        self.last.borrow().changed_at.is_some_and(|at| at > time)
    }

    /// The `run_id` of the server to which the last connection led.
    pub(crate) fn run_id(&self) -> Option<String> {
        self.last.borrow().server.clone()
    }

    /// Checks that the server can vote. Always succeeds outside Redlock.
    ///
    /// # Errors
    ///
    /// Fails if the server may have lost locks within the last `max_ttl`.
    pub(crate) fn check_uptime(&self) -> Result<(), StoreError> {
        match &self.voter {
            Some(voter) => voter.check(self, self.eligibility()),
            None => Ok(()),
        }
    }

    /// Returns another node of the same cluster. An empty `host` means this server's host.
    pub(crate) fn node(&self, host: &str, port: u16) -> Self {
        let host = match self.info.addr() {
            ConnectionAddr::Tcp(same, _) | ConnectionAddr::TcpTls { host: same, .. }
                if host.is_empty() =>
            {
                same
            }
            _ => host,
        };
        let address = with_host(self.info.addr(), host, port);
        Self {
            info: self.info.clone().set_addr(address),
            is_node: true,
            refusal: Arc::default(),
            last: Arc::default(),
            ..self.clone()
        }
    }

    /// Returns the target of an ASK redirect, which is the node that is importing the slot.
    pub(crate) fn ask_target(&self, refusal: &RedisError) -> Option<Self> {
        let (address, _slot) = refusal.redirect_node()?;
        let (host, port) = address.rsplit_once(':')?;
        self.is_node.then_some(self.node(host, port.parse().ok()?))
    }

    /// Whether the server is a node of a `redis-cluster://` store.
    pub(crate) fn is_node(&self) -> bool {
        self.is_node
    }

    pub(crate) fn database(&self) -> i64 {
        self.info.redis_settings().db()
    }

    pub(crate) fn operation_timeout(&self) -> Duration {
        self.operation_timeout
    }

    pub(crate) fn acks(&self) -> u32 {
        self.acks
    }

    pub(crate) fn sentinels(&self) -> Option<&Sentinels> {
        self.sentinels.as_ref()
    }

    /// Waits until a command connection ends, or a new one reaches a different server process.
    pub(crate) fn changed(&self) -> impl Future<Output = ()> + use<> {
        let mut reached = self.last.subscribe();
        async move {
            if reached.changed().await.is_err() {
                std::future::pending().await
            }
        }
    }

    pub(crate) fn no_answer(&self) -> StoreError {
        no_answer(&self.to_string(), self.operation_timeout)
    }

    /// Waits until `master` is no longer the current master. Never returns without Sentinels.
    pub(crate) async fn replaced(&self, master: Option<&Master>) {
        match &self.sentinels {
            Some(sentinels) => sentinels.replaced(master).await,
            None => std::future::pending().await,
        }
    }

    /// Opens a command connection, and checks that the server is a master.
    pub(crate) async fn connect(&self, is_replacement: bool) -> Result<Link, StoreError> {
        let link = self.open_for_commands().await?;
        let connection = &link.connection;
        let mut selecting = connection.clone();
        let selected = self.with_timeout(async {
            if self.database() == 0 {
                return Ok(());
            }
            let select = redis::cmd("SELECT").arg(self.database()).take();
            let answer = selecting.send_packed_command(&select).await?;
            answer.extract_error().map(drop)
        });
        let (authenticated, selected, accepted, remembered) = tokio::join!(
            biased;
            self.with_timeout(self.check_password(connection.clone())),
            selected,
            self.set_up(connection),
            self.remember_server(connection.clone(), is_replacement)
        );
        authenticated.and(selected).and(accepted).and(remembered)?;
        link.end.server.get_or_init(|| self.last.clone());
        instruments::connected("redis", "requests");
        Ok(link)
    }

    /// Fails if the server has no password although the URL has one, since it may be the wrong server. `HELLO` accepts any
    /// password then, and only `AUTH` without a user does not (`authCommand` in acl.c).
    async fn check_password(
        &self,
        mut connection: MultiplexedConnection,
    ) -> Result<(), RedisError> {
        let login = self.info.redis_settings();
        let is_needed = self.has_resp3.get() == Some(&true)
            && login.username().is_none()
            && self.credentials.is_none();
        let Some(password) = login.password().filter(|_| is_needed) else {
            return Ok(());
        };
        let reply = connection
            .send_packed_command(redis::cmd("AUTH").arg(password))
            .await?;
        let refused = |_| (ErrorKind::AuthenticationFailed, "authentication failed").into();
        reply.extract_error().map(drop).map_err(refused)
    }

    /// Opens a connection with RESP3 if possible. redis-rs reports the end of an idle connection only as a push message,
    /// which it refuses to deliver with RESP2 (`MultiplexedConnection::new_with_config`).
    async fn open_for_commands(&self) -> Result<Link, StoreError> {
        if self.has_resp3.get() != Some(&false) {
            let end = Arc::<ConnectionEnd>::default();
            let reported = end.clone();
            let config = with_messages(move |message| {
                if message.is_none() {
                    reported.report();
                }
            });
            match self.open(Some(ProtocolVersion::RESP3), &config).await {
                Ok(link) => {
                    self.has_resp3.get_or_init(|| true);
                    return Ok(Link { end, ..link });
                }
                Err(error) if is_timeout(&error) || self.has_resp3.get().is_some() => {
                    return Err(error);
                }
                // A reset may come from a proxy that lacks `HELLO`, or from a restart. The next connection tries again.
                Err(error) if error.is_transient() => {
                    return self.open(None, &without_timeouts()).boxed().await;
                }
                Err(_) => {}
            }
        }
        let link = self.open(None, &without_timeouts()).boxed().await?;
        self.has_resp3.get_or_init(|| false);
        Ok(link)
    }

    /// Sends a pipeline over a new connection and returns the replies. This also works on replicas.
    pub(crate) async fn ask(
        &self,
        pipeline: &Pipeline,
        count: usize,
    ) -> Result<Vec<Value>, StoreError> {
        // On Windows, the type of a cluster's request would otherwise exceed the compiler's recursion limit.
        let mut link = self.open(None, &without_timeouts()).boxed().await?;
        let replies = link.connection.send_packed_commands(pipeline, 0, count);
        self.with_timeout(replies).await
    }

    /// Names a connection, for CLIENT LIST, and checks that it leads to a master.
    async fn set_up(&self, connection: &MultiplexedConnection) -> Result<(), StoreError> {
        let (mut naming, mut asking) = (connection.clone(), connection.clone());
        let name = redis::cmd("CLIENT").arg("SETNAME").arg("distlock").take();
        // Ignore errors, because the user may lack the permission.
        let named = self.with_timeout(async { naming.send_packed_command(&name).await });
        tokio::join!(named, self.check_role(&mut asking)).1
    }

    /// Remembers the server to which a connection leads, and whether it has changed.
    async fn remember_server(
        &self,
        mut connection: MultiplexedConnection,
        is_replacement: bool,
    ) -> Result<(), StoreError> {
        let command = redis::cmd("INFO").arg("server").take();
        let info = self.with_timeout(async { connection.send_packed_command(&command).await });
        let info = info.await.unwrap_or(Value::Nil);
        let info = record::text(&info).unwrap_or_default();
        let server = info.lines().find_map(|line| line.strip_prefix("run_id:"));
        let process = match (server, self.run_id(), self.eligibility()) {
            (Some(new), Some(old), Some(eligibility)) if new == old => Process::Same(eligibility),
            (Some(_), Some(_), _) => Process::Other,
            _ => Process::Unknown,
        };
        let eligibility = match &self.voter {
            Some(voter) => Some(
                self.with_timeout(voter.examine(info, process, &mut connection))
                    .await?,
            ),
            None => None,
        };
        let has_changed = self.last.send_if_modified(|reached| {
            reached.eligibility = eligibility;
            let is_change = match (server, &reached.server) {
                (Some(new), Some(old)) => new != old,
                _ => is_replacement,
            };
            reached.server = server.map(str::to_owned);
            reached.changes += u64::from(is_change);
            reached.changed_at = is_change.then(Instant::now).or(reached.changed_at);
            is_change
        });
        if has_changed && server.is_some() && self.last.receiver_count() > 0 {
            warn_of_failover();
        }
        Ok(())
    }

    /// Opens a connection, with database 0. redis-rs could select another one, but would hide the error
    /// code if the server refuses that.
    async fn open(
        &self,
        protocol: Option<ProtocolVersion>,
        config: &AsyncConnectionConfig,
    ) -> Result<Link, StoreError> {
        let mut info = self.info.clone();
        let master = match &self.sentinels {
            Some(sentinels) => Some(sentinels.master().await?),
            None => None,
        };
        if let Some(master) = &master {
            let address = master.address(info.addr());
            info = info.set_addr(address);
        }
        let address = info.addr().clone();
        let resolved = dial::look_up(&address).await?;
        let mut redis = info.redis_settings().clone().set_db(0);
        if let Some(protocol) = protocol {
            redis = redis.set_protocol(protocol);
        }
        if let Some(credentials) = &self.credentials {
            let asked = timeout(self.operation_timeout, credentials()).await;
            let (user, password) = asked.map_err(|_| {
                StoreError::transient("the credentials callback did not return in time")
            })??;
            redis = redis.set_username(user).set_password(password);
        }
        let info = info.set_redis_settings(redis);
        let opened = dial::open(info, &resolved, self.certificates.as_ref(), config);
        let connection = self.with_timeout(async {
            match opened.await {
                Err(error) if error.is_io_error() && !error.is_connection_refusal() => {
                    Err(self.refusal.read(&address).await.unwrap_or(error))
                }
                opened => opened,
            }
        });
        let connection = self.rotation.login(connection.await)?;
        self.refusal.forget();
        Ok(Link {
            connection,
            master,
            acks: Arc::default(),
            idle: IdleCheck::default(),
            end: Arc::default(),
        })
    }

    /// Fails if the server is a Sentinel, or a replica, which would serve stale reads.
    pub(crate) async fn check_role(
        &self,
        connection: &mut MultiplexedConnection,
    ) -> Result<(), StoreError> {
        let role =
            self.with_timeout(async { connection.send_packed_command(&redis::cmd("ROLE")).await });
        let role = match role.await {
            Err(error) if error.is_transient() => return Err(error),
            // If ROLE is denied, the first write detects a replica.
            Ok(Value::Array(role)) => role,
            _ => return Ok(()),
        };
        match role.first().and_then(record::text) {
            Some("slave") => Err(StoreError::transient(format!(
                "the server at {self} is a read-only replica; a failover may be in progress: READONLY"
            ))),
            Some("sentinel") => Err(StoreError::new(
                StoreErrorKind::NotSupported,
                format!(
                    "the server at {self} is a Sentinel, which stores no locks; to connect to its master, \
                     use redis+sentinel://HOST/NAME"
                ),
            )),
            _ => Ok(()),
        }
    }

    /// Subscribes to a channel, until the connection is dropped; see [`with_messages`]. Also returns the reply to
    /// `then`, which follows in the same round trip.
    pub(crate) async fn subscribe(
        &self,
        channel: &str,
        on_message: impl Fn(Option<&[u8]>) + Send + Sync + 'static,
        then: Option<&Cmd>,
    ) -> Result<(Link, Option<Value>), StoreError> {
        let config = with_messages(on_message).set_response_timeout(Some(self.operation_timeout));
        // Only RESP3 has push messages.
        let link = self.open(Some(ProtocolVersion::RESP3), &config).await?;
        let mut subscribing = link.connection.clone();
        let subscribed = self.with_timeout(subscribing.subscribe(channel));
        let reply = async {
            link.connection
                .clone()
                .send_packed_command(then?)
                .await
                .ok()
        };
        let (subscribed, accepted, reply) =
            tokio::join!(biased; subscribed, self.set_up(&link.connection), reply);
        subscribed.and(accepted)?;
        instruments::connected("redis", "listen");
        Ok((link, reply))
    }

    async fn with_timeout<T>(
        &self,
        attempt: impl Future<Output = Result<T, RedisError>>,
    ) -> Result<T, StoreError> {
        reach(&self.to_string(), self.operation_timeout, attempt).await
    }
}

/// The address, or the name of the master, for errors.
impl fmt::Display for Server {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.sentinels {
            Some(sentinels) => sentinels.fmt(f),
            None => f.write_str(&address(self.info.addr())),
        }
    }
}
