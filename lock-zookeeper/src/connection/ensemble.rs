//! Connects to the members of an ensemble, and discovers their session timeout limits.

use std::{
    io::ErrorKind,
    mem,
    pin::pin,
    thread,
    time::{Duration, Instant},
};

use futures_util::{
    StreamExt,
    future::{Either, OptionFuture, join, select, try_join_all},
    stream::FuturesUnordered,
};
use lock_core::{
    StoreError,
    backend::{Rotation, backoff, connection::none_usable, timeout},
};
use tokio::{
    net::TcpStream,
    runtime::{Builder, Handle},
    sync::{Mutex, oneshot},
    time::sleep,
};
use zookeeper_client::{Client, Connector, Error, SaslOptions};

use crate::{builder::ZooKeeperLockBuilder, error::connect_error, url::Auth};

/// The timeouts requested to discover the minimum and maximum session timeout. A shorter session would expire whenever
/// a busy machine stalls briefly.
const SHORT_SESSION: Duration = Duration::from_secs(4);
const LONG_SESSION: Duration = Duration::from_secs(24 * 60 * 60);

/// The members of an ensemble, and the thread that serves the connections to them.
#[derive(Debug)]
pub(crate) struct Ensemble {
    pub(crate) options: ZooKeeperLockBuilder,
    rotation: Rotation,
    thread: RuntimeThread,
    /// When [`Ensemble::refuses_connections`] last connected, and its result.
    last_probe: Mutex<Option<(Instant, bool)>>,
}

/// The range of session timeouts that all members grant.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Limits {
    pub(crate) shortest: Duration,
    pub(crate) longest: Duration,
}

/// The result of probing a member.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Member {
    /// The lowest byte of its `myid`.
    pub(crate) id: u8,
    /// Its `maxSessionTimeout`.
    pub(crate) longest: Duration,
}

/// The input of [`Ensemble::check_members`]: a short session, the member that granted it, and the other members that
/// replied.
pub(crate) struct UncheckedMembers {
    connector: Connector,
    session: Client,
    first: String,
    others: Vec<String>,
}

impl Ensemble {
    pub(crate) fn new(options: ZooKeeperLockBuilder) -> Result<Self, StoreError> {
        let thread = RuntimeThread::start()?;
        #[cfg(feature = "tls-no-provider")]
        if let (Some(tls), Some(files)) = (&options.tls, &options.files) {
            thread
                .runtime
                .spawn(tls.clone().reload_periodically(files.clone()));
        }
        Ok(Self {
            rotation: Rotation::new(options.rotates),
            options,
            thread,
            last_probe: Mutex::default(),
        })
    }

    /// The runtime for timers that must run even if the application blocks its own.
    pub(crate) fn runtime(&self) -> &Handle {
        &self.thread.runtime
    }

    pub(super) fn uses_sasl(&self) -> bool {
        self.options.login.is_some() && matches!(self.options.auth, Some(Auth::Sasl))
    }

    /// How long to wait for an unresponsive member before continuing without it.
    pub(super) fn hedge_delay(&self) -> Duration {
        self.options.settings.operation_timeout / 10
    }

