//! Private servers for tests. Each listens on a free loopback port, keeps its data in a temporary directory, and is
//! stopped on drop.

pub mod authority;
pub mod cluster;
pub mod etcd;
pub mod frontend;
pub mod mysql;
pub mod mysql_pair;
pub mod pair;
pub mod pgbouncer;
mod ports;
pub mod postgres;
pub mod redis;
pub mod sentinel;
pub mod tls;
pub mod zookeeper;

use std::{
    sync::{Arc, Mutex, PoisonError, Weak},
    thread::sleep,
    time::{Duration, Instant},
};

pub use self::ports::{free_port, free_ports};

/// A server that concurrent tests of one process share. It stops when the last of them drops it.
#[derive(Debug)]
pub struct Shared<T>(Mutex<Weak<T>>);

impl<T> Shared<T> {
    /// Creates an empty slot, for use in a `static`.
    #[expect(clippy::new_without_default, reason = "a static needs a const fn")]
    pub const fn new() -> Self {
        Self(Mutex::new(Weak::new()))
    }

    /// Returns the running server, or starts one with `start`.
    pub fn get_or_start(&self, start: impl FnOnce() -> T) -> Arc<T> {
        let mut shared = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        shared.upgrade().unwrap_or_else(|| {
            let server = Arc::new(start());
            *shared = Arc::downgrade(&server);
            server
        })
    }
}

/// Blocks the thread and polls a condition until it holds.
///
/// # Panics
///
/// After 60 s, with `what` in the message.
pub fn until(what: &str, mut holds: impl FnMut() -> bool) {
    let begin = Instant::now();
    while !holds() {
        assert!(
            begin.elapsed() < Duration::from_secs(60),
            "timed out waiting for: {what}"
        );
        sleep(Duration::from_millis(50));
    }
}

/// Whether `version` is at least `major`. Otherwise this prints that a test leaves `feature` out.
fn has_version(server: &str, version: &str, major: u32, feature: &str) -> bool {
    let found = version
        .split(['.', ' '])
        .next()
        .and_then(|it| it.parse::<u32>().ok());
    let has_version = found.expect("a version") >= major;
    if !has_version {
        // Unlike `eprintln!`, this is not captured when the test passes.
        let line = format!("left out: {server} {version} lacks {feature}\n");
        std::io::Write::write_all(&mut std::io::stderr(), line.as_bytes()).ok();
    }
    has_version
}
