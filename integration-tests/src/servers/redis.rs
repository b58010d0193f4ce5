//! A private Redis or Valkey server.

use std::{
    io::{Read, Write},
    net::TcpStream,
    ops::RangeInclusive,
    path::PathBuf,
    process::{Command, Stdio},
    sync::Arc,
    time::{Duration, Instant},
};

use tempfile::TempDir;

use super::{Shared, free_port};
use crate::{clock::ShiftedClock, process::Process};

/// The environment variable that names the server program. The default is `redis-server`.
pub const PROGRAM: &str = "DISTLOCK_TEST_REDIS_SERVER";

/// A server on a free port on loopback, with its data in a temporary directory.
///
/// It is killed when it is dropped.
#[derive(Debug)]
pub struct RedisServer {
    port: u16,
    directory: TempDir,
    /// The contents of `sentinel.conf`, if this is a Sentinel.
    sentinel: Option<String>,
    options: Vec<String>,
    environment: Vec<(&'static str, PathBuf)>,
    process: Option<Process>,
}

impl RedisServer {
    /// A server without persistence.
    pub fn start() -> Self {
        Self::with(&[])
    }

    /// A server that writes every change to its append-only file before it answers.
    pub fn durable() -> Self {
        Self::with(&["--appendonly", "yes", "--appendfsync", "always"])
    }

    /// A cluster node that has no slots and knows no other node.
    pub fn cluster_node() -> Self {
        Self::with(&["--cluster-enabled", "yes"])
    }

    /// A server with more options, such as `["--maxmemory", "100mb"]`.
    ///
    /// # Panics
    ///
    /// When the server does not start.
    pub fn with(options: &[&str]) -> Self {
        Self::create(None, options)
    }

    /// A Sentinel with this configuration, such as `sentinel monitor main 127.0.0.1 6379 1`.
    ///
    /// # Panics
    ///
    /// See [`RedisServer::with`].
    pub fn sentinel(config: &str) -> Self {
        Self::create(Some(config.to_owned()), &[])
    }

    fn create(sentinel: Option<String>, options: &[&str]) -> Self {
        let mut server = Self {
            port: free_port(),
            directory: tempfile::tempdir().expect("a temporary directory"),
            sentinel,
            options: options.iter().map(|option| (*option).to_owned()).collect(),
            environment: Vec::new(),
            process: None,
        };
        server.launch();
        server
    }

    /// Returns a server that concurrent tests of this process share.
    pub fn shared() -> Arc<Self> {
        static SHARED: Shared<RedisServer> = Shared::new();
        SHARED.get_or_start(Self::start)
    }

    /// Restarts the server with its data, and makes it use `clock` from now on.
    pub fn restart_with_clock(&mut self, clock: &ShiftedClock) {
        self.environment = clock.environment().into();
        self.launch();
    }

    /// The port on loopback.
    pub fn port(&self) -> u16 {
        self.port
    }

    /// `127.0.0.1:PORT`.
    pub fn address(&self) -> String {
        format!("127.0.0.1:{}", self.port)
    }

    /// `redis://127.0.0.1:PORT`.
    pub fn url(&self) -> String {
        format!("redis://{}", self.address())
    }

    /// The server's process ID.
    ///
    /// # Panics
    ///
    /// When the server is not running.
    pub fn pid(&self) -> u32 {
        let process = self.process.as_ref().expect("a running server");
        process.pid().as_raw_nonzero().get().unsigned_abs()
    }

    /// The data directory, which also has the Unix socket `redis.sock`.
    pub fn directory(&self) -> PathBuf {
        self.directory.path().to_owned()
    }

    /// Sends one command on a new connection, and returns the reply as a string: one line per array element, `(nil)`
    /// for null, and `ERR …` for an error.
    ///
    /// # Panics
    ///
    /// When the server does not answer within ten seconds.
    pub fn command(&self, parts: &[&str]) -> String {
        self.try_command(parts).expect("the server replies")
    }

    /// Like [`RedisServer::command`], for a server that may be down.
    ///
    /// # Errors
    ///
    /// When the server does not answer within ten seconds.
    pub fn try_command(&self, parts: &[&str]) -> std::io::Result<String> {
        read_reply(&mut self.try_open(parts)?)
    }

    /// Sends one command, such as SUBSCRIBE, on a new connection, and returns that connection.
    ///
    /// # Panics
    ///
    /// When the server cannot be reached.
    pub fn open(&self, parts: &[&str]) -> TcpStream {
        self.try_open(parts).expect("a connection to the server")
    }

    fn try_open(&self, parts: &[&str]) -> std::io::Result<TcpStream> {
        let mut stream = TcpStream::connect(self.address())?;
        stream.set_read_timeout(Some(Duration::from_secs(10)))?;
        let mut request = format!("*{}\r\n", parts.len());
        for part in parts {
            request.push_str(&format!("${}\r\n{part}\r\n", part.len()));
        }
        stream.write_all(request.as_bytes())?;
        Ok(stream)
    }

    /// A field of INFO, such as `total_commands_processed`; empty when there is none.
    pub fn info(&self, field: &str) -> String {
        self.command(&["INFO", "everything"])
            .lines()
            .find_map(|line| line.strip_prefix(field)?.strip_prefix(':'))
            .unwrap_or_default()
            .to_owned()
    }

    /// Whether the server has this major version or a later one. Otherwise this prints that a test leaves `feature` out.
    pub fn has_version(&self, major: u32, feature: &str) -> bool {
        super::has_version("Redis", &self.info("redis_version"), major, feature)
    }

