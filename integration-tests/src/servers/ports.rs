//! Ports for servers. No two tests get the same one, in one process or across processes, so a port stays free
//! while its server starts or is down.

use std::{
    net::{Ipv4Addr, UdpSocket},
    ops::Range,
};

use parking_lot::Mutex;
use tokio::net::TcpSocket;

/// Below the ports that Linux gives to connections (`ip_local_port_range`).
const PORTS: Range<u16> = 15_000..32_000;

/// How many ports a process reserves at once.
const BLOCK: u16 = 50;

/// A port on loopback that is free, and that no other test gets while this process runs.
///
/// # Panics
///
/// When the machine has none.
pub fn free_port() -> u16 {
    static RESERVED: Mutex<Reserved> = Mutex::new(Reserved::new());
    RESERVED.lock().take()
}

/// Several ports, as [`free_port`] gives them.
///
/// # Panics
///
/// When the machine has too few.
pub fn free_ports(count: usize) -> Vec<u16> {
    (0..count).map(|_| free_port()).collect()
}

/// The blocks of ports that belong to one process.
struct Reserved {
    /// A UDP socket on its first port reserves a block: it is in no server's way, and ends with the process.
    blocks: Vec<UdpSocket>,
    unused: Range<u16>,
}

impl Reserved {
    const fn new() -> Self {
        Self {
            blocks: Vec::new(),
            unused: 0..0,
        }
    }

    fn take(&mut self) -> u16 {
        loop {
            if let Some(port) = self.unused.find(|port| is_free(*port)) {
                return port;
            }
            let reserve = |port| Some((port, UdpSocket::bind((Ipv4Addr::LOCALHOST, port)).ok()?));
            let block = PORTS.step_by(BLOCK.into()).find_map(reserve);
            let (first, socket) = block.expect("free ports on loopback");
            self.blocks.push(socket);
            self.unused = first..first + BLOCK;
        }
    }
}

/// Binds the port without listening. A process that another thread starts just now inherits the socket for a moment,
/// and with `SO_REUSEADDR` only one that listens keeps the server out (socket(7)).
fn is_free(port: u16) -> bool {
    let socket = TcpSocket::new_v4().expect("a socket");
    socket.set_reuseaddr(true).expect("an option of a socket");
    socket.bind((Ipv4Addr::LOCALHOST, port).into()).is_ok()
}

#[cfg(test)]
mod tests {
    use std::{collections::HashSet, net::TcpListener};

    use super::*;

    #[test]
    fn no_port_is_given_twice_although_nothing_listens() {
        let mut of_another_process = Reserved::new();
        let ports = (0..500).flat_map(|_| [free_port(), of_another_process.take()]);
        assert_eq!(ports.collect::<HashSet<_>>().len(), 1000);
    }

    #[test]
    fn a_port_with_a_server_is_not_free() {
        let port = free_port();
        let _server = TcpListener::bind((Ipv4Addr::LOCALHOST, port)).expect("a free port");
        assert!(!is_free(port));
    }
}
