//! How `run` and `try` wait, and what they log meanwhile.

use std::fs::File;

use rustix::process::Signal;
use serde_json::Value;

use crate::support::{ChildProcess, Fixture, code, during_outage, read, until};

fn start_waiter(fixture: &Fixture, args: &str) -> ChildProcess {
    let mut run = fixture.distlock(&format!("{args} -- true"));
    let log = File::create(fixture.path("log")).unwrap();
    ChildProcess::start(run.stderr(log))
}

#[test]
fn run_logs_holder_during_long_wait() {
    let fixtures = [Fixture::new(), Fixture::new()];
    let runs = fixtures.each_ref().map(|fixture| {
        assert_eq!(
            code(&mut fixture.distlock("try k --ttl 10m --label painter")),
            0
        );
        let json = if std::ptr::eq(fixture, &fixtures[1]) {
            "--json "
        } else {
            ""
        };
        start_waiter(fixture, &format!("{json}run k"))
    });
    let [text, json] = fixtures.each_ref().map(|fixture| fixture.text("log"));
    drop(runs);
    assert!(
        text.starts_with("distlock: waiting for lock k, held by painter ("),
        "{text}"
    );
    let json: Value = serde_json::from_str(&json).unwrap();
    assert!(
        json["waiting"].as_str().unwrap().contains("painter"),
        "{json}"
    );
}

/// A store that is out of memory or disk space can still be read.
#[test]
fn run_logs_store_error_during_wait() {
    let fixture = Fixture::with("?busy_timeout_ms=100");
    assert_eq!(code(&mut fixture.distlock("try other")), 0);
    let mut run = during_outage(&fixture, || {
        let run = start_waiter(&fixture, "run k");
        until("a log line", || read(&fixture.path("log")).ends_with('\n'));
        run
    });
    let text = fixture.text("log");
    assert!(text.contains("waiting for"), "{text}");
    assert!(text.contains("locked by another program"), "{text}");
    assert_eq!(run.code(), 0);
}

/// The store cannot confirm that the waiter has left the queue.
#[test]
fn sigterm_ends_wait_despite_long_operation_timeout() {
    let fixture = Fixture::with("?busy_timeout_ms=100");
    assert_eq!(code(&mut fixture.distlock("try k --ttl 10m")), 0);
    let commands = ["run k -- true", "run k --restart -- true", "try k -w 10m"];
    let mut waiters = commands.map(|args| {
        let mut command = fixture.distlock(args);
        ChildProcess::start(command.env("DISTLOCK_OPERATION_TIMEOUT", "10m"))
    });
    until("the waiters", || fixture.waiters("k") == 3);
    during_outage(&fixture, || {
        waiters.iter().for_each(|it| it.signal(Signal::TERM));
        assert_eq!(waiters.each_mut().map(ChildProcess::code), [143; 3]);
    });
}

/// Without a signal, `run` keeps trying to release its lock for longer than it would after one.
#[test]
fn long_operation_timeout_applies_to_release_without_signal() {
    let fixture = Fixture::with("?busy_timeout_ms=100");
    let script = "echo > started; until test -e stop; do sleep 0.01; done";
    let mut run = fixture.run_script("k --ttl 10m", script);
    let mut run = ChildProcess::start(run.env("DISTLOCK_OPERATION_TIMEOUT", "10m"));
    fixture.text("started");
    during_outage(&fixture, || {
        File::create(fixture.path("stop")).unwrap();
        std::thread::sleep(std::time::Duration::from_secs(8));
    });
    assert_eq!(run.code(), 0);
    assert!(fixture.is_free("k"));
}

#[test]
fn try_wait_queues_and_keeps_the_lock() {
    let fixture = Fixture::new();
    assert_eq!(code(&mut fixture.distlock("try k --ttl 10m")), 0);
    assert_eq!(code(&mut fixture.distlock("try k --wait 0s")), 200);
    assert_eq!(code(&mut fixture.distlock("try k -w 10ms")), 201);

    let mut first = fixture.distlock("--json try k --ttl 10m --wait 10m");
    let mut first = ChildProcess::start(first.stdout(File::create(fixture.path("out")).unwrap()));
    until("a waiter", || fixture.waiters("k") == 1);
    let mut second = ChildProcess::start(&mut fixture.distlock("try k --wait forever"));
    until("two waiters", || fixture.waiters("k") == 2);
    assert_eq!(code(&mut fixture.distlock("release k --force")), 0);
    assert_eq!(first.code(), 0);

    second.signal(Signal::TERM);
    assert_eq!(second.code(), 143);
    assert_eq!(fixture.waiters("k"), 0);
    let grant: Value = serde_json::from_str(&fixture.text("out")).unwrap();
    let release = format!("release k --token {}", grant["token"]);
    assert_eq!(code(&mut fixture.distlock(&release)), 0);
}

#[cfg(feature = "postgres")]
#[test]
fn short_wait_leaves_operation_timeout_for_connecting() {
    use std::net::TcpListener;

    let hosts = [(); 2].map(|()| TcpListener::bind("127.0.0.1:0").unwrap());
    let [silent, next] = hosts.each_ref().map(|host| host.local_addr().unwrap());
    let fixture = Fixture::new();
    let args = format!("--store postgres://u@{silent},{next}/d run k --wait 1s");
    let mut run = start_waiter(&fixture, &args);
    hosts[1].set_nonblocking(true).unwrap();
    until("a connection to the second host", || {
        let has_ended = run.has_ended();
        let has_connected = hosts[1].accept().is_ok();
        assert!(has_connected || !has_ended, "{}", fixture.text("log"));
        has_connected
    });
}
