//! A connection to a server. Requests and replies keep their order, except for late copies.

use std::{
    future::pending,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use lock_core::{StoreError, backend::connection::reply_timeout};
use parking_lot::Mutex;
use tokio::sync::oneshot;

use super::{Operation, Request, Server, server::Data};
use crate::{
    Process, check,
    executor::at,
    now, random,
    record::{count, is_traced, trace},
    sleep, timeout,
};

/// The longest that a store waits for a reply, as the SQL stores do by default.
pub(crate) const OPERATION_TIMEOUT: Duration = Duration::from_secs(5);

/// A network fault that affects one request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// The request fails promptly and is not applied.
    Refused,
    /// The request is neither applied nor answered.
    RequestLost,
    /// The request is applied, but not answered.
    ReplyLost,
    /// The request is applied, and then the connection breaks.
    Reset,
    /// The request is applied, and the store resends it because the connection broke.
    Duplicated,
    /// The request is delayed by this duration, and so are the requests behind it.
    Delayed(Duration),
    /// The reply is delayed by this duration, and so are the replies behind it.
    ReplyDelayed(Duration),
    /// Like `ReplyDelayed`, but so briefly that it must not cost a lock.
    Slow(Duration),
    /// The connection breaks, but the request is still applied after this time.
    Late(Duration),
    /// The store resends the request successfully, and the first copy is still applied after this time.
    LateCopy(Duration),
}

impl Fault {
    /// How long the fault holds up its connection.
    fn delay(self) -> Duration {
        match self {
            Self::Delayed(by) | Self::ReplyDelayed(by) | Self::Slow(by) => by,
            Self::RequestLost | Self::ReplyLost => OPERATION_TIMEOUT,
            _ => Duration::ZERO,
        }
    }

    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Refused => "fault: refused request",
            Self::RequestLost => "fault: lost request",
            Self::ReplyLost => "fault: lost reply",
            Self::Reset => "fault: reset connection",
            Self::Duplicated => "fault: duplicated request",
            Self::Delayed(_) => "fault: delayed request",
            Self::ReplyDelayed(_) => "fault: delayed reply",
            Self::Slow(_) => "fault: slow reply",
            Self::Late(_) => "fault: late request",
            Self::LateCopy(_) => "fault: late copy",
        }
    }
}

/// The result of a request.
pub(super) struct Reply<T> {
    pub(super) value: T,
    /// Whether another copy of the request may have been applied before.
    pub(super) is_repeated: bool,
}

/// A request as the server executes it.
pub(super) trait Statement: Send + Sync + 'static {
    type Output: Send + 'static;

    fn operation(&self) -> Operation;

    /// Changes or reads the data. A failover calls this again to replay the log.
    fn execute(&self, data: &Data) -> Self::Output;

    /// Called with the result of each copy of the request that the server receives.
    fn executed(&self, _server: &Server, _process: Process, _output: &Self::Output) {}

    /// Describes the request and its result for the trace.
    fn describe(&self, output: &Self::Output) -> String;
}

#[derive(Debug)]
pub(super) struct Connection {
    pub(super) server: Server,
    process: Process,
    is_closed: AtomicBool,
    last_arrival: Mutex<Duration>,
    last_reply: Arc<Mutex<Duration>>,
}

impl Connection {
    pub(super) fn new(server: Server) -> Self {
        Self {
            server,
            process: Process::current(),
            is_closed: AtomicBool::new(false),
            last_arrival: Mutex::default(),
            last_reply: Arc::default(),
        }
    }

    pub(super) fn close(&self) {
        self.is_closed.store(true, Relaxed);
    }

    /// Waits until the server fails over or restarts, or a connection of this process to it breaks.
    pub(super) async fn server_changed(&self) {
        let breaks = self.server.breaks_of(self.process);
        tokio::select! {
            biased;
            () = self.server.failed_over() => {}
            () = breaks.notified() => {}
        }
    }

