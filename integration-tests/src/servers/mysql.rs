//! A private MariaDB or MySQL server.

use std::{
    fs,
    io::Read,
    net::TcpStream,
    path::{Path, PathBuf},
    process::{Command, Stdio},
    sync::{Arc, LazyLock},
};

use sqlx::{AssertSqlSafe, Connection, MySqlConnection, Row};
use tempfile::TempDir;

use super::{Shared, free_port, until};
use crate::{clock::ShiftedClock, process::Process};

/// The environment variable that names the server program. The default is Debian's `mariadbd`.
pub const SERVER: &str = "DISTLOCK_TEST_MYSQL_SERVER";

/// Runs at every start, also on replicas, so it stays out of the binary log.
const SETUP: &str = "SET sql_log_bin = 0;
CREATE DATABASE IF NOT EXISTS test;
CREATE USER IF NOT EXISTS admin;
GRANT ALL ON *.* TO admin WITH GRANT OPTION;
";

/// A server on a free port on loopback, with its data in a temporary directory. It is killed when it is dropped.
#[derive(Debug)]
pub struct MySqlServer {
    port: u16,
    directory: TempDir,
    /// Extra command-line options. Changes apply from the next start.
    pub(super) options: Vec<String>,
    environment: Vec<(&'static str, PathBuf)>,
    process: Option<Process>,
}

impl MySqlServer {
    /// A server with stock settings, except for a smaller redo log.
    pub fn start() -> Self {
        Self::with(&[])
    }

    /// A server with more options, such as `["--autocommit=0"]`.
    ///
    /// # Panics
    ///
    /// When the server does not start.
    pub fn with(options: &[&str]) -> Self {
        Self::with_environment(options, Vec::new())
    }

    /// Starts a server that uses `clock`.
    pub fn on(clock: &ShiftedClock) -> Self {
        Self::with_environment(&[], clock.environment().into())
    }

