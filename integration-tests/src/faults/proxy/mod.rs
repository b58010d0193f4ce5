//! A TCP proxy that breaks connections in the ways networks do.
//!
//! A [`Proxy`] listens on a free port on loopback and carries bytes to a server and back.
//! [`Faults`] say what happens to them on the way; they can be changed at any time and apply to
//! open and to new connections alike. Everything a fault did is counted, so that a test can
//! assert that the fault it asked for has happened.
//!
//! ```no_run
//! # async fn example() -> std::io::Result<()> {
//! use std::time::Duration;
//! use integration_tests::proxy::Proxy;
//!
//! let proxy = Proxy::start("127.0.0.1:6379").await?;
//! // ... connect the client to proxy.address() ...
//! proxy.faults().delay_replies(Duration::from_millis(200)); // a slow way back
//! proxy.faults().swallow_next_reply();                      // lost, the connection stays
//! proxy.faults().blackhole(true);                           // half-open: nothing gets through
//! proxy.reset_all();                                        // every peer sees a reset
//! proxy.forget_all();                                       // as a firewall does, after a quiet time
//! proxy.faults().heal();
//! # Ok(()) }
//! ```

mod carry;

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

use super::turns::Turns;

/// A proxy in front of one server. It ends, with its connections, when it is dropped.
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
    /// Raised to end the connections that are open now.
    cut: watch::Sender<Cut>,
    opened: AtomicU64,
    /// The open connections.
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
    /// As [`Proxy::forget_all`], for this connection only.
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

    /// Whether it has ended. After [`forget`](Self::forget), only the client can end it.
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
    how: Ending,
}

#[derive(Clone, Copy, Debug, Default, PartialEq)]
enum Ending {
    /// An orderly end of the stream (FIN).
    #[default]
    Close,
    /// A reset (RST).
    Reset,
    /// None that anybody is told of.
    Forgotten,
}

/// What happens to the bytes; shared by all connections of a [`Proxy`].
#[derive(Debug, Default)]
pub struct Faults {
    request_delay_ms: AtomicU64,
    reply_delay_ms: AtomicU64,
    hold_requests: AtomicBool,
    hold_replies: AtomicBool,
    refuse: AtomicBool,
    refused: AtomicU64,
    /// Pieces that were delayed or held.
    late: AtomicU64,
    swallow: AtomicU64,
    /// Pieces of replies that pass before the first is swallowed.
    swallow_after: AtomicU64,
    swallowed: AtomicU64,
    /// Bytes of requests that still get through before the connection is reset; -1: all.
    request_budget: AtomicI64,
    /// As above, for replies.
    reply_budget: AtomicI64,
    /// The piece of replies that is lost, counted from now on; 0: none.
    lose_reply: AtomicU64,
    /// As above, for requests.
    lose_request: AtomicU64,
    cuts: AtomicU64,
    replace: Mutex<Option<Replacement>>,
    replaced: AtomicU64,
    turns: Turns,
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

    /// As [`Proxy::start`], at another address of this machine: for the clients of a
    /// [`Host`](crate::host::Host).
    ///
    /// # Errors
    ///
    /// When no port can be bound there.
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

