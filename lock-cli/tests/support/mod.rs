//! Test support: a temporary store, commands that use it, and process helpers.
#![allow(dead_code, unreachable_pub, missing_docs, clippy::unwrap_used)] // every test program uses a part of it

use std::{
    fs,
    os::unix::process::CommandExt,
    path::{Path, PathBuf},
    process::{Child, Command, ExitStatus, Output, Stdio},
    thread::sleep,
    time::{Duration, Instant},
};

use rustix::process::{Pid, Signal, geteuid, kill_process};
use serde_json::Value;
use sqlx::{Connection, SqliteConnection, sqlite::SqliteConnectOptions};
use tempfile::TempDir;

/// The timeout for an expected event, long enough for a slow machine.
const TIMEOUT: Duration = Duration::from_secs(60);

/// A temporary directory with a SQLite store.
pub struct Fixture(TempDir, &'static str);

impl Fixture {
    pub fn new() -> Self {
        Self::with("")
    }

    /// Creates a store whose URL has the query string `settings`.
    pub fn with(settings: &'static str) -> Self {
        Self(tempfile::tempdir().unwrap(), settings)
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    pub fn url(&self) -> String {
        format!("sqlite://{}{}", self.path("locks.db").display(), self.1)
    }

    /// Returns a `distlock` command for this store. `args` is split at whitespace.
    pub fn distlock(&self, args: &str) -> Command {
        let mut command = Command::new(env!("CARGO_BIN_EXE_distlock"));
        command.args(args.split_whitespace());
        command.current_dir(self.0.path());
        // The program would use or warn of inherited variables, such as those of `make released`.
        for (name, _) in std::env::vars_os() {
            if name.to_string_lossy().starts_with("DISTLOCK_") {
                command.env_remove(name);
            }
        }
        command.env_remove("KUBERNETES_SERVICE_HOST");
        command.env("DISTLOCK_URL", self.url());
        command
    }

    /// Returns the `su` command for `script`. Only root can run the real one without a password, so other users get a
    /// script that starts a session and terminates its child in the same way.
    pub fn su(&self, script: &str) -> String {
        if geteuid().is_root() {
            return format!("su - nobody -s /bin/sh -c '{script}'");
        }
        let imitation = "#!/bin/sh\ntrap 'kill $!; exit' TERM\ntrap 'sleep 1; kill $!; exit 130' INT\n\
                         env -i setsid sh -c \"$3\" & wait";
        fs::write(self.path("imitation"), imitation).unwrap();
        format!("install imitation su; ./su app -c '{script}'")
    }

    /// `distlock run ARGS -- sh -c SCRIPT`, in the directory.
    pub fn run_script(&self, args: &str, script: &str) -> Command {
        let mut command = self.distlock(&format!("run {args} --"));
        command.args(["sh", "-c", script]);
        command
    }

    pub fn inspect(&self, key: &str) -> Value {
        let output = output(self.distlock("--json inspect").arg(key));
        assert!(output.status.success(), "{output:?}");
        serde_json::from_slice(&output.stdout).unwrap()
    }

    pub fn is_free(&self, key: &str) -> bool {
        self.inspect(key)["holder"].is_null()
    }

    pub fn waiters(&self, key: &str) -> usize {
        self.inspect(key)["waiters"].as_array().unwrap().len()
    }

    /// Waits until a file ends with a complete line, and returns its contents.
    pub fn text(&self, name: &str) -> String {
        let path = self.path(name);
        until(&format!("a line in {name}"), || read(&path).ends_with('\n'));
        read(&path)
    }

    /// Waits until a script has written `count` PIDs to a file, and returns them.
    pub fn pids(&self, name: &str, count: usize) -> Vec<i32> {
        let path = self.path(name);
        until(&format!("{count} pids in {name}"), || {
            read(&path).lines().count() == count
        });
        read(&path)
            .lines()
            .map(|line| line.trim().parse().unwrap())
            .collect()
    }
}

pub fn read(path: &Path) -> String {
    fs::read_to_string(path).unwrap_or_default()
}

pub fn output(command: &mut Command) -> Output {
    command.stdin(Stdio::null()).output().unwrap()
}

/// Runs a command to completion, and returns its exit code.
pub fn code(command: &mut Command) -> i32 {
    output(command).status.code().unwrap()
}

pub fn stderr(output: &Output) -> String {
    String::from_utf8(output.stderr.clone()).unwrap()
}

pub fn until(what: &str, mut condition: impl FnMut() -> bool) {
    let start = Instant::now();
    while !condition() {
        assert!(start.elapsed() < TIMEOUT, "timed out waiting for {what}");
        sleep(Duration::from_millis(5));
    }
}

/// Holds the database's write lock during `work`, to simulate an outage.
pub fn during_outage<T>(fixture: &Fixture, work: impl FnOnce() -> T) -> T {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap();
    let options = SqliteConnectOptions::new().filename(fixture.path("locks.db"));
    let mut connection = runtime
        .block_on(SqliteConnection::connect_with(&options))
        .unwrap();
    let mut run = |sql: &'static str| runtime.block_on(sqlx::raw_sql(sql).execute(&mut connection));
    until("the store's write lock", || run("BEGIN IMMEDIATE").is_ok());
    let done = work();
    run("ROLLBACK").unwrap();
    done
}

/// A child process that is killed on drop.
pub struct ChildProcess(pub Child);

impl ChildProcess {
    pub fn start(command: &mut Command) -> Self {
        Self(command.stdin(Stdio::null()).spawn().unwrap())
    }

    pub fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(&self.0), signal).unwrap();
    }

    /// Waits for the process to exit, and panics after a timeout.
    pub fn ended(&mut self) -> ExitStatus {
        until("a process to exit", || self.has_ended());
        self.0.wait().unwrap()
    }

    pub fn code(&mut self) -> i32 {
        self.ended().code().unwrap()
    }

    pub fn has_ended(&mut self) -> bool {
        self.0.try_wait().unwrap().is_some()
    }
}

