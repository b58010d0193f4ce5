//! Command lines of version 0.1, with what they end with and print: they stand in crontabs, units
//! and scripts. Nothing is changed here; what is new is tested elsewhere.

#![allow(clippy::unwrap_used)]

#[path = "released/fifth.rs"]
mod fifth;
#[path = "released/second.rs"]
mod second;
#[path = "released/seventh.rs"]
mod seventh;
#[path = "released/sixth.rs"]
mod sixth;
mod support;
#[path = "released/third.rs"]
mod third;

use std::{io::Read, net::TcpListener, process::Stdio, thread};

use rustix::process::Signal;
use serde_json::Value;
use support::{Place, Running, code, output, until};

/// One after the other on one store. `free…` is nobody's, `held` is somebody's, with a long lease.
const COMMANDS: &[(&str, i32)] = &[
    ("try held --ttl 10m --label painter", 0),
    // The code of the command.
    ("run free -- true", 0),
    ("run free -- false", 1),
    ("run free -- sh -c exit\t77", 77),
    ("run free -- sh -c kill\t-KILL\t$$", 137),
    ("run free -- no-such-command", 127),
    ("run free -- /etc/passwd", 126),
    // Each option.
    ("run --ttl 5s --label me --wait 1m free -- true", 0),
    ("run free --ttl 1h30m --grace 100ms --no-wait -- true", 0),
    ("run free --on-lost kill --on-ask warn -- true", 0),
    ("run free --on-lost warn --on-ask end -- true", 0),
    ("run free --max-hold=1h --min-hold=1ms -- true", 0),
    (
        "run free --owner 0123456789abcdef0123456789abcdef -- true",
        0,
    ),
    ("--json --exit-code-base 100 run free -- true", 0),
    ("run --json free --exit-code-base=100 -- true", 0),
    ("run free --wait 0s -- true", 0),
    // Somebody else has it, or nobody can.
    ("run held --no-wait -- true", 200),
    ("run held --wait 0s -- true", 200),
    ("try held", 200),
    ("run held --wait 10ms -- true", 201),
    ("run free --max-hold 300ms -- sleep 60", 202),
    ("--store unix:///no/such/socket list", 203),
    ("--store sqlite:/no/such/folder/x.db list", 204),
    // What cannot be understood.
    ("", 205),
    ("run", 205),
    ("run free", 205),
    ("run free --nonsense -- true", 205),
    ("run free --wait 1s --no-wait -- true", 205),
    ("run free --ttl soon -- true", 205),
    ("run free --ttl 0s -- true", 205),
    ("run free --owner me -- true", 205),
    ("--exit-code-base 0 list", 205),
    ("--store mongodb://h list", 205),
    ("man nonsense", 205),
    // Codes that are moved.
    ("--exit-code-base 90 run held --no-wait -- true", 90),
    ("run held --exit-code-base 246 --no-wait -- true", 246),
    ("--exit-code-base 90 run held --nonsense -- true", 95),
    // To look and to release.
    ("inspect held", 0),
    ("inspect free", 0),
    ("list", 0),
    ("list he", 0),
    ("list nothing", 0),
    ("doctor", 0),
    ("doctor --strict", 0),
    ("release free --force", 206),
    ("release free --token 1", 206),
    ("release free --ask", 206),
    ("release held --token 1", 207),
    ("release held", 205),
    ("release held --token 1 --force", 205),
    ("release held --ask", 0),
    ("release held --ask --reason please", 0),
    ("release held --force", 0),
    ("release held --force", 206),
    (
        "try held --ttl 1h --owner 0123456789abcdef0123456789abcdef",
        0,
    ),
    ("try held --owner 0123456789abcdef0123456789abcdef", 0),
    // To read.
    ("help", 0),
    ("help run", 0),
    ("--help", 0),
    ("-h", 0),
    ("run --help", 0),
    ("--version", 0),
    ("-V", 0),
    ("man", 0),
    ("man run", 0),
    ("completions bash", 0),
    ("completions zsh", 0),
    ("completions fish", 0),
    ("completions elvish", 0),
    ("completions powershell", 0),
];

#[test]
fn command_lines_end_as_they_did() {
    assert_exit_codes(COMMANDS);
}

/// Runs the command lines in their order on a new store.
fn assert_exit_codes(commands: &[(&str, i32)]) {
    let place = Place::new();
    for (line, expected) in commands {
        let mut command = place.distlock("");
        // A tab is a space within an argument.
        command.args(
            line.split(' ')
                .filter(|arg| !arg.is_empty())
                .map(|arg| arg.replace('\t', " ")),
        );
        let ended = output(&mut command);
        assert_eq!(
            ended.status.code(),
            Some(*expected),
            "distlock {line}: {ended:?}"
        );
    }
}

