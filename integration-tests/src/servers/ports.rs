//! Ports for servers. No two tests get the same one, in one process or across processes, so a port stays free
//! while its server starts or is down.

use std::{
    net::{Ipv4Addr, UdpSocket},
    ops::Range,
};

use parking_lot::Mutex;
use tokio::net::TcpSocket;

/// These and their cluster bus ports are below Linux's ephemeral ports (`ip_local_port_range`).
const PORTS: Range<u16> = 12_000..12_000 + BUS_OFFSET;

/// A Redis cluster node also listens this far above its port. Before 7.0, that cannot be changed (redis.conf).
pub(super) const BUS_OFFSET: u16 = 10_000;

/// How many ports a process reserves at once.
const BLOCK: u16 = 50;

/// Returns a free loopback port that no other test gets while this process runs.
///
/// # Panics
///
/// When no port is free.
pub fn free_port() -> u16 {
    static ALLOCATOR: Mutex<PortAllocator> = Mutex::new(PortAllocator::new());
    ALLOCATOR.lock().take()
}

/// Returns `count` ports from [`free_port`].
///
/// # Panics
///
/// When too few ports are free.
pub fn free_ports(count: usize) -> Vec<u16> {
    (0..count).map(|_| free_port()).collect()
}

/// The blocks of ports that belong to one process.
struct PortAllocator {
    /// A UDP socket on a block's first port reserves the block. It does not conflict with TCP servers, and closes when
    /// the process exits.
    blocks: Vec<UdpSocket>,
    unused: Range<u16>,
}

impl PortAllocator {
    const fn new() -> Self {
        Self {
            blocks: Vec::new(),
            unused: 0..0,
        }
    }

    fn take(&mut self) -> u16 {
        loop {
            if let Some(port) = self
                .unused
                .find(|port| is_free(*port) && is_free(port + BUS_OFFSET))
            {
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

/// Probes the port by binding without listening. A child that another thread is spawning briefly inherits the socket,
/// and with `SO_REUSEADDR` only a listening socket would block the server (socket(7)).
fn is_free(port: u16) -> bool {
    let socket = TcpSocket::new_v4().expect("a socket");
    socket.set_reuseaddr(true).expect("SO_REUSEADDR is set");
    socket.bind((Ipv4Addr::LOCALHOST, port).into()).is_ok()
}

#[cfg(test)]
mod tests {
    use std::{collections::HashSet, net::TcpListener};

    use super::*;

    #[test]
    fn free_port_never_returns_a_port_twice() {
        let mut other_process = PortAllocator::new();
        let ports = (0..500).flat_map(|_| [free_port(), other_process.take()]);
        assert_eq!(ports.collect::<HashSet<_>>().len(), 1000);
    }

    #[test]
    fn is_free_detects_listener() {
        let port = free_port();
        let _server = TcpListener::bind((Ipv4Addr::LOCALHOST, port)).expect("a free port");
        assert!(!is_free(port));
    }
}
