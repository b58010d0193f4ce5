//! A private Postgres server.

use std::{
    ffi::OsString,
    fs,
    os::unix::process::CommandExt,
    path::{Path, PathBuf},
    process::{Command, Stdio},
    sync::{Arc, LazyLock, OnceLock},
    time::{Duration, Instant},
};

use rustix::process::{Pid, Signal, kill_process};
use sqlx::{
    AssertSqlSafe, ConnectOptions, Connection, Decode, PgConnection, Postgres, Row, Type,
    postgres::{PgConnectOptions, PgRow},
};
use tempfile::TempDir;

use super::{Shared, free_port};
use crate::{clock::ShiftedClock, preload::Library, process::Process};

/// The environment variable that names the directory of the server's programs. The default is the newest version
/// that Debian has installed.
pub const BINARIES: &str = "DISTLOCK_TEST_POSTGRES_BIN";

/// A server on a free port on loopback, with its data in a temporary directory.
///
/// Postgres refuses to run as root, so under root it runs as `postgres` or `nobody`. The server is killed on drop.
#[derive(Debug)]
pub struct PostgresServer {
    port: u16,
    directory: TempDir,
    options: Vec<String>,
    environment: Vec<(&'static str, PathBuf)>,
    process: Option<Process>,
}

impl PostgresServer {
    /// A server with fsync off, for tests that do not crash the machine.
    pub fn start() -> Self {
        Self::with(&[])
    }

    /// A server with more settings, such as `["max_connections=20"]`.
    ///
    /// # Panics
    ///
    /// When the server does not start.
    pub fn with(settings: &[&str]) -> Self {
        let directory = server_tempdir();
        copy_cluster(template(), &directory.path().join("data"));
        Self::start_in(directory, settings)
    }

    /// Starts a server from its own `initdb`. All other servers are copies of one cluster.
    ///
    /// # Panics
    ///
    /// See [`PostgresServer::with`].
    pub fn unrelated() -> Self {
        let directory = server_tempdir();
        init_cluster(&directory.path().join("data"));
        Self::start_in(directory, &[])
    }

    fn start_in(directory: TempDir, settings: &[&str]) -> Self {
        let mut server = Self {
            port: free_port(),
            directory,
            options: settings
                .iter()
                .map(|setting| (*setting).to_owned())
                .collect(),
            environment: Vec::new(),
            process: None,
        };
        server.launch();
        server
    }

    /// Starts an asynchronous standby from a base backup of this server.
    ///
    /// # Panics
    ///
    /// When the backup fails, or the standby does not start.
    pub fn standby(&self) -> Self {
        self.standby_at(free_port())
    }

    /// Like [`PostgresServer::standby`], on the given port.
    ///
    /// # Panics
    ///
    /// When the backup fails, or the standby does not start.
    pub fn standby_at(&self, port: u16) -> Self {
        let directory = server_tempdir();
        let done = program("pg_basebackup")
            .arg("-D")
            .arg(directory.path().join("data"))
            .args(["-h", "127.0.0.1", "-p", &self.port.to_string()])
            .args(["-U", "postgres", "-c", "fast", "-R", "--no-sync"])
            .status()
            .expect("pg_basebackup runs");
        assert!(done.success(), "pg_basebackup failed: {done}");
        let mut standby = Self {
            port,
            directory,
            options: self.options.clone(),
            process: None,
            environment: Vec::new(),
        };
        standby.launch();
        standby
    }

    /// Promotes this standby. Uses `pg_ctl`, because WAL replay could cancel an SQL statement.
    ///
    /// # Panics
    ///
    /// When the promotion fails.
    pub fn promote(&self) {
        let mut promote = program("pg_ctl");
        promote.args(["promote", "--silent", "-D"]).arg(self.data());
        let done = promote.status().expect("pg_ctl runs");
        assert!(done.success(), "pg_ctl promote failed: {done}");
    }

