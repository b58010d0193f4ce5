//! Carries the bytes of a proxy's connections, and applies its faults to them.

use std::{
    io,
    sync::{
        Arc,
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

use super::{Connection, Ending, Faults, Rewrite, Shared};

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
        let mut ending = tokio::select! {
            biased; // what is sent after a cut is not carried
            _ = cut.changed() => cut.borrow_and_update().how,
            () = connection.forget.notified() => {
                connection.swallow(&mut from_client).await;
                Ending::Close
            }
            ending = carry(&mut from_client, &to_server, Way::Request, &shared) => ending,
            ending = carry(&mut from_server, &to_client, Way::Reply, &shared) => ending,
        };
        // The sockets stay open, and what fits into their buffers is accepted.
        while ending == Ending::Forgotten {
            let _ = cut.changed().await;
            ending = cut.borrow_and_update().how;
        }
        if ending == Ending::Reset {
            for half in [to_client, to_server] {
                // With no time to linger, and without the shutdown of a dropped half, closing a
                // socket resets its peer.
                let _ = half.as_ref().set_zero_linger();
                half.forget();
            }
        }
    }
    connection.is_closed.store(true, Ordering::SeqCst);
    let mut open = shared.open.lock();
    open.retain(|other| !Arc::ptr_eq(other, &connection));
}

#[derive(Clone, Copy, PartialEq)]
enum Way {
    Request,
    Reply,
}