impl Drop for ChildProcess {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Starts `inner` as PID 1 of a new namespace. Returns `unshare`, and the PID of `inner` in this namespace.
pub fn start_as_pid_1(fixture: &Fixture, inner: &Command) -> (ChildProcess, Pid) {
    let mut outer = Command::new("unshare");
    outer.args([
        "--user",
        "--map-root-user",
        "--pid",
        "--fork",
        "--mount-proc",
        "--kill-child",
    ]);
    outer.arg(inner.get_program()).args(inner.get_args());
    outer
        .env("DISTLOCK_URL", fixture.url())
        .current_dir(fixture.path(""));
    outer.stdout(fs::File::create(fixture.path("stdout")).unwrap());
    let unshare = ChildProcess::start(outer.process_group(0));
    let children = format!("/proc/{0}/task/{0}/children", unshare.0.id());
    until("PID 1", || !read(children.as_ref()).is_empty());
    let pid = read(children.as_ref()).trim().parse().unwrap();
    (unshare, Pid::from_raw(pid).unwrap())
}

/// The state of a process as in `ps`.
pub fn state(pid: i32) -> Option<char> {
    let stat = read(Path::new(&format!("/proc/{pid}/stat")));
    stat.rsplit_once(") ")?.1.chars().next()
}

/// Returns whether a process exists and is not a zombie.
pub fn is_alive(pid: i32) -> bool {
    !matches!(state(pid), None | Some('Z' | 'X'))
}

/// Parses the timestamps, in nanoseconds, that a script has written with `date +%s%N`.
pub fn timestamps(text: &str) -> Vec<u128> {
    text.lines().filter_map(|line| line.parse().ok()).collect()
}

/// Returns a script that ignores SIGTERM and keeps appending timestamps to `file`.
pub fn timestamp_script(file: &str) -> String {
    format!("trap '' TERM; while :; do date +%s%N >> {file}; sleep 0.01; done")
}

// The names that the frozen tests in `released` use.
pub type Place = Fixture;
pub type Running = ChildProcess;