    /// Restarts the server with its data, and makes it use `clock` from now on.
    pub fn restart_with_clock(&mut self, clock: &ShiftedClock) {
        self.environment = clock.environment().into();
        self.launch();
    }

    /// Returns a server that concurrent tests of this process share.
    pub fn shared() -> Arc<Self> {
        static SHARED: Shared<PostgresServer> = Shared::new();
        SHARED.get_or_start(|| Self::with(&["max_connections=500"]))
    }

    /// Whether the server has this major version or a later one. Otherwise this prints that a test leaves `feature` out.
    pub fn has_version(&self, major: u32, feature: &str) -> bool {
        super::has_version(
            "Postgres",
            self.psql("SHOW server_version").trim(),
            major,
            feature,
        )
    }

    /// The port on loopback.
    pub fn port(&self) -> u16 {
        self.port
    }

    /// `127.0.0.1:PORT`.
    pub fn address(&self) -> String {
        format!("127.0.0.1:{}", self.port)
    }

    /// The URL of the database `postgres`, for the superuser.
    pub fn url(&self) -> String {
        self.url_of("postgres", "postgres")
    }

    /// The URL of a database for a role. No password is needed.
    pub fn url_of(&self, role: &str, database: &str) -> String {
        format!("postgres://{role}@{}/{database}", self.address())
    }

    /// Reads the server's log, including that of earlier starts.
    pub fn log(&self) -> String {
        let log = fs::read(self.directory.path().join("log")).expect("the server's log");
        String::from_utf8_lossy(&log).into_owned()
    }

    /// The data directory, which also has `pg_hba.conf`.
    pub fn data(&self) -> PathBuf {
        self.directory.path().join("data")
    }

    /// Writes a file to the data directory, readable only by the server's user.
    pub fn write(&self, name: &str, contents: &[u8]) {
        let path = self.data().join(name);
        fs::write(&path, contents).expect("the file is written");
        let mode = std::os::unix::fs::PermissionsExt::from_mode(0o600);
        fs::set_permissions(&path, mode).expect("chmod");
        if let Some((user, group)) = unprivileged_user() {
            std::os::unix::fs::chown(&path, Some(user), Some(group)).expect("chown");
        }
    }

    /// Connects as superuser, without any proxy.
    pub async fn admin(&self) -> PgConnection {
        self.connect("postgres").await
    }

    /// Connects to a database as superuser, with the server's timeouts disabled.
    pub async fn connect(&self, database: &str) -> PgConnection {
        let options: PgConnectOptions = self.url_of("postgres", database).parse().expect("a URL");
        options
            .application_name("admin")
            .options([
                ("statement_timeout", "0"),
                ("lock_timeout", "0"),
                ("idle_session_timeout", "0"),
                ("idle_in_transaction_session_timeout", "0"),
            ])
            .disable_statement_logging()
            .connect()
            .await
            .expect("the superuser connects")
    }

    /// Runs statements as superuser, and returns all their rows.
    ///
    /// # Panics
    ///
    /// When a statement fails.
    pub async fn sql(&self, statements: &str) -> Vec<PgRow> {
        let mut connection = self.admin().await;
        let rows = sqlx::raw_sql(AssertSqlSafe(statements))
            .fetch_all(&mut connection)
            .await
            .expect("the statements run");
        connection.close().await.expect("the connection closes");
        rows
    }

    /// Runs a statement with `psql` as superuser and returns its output.
    ///
    /// # Panics
    ///
    /// When the statement fails.
    pub fn psql(&self, statement: &str) -> String {
        let mut psql = program("psql");
        let output = psql.args(["-XAtc", statement, &self.url()]).output();
        let output = output.expect("psql runs");
        assert!(output.status.success(), "{statement}: {output:?}");
        String::from_utf8_lossy(&output.stdout).trim().to_owned()
    }

