//! The connection that all commands of a handle share.
//!
//! A command is resent after a broken connection or a demotion. A resent release that finds nothing returns a transient
//! error, because the first copy may have succeeded. Subscriptions have their own connections: one per server while there
//! are waiters, and one per Sentinel. Short-lived ones query Sentinels and cluster nodes, and follow `ASK`.

pub(crate) mod acks;
pub(crate) mod dial;
pub(crate) mod link;
pub(crate) mod quorum;
pub(crate) mod script;
pub(crate) mod sentinel;
pub(crate) mod server;
pub(crate) mod uptime;

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use futures_util::FutureExt;
use lock_core::{
    StoreError,
    backend::{
        connection::{Attempts, NextRequest, Pacer, is_renewal, may_be_refusal},
        jitter, timeout,
    },
};
use parking_lot::Mutex;
use redis::{Cmd, RedisError, Value};
use tokio::{select, sync::watch, time::sleep};

use crate::{
    connection::{
        dial::backoff,
        script::Lua,
        server::{Link, Server},
    },
    error::{Failure, Refusal},
};

/// Adds a script's keys and arguments to a command.
pub(crate) type Fill<'a> = &'a (dyn Fn(&mut Cmd) + Sync);

/// A connection that is opened on first use, on the runtime that needs it, and replaced when it breaks,
/// hangs or leads to the wrong server.
#[derive(Debug)]
pub(crate) struct Connection {
    server: Server,
    current: Mutex<Option<Arc<NumberedLink>>>,
    connecting: tokio::sync::Mutex<Pacer<StoreError>>,
    attempts: Attempts<Link, StoreError>,
    /// The number of the latest connection.
    opened: watch::Sender<u64>,
    /// Whether EVALSHA_RO is unavailable, because the server is too old or the user lacks the permission.
    lacks_eval_ro: AtomicBool,
    /// Whether the server has run a read-only script.
    has_eval_ro: AtomicBool,
    closed: AtomicBool,
}

#[derive(Debug)]
struct NumberedLink {
    number: u64,
    link: Link,
}

#[derive(Debug)]
pub(crate) struct Reply {
    pub(crate) value: Value,
    /// The error to report if too few replicas have acknowledged a grant.
    pub(crate) missing: Option<StoreError>,
    /// Whether the command was sent before on a connection that broke, and so may have been applied
    /// twice.
    pub(crate) resent: bool,
}

impl Reply {
    /// Takes a reply and the number of replicas that have acknowledged it, of which `acks` are required.
    fn new((value, found): (Value, u32), acks: u32, resent: bool) -> Result<Self, RedisError> {
        Ok(Self {
            value: value.extract_error()?,
            missing: (found < acks).then(|| too_few_acks(found, acks)),
            resent,
        })
    }
}

/// The earlier tries of a command.
#[derive(Debug, Default)]
struct Tries {
    failed: u32,
    /// Whether one may have been applied.
    resent: bool,
}

impl Connection {
    pub(crate) fn new(server: Server) -> Arc<Self> {
        Arc::new(Self {
            server,
            current: Mutex::new(None),
            connecting: tokio::sync::Mutex::default(),
            opened: watch::Sender::default(),
            lacks_eval_ro: AtomicBool::new(false),
            has_eval_ro: AtomicBool::new(false),
            attempts: Attempts::default(),
            closed: AtomicBool::new(false),
        })
    }

    pub(crate) fn server(&self) -> &Server {
        &self.server
    }

    /// Subscribes to the number of the latest connection, which increases with each reconnect.
    pub(crate) fn opened(&self) -> watch::Receiver<u64> {
        self.opened.subscribe()
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.closed.load(Ordering::Acquire)
    }

    /// Closes the connection; later commands fail.
    pub(crate) fn close(&self) {
        self.closed.store(true, Ordering::Release);
        self.attempts.cancel();
        *self.current.lock() = None;
    }