    /// Sends a request when first polled. Dropping the future does not cancel the request.
    pub(super) async fn send<S: Statement>(
        &self,
        statement: S,
    ) -> Result<Reply<S::Output>, StoreError> {
        if self.is_closed.load(Relaxed) || self.process.is_dead() {
            return Err(StoreError::closed());
        }
        let (process, operation) = (self.process, statement.operation());
        let fault = self.server.choose_fault(Request { process, operation });
        if let Some(fault) = fault {
            count(fault.name());
            // One permanently stopped voter exempts the process from no check.
            if !self.server.is_stopped() {
                let is_slow = matches!(fault, Fault::Slow(_));
                check::disturbed(process, now() + fault.delay(), is_slow);
            }
            trace!("{process} -> {}: {operation:?} {fault:?}", self.server);
        }
        let statement = Arc::new(statement);
        let (mut delay, mut reply_delay) = (Duration::ZERO, Duration::ZERO);
        match fault {
            Some(Fault::Delayed(by)) => delay = by,
            Some(Fault::ReplyDelayed(by) | Fault::Slow(by)) => reply_delay = by,
            Some(Fault::Late(by) | Fault::LateCopy(by)) => {
                self.deliver(now() + by, &statement, drop);
            }
            Some(Fault::ReplyLost | Fault::Reset | Fault::Duplicated) => {
                self.deliver(self.next_arrival(delay), &statement, drop);
            }
            Some(Fault::Refused | Fault::RequestLost) | None => {}
        }
        if let Some(Fault::Duplicated | Fault::LateCopy(_)) = fault {
            self.server.breaks_of(process).notify_waiters();
        }
        let reply = async {
            match fault {
                Some(Fault::RequestLost | Fault::ReplyLost) => pending().await,
                Some(Fault::Refused | Fault::Reset | Fault::Late(_)) => {
                    sleep(self.server.latency() * 2).await;
                    None
                }
                _ => self.round_trip(&statement, delay, reply_delay).await.ok(),
            }
        };
        let reply = reply_timeout(self.server.timeout(), reply).await;
        let reply = reply.map_err(|_| StoreError::transient("the request timed out"))?;
        Ok(Reply {
            value: reply.ok_or_else(|| StoreError::transient("the connection broke"))?,
            is_repeated: matches!(fault, Some(Fault::Duplicated | Fault::LateCopy(_))),
        })
    }

    fn round_trip<S: Statement>(
        &self,
        statement: &Arc<S>,
        delay: Duration,
        reply_delay: Duration,
    ) -> oneshot::Receiver<S::Output> {
        let (reply, receiver) = oneshot::channel();
        let (latency, last_reply) = (self.server.latency(), self.last_reply.clone());
        self.deliver(self.next_arrival(delay), statement, move |output| {
            let mut last_reply = last_reply.lock();
            *last_reply = (now() + latency + reply_delay).max(*last_reply);
            at(*last_reply, move || drop(reply.send(output)));
        });
        receiver
    }

    fn next_arrival(&self, delay: Duration) -> Duration {
        let mut last = self.last_arrival.lock();
        *last = (now() + self.server.latency() + delay).max(*last);
        *last
    }

    fn deliver<S: Statement>(
        &self,
        arrival: Duration,
        statement: &Arc<S>,
        reply: impl FnOnce(S::Output) + 'static,
    ) {
        let (server, process, statement) = (self.server.clone(), self.process, statement.clone());
        self.server.receive(arrival, move || {
            let output = statement.execute(&server.data());
            statement.executed(&server, process, &output);
            if is_traced() {
                trace!("{server} <- {process}: {}", statement.describe(&output));
            }
            if !matches!(statement.operation(), Operation::Inspect | Operation::Load) {
                server.log(Arc::new(move |data| drop(statement.execute(data))));
            }
            reply(output);
        });
    }

    /// Waits for the server to notify a waiter. The notification may be lost, or a spurious one may come first.
    pub(super) async fn notification(&self, notified: impl Future<Output = ()>) {
        let (is_lost, is_spurious) = self.server.notification_faults();
        if is_spurious {
            let pause = random::up_to(Duration::from_millis(100));
            if timeout(pause, notified).await.is_none() {
                count("fault: spurious notification");
            }
            return;
        }
        tokio::select! {
            biased;
            () = self.server.failed_over() => {}
            () = notified => {}
        }
        if is_lost {
            count("fault: lost notification");
            pending().await
        }
        sleep(self.server.latency()).await;
    }
}