    /// Changes a setting with `ALTER SYSTEM` and waits until new sessions have it.
    pub fn configure(&self, name: &str, value: &str) {
        self.psql(&format!("ALTER SYSTEM SET {name} = '{value}'"));
        self.psql("SELECT pg_reload_conf()");
        super::until("the setting is in effect", || {
            self.psql(&format!("SHOW {name}")) == value
        });
    }

    /// Sets `synchronous_standby_names` and waits until commits obey it. With `""`, they wait for no standby.
    pub fn set_synchronous_standbys(&self, names: &str) {
        self.configure("synchronous_standby_names", names);
        // Commits read a flag that the checkpointer updates when it reloads the configuration
        // (`SyncRepUpdateSyncStandbysDefined`). It does so before it starts a checkpoint.
        self.psql("CHECKPOINT");
    }

    /// Runs a statement, and returns the first column of its first row.
    pub async fn value<T>(&self, statement: &str) -> T
    where
        T: for<'r> Decode<'r, Postgres> + Type<Postgres>,
    {
        self.sql(statement).await[0].try_get(0).expect("a value")
    }

    /// The server's process, unless it was killed.
    pub fn process(&self) -> Option<&Process> {
        self.process.as_ref()
    }

    /// Pauses the server and its child processes (SIGSTOP).
    pub fn pause(&self) {
        self.signal_all(Signal::STOP);
    }

    /// Resumes the server and its child processes (SIGCONT).
    pub fn resume(&self) {
        self.signal_all(Signal::CONT);
    }

    /// Kills the server and its child processes (SIGKILL).
    pub fn kill(&mut self) {
        self.signal_all(Signal::KILL);
        if let Some(mut process) = self.process.take() {
            process.kill();
            // A killed server leaks its shared memory segment, and after 4,096 leaks Postgres can no longer start.
            if let Some(segment) = self.segment() {
                let _ = Command::new("ipcrm").args(["-m", &segment]).output();
            }
        }
    }

    /// Performs a fast shutdown, which disconnects clients and rolls back their transactions.
    pub fn stop(&mut self) {
        if let Some(mut process) = self.process.take() {
            process.signal(Signal::INT);
            process.wait().expect("the server exits");
        }
    }

    /// Starts or restarts the server with the same port and data, and waits until it is ready.
    pub fn launch(&mut self) {
        self.launch_without_waiting();
        self.wait_until_ready();
    }

    /// Like [`PostgresServer::launch`], but returns immediately.
    pub fn launch_without_waiting(&mut self) {
        self.kill();
        let _ = fs::remove_file(self.data().join("postmaster.pid"));
        let log = fs::OpenOptions::new()
            .create(true)
            .append(true)
            .open(self.directory.path().join("log"))
            .expect("the server's log");
        let mut command = program("postgres");
        command
            .arg("-D")
            .arg(self.data())
            .args(["-p", &self.port.to_string()])
            .args(["-c", "listen_addresses=127.0.0.1"])
            .args(["-c", "unix_socket_directories="])
            .args(["-c", "log_line_prefix=%m [%p] %a "])
            .args(["-c", "lc_messages=C"])
            .args(["-c", "fsync=off"])
            // Use the data directory, because a killed server would leak its files in /dev/shm.
            .args(["-c", "dynamic_shared_memory_type=mmap"])
            .envs(self.environment.iter().map(|(name, value)| (name, value)))
            .stdout(Stdio::null())
            .stderr(log);
        for option in &self.options {
            command.args(["-c", option]);
        }
        // Benchmarks use release builds, and must measure an unmodified server.
        if cfg!(debug_assertions) {
            command.env("LD_PRELOAD", self.libraries());
        }
        self.process = Some(Process::start(&mut command));
    }

