//! The members that scripts read from `--json`.

use std::fs::File;

use rustix::process::Signal;
use serde_json::Value;

use crate::support::{Place, Running, code, output, until};

#[test]
fn an_exclusive_lock_keeps_its_members() {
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

#[test]
fn groups_and_settings_keep_their_members() {
    let place = Place::new();
    let taken = json(&place, "try k --limit 3 --ttl 10m --label painter");
    let member = &json(&place, "inspect k")["members"][0];
    has(
        member,
        "owner label host pid mode holds held_for_ms remaining_ms",
    );
    has(&member["mode"]["shared"], "permits limit");
    has(&json(&place, "limit k 4"), "key limit");
    let release = format!("release k --member {}", taken["owner"].as_str().unwrap());
    has(&json(&place, &release), "released member");
    let config = json(&place, "config");
    has(&config, "store settings");
    has(&config["settings"][0], "key value origin");
    has(&json(&place, "limit k"), "error message exit_code");
}

#[test]
fn limits_and_moves_keep_their_members() {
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

#[test]
fn doctor_reports_and_allows_its_topics() {
    let place = Place::new();
    let mut doctor = place.distlock("doctor --allow publication --allow handover --allow");
    assert_eq!(
        code(doctor.args(["shared lock", "--allow", "several locks"])),
        0
    );
    let report = json(&place, "doctor").to_string();
    for topic in ["shared lock", r#""handover""#, r#""several locks""#] {
        assert!(report.contains(topic), "{report}");
    }
}

#[test]
fn looking_at_locks_creates_no_file() {
    let place = Place::new();
    json(&place, "--store sqlite:new.db list");
    json(&place, "--store sqlite:new.db inspect k");
    assert!(!place.path("new.db").exists());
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
