//! A TCP proxy that injects network faults.
//!
//! A [`Proxy`] listens on a free loopback port and forwards traffic to a server. Its [`Faults`] can be changed at any
//! time, and apply to both open and new connections. Their effects are counted, so that a test can assert that a fault
//! took effect. A *chunk* is the data of one read from a socket.
//!
//! ```no_run
//! # async fn example() -> std::io::Result<()> {
//! use std::time::Duration;
//! use integration_tests::proxy::Proxy;
//!
//! let proxy = Proxy::start("127.0.0.1:6379").await?;
//! // ... connect the client to proxy.address() ...
//! proxy.faults().delay_replies(Duration::from_millis(200)); // slow replies
//! proxy.faults().swallow_next_reply();                      // the connection stays open
//! proxy.faults().blackhole(true);                           // half-open: nothing gets through
//! proxy.reset_all();                                        // every peer sees a reset
//! proxy.forget_all();                                       // like a firewall's idle timeout
//! proxy.faults().heal();
//! # Ok(()) }
//! ```

mod forward;

use std::{
    fmt, io,
    net::{Ipv4Addr, SocketAddr},
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering},
    },
    time::Duration,
};

use parking_lot::Mutex;
use tokio::{
    io::AsyncReadExt,
    net::{TcpListener, tcp::OwnedReadHalf},
    sync::{Notify, watch},
    task::JoinHandle,
    time::Instant,
};

use super::{gate::Gate, turns::Turns};

/// A proxy in front of one server. Dropping it closes its connections.
#[derive(Debug)]
pub struct Proxy {
    address: SocketAddr,
    shared: Arc<Shared>,
    accepting: JoinHandle<()>,
}

#[derive(Debug)]
struct Shared {
    target: Mutex<String>,
    faults: Arc<Faults>,
    rewrite: OnceLock<Rewrite>,
    /// Each update terminates the connections that are open at that time.
    cut: watch::Sender<Cut>,
    opened: AtomicU64,
    open: Mutex<Vec<Arc<Connection>>>,
}

/// One connection through a [`Proxy`].
#[derive(Debug)]
pub struct Connection {
    opened_at: Instant,
    forget: Notify,
    has_swallowed: AtomicBool,
    is_closed: AtomicBool,
}

impl Connection {
    /// Like [`Proxy::forget_all`], for this connection only.
    pub fn forget(&self) {
        self.forget.notify_one();
    }

    /// When the client connected.
    pub fn opened_at(&self) -> Instant {
        self.opened_at
    }

    /// Whether the client has sent something since [`forget`](Self::forget).
    pub fn has_swallowed(&self) -> bool {
        self.has_swallowed.load(Ordering::SeqCst)
    }

    /// Whether the connection is closed. After [`forget`](Self::forget), only the client can close it.
    pub fn is_closed(&self) -> bool {
        self.is_closed.load(Ordering::SeqCst)
    }

    async fn swallow(&self, from_client: &mut OwnedReadHalf) {
        while let Ok(1..) = from_client.read(&mut [0; 1024]).await {
            self.has_swallowed.store(true, Ordering::SeqCst);
        }
    }
}

type RewriteFn = dyn Fn(&mut [u8]) + Send + Sync;

struct Rewrite(Box<RewriteFn>);

impl fmt::Debug for Rewrite {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Rewrite")
    }
}

#[derive(Clone, Copy, Debug, Default)]
struct Cut {
    round: u64,
    how: Disconnect,
}

#[derive(Clone, Copy, Debug, Default, PartialEq)]
enum Disconnect {
    /// A graceful close (FIN).
    #[default]
    Close,
    /// A reset (RST).
    Reset,
    /// A silent drop: neither peer is notified.
    Silent,
}

/// The active faults and their counters, shared by all connections of a [`Proxy`].
#[derive(Debug, Default)]
pub struct Faults {
    request_delay_ms: AtomicU64,
    reply_delay_ms: AtomicU64,
    hold_requests: AtomicBool,
    hold_replies: AtomicBool,
    refuse: AtomicBool,
    refused: AtomicU64,
    /// The number of chunks that were delayed or held.
    late: AtomicU64,
    swallow: AtomicU64,
    /// The number of reply chunks to forward before swallowing starts.
    swallow_after: AtomicU64,
    swallowed: AtomicU64,
    /// The number of request bytes to forward before a reset, or -1 for no limit.
    request_budget: AtomicI64,
    /// Like `request_budget`, for replies.
    reply_budget: AtomicI64,
    /// Counts down to the reply chunk to lose; 0 disables the fault.
    lose_reply: AtomicU64,
    /// Like `lose_reply`, for requests.
    lose_request: AtomicU64,
    cuts: AtomicU64,
    replace: Mutex<Option<Replacement>>,
    replaced: AtomicU64,
    turns: Turns,
    gate: Gate,
}

