//! What version 0.1.1, commit 949bdaf, added to the command line.

use std::fs::File;

use rustix::process::Signal;
use serde_json::Value;

use super::{assert_exit_codes, has, json};
use crate::support::{Place, Running, output};

/// Run in this order on one store.
const COMMANDS: &[(&str, i32)] = &[
    // The flags of flock.
    ("try prices -s --ttl 10m", 0),
    ("run prices -s --nonblock -- true", 0),
    ("run prices -x --nb -- true", 200),
    ("run prices -e --nonblocking -- true", 200),
    ("run prices --exclusive --timeout 10ms -- true", 201),
    // Elections and moves.
    ("run k --restart -- no-such-command", 127),
    ("run k --restart --no-wait -- true", 205),
    ("move", 205),
    ("move --check", 205),
    ("man move", 0),
];

#[test]
fn command_lines_keep_their_exit_codes() {
    assert_exit_codes(COMMANDS);
}

#[test]
fn json_keeps_its_members() {
    let place = Place::new();
    json(&place, "limit k 4");
    has(&json(&place, "inspect k"), "limit");

    let moving = |args: &str| {
        let mut command = place.distlock(&format!("--json {args}"));
        command.envs([
            ("DISTLOCK_ALSO", "sqlite:old.db"),
            ("DISTLOCK_MOVE", "m1"),
            ("DISTLOCK_TOKEN_OFFSET", "1000000000000"),
        ]);
        serde_json::from_slice::<Value>(&output(&mut command).stdout).expect(args)
    };
    moving("try held --ttl 10m");
    has(&moving("list held")[0], "stores");
    has(&moving("move --check"), "move switched");
}

#[test]
fn a_leader_is_followed_and_exits_with_its_command() {
    let place = Place::new();
    let script = "echo >> started; exec sleep 600";
    let mut leader = Running::start(&mut place.run_script("k --restart", script));
    place.text("started");
    let mut follow = place.distlock("--json inspect --follow k");
    let _follower = Running::start(follow.stdout(File::create(place.path("lines")).unwrap()));
    has(&place.text("lines").parse().unwrap(), "key holder");
    leader.signal(Signal::TERM);
    assert_eq!(leader.code(), 143);
}