    /// Asks all members for their limits. Members that answer much later than the first are left out.
    ///
    /// A session takes two round trips to open, because the client pings (`serve_connecting` in its source). So the
    /// first member of the URL is asked for its shortest and its longest session at the same time.
    pub(crate) async fn limits(&self) -> Result<(Limits, UncheckedMembers), StoreError> {
        let connector = &self.connector().await?;
        let short = &connector
            .clone()
            .with_session_timeout(SHORT_SESSION)
            .with_detached();
        let members = self.options.members.iter().enumerate();
        let probes = members.map(|(index, name)| async move {
            let session =
                OptionFuture::from((index == 0).then(|| self.connect_to(name, short.clone())));
            let (member, session) = join(self.probe_with(connector, name), session).await;
            Ok((name.clone(), member?.longest, session.and_then(Result::ok)))
        });
        let mut probes: FuturesUnordered<_> = probes.collect();
        let mut errors = Vec::new();
        let (mut first, mut longest, mut session) = loop {
            match probes.next().await {
                Some(Ok(probed)) => break probed,
                Some(Err(error)) => errors.push((String::new(), error)),
                None => return Err(none_usable(errors)),
            }
        };
        let mut others = Vec::new();
        let stragglers = async {
            while let Some(probed) = probes.next().await {
                let Ok((mut name, limit, short)) = probed else {
                    continue;
                };
                longest = longest.min(limit);
                if short.is_some() {
                    session = short;
                    mem::swap(&mut first, &mut name);
                }
                others.push(name);
            }
        };
        timeout(self.hedge_delay(), stragglers).await.ok();
        let session = match session {
            Some(session) => session,
            None => self.connect_to(&first, short.clone()).await?,
        };
        let shortest = session.session_timeout().min(longest);
        let connector = short.clone();
        Ok((
            Limits { shortest, longest },
            UncheckedMembers {
                connector,
                session,
                first,
                others,
            },
        ))
    }

    /// Opens a session on one member, and closes it again.
    pub(crate) async fn probe(&self, member: &str) -> Result<Member, StoreError> {
        self.probe_with(&self.connector().await?, member).await
    }

    async fn probe_with(&self, connector: &Connector, member: &str) -> Result<Member, StoreError> {
        let connector = connector.clone().with_session_timeout(LONG_SESSION);
        let session = self.connect_to(member, connector).await?;
        Ok(Member {
            // `SessionTrackerImpl.initializeNextSessionId` in the server's source.
            id: session.session_id().0.to_be_bytes()[0],
            longest: session.session_timeout(),
        })
    }

    /// Fails if the members belong to different ensembles, which would both grant the same locks. The check resumes one
    /// session on every member, which only works within its ensemble. Slow members are skipped.
    pub(crate) async fn check_members(&self, members: UncheckedMembers) -> Result<(), StoreError> {
        let UncheckedMembers {
            connector,
            session,
            first,
            others,
        } = members;
        let (connector, first) = (&connector, &first);
        let (session, seen) = (&session.into_session(), Instant::now());
        let checks = others.iter().map(|member| async move {
            let connector = connector.clone().with_session(session.clone());
            let resumed = Self::try_connect(self.runtime(), connector, self.options.address(member));
            match timeout(self.hedge_delay(), resumed).await {
                // After a long local stall, the session may really have expired.
                Ok(Err(Error::SessionExpired)) if seen.elapsed() < SHORT_SESSION / 2 => {
                    Err(StoreError::permanent(format!(
                        "{first} and {member} belong to different ensembles of ZooKeeper, so each would grant the \
                         same locks; list only one ensemble's members"
                    )))
                }
                _ => Ok(()),
            }
        });
        try_join_all(checks).await.map(drop)
    }

    /// Opens a session with a timeout of at least `length`, which can fail over to any member.
    ///
    /// The client picks a member at random, which may hang. So further attempts start while earlier ones are pending.
    pub(crate) async fn connect(&self, length: Duration) -> Result<Client, StoreError> {
        self.connect_on(self.runtime(), length).await
    }

