//! Forwards the traffic of a proxy's connections, and applies its faults.

use std::{
    io,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use tokio::{
    io::AsyncReadExt,
    net::{
        TcpListener, TcpStream,
        tcp::{OwnedReadHalf, OwnedWriteHalf},
    },
    sync::{Notify, mpsc},
    time::Instant,
};

use super::{Connection, Disconnect, Faults, Rewrite, Shared};
use crate::gate::Stop;

pub(super) async fn accept(listener: TcpListener, shared: Arc<Shared>) {
    while let Ok((client, _)) = listener.accept().await {
        if shared.faults.refuse.load(Ordering::SeqCst) {
            shared.faults.refused.fetch_add(1, Ordering::SeqCst);
        } else {
            tokio::spawn(serve(client, shared.clone()));
        }
    }
}

async fn serve(client: TcpStream, shared: Arc<Shared>) {
    let mut cut = shared.cut.subscribe();
    cut.mark_unchanged();
    shared.opened.fetch_add(1, Ordering::SeqCst);
    let connection = Arc::new(Connection {
        opened_at: Instant::now(),
        forget: Notify::new(),
        has_swallowed: AtomicBool::new(false),
        is_closed: AtomicBool::new(false),
    });
    shared.open.lock().push(connection.clone());
    let target = shared.target.lock().clone();
    if let Ok(server) = TcpStream::connect(target).await {
        let _ = client.set_nodelay(true);
        let _ = server.set_nodelay(true);
        let (mut from_client, to_client) = client.into_split();
        let (mut from_server, to_server) = server.into_split();
        let detached = OnceLock::new();
        let mut disconnect = tokio::select! {
            biased; // forward nothing after a cut
            _ = cut.changed() => cut.borrow_and_update().how,
            () = connection.forget.notified() => {
                connection.swallow(&mut from_client).await;
                Disconnect::Close
            }
            disconnect = forward(&mut from_client, &to_server, Direction::Request, &shared, &detached) => disconnect,
            disconnect = forward(&mut from_server, &to_client, Direction::Reply, &shared, &detached) => disconnect,
        };
        // The sockets stay open, so the peers can send until the buffers are full.
        while disconnect == Disconnect::Silent {
            let _ = cut.changed().await;
            disconnect = cut.borrow_and_update().how;
        }
        if disconnect == Disconnect::Reset {
            reset(to_client);
            drop(from_client);
            if let Some(request) = detached.get() {
                shared.faults.gate.opened().await;
                if write_all(&to_server, request).await.is_ok() {
                    // Not every chunk has a reply.
                    let reaction = from_server.read_u8();
                    let _ = tokio::time::timeout(Duration::from_millis(100), reaction).await;
                }
                shared.faults.gate.delivered();
            }
            reset(to_server);
        }
    }
    connection.is_closed.store(true, Ordering::SeqCst);
    let mut open = shared.open.lock();
    open.retain(|other| !Arc::ptr_eq(other, &connection));
}

/// Closing a socket with zero linger sends RST. `forget` avoids the FIN that dropping the write half would send first.
fn reset(half: OwnedWriteHalf) {
    let _ = half.as_ref().set_zero_linger();
    half.forget();
}

#[derive(Clone, Copy, PartialEq)]
enum Direction {
    Request,
    Reply,
}

/// Forwards one direction until it closes. Keeps reading while earlier chunks are delayed.
async fn forward(
    from: &mut OwnedReadHalf,
    to: &OwnedWriteHalf,
    direction: Direction,
    shared: &Shared,
    detached: &OnceLock<Vec<u8>>,
) -> Disconnect {
    let faults = &shared.faults;
    let (chunks, mut due) = mpsc::channel::<(Instant, u64, Vec<u8>)>(1024);
    // This future owns the sender, so `due` closes when it finishes.
    let read = async move {
        let mut buffer = vec![0; 64 * 1024];
        loop {
            match from.read(&mut buffer).await {
                Ok(0) => return Disconnect::Close,
                Err(_) => return Disconnect::Reset,
                Ok(n) => {
                    let delay = match direction {
                        Direction::Request => &faults.request_delay_ms,
                        Direction::Reply => &faults.reply_delay_ms,
                    };
                    let at = Instant::now() + Duration::from_millis(delay.load(Ordering::SeqCst));
                    let mut chunk = buffer[..n].to_vec();
                    if faults.loses(direction) {
                        return Disconnect::Reset;
                    }
                    if let (Direction::Reply, Some(Rewrite(rewrite))) =
                        (direction, shared.rewrite.get())
                    {
                        rewrite(&mut chunk);
                    }
                    if direction == Direction::Reply && !faults.pass_reply(&mut chunk) {
                        continue;
                    }
                    if direction == Direction::Request {
                        faults.turns.request();
                    }
                    let turn = faults.turns.current();
                    if chunks.send((at, turn, chunk)).await.is_err() {
                        return Disconnect::Close;
                    }
                }
            }
        }
    };
    let write = async {
        while let Some((at, turn, chunk)) = due.recv().await {
            let hold = match direction {
                Direction::Request => &faults.hold_requests,
                Direction::Reply => &faults.hold_replies,
            };
            if at > Instant::now() || hold.load(Ordering::SeqCst) {
                faults.late.fetch_add(1, Ordering::SeqCst);
            }
            if at > Instant::now() {
                tokio::time::sleep_until(at).await;
            }
            while hold.load(Ordering::SeqCst) {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
            match faults.gate.arrive(direction == Direction::Request) {
                Some(Stop::Hold) => faults.gate.opened().await,
                Some(Stop::Detach) => {
                    detached.get_or_init(|| chunk);
                    return Disconnect::Reset;
                }
                None => {}
            }
            if direction == Direction::Reply {
                faults.turns.deliver(turn);
            }
            let (length, cut) = faults.spend_budget(direction, chunk.len());
            if write_all(to, &chunk[..length]).await.is_err() || cut {
                return Disconnect::Reset;
            }
        }
        Disconnect::Close
    };
    tokio::pin!(read, write);
    tokio::select! {
        disconnect = &mut write => disconnect,
        // Deliver the chunks that were read before the stream closed.
        disconnect = &mut read => {
            write.await;
            if detached.get().is_some() { Disconnect::Reset } else { disconnect }
        }
    }
}

impl Faults {
    /// Applies the swallow and replace faults to a reply chunk, and returns whether to forward it.
    fn pass_reply(&self, chunk: &mut Vec<u8>) -> bool {
        let count_down = |counter: &AtomicU64| {
            let decrement = |left: u64| left.checked_sub(1);
            (counter.try_update(Ordering::SeqCst, Ordering::SeqCst, decrement)).is_ok()
        };
        if !count_down(&self.swallow_after) && count_down(&self.swallow) {
            self.swallowed.fetch_add(1, Ordering::SeqCst);
            return false;
        }
        let mut replace = self.replace.lock();
        if let Some(replacement) = replace.as_mut().filter(|replacement| replacement.left > 0) {
            replacement.left -= 1;
            chunk.clone_from(&replacement.with);
            self.replaced.fetch_add(1, Ordering::SeqCst);
        }
        true
    }

    /// Counts a chunk, and returns whether `lose_request` or `lose_reply` has selected it.
    fn loses(&self, direction: Direction) -> bool {
        let lose = match direction {
            Direction::Request => &self.lose_request,
            Direction::Reply => &self.lose_reply,
        };
        let count = |left: u64| left.checked_sub(1);
        let before = lose.try_update(Ordering::SeqCst, Ordering::SeqCst, count);
        let loses = before == Ok(1);
        self.cuts.fetch_add(u64::from(loses), Ordering::SeqCst);
        loses
    }

    /// Returns how many bytes of a chunk to forward, and whether to reset the connection after them.
    fn spend_budget(&self, direction: Direction, length: usize) -> (usize, bool) {
        let budget = match direction {
            Direction::Request => &self.request_budget,
            Direction::Reply => &self.reply_budget,
        };
        let before = budget.try_update(Ordering::SeqCst, Ordering::SeqCst, |left| match left {
            ..0 => None,
            left if left <= length as i64 => Some(-1),
            left => Some(left - length as i64),
        });
        match before {
            Ok(left) if left <= length as i64 => {
                self.cuts.fetch_add(1, Ordering::SeqCst);
                (left as usize, true)
            }
            _ => (length, false),
        }
    }
}

async fn write_all(to: &OwnedWriteHalf, mut chunk: &[u8]) -> io::Result<()> {
    while !chunk.is_empty() {
        to.writable().await?;
        match to.try_write(chunk) {
            Ok(n) => chunk = &chunk[n..],
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::{super::Proxy, *};
    use tokio::{io::AsyncWriteExt, time::timeout};

    const TIMEOUT: Duration = Duration::from_secs(10);

    async fn echo() -> (Proxy, TcpStream) {
        let listener = TcpListener::bind(("127.0.0.1", 0)).await.unwrap();
        let target = listener.local_addr().unwrap().to_string();
        tokio::spawn(async move {
            while let Ok((mut stream, _)) = listener.accept().await {
                tokio::spawn(async move {
                    let (mut from, mut to) = stream.split();
                    let _ = tokio::io::copy(&mut from, &mut to).await;
                });
            }
        });
        let proxy = Proxy::start(target).await.unwrap();
        let client = TcpStream::connect(proxy.address()).await.unwrap();
        (proxy, client)
    }

    async fn round_trip(client: &mut TcpStream, request: &[u8]) -> io::Result<Vec<u8>> {
        client.write_all(request).await?;
        let mut reply = vec![0; 100];
        let n = timeout(TIMEOUT, client.read(&mut reply))
            .await
            .expect("a reply")?;
        reply.truncate(n);
        Ok(reply)
    }

    #[tokio::test]
    async fn proxy_delays_swallows_and_replaces_replies() {
        let (proxy, mut client) = echo().await;
        assert_eq!(round_trip(&mut client, b"one").await.unwrap(), b"one");
        let begin = Instant::now();
        proxy.faults().delay_replies(Duration::from_millis(80));
        assert_eq!(round_trip(&mut client, b"two").await.unwrap(), b"two");
        assert!(begin.elapsed() >= Duration::from_millis(80));
        assert_eq!(proxy.faults().late(), 1);
        proxy.faults().heal();
        proxy.faults().swallow_next_reply();
        client.write_all(b"lost").await.unwrap();
        while proxy.faults().swallowed() == 0 {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        assert_eq!(round_trip(&mut client, b"three").await.unwrap(), b"three");
        proxy.faults().replace_replies("-ERR", 1);
        assert_eq!(round_trip(&mut client, b"four").await.unwrap(), b"-ERR");
        assert_eq!(round_trip(&mut client, b"five").await.unwrap(), b"five");
    }

    #[tokio::test]
    async fn proxy_blackholes_cuts_resets_and_closes_connections() {
        let (proxy, mut client) = echo().await;
        proxy.faults().blackhole(true);
        client.write_all(b"held").await.unwrap();
        let mut reply = [0; 4];
        let held = timeout(Duration::from_millis(50), client.read(&mut reply)).await;
        assert!(held.is_err());
        proxy.faults().heal();
        timeout(TIMEOUT, client.read_exact(&mut reply))
            .await
            .unwrap()
            .unwrap();
        proxy.faults().cut_replies_after(2);
        assert_eq!(round_trip(&mut client, b"cut").await.unwrap(), b"cu");
        assert!(round_trip(&mut client, b"gone").await.is_err());
        assert_eq!(proxy.faults().cuts(), 1);

        let mut client = TcpStream::connect(proxy.address()).await.unwrap();
        proxy.faults().lose_reply(2);
        assert_eq!(round_trip(&mut client, b"first").await.unwrap(), b"first");
        assert!(round_trip(&mut client, b"second").await.is_err());
        assert_eq!(proxy.faults().cuts(), 2);

        let mut client = TcpStream::connect(proxy.address()).await.unwrap();
        assert_eq!(round_trip(&mut client, b"new").await.unwrap(), b"new");
        proxy.reset_all();
        let end = timeout(TIMEOUT, client.read(&mut reply)).await.unwrap();
        assert_eq!(end.unwrap_err().kind(), io::ErrorKind::ConnectionReset);

        let mut client = TcpStream::connect(proxy.address()).await.unwrap();
        assert_eq!(round_trip(&mut client, b"new").await.unwrap(), b"new");
        drop(client);
        while proxy.open() > 0 {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        assert_eq!(proxy.opened(), 4);
    }

    #[tokio::test]
    async fn forget_all_affects_only_open_connections() {
        let (proxy, mut old) = echo().await;
        assert_eq!(round_trip(&mut old, b"one").await.unwrap(), b"one");
        proxy.forget_all();
        old.write_all(b"swallowed").await.unwrap();
        let mut new = TcpStream::connect(proxy.address()).await.unwrap();
        assert_eq!(round_trip(&mut new, b"two").await.unwrap(), b"two");
        let silent = timeout(Duration::from_millis(50), old.read(&mut [0; 9])).await;
        assert!(silent.is_err(), "{silent:?}");
    }
}
