//! Leader election: `run --restart` and `inspect --follow`.

use std::{
    fs::{self, File},
    time::{Duration, Instant},
};

use rustix::process::Signal;
use serde_json::Value;

use crate::support::{Place, Running, code, cut_off, is_alive, output, read, stderr, until};

/// A daemon that records each start with its token, and each SIGHUP.
fn daemon(name: &str) -> String {
    format!(
        "trap 'echo {name} >> reloads' HUP; echo {name} $DISTLOCK_TOKEN >> terms; \
         while :; do sleep 600 & wait; done"
    )
}

/// The names and tokens of the terms, once there are at least `count`.
fn terms(place: &Place, count: usize) -> Vec<(String, u64)> {
    until("a term", || place.text("terms").lines().count() >= count);
    let term = |line: &str| {
        let (name, token) = line.split_once(' ').unwrap();
        (name.to_owned(), token.parse().unwrap())
    };
    let terms: Vec<_> = place.text("terms").lines().map(term).collect();
    assert!(terms.is_sorted_by(|a, b| a.1 < b.1), "{terms:?}");
    terms
}

#[test]
fn a_release_request_hands_over_and_sighup_reaches_only_the_daemon() {
    let place = Place::new();
    let start = |name| {
        let args = "k --restart --on-ask end --ttl 12s";
        Running::start(&mut place.run_script(args, &daemon(name)))
    };
    let mut first = start("first");
    terms(&place, 1);
    let mut second = start("second");
    until("a standby", || place.waiters("k") == 1);
    second.signal(Signal::HUP);
    first.signal(Signal::HUP);
    assert_eq!(place.text("reloads"), "first\n");

    assert_eq!(code(&mut place.distlock("release k --ask")), 0);
    assert_eq!(terms(&place, 2)[1].0, "second");
    until("the former leader queues", || place.waiters("k") == 1);
    for candidate in [&mut first, &mut second] {
        candidate.signal(Signal::TERM);
        assert_eq!(candidate.code(), 143);
    }
    assert_eq!(terms(&place, 2).len(), 2);
    assert_eq!(place.text("reloads"), "first\n");
    assert!(place.is_free("k"));
}

#[test]
fn a_failing_daemon_backs_off_and_a_standby_takes_over() {
    let place = Place::new();
    let started = Instant::now();
    let script = "echo failing $DISTLOCK_TOKEN >> terms; exit 1";
    let mut failing = Running::start(&mut place.run_script("k --restart", script));
    terms(&place, 4);
    assert!(started.elapsed() >= Duration::from_millis(50 + 100 + 200));

    let _standby = Running::start(&mut place.run_script("k --restart", &daemon("standby")));
    until("the standby leads", || {
        terms(&place, 1).last().unwrap().0 == "standby" && place.waiters("k") == 1
    });
    failing.signal(Signal::TERM);
    assert_eq!(failing.code(), 143);
}

/// The daemon and its child ignore SIGTERM. Each term records which processes of earlier terms still exist.
#[test]
fn after_a_partition_the_old_daemon_is_dead_before_the_next_term() {
    let place = Place::new();
    let script = "trap '' TERM; \
        for pid in $(cat pids 2> /dev/null); do kill -0 $pid 2> /dev/null && echo $pid >> survivors; done; \
        sleep 600 & echo \"$!\n$$\" >> pids; echo daemon $DISTLOCK_TOKEN >> terms; wait";
    let mut run = Running::start(&mut place.run_script("k --restart --ttl 4s", script));
    terms(&place, 1);
    let before = cut_off(&place, || {
        until("the daemon is dead", || {
            let pids = place.text("pids");
            !pids.lines().any(|pid| is_alive(pid.parse().unwrap()))
        });
        terms(&place, 1).len()
    });
    terms(&place, before + 1);
    assert!(!run.has_ended());
    assert_eq!(read(&place.path("survivors")), "");
}

#[test]
fn a_command_that_cannot_start_is_not_restarted() {
    let place = Place::new();
    let mut run = place.distlock("run k --restart -- ./missing");
    assert_eq!(Running::start(&mut run).code(), 127);
    assert!(place.is_free("k"));
}

#[test]
fn a_program_that_is_being_written_is_started_later() {
    let place = Place::new();
    fs::copy("/bin/sh", place.path("daemon")).unwrap();
    let writing = File::options().append(true).open(place.path("daemon"));
    let mut run = place.distlock("run k --restart -- ./daemon -c");
    run.arg(daemon("daemon"));
    let mut run = Running::start(run.stderr(File::create(place.path("errors")).unwrap()));
    until("a failed start", || {
        assert!(!run.has_ended());
        read(&place.path("errors")).contains("rejoining")
    });
    drop(writing.unwrap());
    terms(&place, 1);
}

#[test]
fn a_sigquit_that_the_daemon_survives_does_not_end_the_campaign() {
    let place = Place::new();
    let script = format!("trap 'echo >> dumps' QUIT; {}", daemon("daemon"));
    let mut run = Running::start(&mut place.run_script("k --restart --ttl 6s", &script));
    terms(&place, 1);
    run.signal(Signal::QUIT);
    place.text("dumps");
    assert_eq!(code(&mut place.distlock("release k --force")), 0);
    until("a second term", || {
        assert!(!run.has_ended());
        terms(&place, 1).len() > 1
    });
}

#[test]
fn follow_waits_for_a_store_that_is_down_at_the_start() {
    let place = Place::new();
    let url = format!("unix://{}", place.path("socket").display());
    let mut follow = place.distlock(&format!("--store {url} inspect --follow k"));
    let mut follow = Running::start(follow.stderr(File::create(place.path("errors")).unwrap()));
    let errors = place.text("errors");
    assert!(errors.contains("waiting for the store") && !follow.has_ended());
}

#[test]
fn options_that_contradict_a_restart_are_refused() {
    let place = Place::new();
    let owner = format!("--owner {}", "1".repeat(32));
    for option in ["--no-wait", "--wait 1s", "--on-lost warn", &owner] {
        let ended = output(&mut place.run_script(&format!("k --restart {option}"), "true"));
        assert_eq!(ended.status.code(), Some(205), "{option}");
        assert!(stderr(&ended).contains("--restart"), "{ended:?}");
    }
    assert!(!place.path("locks.db").exists());
}

#[test]
fn follow_prints_each_change_of_holder() {
    let place = Place::new();
    assert!(place.is_free("k"));
    let files = ["text", "json"];
    let _followers = files.map(|file| {
        let format = if file == "json" { "--json" } else { "" };
        let mut follow = place.distlock(&format!("{format} inspect --follow k"));
        Running::start(follow.stdout(File::create(place.path(file)).unwrap()))
    });
    let printed = |count| {
        until("a line for the change", || {
            files.map(|file| place.text(file).lines().count()) == [count; 2]
        });
    };
    printed(1);
    assert_eq!(code(&mut place.distlock("try k --label web --ttl 10m")), 0);
    let token = place.inspect("k")["holder"]["token"].clone();
    printed(2);
    assert_eq!(code(&mut place.distlock("release k --force")), 0);
    printed(3);

    let text = place.text("text");
    let lines: Vec<_> = text.lines().collect();
    assert_eq!([lines[0], lines[2]], ["no holder"; 2]);
    assert!(lines[1].starts_with("web (") && lines[1].ends_with(&format!("token {token}")));
    let holder = |line| serde_json::from_str::<Value>(line).unwrap()["holder"]["token"].clone();
    let json = place.text("json");
    let tokens: Vec<_> = json.lines().map(holder).collect();
    assert_eq!(tokens, [Value::Null, token, Value::Null]);
}
