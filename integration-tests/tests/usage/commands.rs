//! The command line on each store, configured with only a URL.

use std::{
    env,
    io::{BufRead, BufReader, Read, Write},
    process::{Command, Stdio},
    thread::sleep,
    time::{Duration, Instant},
};

use integration_tests::{
    deployment::{Deployment, Network},
    process::Process,
    program::distlock,
    servers::{mysql::MySqlServer, postgres::PostgresServer, redis::RedisServer, until},
    test_deployments,
};
use rustix::process::Signal;

test_deployments! {
    run_completes_command_after_handover, except MysqlPair: "replication does not affect this test";
    run_shared_admits_readers_and_excludes_writer, except MysqlPair: "replication does not affect this test";
    doctor_finds_no_failure;
    lock_ends_with_min_hold_after_run_has_exited, except MysqlPair: "replication does not affect this test";
    run_waits_for_unreachable_store, except Sqlite: "it has no network",
        except MysqlPair: "replication does not affect this test";
}

pub(crate) fn command(url: &str, args: &str) -> Command {
    let mut command = Command::new(distlock());
    command
        .args(args.split_whitespace())
        .env("DISTLOCK_URL", url);
    command.stdin(Stdio::null());
    // `distlock` would warn about the variables of `make versions` as unknown settings.
    for (name, _) in env::vars_os() {
        if name.to_string_lossy().starts_with("DISTLOCK_TEST_") {
            command.env_remove(name);
        }
    }
    command
}

/// Two of the three commands have to wait. Each runs for longer than the initial lease after a handover.
fn run_completes_command_after_handover(deployment: Deployment) {
    let servers = deployment.shared();
    let run = |code: u8| {
        let script = format!("echo begins; sleep 2.5; echo ends; exit {code}");
        let mut command = command(&servers.url(), "run commands -- sh -c");
        Process::start(command.arg(script).stdout(Stdio::piped()))
    };
    for (code, mut process) in [3, 4, 5].map(|code| (code, run(code))) {
        let mut text = String::new();
        let output = process.child().stdout.as_mut().unwrap();
        output.read_to_string(&mut text).unwrap();
        let status = process.wait().unwrap();
        assert_eq!(
            (status.code(), &*text),
            (Some(code.into()), "begins\nends\n")
        );
    }
}

/// The lease of 30 s would outlast the wait.
fn lock_ends_with_min_hold_after_run_has_exited(deployment: Deployment) {
    let (servers, begin) = (deployment.shared(), Instant::now());
    let code = |args| command(&servers.url(), args).status().unwrap().code();
    assert_eq!(code("run --min-hold 2s scheduled -- true"), Some(0));
    assert_eq!(code("run --wait 20s scheduled -- true"), Some(0));
    assert!(begin.elapsed() >= Duration::from_secs(2));
}

fn run_shared_admits_readers_and_excludes_writer(deployment: Deployment) {
    let servers = deployment.shared();
    let url = servers.url();
    let mut reader = command(&url, "run --shared prices -- sh -c");
    reader.arg("echo begins; exec cat");
    let mut reader = Process::start(reader.stdin(Stdio::piped()).stdout(Stdio::piped()));
    let output = reader.child().stdout.take().unwrap();
    assert_eq!(
        BufReader::new(output).lines().next().unwrap().unwrap(),
        "begins"
    );
    let code = |args| command(&url, args).status().unwrap().code();
    assert_eq!(code("run --no-wait --shared prices -- true"), Some(0));
    assert_eq!(code("run --no-wait prices -- true"), Some(200));
    // `wait` closes the reader's stdin, so `cat` exits.
    assert!(reader.wait().unwrap().success());
    assert_eq!(code("run --no-wait prices -- true"), Some(0));
}