    /// Like [`connect`](Self::connect), with the session's driver on `runtime`.
    pub(super) async fn connect_on(
        &self,
        runtime: &Handle,
        length: Duration,
    ) -> Result<Client, StoreError> {
        let connector = self
            .connector()
            .await?
            .with_session_timeout(length)
            .with_connection_timeout(self.connection_timeout(length))
            // When this process exits, its locks stay held until their leases expire.
            .with_detached();
        let addresses = self.repeated_addresses(length);
        let is_hedged = self.options.members.len() > 1;
        let mut error = self.no_answer(&self.options.members.join(","));
        let connecting = async {
            let mut attempts = FuturesUnordered::new();
            loop {
                if is_hedged || attempts.is_empty() {
                    attempts.push(Self::try_connect(
                        runtime,
                        connector.clone(),
                        addresses.clone(),
                    ));
                }
                let mut pause = pin!(sleep(self.hedge_delay()));
                let Either::Left((Some(attempt), _)) = select(attempts.next(), &mut pause).await
                else {
                    continue;
                };
                match attempt {
                    Ok(session) if session.session_timeout() >= length => return Ok(session),
                    Ok(session) => {
                        error = StoreError::transient(format!(
                            "a member of ZooKeeper grants a session of {:?} instead of {length:?}; set the same \
                             maxSessionTimeout on all members",
                            session.session_timeout()
                        ));
                    }
                    Err(Error::NoHosts | Error::Timeout) => error = self.unreachable(),
                    Err(error) => return Err(connect_error(error)),
                }
                pause.await;
            }
        };
        // A little less than the operation timeout, so that the caller gets the reason.
        let limit = self.options.settings.operation_timeout - self.hedge_delay() / 2;
        let connected = timeout(limit, connecting).await;
        self.rotation.login(connected.unwrap_or(Err(error)))
    }

    /// The silence after which the driver leaves the member of a session, whether that is slow or has hung.
    ///
    /// A longer timeout would leave too little of the lease to recover from a hung leader, which its followers notice only
    /// after `syncLimit`, usually 10 s. The upper bound limits how long calls fail on a dead connection.
    pub(super) fn connection_timeout(&self, session: Duration) -> Duration {
        let half = self.options.settings.operation_timeout / 2;
        (session / 5).clamp(half, 5 * half)
    }

    /// The members, repeated so that the client keeps trying to reconnect about once a second.
    ///
    /// zookeeper-client has no setting for that. It doubles its pause after each pass through the list, without a
    /// limit, but within a pass it waits 50 ms times the index (`IterableEndpoints::timeout` in its source). Two passes
    /// through n entries thus take n² × 50 ms, and must cover the 7/5 of a session after which it gives up.
    fn repeated_addresses(&self, length: Duration) -> String {
        /// The first pass has no pauses, and the longest pause of later ones grows with the list.
        const MAX_ENTRIES: u64 = 64;
        let entries = (length.as_secs() * 28).isqrt().clamp(1, MAX_ENTRIES) as usize;
        let members = &self.options.members;
        let entries = entries.next_multiple_of(members.len());
        let repeated = members.iter().cycle().take(entries);
        let addresses: Vec<_> = repeated.map(|name| self.options.address(name)).collect();
        addresses.join(",")
    }

    /// Opens a session that stays on one member.
    ///
    /// A member that accepts connections gets further attempts. It closes them during an election, and sometimes during a
    /// SASL login: the client sends its first SASL request without waiting for the session (`start_once` in its
    /// source), and a server with Netty may answer that one first.
    async fn connect_to(&self, member: &str, connector: Connector) -> Result<Client, StoreError> {
        const PAUSES: [Duration; 2] = [Duration::from_millis(20), Duration::from_millis(400)];
        let mut error = self.no_answer(member);
        let connecting = async {
            let mut failures = 0;
            loop {
                let address = self.options.address(member);
                match Self::try_connect(self.runtime(), connector.clone(), address).await {
                    Ok(session) => return Ok(session),
                    Err(Error::NoHosts | Error::Timeout) => error = self.diagnose(member).await?,
                    Err(error) => return Err(connect_error(error)),
                }
                failures += 1;
                sleep(backoff(failures, PAUSES[0], PAUSES[1])).await;
            }
        };
        let connected = timeout(self.options.settings.operation_timeout, connecting).await;
        self.rotation.login(connected.unwrap_or(Err(error)))
    }

    /// Tries each address once. Dropping the future cancels the attempt.
    async fn try_connect(
        runtime: &Handle,
        connector: Connector,
        addresses: String,
    ) -> Result<Client, Error> {
        let (mut reply, answer) = oneshot::channel();
        runtime.spawn(async move {
            let connecting = pin!(connector.connect(&addresses));
            let connected = match select(connecting, pin!(reply.closed())).await {
                Either::Left((connected, _)) => connected,
                Either::Right(_) => return,
            };
            reply.send(connected).ok();
        });
        answer.await.unwrap_or(Err(Error::ClientClosed))
    }