/// What scripts read with `jq`.
#[test]
fn json_keeps_its_members() {
    let place = Place::new();
    let holder = "owner label host pid token holds held_for_ms remaining_ms";

    has(
        &json(&place, "try k --ttl 10m --label painter"),
        "key token owner holds ttl_ms",
    );
    let waiting = "run k --label baker -- true";
    let mut waiting = Running::start(&mut place.distlock(waiting));
    until("a waiter", || place.waiters("k") == 1);
    for info in [json(&place, "inspect k"), json(&place, "list")[0].clone()] {
        has(&info, "key holder waiters");
        has(&info["holder"], holder);
        has(&info["waiters"][0], "owner label host pid waiting_for_ms");
    }
    let busy = json(&place, "run k --no-wait -- true");
    has(&busy, "error message exit_code key holder");
    has(&busy["holder"], holder);
    assert_eq!(
        (busy["error"].as_str(), busy["exit_code"].as_u64()),
        (Some("busy"), Some(200))
    );

    has(&json(&place, "release k --ask"), "asked");
    has(&json(&place, "inspect k")["holder"], "revocation");
    has(&json(&place, "release k --force"), "released");
    assert_eq!(waiting.code(), 0);
    let report = json(&place, "doctor");
    has(&report, "store result findings");
    has(&report["findings"][0], "severity subject what meaning");
}

/// The object on stdout, or the one on stderr when it is an error.
fn json(place: &Place, args: &str) -> Value {
    let ended = output(&mut place.distlock(&format!("--json {args}")));
    let text = if ended.status.success() {
        &ended.stdout
    } else {
        &ended.stderr
    };
    serde_json::from_slice(text).expect(args)
}

fn has(object: &Value, members: &str) {
    for member in members.split(' ') {
        assert!(object.get(member).is_some(), "{member} in {object}");
    }
}

/// The variables that are read, and those that a command is given.
#[test]
fn variables_keep_their_names() {
    let place = Place::new();
    let script = "echo $DISTLOCK_KEY $DISTLOCK_TOKEN $DISTLOCK_OWNER $DISTLOCK_URL";
    let told = output(&mut place.run_script("k", script));
    let told = String::from_utf8(told.stdout).unwrap();
    let words: Vec<_> = told.split_whitespace().collect();
    assert_eq!((words[0], words[3]), ("k", &*place.url()));
    assert!(
        words[1].parse::<u64>().is_ok() && words[2].len() == 32,
        "{told}"
    );

    assert_eq!(code(&mut place.distlock("try k --ttl 10m")), 0);
    let mut moved = place.distlock("run k --no-wait -- true");
    assert_eq!(code(moved.env("DISTLOCK_EXIT_CODE_BASE", "30")), 30);
}

#[cfg(feature = "watch")]
#[test]
fn watching_needs_a_terminal() {
    let place = Place::new();
    assert_eq!(code(&mut place.distlock("watch orders/")), 205);
}

#[cfg(feature = "bench")]
#[test]
fn benchmarks_have_their_options() {
    let place = Place::new();
    for (args, expected) in [
        ("bench --help", 0),
        ("bench --store mongodb://h --seconds 1 --only pairs", 205),
        (
            "bench --smoke --only reentry --store memory: --json a --html b --markdown c",
            0,
        ),
        ("bench --nonsense", 205),
    ] {
        assert_eq!(code(&mut place.distlock(args)), expected, "{args}");
    }
    assert!(place.path("a").exists() && place.path("b").exists() && place.path("c").exists());
}

#[cfg(feature = "serve")]
#[test]
fn the_page_is_served_until_it_is_ended() {
    let place = Place::new();
    std::fs::write(place.path("secret"), "correct horse battery\n").unwrap();
    let args = "serve --listen 127.0.0.1:0 --allow-release secret orders/";
    let mut serve = Running::start(place.distlock(args).stdout(Stdio::piped()));
    let mut address = [0; 17];
    serve
        .0
        .stdout
        .as_mut()
        .unwrap()
        .read_exact(&mut address)
        .unwrap();
    assert_eq!(&address, b"http://127.0.0.1:");
    serve.signal(Signal::TERM);
    assert_eq!(serve.code(), 0);
}

/// A server that says nothing of use: the store cannot be reached.
#[test]
fn a_store_that_hangs_up_is_not_available() {
    let place = Place::new();
    let server = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = server.local_addr().unwrap().port();
    thread::spawn(move || server.incoming().for_each(drop));
    for url in ["redis://127.0.0.1", "postgres://me@127.0.0.1"] {
        let url = format!("{url}:{port}");
        for args in ["list", "run k --no-wait -- true", "doctor"] {
            let ended = output(place.distlock(args).env("DISTLOCK_URL", &url));
            assert_eq!(ended.status.code(), Some(203), "{url} {args}: {ended:?}");
        }
    }
}