/// Runs the commands that only read, and then one that acquires a lock. `tables` counts what they have created.
async fn only_a_lock_creates_tables(url: &str, tables: impl AsyncFn() -> i64) {
    let output = |args| {
        let output = command(url, args).output().unwrap();
        assert!(output.status.success(), "{output:?}");
        assert!(output.stderr.is_empty(), "{output:?}");
        String::from_utf8(output.stdout).unwrap()
    };
    assert_eq!(output("--json list").trim(), "[]");
    assert!(output("--json inspect k").contains(r#""holder":null"#));
    assert_eq!(tables().await, 0);
    output("try k --label first");
    assert!(tables().await > 0);
    assert!(output("list").contains("first"));
}

#[tokio::test]
async fn list_and_inspect_create_no_postgres_tables() {
    let server = PostgresServer::start();
    let count = "SELECT count(*) FROM pg_tables WHERE tablename LIKE 'distlock%'";
    only_a_lock_creates_tables(&server.url(), async || server.value(count).await).await;
}

#[tokio::test]
async fn list_and_inspect_create_no_mysql_tables() {
    let server = MySqlServer::start();
    let count = "SELECT COUNT(*) FROM information_schema.TABLES WHERE TABLE_NAME LIKE 'distlock%'";
    only_a_lock_creates_tables(&server.url(), async || server.number(count).await).await;
}

#[tokio::test]
async fn list_and_inspect_create_no_sqlite_file() {
    let directory = tempfile::tempdir().unwrap();
    let url = format!("sqlite://{}/locks.db", directory.path().display());
    let files = async || directory.path().read_dir().unwrap().count() as i64;
    only_a_lock_creates_tables(&url, files).await;
}

fn doctor_finds_no_failure(deployment: Deployment) {
    let servers = deployment.shared();
    let output = command(&servers.url(), "doctor").output().unwrap();
    assert!(output.status.success(), "{output:?}");
}

#[tokio::main(worker_threads = 2)]
async fn run_waits_for_unreachable_store(deployment: Deployment) {
    let servers = deployment.shared();
    let network = Network::to(&servers).await;
    network.faults().refuse(true);
    let mut waiting = Process::start(&mut command(network.url(), "run late -- true"));
    let refused = command(network.url(), "run --no-wait late -- true").status();
    assert_eq!(refused.unwrap().code(), Some(203));
    network.faults().heal();
    assert!(waiting.wait().unwrap().success());
}

/// At boot a job may start before its store.
#[test]
fn run_waits_for_store_to_start() {
    let mut server = RedisServer::start();
    server.kill();
    let url = server.url();
    let run = |wait: &str| Process::start(&mut command(&url, &format!("run {wait} k -- true")));
    let began = Instant::now();
    let refused = |mut process: Process| process.wait().unwrap().code();
    assert_eq!(refused(run("--no-wait")), Some(203));
    assert_eq!(refused(run("--wait 1s")), Some(203));
    assert!(began.elapsed() >= Duration::from_secs(1));
    let mut waiting = [run("--wait 1m"), run("")];
    sleep(Duration::from_secs(1));
    server.launch();
    for process in &mut waiting {
        assert!(process.wait().unwrap().success());
    }
}

/// Starts `distlock`, and returns the process and the lines of its stderr.
fn with_log(args: &str, url: &str) -> (Process, impl Iterator<Item = String> + use<>) {
    let mut command = command(url, args);
    let mut process = Process::start(command.stdout(Stdio::piped()).stderr(Stdio::piped()));
    let log = process.child().stderr.take().unwrap();
    (process, BufReader::new(log).lines().map(Result::unwrap))
}

#[test]
fn run_logs_maxmemory_error_while_waiting() {
    let server = RedisServer::start();
    server.command(&["CONFIG", "SET", "maxmemory", "1"]);
    let (mut run, mut log) = with_log("run k -- true", &server.url());
    let line = log.next().unwrap();
    assert!(
        line.contains("waiting for lock k") && line.contains("maxmemory"),
        "{line}"
    );
    server.command(&["CONFIG", "SET", "maxmemory", "0"]);
    assert!(run.wait().unwrap().success());
}

#[test]
fn sigterm_ends_holder_on_frozen_store_despite_long_timeouts() {
    let server = RedisServer::start();
    let mut holders = ["once", "again --restart"].map(|args| {
        let mut run = command(&server.url(), &format!("run {args} --ttl 1h -- sh -c"));
        run.arg("echo; exec sleep 600").stdout(Stdio::piped());
        run.env("DISTLOCK_OPERATION_TIMEOUT", "10m");
        let mut run = Process::start(run.env("DISTLOCK_REDIS__OPERATION_TIMEOUT", "10m"));
        let output = run.child().stdout.as_mut().unwrap();
        output.read_exact(&mut [0]).unwrap();
        run
    });
    server.pause();
    holders.iter().for_each(|run| run.signal(Signal::TERM));
    for run in &mut holders {
        until("`run` exits", || run.child().try_wait().unwrap().is_some());
        assert_eq!(run.wait().unwrap().code(), Some(143));
    }
}

/// The stall is longer than `run` would wait after SIGTERM.
#[test]
fn earlier_sighup_does_not_cut_release_short() {
    let server = RedisServer::start();
    let mut run = command(&server.url(), "run k --ttl 1h -- sh -c");
    run.arg("trap echo HUP; echo; until read -r line; do :; done");
    run.stdin(Stdio::piped()).stdout(Stdio::piped());
    run.env("DISTLOCK_OPERATION_TIMEOUT", "10m");
    let mut run = Process::start(run.env("DISTLOCK_REDIS__OPERATION_TIMEOUT", "10m"));
    let mut output = run.child().stdout.take().unwrap();
    output.read_exact(&mut [0]).unwrap();
    run.signal(Signal::HUP);
    output.read_exact(&mut [0]).unwrap();
    server.pause();
    writeln!(run.child().stdin.as_mut().unwrap()).unwrap();
    sleep(Duration::from_secs(13));
    assert!(run.child().try_wait().unwrap().is_none());
    server.resume();
    assert!(run.wait().unwrap().success());
}

#[test]
fn serve_logs_outage_and_recovery() {
    let mut server = RedisServer::start();
    let (mut serve, mut log) = with_log("serve --listen 127.0.0.1:0", &server.url());
    // `serve` prints its address once it has reached the store.
    let output = serve.child().stdout.as_mut().unwrap();
    BufReader::new(output)
        .read_line(&mut String::new())
        .unwrap();
    server.kill();
    let lost = log.next().unwrap();
    assert!(lost.contains(&server.url()), "{lost}");
    server.launch();
    let back = log.next().unwrap();
    assert!(back.contains("reachable again"), "{back}");
}

#[test]
fn cli_prints_library_warnings() {
    let (redis, postgres) = (RedisServer::start(), PostgresServer::start());
    let stderr = |url: &str, args: &str| {
        let output = command(url, args).output().unwrap();
        assert!(output.status.success(), "{output:?}");
        String::from_utf8(output.stderr).unwrap()
    };
    for (url, parameter, variable) in [
        (redis.url(), "wait", "DISTLOCK_WAIT"),
        (postgres.url(), "pooler", "DISTLOCK_POSTGRES__POOLER"),
    ] {
        assert_eq!(stderr(&url, "run k -- true"), "");
        let url = format!("{url}?{parameter}=hunter2");
        for args in ["run k -- true", "doctor"] {
            let text = stderr(&url, args);
            assert!(text.starts_with("distlock: warning: "), "{text}");
            assert!(
                text.contains(variable) && !text.contains("hunter2"),
                "{text}"
            );
        }
        let text: serde_json::Value = stderr(&url, "--json list").parse().unwrap();
        assert!(text["warning"].as_str().unwrap().contains(variable));
    }
    let text = stderr(&redis.url(), "--verbose run k -- true");
    assert!(
        text.contains("warning: the server keeps nothing on disk"),
        "{text}"
    );

    // The server has no TLS.
    for parameter in ["ssl=true", "channel_binding=require"] {
        let output = command(&format!("{}?{parameter}", postgres.url()), "list").output();
        let (output, (name, _)) = (output.unwrap(), parameter.split_once('=').unwrap());
        assert_eq!(output.status.code(), Some(204), "{parameter}");
        assert!(
            String::from_utf8_lossy(&output.stderr).contains(&format!("{name:?}")),
            "{output:?}"
        );
    }
}

/// Managed Redis services disable CONFIG.
#[test]
fn doctor_strict_needs_allow_if_config_is_disabled() {
    let server = RedisServer::with(&[
        "--rename-command",
        "CONFIG",
        "",
        "--appendonly",
        "yes",
        "--appendfsync",
        "always",
    ]);
    let doctor = |allow: &[&str]| {
        let output = command(&server.url(), "doctor --strict")
            .args(allow)
            .output()
            .unwrap();
        output.status.code()
    };
    assert_eq!(doctor(&[]), Some(209));
    assert_eq!(doctor(&["--allow", "persistence"]), Some(0));
}