    /// Passes every piece of a reply through `rewrite`. Only the first call has an effect.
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
        let accepting = tokio::spawn(carry::accept(listener, shared.clone()));
        Ok(Self {
            address,
            shared,
            accepting,
        })
    }

    /// Where clients connect to.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// The port of [`Proxy::address`].
    pub fn port(&self) -> u16 {
        self.address.port()
    }

    /// The faults, to change and to count.
    pub fn faults(&self) -> &Faults {
        &self.shared.faults
    }

    /// Leads new connections to another server; open ones stay where they are.
    pub fn retarget(&self, target: impl Into<String>) {
        *self.shared.target.lock() = target.into();
    }

    /// Resets every open connection, on both sides.
    pub fn reset_all(&self) {
        self.end_all(Ending::Reset);
    }

    /// Closes every open connection in an orderly way, on both sides.
    pub fn close_all(&self) {
        self.end_all(Ending::Close);
    }

    /// Forgets every open connection, as a firewall does after a quiet time: what either side sends on
    /// it from now on is swallowed, and nobody is told. New connections are carried.
    pub fn forget_all(&self) {
        self.end_all(Ending::Forgotten);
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

    fn end_all(&self, how: Ending) {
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

    /// Delays what clients send; the order and the throughput stay.
    pub fn delay_requests(&self, by: Duration) {
        self.request_delay_ms
            .store(by.as_millis() as u64, Ordering::SeqCst);
    }

    /// Delays what the server sends.
    pub fn delay_replies(&self, by: Duration) {
        self.reply_delay_ms
            .store(by.as_millis() as u64, Ordering::SeqCst);
    }

    /// Lets nothing through in either direction, without a reset: both ends are half-open.
    ///
    /// What arrives meanwhile is kept and goes on when the fault ends, as in a network that
    /// sends again. New connections are accepted and hang.
    pub fn blackhole(&self, on: bool) {
        self.hold_requests(on);
        self.hold_replies(on);
    }

    /// As [`Faults::blackhole`], from the clients to the server only.
    pub fn hold_requests(&self, on: bool) {
        self.hold_requests.store(on, Ordering::SeqCst);
    }

    /// As [`Faults::blackhole`], from the server to the clients only: requests take effect.
    pub fn hold_replies(&self, on: bool) {
        self.hold_replies.store(on, Ordering::SeqCst);
    }

    /// Closes new connections at once; open ones go on.
    pub fn refuse(&self, on: bool) {
        self.refuse.store(on, Ordering::SeqCst);
    }

    /// How many new connections were closed at once.
    pub fn refused(&self) -> u64 {
        self.refused.load(Ordering::SeqCst)
    }

    /// How many pieces, of either direction, were delayed or held until now.
    pub fn late(&self) -> u64 {
        self.late.load(Ordering::SeqCst)
    }

    /// Drops the next piece that a server sends, on whichever connection it comes; the
    /// connection stays open. With one request in flight, a piece is its whole reply.
    pub fn swallow_next_reply(&self) {
        self.swallow_replies(1);
    }

    /// As [`Faults::swallow_next_reply`], for the next `count` pieces.
    pub fn swallow_replies(&self, count: u64) {
        self.swallow.fetch_add(count, Ordering::SeqCst);
    }

    /// As [`Faults::swallow_next_reply`], for the n-th piece from now on.
    pub fn swallow_reply(&self, n: u64) {
        self.swallow_after.store(n - 1, Ordering::SeqCst);
        self.swallow_next_reply();
    }

    /// How many pieces were dropped.
    pub fn swallowed(&self) -> u64 {
        self.swallowed.load(Ordering::SeqCst)
    }

    /// Sends `with` in place of each of the next `count` pieces of the server; the request has
    /// taken effect by then.
    pub fn replace_replies(&self, with: impl Into<Vec<u8>>, count: u64) {
        *self.replace.lock() = Some(Replacement {
            with: with.into(),
            left: count,
        });
    }

    /// How many pieces were replaced.
    pub fn replaced(&self) -> u64 {
        self.replaced.load(Ordering::SeqCst)
    }

    /// Resets the connection on which the n-th byte from a client arrives, after that byte.
    pub fn cut_requests_after(&self, bytes: u64) {
        self.request_budget.store(bytes as i64, Ordering::SeqCst);
    }

    /// Resets the connection on which the n-th byte from the server arrives, after that byte.
    pub fn cut_replies_after(&self, bytes: u64) {
        self.reply_budget.store(bytes as i64, Ordering::SeqCst);
    }

    /// Loses the n-th piece that the server sends from now on, on whichever connection it comes,
    /// and resets that connection: the request has taken effect by then.
    pub fn lose_reply(&self, n: u64) {
        self.lose_reply.store(n, Ordering::SeqCst);
    }

    /// Loses the n-th piece that clients send from now on, on whichever connection it comes, and
    /// resets that connection: the server never sees the request.
    pub fn lose_request(&self, n: u64) {
        self.lose_request.store(n, Ordering::SeqCst);
    }

    /// How many connections were cut by a number of bytes or of pieces.
    pub fn cuts(&self) -> u64 {
        self.cuts.load(Ordering::SeqCst)
    }

    /// The request/reply turns on all connections.
    pub fn turns(&self) -> &Turns {
        &self.turns
    }

    /// Ends all faults; the counts stay.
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
