//! `distlock run` on each store, as one types it: with the URL and nothing else.

#![allow(clippy::unwrap_used)]

use std::{
    io::{BufRead, BufReader, Read},
    process::{Command, Stdio},
    thread::sleep,
    time::{Duration, Instant},
};

use integration_tests::{
    process::Process,
    program::distlock,
    servers::{etcd::EtcdCluster, postgres::PostgresServer, redis::RedisServer},
};

#[test]
fn a_command_that_has_waited_does_its_work_on_sqlite() {
    let folder = tempfile::tempdir().unwrap();
    take_turns(&format!("sqlite://{}/locks.db", folder.path().display()));
}

#[test]
fn a_command_that_has_waited_does_its_work_on_redis() {
    take_turns(&RedisServer::start().url());
}

#[test]
fn a_command_that_has_waited_does_its_work_on_postgres() {
    take_turns(&PostgresServer::start().url());
}

#[test]
fn a_command_that_has_waited_does_its_work_on_etcd() {
    take_turns(&EtcdCluster::one().url());
}

/// Three commands, of which two wait; each works for longer than the first moments of a hand-over.
fn take_turns(url: &str) {
    let program = distlock();
    let run = |code: u8| {
        let mut command = Command::new(&program);
        let script = format!("echo begins; sleep 2.5; echo ends; exit {code}");
        command.args(["run", "k", "--", "sh", "-c", &script]);
        let command = command.env("DISTLOCK_URL", url);
        Process::start(command.stdin(Stdio::null()).stdout(Stdio::piped()))
    };
    for (code, mut process) in [3, 4, 5].map(|code| (code, run(code))) {
        let mut text = String::new();
        let output = process.child().stdout.as_mut().unwrap();
        output.read_to_string(&mut text).unwrap();
        let ended = process.wait().unwrap();
        assert_eq!(
            (ended.code(), &*text),
            (Some(code.into()), "begins\nends\n")
        );
    }
}

/// At boot a job may start before its store.
#[test]
fn a_store_that_starts_late_is_waited_for() {
    let mut server = RedisServer::start();
    server.kill();
    let (program, url) = (distlock(), server.url());
    let run = |wait: &[&str]| {
        let mut command = Command::new(&program);
        command.arg("run").args(wait).args(["k", "--", "true"]);
        Process::start(command.env("DISTLOCK_URL", &url))
    };
    let began = Instant::now();
    let refused = |mut process: Process| process.wait().unwrap().code();
    assert_eq!(refused(run(&["--no-wait"])), Some(203));
    assert_eq!(refused(run(&["--wait", "1s"])), Some(203));
    assert!(began.elapsed() >= Duration::from_secs(1));
    let mut waiting = [run(&["--wait", "1m"]), run(&[])];
    sleep(Duration::from_secs(1));
    server.launch();
    for process in &mut waiting {
        assert!(process.wait().unwrap().success());
    }
}

/// A program with its stderr, line by line.
fn with_log(args: &[&str], url: &str) -> (Process, impl Iterator<Item = String> + use<>) {
    let mut command = Command::new(distlock());
    command.args(args).env("DISTLOCK_URL", url);
    command.stdin(Stdio::null()).stdout(Stdio::piped());
    let mut process = Process::start(command.stderr(Stdio::piped()));
    let log = process.child().stderr.take().unwrap();
    (process, BufReader::new(log).lines().map(Result::unwrap))
}

#[test]
fn a_run_that_waits_for_a_store_without_memory_says_so() {
    let server = RedisServer::start();
    server.command(&["CONFIG", "SET", "maxmemory", "1"]);
    let (mut run, mut log) = with_log(&["run", "k", "--", "true"], &server.url());
    let told = log.next().unwrap();
    assert!(
        told.contains("waiting for lock k") && told.contains("maxmemory"),
        "{told}"
    );
    server.command(&["CONFIG", "SET", "maxmemory", "0"]);
    assert!(run.wait().unwrap().success());
}

#[test]
fn an_outage_is_in_the_log_of_the_page() {
    let mut server = RedisServer::start();
    let (mut serve, mut log) = with_log(&["serve", "--listen", "127.0.0.1:0"], &server.url());
    // It says where it is when it has seen the store.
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

/// As managed ones are.
#[test]
fn a_server_that_hides_its_settings_can_pass() {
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
        let mut command = Command::new(distlock());
        command.args(["doctor", "--strict"]).args(allow);
        let ended = command.env("DISTLOCK_URL", server.url()).output().unwrap();
        ended.status.code()
    };
    assert_eq!(doctor(&[]), Some(209));
    assert_eq!(doctor(&["--allow", "persistence"]), Some(0));
}