    /// Returns a connector with the current credentials.
    async fn connector(&self) -> Result<Connector, StoreError> {
        let limit = self.options.settings.operation_timeout;
        #[allow(unused_mut, reason = "only TLS changes it")]
        let mut connector = Client::connector()
            // Otherwise the client leaves a silent member only after two fifths of the session.
            .with_connection_timeout(limit)
            .with_fail_eagerly();
        #[cfg(feature = "tls-no-provider")]
        if let Some(tls) = &self.options.tls {
            connector = connector.with_tls(tls.options());
        }
        let Some(login) = &self.options.login else {
            return Ok(connector);
        };
        let (user, password) = timeout(limit, login()).await.map_err(|_| {
            StoreError::transient(format!(
                "the credentials callback did not return within {limit:?}"
            ))
        })??;
        let auth = self.options.auth.unwrap_or(Auth::Digest);
        auth.check_user(&user).map_err(StoreError::permanent)?;
        Ok(match auth {
            Auth::Sasl => connector.with_sasl(SaslOptions::digest_md5(user, password)),
            Auth::Digest => connector.with_auth("digest", format!("{user}:{password}").as_bytes()),
        })
    }

    /// Finds out why a member has not granted a session, which zookeeper-client only logs: `Ok` if another
    /// attempt may succeed soon, and `Err` if not.
    async fn diagnose(&self, member: &str) -> Result<StoreError, StoreError> {
        if let Err(error) = TcpStream::connect(member).await {
            let message = format!("ZooKeeper cannot be reached at {member}");
            return Err(StoreError::transient(message).with_source(error));
        }
        #[cfg(feature = "tls-no-provider")]
        if let Some(tls) = &self.options.tls
            && let Some(error) = tls.diagnose(member).await
        {
            return if error.is_transient() {
                Ok(error)
            } else {
                Err(error)
            };
        }
        Ok(StoreError::transient(format!(
            "ZooKeeper at {member} accepts connections but grants no session: {NO_SESSION}"
        )))
    }

    /// Whether all members refuse TCP connections, which they do not during an election.
    /// Callers share one probe per hedge delay.
    pub(super) async fn refuses_connections(&self) -> bool {
        let mut last = self.last_probe.lock().await;
        if let Some((at, refused)) = *last
            && at.elapsed() < self.hedge_delay()
        {
            return refused;
        }
        let started = Instant::now();
        let probes = self.options.members.iter().map(|member| async move {
            let connected = TcpStream::connect(member).await;
            connected.is_err_and(|error| error.kind() == ErrorKind::ConnectionRefused)
        });
        // A member that hangs stops completing connections once its backlog is full.
        let all = FuturesUnordered::from_iter(probes).all(|refused| async move { refused });
        let refused = timeout(self.hedge_delay(), all).await.unwrap_or(false);
        *last = Some((started, refused));
        refused
    }

    fn unreachable(&self) -> StoreError {
        let members = self.options.members.join(",");
        StoreError::transient(format!(
            "ZooKeeper cannot be reached at {members}: it is down, {NO_SESSION}"
        ))
    }

    fn no_answer(&self, members: &str) -> StoreError {
        let limit = self.options.settings.operation_timeout;
        StoreError::transient(format!(
            "ZooKeeper at {members} did not answer within {limit:?}"
        ))
    }
}

/// The two reasons why a server closes new connections without a reply.
const NO_SESSION: &str =
    "it has no quorum, or this machine has used up the connections that maxClientCnxns allows";

/// A thread with a dedicated runtime. It stops when this is dropped.
#[derive(Debug)]
pub(super) struct RuntimeThread {
    pub(super) runtime: Handle,
    _end: oneshot::Sender<()>,
}

impl RuntimeThread {
    pub(super) fn start() -> Result<Self, StoreError> {
        let failed =
            |error| StoreError::transient("cannot start the session thread").with_source(error);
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