    /// The value of `LD_PRELOAD`: the shifted clock, if any, and the library that keeps Postgres from starving other
    /// tests.
    fn libraries(&self) -> OsString {
        static ONE_SESSION: LazyLock<Library> =
            LazyLock::new(|| Library::compile(include_str!("one_session.c")));
        let file = self.directory.path().join("one_session.so");
        if !file.exists() {
            ONE_SESSION.write(&file);
        }
        let others = self.environment.iter();
        let others = others.filter_map(|(name, path)| (*name == "LD_PRELOAD").then_some(path));
        std::env::join_paths(others.chain([&file])).expect("paths without a colon")
    }

    /// Waits until the server accepts connections.
    pub fn wait_until_ready(&mut self) {
        let begin = Instant::now();
        while !self.is_ready() {
            if let Some(process) = &mut self.process
                && let Ok(Some(status)) = process.child().try_wait()
            {
                panic!("the server exited: {status}\n{}", self.log());
            }
            assert!(
                begin.elapsed() < Duration::from_secs(60),
                "the server did not start in time\n{}",
                self.log()
            );
            std::thread::sleep(Duration::from_millis(5));
        }
    }

    /// Reads the status from `postmaster.pid`, as `pg_ctl` does.
    fn is_ready(&self) -> bool {
        self.lock_file(8).is_some_and(|status| status == "ready")
    }

    /// The ID of the server's System V shared memory segment.
    fn segment(&self) -> Option<String> {
        self.lock_file(7)
    }

    /// The last word of a line of `postmaster.pid`. Postgres' `pidfile.h` defines the line numbers.
    fn lock_file(&self, line: usize) -> Option<String> {
        let file = fs::read_to_string(self.data().join("postmaster.pid")).ok()?;
        let word = file.lines().nth(line - 1)?.split_whitespace().last()?;
        Some(word.to_owned())
    }

    fn signal_all(&self, signal: Signal) {
        let Some(process) = &self.process else {
            return;
        };
        let server = process.pid();
        let list = format!("/proc/{server}/task/{server}/children");
        let children = fs::read_to_string(list).unwrap_or_default();
        process.signal(signal);
        for child in children.split_whitespace() {
            if let Some(pid) = child.parse().ok().and_then(Pid::from_raw) {
                let _ = kill_process(pid, signal);
            }
        }
    }
}

impl Drop for PostgresServer {
    fn drop(&mut self) {
        self.kill();
    }
}

/// Builds a command that runs a Postgres program as a non-root user.
pub(super) fn program(name: &str) -> Command {
    let mut command = Command::new(binaries().join(name));
    drop_privileges(&mut command);
    command
}

/// Postgres and PgBouncer refuse to run as root.
pub(super) fn drop_privileges(command: &mut Command) {
    if let Some((user, group)) = unprivileged_user() {
        command.uid(user).gid(group);
    }
    // That user may have no access to the current directory.
    command.current_dir("/");
}

/// Creates a temporary directory that belongs to the servers' user.
pub(super) fn server_tempdir() -> TempDir {
    let directory = tempfile::tempdir().expect("a temporary directory");
    if let Some((user, group)) = unprivileged_user() {
        std::os::unix::fs::chown(directory.path(), Some(user), Some(group)).expect("chown");
    }
    directory
}

/// The user and group to run as when the tests run as root.
fn unprivileged_user() -> Option<(u32, u32)> {
    if !rustix::process::geteuid().is_root() {
        return None;
    }
    let users = fs::read_to_string("/etc/passwd").expect("/etc/passwd");
    ["postgres", "nobody"].iter().find_map(|wanted| {
        let line = users
            .lines()
            .find(|line| line.split(':').next() == Some(wanted))?;
        let mut fields = line.split(':').skip(2);
        Some((fields.next()?.parse().ok()?, fields.next()?.parse().ok()?))
    })
}

/// The directory of the server's programs: [`BINARIES`], or the newest installed version from 14 on.
fn binaries() -> &'static Path {
    static FOUND: OnceLock<PathBuf> = OnceLock::new();
    FOUND.get_or_init(|| {
        if let Some(directory) = std::env::var_os(BINARIES) {
            return directory.into();
        }
        let versions = fs::read_dir("/usr/lib/postgresql").into_iter().flatten();
        versions
            .filter_map(|entry| {
                let path = entry.ok()?.path();
                let version: u32 = path.file_name()?.to_str()?.parse().ok()?;
                let binaries = path.join("bin");
                (version >= 14 && binaries.join("initdb").exists()).then_some((version, binaries))
            })
            .max()
            .map(|(_, binaries)| binaries)
            // On other distributions, rely on `PATH`.
            .unwrap_or_default()
    })
}