    /// Like [`MySqlServer::with`], with environment variables.
    pub fn with_environment(options: &[&str], environment: Vec<(&'static str, PathBuf)>) -> Self {
        static TEMPLATE: LazyLock<PathBuf> = LazyLock::new(template);
        let directory = tempfile::tempdir().expect("a temporary directory");
        copy(&TEMPLATE, &directory.path().join("data"));
        Self::start_in(directory, options, environment)
    }

    /// Starts another server from a snapshot of this one's files.
    pub(super) fn snapshot(&self, options: &[&str]) -> Self {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let data = directory.path().join("data");
        self.process.iter().for_each(Process::pause);
        copy(&self.directory.path().join("data"), &data);
        self.process.iter().for_each(Process::resume);
        // MySQL keeps the server's UUID there; MariaDB has no such file.
        let _ = fs::remove_file(data.join("auto.cnf"));
        Self::start_in(directory, options, Vec::new())
    }

    fn start_in(
        directory: TempDir,
        options: &[&str],
        environment: Vec<(&'static str, PathBuf)>,
    ) -> Self {
        fs::write(directory.path().join("setup.sql"), SETUP).expect("a file");
        let mut server = Self {
            port: free_port(),
            directory,
            options: options.iter().map(|&option| option.to_owned()).collect(),
            environment,
            process: None,
        };
        server.launch();
        server
    }

    /// Returns a server that concurrent tests of this process share.
    pub fn shared() -> Arc<Self> {
        static SHARED: Shared<MySqlServer> = Shared::new();
        SHARED.get_or_start(|| Self::with(&["--max-connections=500"]))
    }

    /// Whether the server program is MariaDB's.
    pub fn is_mariadb() -> bool {
        VERSION.contains("MariaDB")
    }

    /// `127.0.0.1:PORT`.
    pub fn address(&self) -> String {
        format!("127.0.0.1:{}", self.port)
    }

    /// The server's TCP port.
    pub fn port(&self) -> u16 {
        self.port
    }

    /// The path of the server's Unix socket.
    pub fn socket(&self) -> String {
        self.directory.path().join("socket").display().to_string()
    }

    /// The URL of the database `test`, for an administrator.
    pub fn url(&self) -> String {
        format!("mysql://admin@{}/test", self.address())
    }

    /// Connects as administrator, without any proxy.
    pub async fn admin(&self) -> MySqlConnection {
        let connection = MySqlConnection::connect(&self.url()).await;
        connection.expect("the administrator connects")
    }

    /// Runs statements as administrator, and returns the first column of all their rows.
    ///
    /// # Panics
    ///
    /// When a statement fails.
    pub async fn sql(&self, statements: &str) -> Vec<String> {
        let mut connection = self.admin().await;
        let rows = sqlx::raw_sql(AssertSqlSafe(statements)).fetch_all(&mut connection);
        let rows = rows.await.expect(statements);
        connection.close().await.expect("the connection closes");
        let first = rows.iter().map(|row| row.try_get_unchecked(0));
        first.collect::<Result<_, _>>().expect("valid UTF-8")
    }

    /// The number that a statement returns.
    pub async fn number(&self, statement: &str) -> i64 {
        self.sql(statement).await[0].parse().expect("a number")
    }

    /// A global status variable.
    pub async fn status(&self, name: &str) -> u64 {
        let show = sqlx::raw_sql(AssertSqlSafe(format!("SHOW GLOBAL STATUS LIKE '{name}'")));
        let mut connection = self.admin().await;
        let row = show.fetch_one(&mut connection).await.expect(name);
        // Dropping it would count toward `Aborted_clients`.
        connection.close().await.expect("the connection closes");
        row.get_unchecked::<String, _>(1).parse().expect("a number")
    }

    /// Kills the connections of all other clients, and returns how many there were.
    pub async fn end_sessions(&self) -> u64 {
        let others = "SELECT ID FROM information_schema.PROCESSLIST WHERE DB IS NOT NULL AND ID <> CONNECTION_ID()";
        let (mut admin, mut ended) = (self.admin().await, 0);
        let ids = sqlx::raw_sql(others).fetch_all(&mut admin).await;
        for row in ids.expect("the sessions") {
            let id: String = row.get_unchecked(0);
            // The session may have closed since it was listed.
            let killed = sqlx::raw_sql(AssertSqlSafe(format!("KILL {id}")));
            ended += u64::from(killed.execute(&mut admin).await.is_ok());
        }
        ended
    }

    /// The last lines of the server's error log.
    pub(super) fn log_tail(&self) -> String {
        let log = fs::read_to_string(self.directory.path().join("error.log")).unwrap_or_default();
        let lines = Vec::from_iter(log.lines());
        lines[lines.len().saturating_sub(40)..].join("\n")
    }

    /// The server's process, unless it was killed.
    pub fn process(&self) -> Option<&Process> {
        self.process.as_ref()
    }

    /// Kills the server (SIGKILL).
    pub fn kill(&mut self) {
        self.process = None;
    }

    /// Shuts the server down gracefully.
    pub fn stop(&mut self) {
        if let Some(mut process) = self.process.take() {
            process.terminate();
        }
    }

    /// Restarts the server with `innodb_read_only`.
    pub fn restart_read_only(&mut self) {
        self.stop();
        // The setup has already run, and would fail on a read-only server.
        fs::write(self.directory.path().join("setup.sql"), "").expect("a file");
        self.options.push("--innodb-read-only".to_owned());
        self.launch();
    }

    /// Starts or restarts the server with the same port and data, and waits until it is ready.
    pub fn launch(&mut self) {
        self.kill();
        let path = |name: &str| self.directory.path().join(name).display().to_string();
        let mut command = server(Path::new(&path("data")));
        command
            .args(["--bind-address=127.0.0.1", &format!("--port={}", self.port)])
            .arg(format!("--socket={}", self.socket()))
            .arg(format!("--tmpdir={}", path("")))
            .arg(format!("--init-file={}", path("setup.sql")))
            .arg(format!("--log-error={}", path("error.log")))
            // MySQL would listen on a second, fixed port.
            .arg("--loose-mysqlx=OFF")
            .args(&self.options)
            .envs(self.environment.iter().map(|(name, value)| (name, value)));
        let mut process = Process::start(&mut command);
        until("the server answers", || {
            if let Ok(Some(status)) = process.child().try_wait() {
                let log = fs::read_to_string(path("error.log")).unwrap_or_default();
                panic!("the server exited: {status}\n{log}");
            }
            // The server sends its greeting only after it has run the setup.
            TcpStream::connect(self.address()).is_ok_and(|mut it| it.read_exact(&mut [0]).is_ok())
        });
        self.process = Some(process);
    }
}

static PROGRAM: LazyLock<PathBuf> = LazyLock::new(|| {
    let debian = Path::new("/usr/sbin/mariadbd");
    let default = if debian.exists() {
        debian
    } else {
        Path::new("mariadbd")
    };
    std::env::var_os(SERVER).map_or(default.into(), PathBuf::from)
});

static VERSION: LazyLock<String> = LazyLock::new(|| {
    let output = Command::new(&*PROGRAM)
        .args(["--no-defaults", "--version"])
        .output();
    let output = String::from_utf8(output.expect("the server runs").stdout).expect("valid UTF-8");
    output
        .split_whitespace()
        .nth(2)
        .expect("a version")
        .to_owned()
});

fn server(data: &Path) -> Command {
    let mut command = Command::new(&*PROGRAM);
    common_options(&mut command, data);
    // Without this option, the server refuses to run as root.
    if rustix::process::geteuid().is_root() {
        command.arg("--user=root");
    }
    command
}

fn common_options(command: &mut Command, data: &Path) {
    // A small redo log makes the data directory faster to copy.
    let redo_log = if MySqlServer::is_mariadb() {
        "--innodb-log-file-size=16M"
    } else {
        "--loose-innodb-redo-log-capacity=32M"
    };
    command
        .args(["--no-defaults", &format!("--datadir={}", data.display())])
        .args(["--skip-name-resolve", redo_log])
        .stdout(Stdio::null())
        .stderr(Stdio::null());
}

/// Returns an initialized data directory to copy for each server. It is cached in the target directory, so that
/// all test processes share it.
fn template() -> PathBuf {
    let template = crate::program::profile_directory().join(format!("mysql-{}-data", *VERSION));
    if template.exists() {
        return template;
    }
    let directory = tempfile::tempdir().expect("a temporary directory");
    let fresh = directory.path().join("data");
    let mut command = server(&fresh);
    if MySqlServer::is_mariadb() {
        let beside = PROGRAM.with_file_name("mariadb-install-db");
        command = Command::new(if beside.exists() {
            beside
        } else {
            "mariadb-install-db".into()
        });
        common_options(&mut command, &fresh);
        command.arg("--skip-test-db");
    } else {
        command.arg("--initialize-insecure");
    }
    // Use a private directory, because a starting server deletes all temporary tables in its `tmpdir`.
    command.arg(format!("--tmpdir={}", directory.path().display()));
    let done = command.status().expect("the data directory is initialized");
    assert!(done.success(), "{command:?}: {done}");
    // Publish the template with an atomic rename. If another process wins the race, use its copy.
    let own = template.with_file_name(format!("mysql-data-{}", std::process::id()));
    copy(&fresh, &own);
    if fs::rename(&own, &template).is_err() {
        fs::remove_dir_all(&own).expect("the copy is removed");
    }
    template
}

fn copy(from: &Path, to: &Path) {
    let done = Command::new("cp").arg("-a").args([from, to]).status();
    assert!(
        done.expect("cp runs").success(),
        "the data cannot be copied"
    );
}