/// Carries one direction until it ends; reading goes on while earlier pieces are delayed.
async fn carry(from: &mut OwnedReadHalf, to: &OwnedWriteHalf, way: Way, shared: &Shared) -> Ending {
    let faults = &shared.faults;
    let (pieces, mut due) = mpsc::channel::<(Instant, u64, Vec<u8>)>(1024);
    // It owns the sender, so that its end is the end of `due`.
    let read = async move {
        let mut buffer = vec![0; 64 * 1024];
        loop {
            match from.read(&mut buffer).await {
                Ok(0) => return Ending::Close,
                Err(_) => return Ending::Reset,
                Ok(n) => {
                    let delay = match way {
                        Way::Request => &faults.request_delay_ms,
                        Way::Reply => &faults.reply_delay_ms,
                    };
                    let at = Instant::now() + Duration::from_millis(delay.load(Ordering::SeqCst));
                    let mut piece = buffer[..n].to_vec();
                    if faults.loses(way) {
                        return Ending::Reset;
                    }
                    if let (Way::Reply, Some(Rewrite(rewrite))) = (way, shared.rewrite.get()) {
                        rewrite(&mut piece);
                    }
                    if way == Way::Reply && !faults.pass_reply(&mut piece) {
                        continue;
                    }
                    if way == Way::Request {
                        faults.turns.request();
                    }
                    let turn = faults.turns.current();
                    if pieces.send((at, turn, piece)).await.is_err() {
                        return Ending::Close;
                    }
                }
            }
        }
    };
    let write = async {
        while let Some((at, turn, piece)) = due.recv().await {
            let hold = match way {
                Way::Request => &faults.hold_requests,
                Way::Reply => &faults.hold_replies,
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
            if way == Way::Reply {
                faults.turns.deliver(turn);
            }
            let (length, cut) = faults.spend(way, piece.len());
            if write_all(to, &piece[..length]).await.is_err() || cut {
                return Ending::Reset;
            }
        }
        Ending::Close
    };
    tokio::pin!(read, write);
    tokio::select! {
        ending = &mut write => ending,
        // What was read before the end still has to arrive.
        ending = &mut read => {
            write.await;
            ending
        }
    }
}

impl Faults {
    /// Whether this piece of a server goes on, after it was replaced if that was asked for.
    fn pass_reply(&self, piece: &mut Vec<u8>) -> bool {
        let count_down = |counter: &AtomicU64| {
            let decrement = |left: u64| left.checked_sub(1);
            (counter.fetch_update(Ordering::SeqCst, Ordering::SeqCst, decrement)).is_ok()
        };
        if !count_down(&self.swallow_after) && count_down(&self.swallow) {
            self.swallowed.fetch_add(1, Ordering::SeqCst);
            return false;
        }
        let mut replace = self.replace.lock();
        if let Some(replacement) = replace.as_mut().filter(|replacement| replacement.left > 0) {
            replacement.left -= 1;
            piece.clone_from(&replacement.with);
            self.replaced.fetch_add(1, Ordering::SeqCst);
        }
        true
    }

    /// Whether this piece is the one to lose.
    fn loses(&self, way: Way) -> bool {
        let lose = match way {
            Way::Request => &self.lose_request,
            Way::Reply => &self.lose_reply,
        };
        let count = |left: u64| left.checked_sub(1);
        let before = lose.fetch_update(Ordering::SeqCst, Ordering::SeqCst, count);
        let loses = before == Ok(1);
        self.cuts.fetch_add(u64::from(loses), Ordering::SeqCst);
        loses
    }

    /// How many bytes of a piece may pass, and whether the connection ends after them.
    fn spend(&self, way: Way, length: usize) -> (usize, bool) {
        let budget = match way {
            Way::Request => &self.request_budget,
            Way::Reply => &self.reply_budget,
        };
        let before = budget.fetch_update(Ordering::SeqCst, Ordering::SeqCst, |left| match left {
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

async fn write_all(to: &OwnedWriteHalf, mut piece: &[u8]) -> io::Result<()> {
    while !piece.is_empty() {
        to.writable().await?;
        match to.try_write(piece) {
            Ok(n) => piece = &piece[n..],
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

    const SOON: Duration = Duration::from_secs(10);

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

    async fn answer(client: &mut TcpStream, request: &[u8]) -> io::Result<Vec<u8>> {
        client.write_all(request).await?;
        let mut reply = vec![0; 100];
        let n = timeout(SOON, client.read(&mut reply))
            .await
            .expect("an answer")?;
        reply.truncate(n);
        Ok(reply)
    }

    #[tokio::test]
    async fn it_carries_delays_swallows_and_replaces() {
        let (proxy, mut client) = echo().await;
        assert_eq!(answer(&mut client, b"one").await.unwrap(), b"one");
        let begin = Instant::now();
        proxy.faults().delay_replies(Duration::from_millis(80));
        assert_eq!(answer(&mut client, b"two").await.unwrap(), b"two");
        assert!(begin.elapsed() >= Duration::from_millis(80));
        assert_eq!(proxy.faults().late(), 1);
        proxy.faults().heal();
        proxy.faults().swallow_next_reply();
        client.write_all(b"lost").await.unwrap();
        while proxy.faults().swallowed() == 0 {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        assert_eq!(answer(&mut client, b"three").await.unwrap(), b"three");
        proxy.faults().replace_replies("-ERR", 1);
        assert_eq!(answer(&mut client, b"four").await.unwrap(), b"-ERR");
        assert_eq!(answer(&mut client, b"five").await.unwrap(), b"five");
    }

    #[tokio::test]
    async fn it_holds_cuts_resets_and_closes() {
        let (proxy, mut client) = echo().await;
        proxy.faults().blackhole(true);
        client.write_all(b"held").await.unwrap();
        let mut reply = [0; 4];
        let held = timeout(Duration::from_millis(50), client.read(&mut reply)).await;
        assert!(held.is_err());
        proxy.faults().heal();
        timeout(SOON, client.read_exact(&mut reply))
            .await
            .unwrap()
            .unwrap();
        proxy.faults().cut_replies_after(2);
        assert_eq!(answer(&mut client, b"cut").await.unwrap(), b"cu");
        assert!(answer(&mut client, b"gone").await.is_err());
        assert_eq!(proxy.faults().cuts(), 1);

        let mut client = TcpStream::connect(proxy.address()).await.unwrap();
        proxy.faults().lose_reply(2);
        assert_eq!(answer(&mut client, b"first").await.unwrap(), b"first");
        assert!(answer(&mut client, b"second").await.is_err());
        assert_eq!(proxy.faults().cuts(), 2);

        let mut client = TcpStream::connect(proxy.address()).await.unwrap();
        assert_eq!(answer(&mut client, b"new").await.unwrap(), b"new");
        proxy.reset_all();
        let end = timeout(SOON, client.read(&mut reply)).await.unwrap();
        assert_eq!(end.unwrap_err().kind(), io::ErrorKind::ConnectionReset);

        let mut client = TcpStream::connect(proxy.address()).await.unwrap();
        assert_eq!(answer(&mut client, b"new").await.unwrap(), b"new");
        drop(client);
        while proxy.open() > 0 {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        assert_eq!(proxy.opened(), 4);
    }

    #[tokio::test]
    async fn it_forgets_what_is_open_and_carries_what_is_new() {
        let (proxy, mut old) = echo().await;
        assert_eq!(answer(&mut old, b"one").await.unwrap(), b"one");
        proxy.forget_all();
        old.write_all(b"swallowed").await.unwrap();
        let mut new = TcpStream::connect(proxy.address()).await.unwrap();
        assert_eq!(answer(&mut new, b"two").await.unwrap(), b"two");
        let silent = timeout(Duration::from_millis(50), old.read(&mut [0; 9])).await;
        assert!(silent.is_err(), "{silent:?}");
    }
}