#[derive(Clone, Debug)]
struct Replacement {
    with: Vec<u8>,
    left: u64,
}

impl Proxy {
    /// Starts a proxy in front of `target`, such as `127.0.0.1:6379`.
    ///
    /// # Errors
    ///
    /// When no port can be bound on loopback.
    pub async fn start(target: impl Into<String>) -> io::Result<Self> {
        Self::start_at(Ipv4Addr::LOCALHOST, target).await
    }

    /// Like [`Proxy::start`], on another local address, for clients on a [`Host`](crate::host::Host).
    ///
    /// # Errors
    ///
    /// When no port can be bound on `address`.
    pub async fn start_at(address: Ipv4Addr, target: impl Into<String>) -> io::Result<Self> {
        Self::with_faults(address, target.into(), Arc::new(Faults::none())).await
    }

    /// Starts a proxy on loopback for each target. They share their faults.
    pub(crate) async fn start_all(targets: &[String]) -> io::Result<Vec<Self>> {
        let faults = Arc::new(Faults::none());
        let mut proxies = Vec::new();
        for target in targets {
            let proxy = Self::with_faults(Ipv4Addr::LOCALHOST, target.clone(), faults.clone());
            proxies.push(proxy.await?);
        }
        Ok(proxies)
    }

    /// Passes every chunk of a reply through `rewrite`. Only the first call has an effect.
    pub(crate) fn rewrite_replies(&self, rewrite: impl Fn(&mut [u8]) + Send + Sync + 'static) {
        let _ = self.shared.rewrite.set(Rewrite(Box::new(rewrite)));
    }

    async fn with_faults(
        address: Ipv4Addr,
        target: String,
        faults: Arc<Faults>,
    ) -> io::Result<Self> {
        let listener = TcpListener::bind((address, 0)).await?;
        let address = listener.local_addr()?;
        let shared = Arc::new(Shared {
            target: Mutex::new(target),
            faults,
            rewrite: OnceLock::new(),
            cut: watch::Sender::default(),
            opened: AtomicU64::new(0),
            open: Mutex::default(),
        });
        let accepting = tokio::spawn(forward::accept(listener, shared.clone()));
        Ok(Self {
            address,
            shared,
            accepting,
        })
    }

    /// The address that the proxy listens on.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// The port of [`Proxy::address`].
    pub fn port(&self) -> u16 {
        self.address.port()
    }

    /// The proxy's fault controls and counters.
    pub fn faults(&self) -> &Faults {
        &self.shared.faults
    }

    /// Forwards new connections to another server. Open connections are unaffected.
    pub fn retarget(&self, target: impl Into<String>) {
        *self.shared.target.lock() = target.into();
    }

    /// Resets every open connection, on both sides.
    pub fn reset_all(&self) {
        self.end_all(Disconnect::Reset);
    }

    /// Closes every open connection gracefully, on both sides.
    pub fn close_all(&self) {
        self.end_all(Disconnect::Close);
    }

    /// Silently stops forwarding on every open connection, like a firewall after its idle timeout. New connections work
    /// normally.
    pub fn forget_all(&self) {
        self.end_all(Disconnect::Silent);
    }

    /// How many connections were opened since the start.
    pub fn opened(&self) -> u64 {
        self.shared.opened.load(Ordering::SeqCst)
    }

    /// How many connections are open now.
    pub fn open(&self) -> u64 {
        self.shared.open.lock().len() as u64
    }

    /// The connections that are open now.
    pub fn connections(&self) -> Vec<Arc<Connection>> {
        self.shared.open.lock().clone()
    }

    fn end_all(&self, how: Disconnect) {
        self.shared.cut.send_modify(|cut| {
            cut.round += 1;
            cut.how = how;
        });
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        self.accepting.abort();
        self.close_all();
    }
}

impl Faults {
    fn none() -> Self {
        Self {
            request_budget: AtomicI64::new(-1),
            reply_budget: AtomicI64::new(-1),
            ..Self::default()
        }
    }

    /// Adds latency to requests, without changing their order or throughput.
    pub fn delay_requests(&self, by: Duration) {
        self.request_delay_ms
            .store(by.as_millis() as u64, Ordering::SeqCst);
    }