    /// Waits until a connection ends, or requests go to a different server. With Sentinels, this connects to the new master immediately;
    /// otherwise the next request detects the change.
    pub(crate) async fn server_changed(&self) {
        let follow = async {
            let Some(sentinels) = self.server.sentinels() else {
                return std::future::pending().await;
            };
            loop {
                sentinels.replaced(sentinels.latest().as_ref()).await;
                let mut failures = 0;
                while !self.is_closed() && self.ready().await.is_err() {
                    failures += 1;
                    sleep(backoff(failures)).await;
                }
            }
        };
        select! {
            () = self.server.changed() => {}
            () = follow => {}
        }
    }

    /// Connects if there is no usable connection.
    pub(crate) async fn ready(&self) -> Result<(), StoreError> {
        self.open(&AtomicU64::default()).await.map(drop)
    }

    /// Like [`ready`](Self::ready), but does not check an idle connection.
    pub(crate) async fn reconnect_if_closed(&self) -> Result<(), StoreError> {
        if self.usable()?.is_none() {
            self.reopen(0).await?;
        }
        Ok(())
    }

    /// Runs a script. `fill` adds its keys and arguments; it is called again if the server does not know
    /// the script.
    pub(crate) fn run<'a>(
        &'a self,
        script: &'a Lua,
        fill: Fill<'a>,
    ) -> impl Future<Output = Result<Reply, Failure>> {
        if script.only_reads && !self.lacks_eval_ro.load(Ordering::Relaxed) {
            self.run_read_only(script, fill).boxed().left_future()
        } else {
            self.run_with(&["EVALSHA", "EVAL"], script, fill)
                .right_future()
        }
    }

    /// Saves the round trip that would reveal that the server lacks `EVAL_RO`.
    pub(crate) fn skip_eval_ro(&self) {
        self.lacks_eval_ro.store(true, Ordering::Relaxed);
    }

    /// Since Redis 7.0, a read-only user can run read-only scripts.
    async fn run_read_only(&self, script: &Lua, fill: Fill<'_>) -> Result<Reply, Failure> {
        let answer = if self.has_eval_ro.load(Ordering::Relaxed) {
            self.run_with(&["EVALSHA_RO", "EVAL_RO"], script, fill)
                .await
        } else {
            // The error for an unknown command quotes the first 128 bytes of the arguments (`processCommand` in server.c).
            // After a hash, those can end within a character of the key, and the driver rejects such a reply.
            self.run_text("EVAL_RO", script, fill).await
        };
        self.has_eval_ro.fetch_or(answer.is_ok(), Ordering::Relaxed);
        match answer {
            Err(error) if error.is(Refusal::NoCommand) => {}
            // A proxy may report an unsupported command with a different error.
            Err(Failure { error, .. }) if error.is_transient() && may_be_refusal(&error) => {}
            answer => return answer,
        }
        let answer = self.run_with(&["EVALSHA", "EVAL"], script, fill).await?;
        self.lacks_eval_ro.store(true, Ordering::Relaxed);
        Ok(answer)
    }

    /// `names` are the commands that take the script's hash and its text.
    async fn run_with(
        &self,
        names: &[&str; 2],
        script: &Lua,
        fill: Fill<'_>,
    ) -> Result<Reply, Failure> {
        let mut command = Cmd::with_capacity(12, 320);
        fill(command.arg(names[0]).arg(&script.sha));
        match self.send(&command, Some(script)).await {
            Err(failure) if failure.is(Refusal::NoScript) => {}
            answer => return answer,
        }
        self.run_text(names[1], script, fill).await
    }

    async fn run_text(&self, name: &str, script: &Lua, fill: Fill<'_>) -> Result<Reply, Failure> {
        let mut command = redis::cmd(name);
        fill(command.arg(&script.text));
        self.send(&command, Some(script)).await
    }

    /// Sends a command and awaits its reply for the operation timeout at most.
    pub(crate) async fn call(&self, command: &Cmd) -> Result<Value, Failure> {
        Ok(self.send(command, None).await?.value)
    }

    /// Replaces the connection if it has died while idle. Call this before a release.
    pub(crate) async fn check_before_release(&self) {
        // The release itself reports a server that cannot be reached.
        drop(self.check_idle_if_due(NextRequest::Release).await);
    }

    /// Runs the idle check if it is due. The check has its own timeout, so a slow ping does not use up the command's.
    async fn check_idle_if_due(&self, next: NextRequest) -> Result<(), StoreError> {
        let due = self
            .current
            .lock()
            .as_ref()
            .filter(|it| it.link.idle.is_due(next))
            .cloned();
        let Some(open) = due else {
            return Ok(());
        };
        timeout(self.server.operation_timeout(), self.check(&open, next))
            .boxed()
            .await
            .map_err(|_| self.server.no_answer())?
            .map(drop)
    }

    /// Checks a connection that may have died while idle. Returns whether it is kept.
    async fn check(&self, open: &NumberedLink, next: NextRequest) -> Result<bool, StoreError> {
        let (link, limit) = (&open.link, self.server.operation_timeout());
        let ping = || {
            // Discard any replacement left over from an earlier check, because it has been idle too.
            self.attempts.cancel();
            link.ping(&self.server)
        };
        let checked = link
            .idle
            .run(next, limit, ping, || self.reopen(open.number).boxed());
        let replaced = checked.await;
        // A renewal still needs a connection that is merely slow.
        if replaced.is_err() && !is_renewal() {
            self.discard(open.number);
        }
        Ok(replaced?.is_none())
    }

    async fn send(&self, command: &Cmd, script: Option<&Lua>) -> Result<Reply, Failure> {
        if is_renewal() {
            return Box::pin(self.send_renewal(command, script)).await;
        }
        self.check_idle_if_due(NextRequest::Other)
            .await
            .map_err(Failure::broken)?;
        let used = AtomicU64::new(0);
        let limit = self.server.operation_timeout();
        if let Ok(answer) = timeout(limit, self.exchange(command, script, &used)).await {
            return answer;
        }
        // A connection without any reply in that time may be half-open, so the next command opens a new one.
        let used = used.into_inner();
        self.current
            .lock()
            .take_if(|it| it.number == used && it.link.idle.silence() >= limit);
        Err(Failure::broken(self.server.no_answer()))
    }

    /// Sends a command at once, and without a timeout.
    ///
    /// The watchdog replaces a handle that does not answer, but a Redlock answers without one of its servers. So such a
    /// connection still gets its idle check, concurrently.
    async fn send_renewal(&self, command: &Cmd, script: Option<&Lua>) -> Result<Reply, Failure> {
        let (open, used) = (self.usable()?, AtomicU64::new(0));
        let on_replacement = async {
            match open.filter(|_| self.server.voter().is_some()) {
                Some(open) if matches!(self.check(&open, NextRequest::Other).await, Ok(false)) => {
                    self.exchange(command, script, &used).await
                }
                _ => std::future::pending().await,
            }
        };
        select! {
            biased;
            answer = self.exchange(command, script, &used) => answer,
            answer = on_replacement => answer,
        }
    }

    /// Sends a command, and retries on a new connection after an I/O error or a demotion. All commands of this crate
    /// are safe to retry.
    async fn exchange(
        &self,
        command: &Cmd,
        script: Option<&Lua>,
        used: &AtomicU64,
    ) -> Result<Reply, Failure> {
        let acks = script
            .filter(|it| it.grants)
            .map_or(0, |_| self.server.acks());
        let mut tries = Tries::default();
        loop {
            let open = self.open(used).await.map_err(Failure::broken)?;
            // The server may have restarted since the previous connection.
            if script.is_some_and(|it| it.needs_vote) {
                self.server.check_uptime()?;
            }
            let recovery = {
                let answer = open.link.send(command, acks, &self.server).await;
                if answer.is_ok() {
                    open.link.idle.answered();
                }
                match answer.and_then(|it| Reply::new(it, acks, tries.resent)) {
                    Ok(reply) => return Ok(reply),
                    // Boxed, like `reopen`.
                    Err(error) => self
                        .recover(error, &open, command, acks, &mut tries)
                        .boxed(),
                }
            };
            if let Some(reply) = recovery.await? {
                return Ok(reply);
            }
        }
    }

    /// Handles the error of a command. Returns another node's reply, or `None` if the command should be sent again.
    async fn recover(
        &self,
        error: RedisError,
        open: &NumberedLink,
        command: &Cmd,
        acks: u32,
        tries: &mut Tries,
    ) -> Result<Option<Reply>, Failure> {
        const MAX_TRIES: u32 = 4;
        let failure = Failure::from(error.clone());
        if failure.is(Refusal::Ask)
            && let Some(node) = self.server.ask_target(&error)
        {
            // The slot is being moved to that node, which needs a separate connection.
            let mut link = node.connect(false).await?;
            let answer = link.ask(command, acks, &node).await?;
            return Ok(Some(Reply::new(answer, acks, false)?));
        }
        let is_demoted = match failure.refusal {
            Some(Refusal::Demoted) => true,
            // A demoted cluster node also replies with MOVED.
            Some(Refusal::Moved) if !self.server.is_node() => {
                let mut connection = open.link.connection.clone();
                self.server.check_role(&mut connection).await.is_err()
            }
            _ => false,
        };
        if failure.broken {
            open.link.end.report();
        }
        if failure.broken || is_demoted {
            self.discard(open.number);
        }
        tries.failed += 1;
        if !(error.is_io_error() || is_demoted) || tries.failed == MAX_TRIES {
            return Err(failure);
        }
        tries.resent |= !is_demoted;
        // Add jitter, because many commands may have been in flight on the broken connection.
        sleep(jitter(Duration::from_millis(5) * tries.failed)).await;
        Ok(None)
    }

    /// Returns a connection that can carry a command now, and stores its number in `used`.
    async fn open(&self, used: &AtomicU64) -> Result<Arc<NumberedLink>, StoreError> {
        loop {
            let open = match self.usable()? {
                Some(open) => open,
                // Boxed, so that the future of every request stays small.
                None => self.reopen(0).boxed().await?,
            };
            used.store(open.number, Ordering::Relaxed);
            if !is_renewal() && !self.check(&open, NextRequest::Other).await? {
                continue;
            }
            match self.server.sentinels() {
                // A failover may have happened during the check.
                Some(sentinels) if !open.link.uses_current_master(sentinels) => {}
                Some(sentinels) if sentinels.is_promoting() => sentinels.promoted().boxed().await,
                _ => return Ok(open),
            }
        }
    }

    /// Returns a connection newer than number `suspect`, and opens one if necessary.
    async fn reopen(&self, suspect: u64) -> Result<Arc<NumberedLink>, StoreError> {
        let started = Instant::now();
        let pacer = self.connecting.lock().await;
        if let Some(open) = self.usable()?.filter(|it| it.number > suspect) {
            return Ok(open);
        }
        let (server, number) = (self.server.clone(), *self.opened.borrow() + 1);
        let attempt = Box::pin(async move { server.connect(number > 1).await });
        let link = pacer
            .run(started.elapsed(), self.attempts.connect(attempt))
            .await?;
        let open = Arc::new(NumberedLink { number, link });
        *self.current.lock() = Some(open.clone());
        self.opened.send_replace(number);
        // The handle may have been closed in the meantime.
        self.usable().map(|_| open)
    }

    fn usable(&self) -> Result<Option<Arc<NumberedLink>>, StoreError> {
        if self.is_closed() {
            *self.current.lock() = None;
            return Err(StoreError::closed());
        }
        let mut current = self.current.lock();
        current.take_if(|open| open.link.end.has_ended());
        if let Some(sentinels) = self.server.sentinels() {
            sentinels.listen();
            // The former master may still answer.
            current.take_if(|open| !open.link.uses_current_master(sentinels));
        }
        Ok(current.clone())
    }

    /// Discards a connection, unless it was already replaced.
    fn discard(&self, number: u64) {
        let mut current = self.current.lock();
        if current.as_ref().is_some_and(|open| open.number == number) {
            *current = None;
        }
    }
}

fn too_few_acks(found: u32, acks: u32) -> StoreError {
    StoreError::transient(format!(
        "only {found} of {acks} replicas have acknowledged the lock in time"
    ))
}