    /// Assigns slots to this cluster node.
    ///
    /// # Panics
    ///
    /// When the node refuses them.
    pub fn add_slots(&self, slots: RangeInclusive<u16>) {
        let slots = Vec::from_iter(slots.map(|slot| slot.to_string()));
        let command = ["CLUSTER", "ADDSLOTS"]
            .into_iter()
            .chain(slots.iter().map(String::as_str));
        assert_eq!(self.command(&Vec::from_iter(command)), "OK");
    }

    /// How often clients called `command`, in lower case, since the start or CONFIG RESETSTAT.
    pub fn calls(&self, command: &str) -> u64 {
        self.info(&format!("cmdstat_{command}"))
            .split(',')
            .find_map(|part| part.strip_prefix("calls=")?.parse().ok())
            .unwrap_or(0)
    }

    /// The names of all keys that match a pattern.
    pub fn keys(&self, pattern: &str) -> Vec<String> {
        let reply = self.command(&["KEYS", pattern]);
        reply.lines().map(str::to_owned).collect()
    }

    /// The server's process, unless it was killed.
    pub fn process(&self) -> Option<&Process> {
        self.process.as_ref()
    }

    /// Pauses the server (SIGSTOP).
    pub fn pause(&self) {
        if let Some(process) = &self.process {
            process.pause();
        }
    }

    /// Resumes the server (SIGCONT).
    pub fn resume(&self) {
        if let Some(process) = &self.process {
            process.resume();
        }
    }

    /// Kills the server (SIGKILL).
    pub fn kill(&mut self) {
        if let Some(mut process) = self.process.take() {
            process.kill();
        }
    }

    /// Starts or restarts the server with the same port and files.
    pub fn launch(&mut self) {
        self.launch_with(&[]);
    }

    /// Shuts the server down gracefully (SIGTERM): it waits for its replicas and saves its data.
    pub fn terminate(&mut self) {
        if let Some(mut process) = self.process.take() {
            process.terminate();
        }
    }

    /// Restarts a cluster's node with the same files on another port. It keeps its bus port, at which the other nodes find it.
    /// That needs `cluster-port`, which Redis 6.2 lacks.
    pub fn launch_on_new_port(&mut self) {
        if !self.options.iter().any(|it| it == "--cluster-port") {
            let bus = self.port + super::ports::BUS_OFFSET;
            self.options
                .extend(["--cluster-port".to_owned(), bus.to_string()]);
        }
        self.port = free_port();
        self.launch();
    }

    /// Like [`RedisServer::launch`], with more options for this start only.
    pub fn launch_with(&mut self, options: &[&str]) {
        self.kill();
        let program = std::env::var(PROGRAM).unwrap_or_else(|_| "redis-server".to_owned());
        let directory = self.directory.path();
        let mut command = Command::new(program);
        if let Some(config) = &self.sentinel {
            let file = directory.join("sentinel.conf");
            // Sentinel persists its state in this file, so keep it across restarts.
            if !file.exists() {
                std::fs::write(&file, config).expect("the configuration is written");
            }
            command.arg(file).arg("--sentinel");
        }
        command
            .args(["--port", &self.port.to_string(), "--bind", "127.0.0.1"])
            .args(["--save", "", "--appendonly", "no", "--maxclients", "20000"])
            .args(["--repl-diskless-sync-delay", "0"])
            .args([
                "--unixsocket",
                &directory.join("redis.sock").to_string_lossy(),
            ])
            .arg("--dir")
            .arg(directory)
            .args(&self.options)
            .args(options)
            .envs(self.environment.iter().map(|(name, value)| (name, value)))
            .stdout(Stdio::null());
        self.process = Some(Process::start(&mut command));
        self.wait_until_ready();
    }

    /// Kills the server, and restarts it with the data that was on disk.
    pub fn restart(&mut self) {
        self.launch();
    }

    /// Kills the server, deletes its files, and restarts it.
    pub fn restart_empty(&mut self) {
        self.kill();
        for entry in std::fs::read_dir(self.directory.path()).expect("the directory") {
            let path = entry.expect("an entry of the directory").path();
            if path.is_dir() {
                std::fs::remove_dir_all(path).expect("the directory is removed");
            } else {
                std::fs::remove_file(path).expect("the file is removed");
            }
        }
        self.launch();
    }

    fn wait_until_ready(&mut self) {
        let begin = Instant::now();
        loop {
            match self.try_command(&["PING"]) {
                Ok(reply) if !reply.starts_with("ERR LOADING") => return,
                _ => {}
            }
            if let Some(process) = &mut self.process
                && let Ok(Some(status)) = process.child().try_wait()
            {
                panic!("the server exited: {status}");
            }
            assert!(
                begin.elapsed() < Duration::from_secs(30),
                "the server did not start in time"
            );
            std::thread::sleep(Duration::from_millis(10));
        }
    }
}

fn read_reply(stream: &mut impl Read) -> std::io::Result<String> {
    let mut line = Vec::new();
    let mut byte = [0];
    while !line.ends_with(b"\r\n") {
        stream.read_exact(&mut byte)?;
        line.push(byte[0]);
    }
    let line = String::from_utf8_lossy(&line[..line.len() - 2]).into_owned();
    let (kind, rest) = line.split_at(1);
    let length: i64 = rest.parse().unwrap_or(0);
    match kind {
        "$" if length >= 0 => {
            let mut bulk = vec![0; length as usize + 2];
            stream.read_exact(&mut bulk)?;
            bulk.truncate(length as usize);
            Ok(String::from_utf8_lossy(&bulk).into_owned())
        }
        "*" if length >= 0 => {
            let parts: Result<Vec<_>, _> = (0..length).map(|_| read_reply(stream)).collect();
            Ok(parts?.join("\n"))
        }
        "$" | "*" => Ok("(nil)".to_owned()),
        "-" => Ok(format!("ERR {rest}")),
        _ => Ok(rest.to_owned()),
    }
}