    /// Adds latency to replies, without changing their order or throughput.
    pub fn delay_replies(&self, by: Duration) {
        self.reply_delay_ms
            .store(by.as_millis() as u64, Ordering::SeqCst);
    }

    /// Stalls all traffic in both directions, without closing any connection.
    ///
    /// Data is buffered and delivered when the fault ends, as after TCP retransmissions. New connections are accepted
    /// and hang.
    pub fn blackhole(&self, on: bool) {
        self.hold_requests(on);
        self.hold_replies(on);
    }

    /// Like [`Faults::blackhole`], from the clients to the server only.
    pub fn hold_requests(&self, on: bool) {
        self.hold_requests.store(on, Ordering::SeqCst);
    }

    /// Like [`Faults::blackhole`], from the server to the clients only: requests take effect.
    pub fn hold_replies(&self, on: bool) {
        self.hold_replies.store(on, Ordering::SeqCst);
    }

    /// Closes new connections immediately. Open connections are unaffected.
    pub fn refuse(&self, on: bool) {
        self.refuse.store(on, Ordering::SeqCst);
    }

    /// How many connections [`Faults::refuse`] has closed.
    pub fn refused(&self) -> u64 {
        self.refused.load(Ordering::SeqCst)
    }

    /// How many chunks were delayed or held, in both directions.
    pub fn late(&self) -> u64 {
        self.late.load(Ordering::SeqCst)
    }

    /// Drops the next reply chunk on any connection, and keeps that connection open. With one request in flight, a
    /// chunk is its whole reply.
    pub fn swallow_next_reply(&self) {
        self.swallow_replies(1);
    }

    /// Like [`Faults::swallow_next_reply`], for the next `count` chunks.
    pub fn swallow_replies(&self, count: u64) {
        self.swallow.fetch_add(count, Ordering::SeqCst);
    }

    /// Like [`Faults::swallow_next_reply`], for the n-th chunk from now on.
    pub fn swallow_reply(&self, n: u64) {
        self.swallow_after.store(n - 1, Ordering::SeqCst);
        self.swallow_next_reply();
    }

    /// How many chunks were swallowed.
    pub fn swallowed(&self) -> u64 {
        self.swallowed.load(Ordering::SeqCst)
    }

    /// Replaces each of the next `count` reply chunks with `with`. The requests still take effect.
    pub fn replace_replies(&self, with: impl Into<Vec<u8>>, count: u64) {
        *self.replace.lock() = Some(Replacement {
            with: with.into(),
            left: count,
        });
    }

    /// How many chunks were replaced.
    pub fn replaced(&self) -> u64 {
        self.replaced.load(Ordering::SeqCst)
    }

    /// Forwards `bytes` more bytes of requests, and then resets the connection that reached this limit.
    pub fn cut_requests_after(&self, bytes: u64) {
        self.request_budget.store(bytes as i64, Ordering::SeqCst);
    }

    /// Forwards `bytes` more bytes of replies, and then resets the connection that reached this limit.
    pub fn cut_replies_after(&self, bytes: u64) {
        self.reply_budget.store(bytes as i64, Ordering::SeqCst);
    }

    /// Drops the n-th reply chunk from now, on any connection, and resets that connection. The request has already
    /// taken effect.
    pub fn lose_reply(&self, n: u64) {
        self.lose_reply.store(n, Ordering::SeqCst);
    }

    /// Drops the n-th request chunk from now, on any connection, and resets that connection. The server never sees the
    /// request.
    pub fn lose_request(&self, n: u64) {
        self.lose_request.store(n, Ordering::SeqCst);
    }

    /// How many connections the `cut_*` and `lose_*` faults have reset.
    pub fn cuts(&self) -> u64 {
        self.cuts.load(Ordering::SeqCst)
    }

    /// The request/reply turns on all connections.
    pub fn turns(&self) -> &Turns {
        &self.turns
    }

    /// The gate that the chunks of all connections pass.
    pub fn gate(&self) -> &Gate {
        &self.gate
    }

    /// Clears all faults, and keeps the counters.
    pub fn heal(&self) {
        self.delay_requests(Duration::ZERO);
        self.delay_replies(Duration::ZERO);
        self.blackhole(false);
        self.refuse(false);
        self.swallow.store(0, Ordering::SeqCst);
        self.swallow_after.store(0, Ordering::SeqCst);
        self.request_budget.store(-1, Ordering::SeqCst);
        self.reply_budget.store(-1, Ordering::SeqCst);
        self.lose_reply(0);
        self.lose_request(0);
        *self.replace.lock() = None;
    }
}