/// Returns an initialized data directory to copy for each server. It is cached in the target directory, so that
/// all test processes share it.
fn template() -> &'static Path {
    static TEMPLATE: OnceLock<PathBuf> = OnceLock::new();
    TEMPLATE.get_or_init(|| {
        let version = program("postgres").arg("--version").output();
        let version =
            String::from_utf8(version.expect("postgres runs").stdout).expect("valid UTF-8");
        let version = version.split_whitespace().nth(2).expect("a version");
        let template = crate::program::profile_directory().join(format!("postgres-{version}-data"));
        if !template.exists() {
            make_cluster(&template);
        }
        template
    })
}

fn make_cluster(at: &Path) {
    let directory = server_tempdir();
    let fresh = directory.path().join("data");
    init_cluster(&fresh);
    // Publish the template with an atomic rename. If another process wins the race, use its copy.
    let copy = at.with_file_name(format!("postgres-data-{}", std::process::id()));
    copy_cluster(&fresh, &copy);
    if fs::rename(&copy, at).is_err() {
        fs::remove_dir_all(&copy).expect("the copy is removed");
    }
}

fn init_cluster(at: &Path) {
    let done = program("initdb")
        .arg("-D")
        .arg(at)
        .args(["-U", "postgres", "-A", "trust", "-E", "UTF8", "--no-sync"])
        // Small WAL segments make the data directory faster to copy.
        .args(["--locale=C.UTF-8", "--wal-segsize=1"])
        .stdout(Stdio::null())
        .status()
        .expect("initdb runs");
    assert!(done.success(), "initdb failed: {done}");
}

fn copy_cluster(from: &Path, to: &Path) {
    let done = Command::new("cp").arg("-a").args([from, to]).status();
    let done = done.expect("cp runs");
    assert!(done.success(), "the cluster cannot be copied: {done}");
}

#[cfg(all(test, debug_assertions))]
mod tests {
    use super::*;

    #[test]
    fn drop_leaks_no_shared_memory() {
        let server = PostgresServer::start();
        let pid = server.process().expect("a running server").pid();
        let maps =
            fs::read_to_string(format!("/proc/{pid}/maps")).expect("the server's memory map");
        assert!(!maps.contains("/dev/shm/PostgreSQL"), "{maps}");
        let segment = server.segment().expect("a segment");
        let exists = || {
            let all = fs::read_to_string("/proc/sysvipc/shm").expect("all segments");
            all.lines()
                .any(|line| line.split_whitespace().nth(1) == Some(&segment))
        };
        assert!(exists());
        drop(server);
        crate::servers::until("the segment is removed", || !exists());
    }

    #[tokio::test]
    async fn setsid_override_creates_process_group_but_no_session() {
        let server = PostgresServer::start();
        let mut connection = server.admin().await;
        let pid = sqlx::query_scalar("SELECT pg_backend_pid()").fetch_one(&mut connection);
        let pid: i32 = pid.await.expect("a process id");
        let status = fs::read_to_string(format!("/proc/{pid}/stat")).expect("the process status");
        // The fifth field is the process group, the sixth the session (proc_pid_stat(5)).
        let fields: Vec<_> = status.split(' ').collect();
        assert_eq!(fields[4], pid.to_string());
        assert_ne!(fields[5], pid.to_string());
    }
}
